//! Prints a list that the frontend serves in pages.

use std::fmt::Display;

use anyhow::{Result, bail};
use bazaar_bulk::format::Item;
use serde_json::Value;
use stock_bazaar::Pages;

use crate::{
    api::{frontend::sentence, pages::read_ahead},
    context::Context,
    output::{exit::CliError, list::List},
};

/// Advice for a list that its limit has cut short.
pub(super) const LIST_ALL: &str = "list everything with --all and no --limit";

/// How a list ends. `C` is its cursor.
pub(super) struct Ending<'a, C> {
    /// What a table without rows says.
    pub(super) if_empty: &'a str,
    /// The other fields of the JSON document, given the cursor of the rest of the list, if there is a rest.
    pub(super) fields: &'a dyn Fn(Option<C>) -> Value,
    /// Says how to get the items after a cursor.
    pub(super) advice: &'a dyn Fn(C) -> String,
}

/// Prints up to `limit` items. If the limit or an error cuts the list short, says how to continue.
pub(super) async fn print<T, C>(
    context: &Context,
    pages: Pages<T, C>,
    limit: Option<u64>,
    ending: Ending<'_, C>,
) -> Result<()>
where
    T: Item + Send + 'static,
    C: Copy + PartialEq + Display + Send + Sync + 'static,
{
    let mut list = List::new(context.printer);
    let mut pages = read_ahead(pages, limit);
    let mut cursor = None;
    let mut next = context.wait_for(pages.recv()).await;
    while let Some(page) = next {
        let items;
        (items, cursor) = match page {
            Ok(page) => page,
            Err(failure) => {
                list.abandon();
                let rest = cursor.map(|cursor| format!("; the list is incomplete, so {}", (ending.advice)(cursor)));
                let message = sentence(context.frontend.url(), &failure) + &rest.unwrap_or_default();
                bail!(CliError::caused_by(&failure, message));
            }
        };
        items.iter().for_each(|item| list.add(item));
        if !list.flush() {
            return Ok(());
        }
        next = pages.recv().await;
    }
    if list.finish(&(ending.fields)(cursor), ending.if_empty)
        && let Some(cursor) = cursor
    {
        context.printer.note(&format!("{}, or {LIST_ALL}", (ending.advice)(cursor)));
    }
    Ok(())
}
