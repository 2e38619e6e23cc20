//! `bazaar stocks import`.

use std::{
    collections::HashMap,
    fs,
    io::{self, Read},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use bazaar_domain::{
    Address, Cents, ErrorKind, Listing, ListingChange, StockName,
    config::{
        ReadConsistency,
        stocks_file::{FIELDS, Import, import_stocks},
    },
};
use bazaar_service::Caller;
use futures::stream::{self, StreamExt};
use serde::Serialize;

use super::catalog_error;
use crate::{
    api::{
        admin::{catalog_stocks, change_stock},
        frontend::fresh_key,
        retry::retrying,
    },
    context::Context,
    output::{
        Report, counted,
        exit::{CliError, Exit, Failure},
        terminal::print_note,
    },
};

pub(super) const EXAMPLES: &str = "\
Examples:
  bazaar stocks import stocks.csv
  bazaar stocks import export.csv --column name=SKU --column quantity=Stock
  bazaar stocks import config/stocks.toml
  bazaar stocks import - --output json

A CSV file needs a header with the columns name, price and quantity; max_quantity is optional. Other columns are ignored,
and named; '--column max_quantity=' also ignores one that looks like a maximum.
Numbers can be formatted like 1,234.50 or 1.234,50, but are never rounded. The whole file is checked before
anything changes. After an interruption, run the command again: it continues.";

/// The leader combines changes that arrive together.
const CHANGES_AT_ONCE: usize = 64;
/// How long to retry one change, for example during an election.
const RETRY_BUDGET: Duration = Duration::from_secs(30);
/// Most names in one line.
const NAMES_SHOWN_MAX: usize = 10;

#[derive(Debug, Default, Serialize)]
struct ImportReport {
    added: Vec<StockName>,
    /// The stocks that existed before.
    unchanged: Vec<StockName>,
    /// Those of them that have another price in the file.
    other_prices: Vec<OtherPrice>,
    /// Those that have another quantity in the file.
    other_quantities: Vec<StockName>,
    /// Those that have a maximum in the file. It cannot be compared, because lookups do not show it.
    unapplied_max_quantities: Vec<StockName>,
    /// What was ignored or interpreted in the file.
    notes: Vec<String>,
}

#[derive(Debug, Serialize)]
struct OtherPrice {
    name: StockName,
    price: Cents,
    price_in_file: Cents,
}

impl Report for ImportReport {
    fn to_text(&self, _colour: bool) -> String {
        let mut lines = Vec::new();
        for (what, stocks) in [
            ("added", &self.added),
            ("already listed and not changed:", &self.unchanged),
            ("another quantity in the file, not applied:", &self.other_quantities),
            ("max_quantity in the file, not applied:", &self.unapplied_max_quantities),
        ] {
            if !stocks.is_empty() {
                lines.push(format!("{what} {}", named(stocks)));
            }
        }
        lines.extend(self.other_prices.iter().map(|OtherPrice { name, price, price_in_file }| {
            format!(
                "{name} costs {price}, but {price_in_file} in the file; to change it, run: bazaar stocks reprice {name} \
                 {price_in_file}"
            )
        }));
        lines.join("\n")
    }
}

fn named(stocks: &[StockName]) -> String {
    let mut names: Vec<String> = stocks.iter().take(NAMES_SHOWN_MAX).map(ToString::to_string).collect();
    if stocks.len() > NAMES_SHOWN_MAX {
        names.push(format!("and {} more", stocks.len() - NAMES_SHOWN_MAX));
    }
    format!("{} ({})", counted(stocks.len() as u64, "stock"), names.join(", "))
}

/// Parses a value of `--column`.
pub(super) fn parse_column(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((field, column)) if FIELDS.contains(&field) => Ok((field.into(), column.into())),
        _ => Err(format!("expected FIELD=COLUMN, where FIELD is one of {}", FIELDS.join(", "))),
    }
}

pub(super) async fn run(context: &Context, file: &Path, columns: &[(String, String)]) -> Result<()> {
    let shown = file.display();
    let bytes = if file == Path::new("-") { io::stdin().lock().bytes().collect() } else { fs::read(file) };
    let bytes = bytes.with_context(|| format!("cannot read {shown}"))?;
    let Import { stocks, notes } = import_stocks(&bytes, columns).map_err(|faults| {
        CliError::new(Exit::Usage, format!("cannot import {shown}, so nothing was changed: {faults}"))
    })?;
    // Before the first change, so that the user also sees them if the import ends early.
    notes.iter().for_each(|note| print_note(note));
    let (caller, catalog) = (context.frontend.caller(), context.cluster()?.catalog.service);
    let work = import(caller, &catalog, stocks);
    let report = context.printer.wait_for("all stocks to be added", work).await?;
    context.printer.print(&ImportReport { notes, ..report });
    Ok(())
}

async fn import(caller: &Caller, catalog: &Address, stocks: Vec<Listing>) -> Result<ImportReport> {
    let url = caller.url(catalog, "");
    let existing = catalog_stocks(caller, catalog, ReadConsistency::Strong)
        .await
        .map_err(|failure| catalog_error(&url, &failure))?;
    let existing: HashMap<_, _> = existing.into_iter().map(|stock| (stock.name, stock)).collect();
    let mut report = ImportReport::default();
    let mut new = Vec::new();
    for listing in stocks {
        let Some(stock) = existing.get(&listing.name) else {
            // The key in the file belongs to the first start.
            new.push(Listing { key: fresh_key(), ..listing });
            continue;
        };
        report.unchanged.push(listing.name);
        let ListingChange::List { price, quantity, max_quantity } = listing.change else { continue };
        if price != stock.price {
            report.other_prices.push(OtherPrice { name: stock.name, price: stock.price, price_in_file: price });
        }
        if quantity != stock.quantity {
            report.other_quantities.push(stock.name);
        }
        if max_quantity.is_some() {
            report.unapplied_max_quantities.push(stock.name);
        }
    }
    let count = new.len();
    let add = async |listing: Listing| {
        let added = retrying(RETRY_BUDGET, || change_stock(caller, catalog, &listing)).await;
        (listing.name, added.result)
    };
    let mut added = stream::iter(new).map(add).buffer_unordered(CHANGES_AT_ONCE);
    while let Some((name, result)) = added.next().await {
        match result {
            Ok(_) => report.added.push(name),
            // Somebody else has just added it.
            Err(Failure::Api(error)) if error.kind == ErrorKind::AlreadyListed => {
                report.unchanged.push(name);
            }
            Err(failure) => {
                let (done, why) = (report.added.len(), catalog_error(&url, &failure));
                let message =
                    format!("added {done} of {count} stocks, then {name} failed: {why}; run this again to continue");
                bail!(CliError::caused_by(&failure, message));
            }
        }
    }
    report.added.sort_unstable();
    report.unchanged.sort_unstable();
    Ok(report)
}
