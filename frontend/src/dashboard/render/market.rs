//! The fixed elements of the Market view. `assets/market.js` fills the lists.

use bazaar_shop::limits::{HOLD_SECONDS_MAX, TRADE_QUANTITY_MAX};
use maud::{Markup, html};

use super::section;

/// Renders the empty lists, forms and dialogs of the Market view. The style sheet hides elements of the class `trading`
/// if the client may not trade.
pub(super) fn view() -> Markup {
    let list = |id: &str, title| section(id, title, &html! { div id={ (id) "-list" } { } });
    let stocks = html! {
        div.fields {
            label { "Search" input #search type="search" placeholder="Name begins with" maxlength="64" autocomplete="off" spellcheck="false"; }
            label.trading { "Quantity" input #quantity type="number" required min="1" max=(TRADE_QUANTITY_MAX) value="1"; }
            label { "Account" input #account placeholder="none" maxlength="64" autocomplete="off" autocapitalize="off" spellcheck="false"; }
        }
        div #stocks-list { }
    };
    html! {
        div #market-view {
            div.columns {
                div.column { (section("stocks", "Stocks", &stocks)) (list("orders", "Latest orders")) div #history hidden { (list("events", "History")) } }
                div.column { div.trading { (list("basket", "Basket")) } (list("holds", "Holds")) (list("positions", "Positions")) }
            }
            div #result {
                p #trade-result role="status" { }
                button #trade-again type="button" hidden { "Try again" }
                button #trade-forget type="button" hidden { "Forget it" }
            }
            dialog #return aria-labelledby="return-title" {
                form method="dialog" {
                    h2 #return-title { }
                    div.fields { label { "Quantity" input #return-quantity type="number" min="1" placeholder="all that is left"; } }
                    label { input #return-broken type="checkbox"; " Do not sell these units again" }
                    p #return-note .bad role="alert" { }
                    div.buttons { button.primary value="return" { "Return" } button formnovalidate { "Keep" } }
                }
            }
            dialog #manage aria-labelledby="manage-title" {
                form method="dialog" {
                    h2 #manage-title { }
                    div.fields {
                        label { "On hand" input #manage-count type="number" min="0"; }
                        label { "Price" input #manage-price type="number" min="0" step="0.01"; }
                    }
                    label { input #manage-counted type="checkbox"; " I counted after I opened this dialog" }
                    p.note { "An earlier count would undo the sales since then. Enter it with " code { "bazaar stocks set NAME --on-hand N --counted-at TIME" } "." }
                    label { input #manage-open type="checkbox"; " Open for sale" }
                    p #manage-note .bad role="alert" { }
                    div.buttons { button.primary value="save" { "Save" } button formnovalidate { "Close" } }
                }
            }
            dialog #change aria-labelledby="change-title" {
                form method="dialog" {
                    h2 #change-title { }
                    div #change-lines .fields { }
                    div.fields { label { "Minutes from now" input #change-minutes type="number" min="1" max=(HOLD_SECONDS_MAX / 60) placeholder="same deadline"; } }
                    div.buttons { button.primary value="save" { "Save" } button formnovalidate { "Close" } }
                }
            }
        }
    }
}
