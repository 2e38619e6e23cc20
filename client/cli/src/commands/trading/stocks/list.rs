//! `bazaar stocks list`.

use anyhow::Result;
use bazaar_bulk::saved::SavedStocks;
use bazaar_protocol::{api::StockView, limits::PAGE_STOCKS_MAX};
use serde_json::json;

use crate::{
    api::frontend::{download, explained},
    context::Context,
    output::list::List,
};

/// Prints the stocks whose names start with `prefix`. They come from one response, so they are a consistent snapshot.
/// Pages are read at different times, and could show half of a basket.
pub(super) async fn run(context: &Context, prefix: &str) -> Result<()> {
    let frontend = &context.frontend;
    let mut list = List::new(context.printer);
    if let Some(stocks) = only_page(context, prefix).await? {
        stocks.iter().for_each(|stock| list.add(stock));
    } else {
        let request = frontend.caller().get(format!("{}/stocks", frontend.choose().await));
        let mut saved = SavedStocks::default();
        let downloaded = context.printer.wait_for("the stocks", download(request, |chunk| saved.save(chunk))).await;
        downloaded.map_err(|failure| explained(frontend, &failure))?;
        saved.read(prefix, &mut |stocks| {
            stocks.iter().for_each(|stock| list.add(stock));
            list.flush()
        })?;
    }
    list.finish(&json!({}), "no stocks");
    Ok(())
}

/// The stocks with a prefix, if they fit into one page. That saves reading all others.
async fn only_page(context: &Context, prefix: &str) -> Result<Option<Vec<StockView>>> {
    if prefix.is_empty() {
        return Ok(None);
    }
    let mut pages = context.frontend.list_stocks(prefix, None);
    let first = context.wait_for(pages.next_page(PAGE_STOCKS_MAX)).await;
    Ok(first.map_err(|failure| explained(&context.frontend, &failure))?.filter(|_| pages.cursor().is_none()))
}
