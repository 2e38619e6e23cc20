//! The fixed elements of the view Market. `assets/market.js` fills the lists.

use bazaar_domain::limits::TRADE_QUANTITY_MAX;
use maud::{Markup, html};

use super::section;

/// The style sheet hides the class `trading` if the client may not trade.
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
                div.column { (section("stocks", "Stocks", &stocks)) (list("orders", "Latest orders")) }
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
                    div.buttons { button.primary value="return" { "Return" } button formnovalidate { "Keep" } }
                }
            }
        }
    }
}
