//! `bazaar stocks import`.

use std::{collections::HashMap, fs, io, path::Path, time::Duration};

use anyhow::{Context as _, Result, bail};
use bazaar_domain::{Address, Cents, ErrorKind, Listing, ListingChange, StockName, config::stocks_file::parse_stocks};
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
    },
};

pub(super) const EXAMPLES: &str = "\
Examples:
  bazaar stocks import stocks.csv
  bazaar stocks import config/stocks.toml
  bazaar stocks import - --output json

The header of a CSV file is: name,price,quantity,max_quantity. The last column is optional. The whole file is checked
before anything changes. After an interruption, run the command again: it continues.";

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
        if !self.added.is_empty() {
            lines.push(format!("added {}", named(&self.added)));
        }
        if !self.unchanged.is_empty() {
            lines.push(format!("already listed and not changed: {}", named(&self.unchanged)));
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

pub(super) async fn run(context: &Context, file: &Path) -> Result<()> {
    let shown = file.display();
    let text = if file == Path::new("-") { io::read_to_string(io::stdin()) } else { fs::read_to_string(file) };
    let stocks = parse_stocks(&text.with_context(|| format!("cannot read {shown}"))?).map_err(|faults| {
        CliError::new(Exit::Usage, format!("cannot import {shown}, so nothing was changed: {faults}"))
    })?;
    let (caller, catalog) = (context.frontend.caller(), context.cluster()?.catalog.service);
    let work = import(caller, &catalog, stocks);
    let report = context.printer.wait_for("all stocks to be added", work).await?;
    context.printer.print(&report);
    Ok(())
}

async fn import(caller: &Caller, catalog: &Address, stocks: Vec<Listing>) -> Result<ImportReport> {
    let url = caller.url(catalog, "");
    let existing = catalog_stocks(caller, catalog).await.map_err(|failure| catalog_error(&url, &failure))?;
    let prices: HashMap<StockName, Cents> = existing.into_iter().map(|stock| (stock.name, stock.price)).collect();
    let mut report = ImportReport::default();
    let mut new = Vec::new();
    for listing in stocks {
        let Some(price) = prices.get(&listing.name).copied() else {
            // The key in the file belongs to the first start.
            new.push(Listing { key: fresh_key(), ..listing });
            continue;
        };
        report.unchanged.push(listing.name);
        if let ListingChange::List { price: price_in_file, .. } = listing.change
            && price != price_in_file
        {
            report.other_prices.push(OtherPrice { name: listing.name, price, price_in_file });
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
            Err(Failure::Answered(error)) if error.kind == ErrorKind::AlreadyListed => {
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
