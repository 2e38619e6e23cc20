//! The table of stocks, with buttons to trade them.

use bazaar_domain::StockName;
use maud::{Markup, html};

use super::text::grouped;
use crate::dashboard::model::View;

pub(in crate::dashboard) const STOCKS_SHOWN: usize = 50;

pub(super) fn table(view: &View) -> Markup {
    html! {
        @if view.stocks.is_empty() && view.condition.blocker.is_some() { p { "The stocks appear when there is a leader." } }
        @else if view.stocks.is_empty() { p { "No stocks yet." } }
        @else {
            table {
                thead { tr {
                    th scope="col" { "Stock" }
                    th.number scope="col" { "Price" }
                    th.number scope="col" { "Available" }
                    th.trading scope="col" { span.visually-hidden { "Trade" } }
                } }
                tbody {
                    @for stock in view.stocks.iter().take(STOCKS_SHOWN) {
                        tr data-key=(stock.name) {
                            th scope="row" { (stock.name) }
                            td.number { (stock.price) }
                            td.number { (grouped(stock.quantity)) }
                            td.trading { (button("buy", "Buy", &stock.name)) " " (button("sell", "Sell", &stock.name)) }
                        }
                    }
                }
            }
        }
        @if view.stocks.len() > STOCKS_SHOWN {
            p { "These are the first " (STOCKS_SHOWN) " stocks by name. The API has the others." }
        }
    }
}

fn button(side: &str, title: &str, stock: &StockName) -> Markup {
    html! { button type="button" data-trade=(side) data-stock=(stock) aria-label={ (title) " " (stock) } { (title) } }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::fixtures;

    #[test]
    fn stocks_have_prices_and_quantities_and_can_be_traded() {
        let mut view = fixtures::view();
        let html = table(&view).into_string();
        for part in
            ["GameStart</th>", "15.99", "1,000,000", "aria-label=\"Buy GameStart\"", "aria-label=\"Sell GameStart\""]
        {
            assert!(html.contains(part), "{part}: {html}");
        }
        view.stocks.clear();
        assert!(table(&view).into_string().contains("No stocks yet."));
    }

    #[test]
    fn long_lists_end_with_a_hint() {
        let names = |count| (0..count).map(|number| fixtures::stock(&format!("S{number}"))).collect();
        let [all, more] = [STOCKS_SHOWN, STOCKS_SHOWN + 1]
            .map(|count| table(&View { stocks: names(count), ..fixtures::view() }).into_string());
        assert!(!all.contains("first 50 stocks") && more.contains("first 50 stocks"));
        assert_eq!(more.matches("data-trade=\"buy\"").count(), STOCKS_SHOWN);
    }
}
