//! `bazaar stocks import`: adds or updates stocks from a CSV or TOML file.
//!
//! The command first compares the whole file with the existing stocks and plans the changes. It sends them only if none
//! would be rejected.

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use bazaar_protocol::{
    ErrorKind,
    api::StockView,
    config::{
        ReadConsistency,
        stocks_file::{FIELDS, Purpose, Row, import_stocks},
    },
    text::shell_word,
};
use bazaar_runtime::{Caller, text_file};
use bazaar_shop::{
    Cents, Listing, ListingChange, Reference, Stock, StockName, Timestamp,
    inventory::decide_listing,
    operation::{QuantityChange, Update},
};
use clap::Args;
use futures::stream::{self, StreamExt};
use serde::Serialize;
use stock_bazaar::{new_key, retry::retrying};

use super::{
    ChangeTarget, capacity,
    count::{self, Movement},
    shortfall_text,
};
use crate::{
    api::{
        OUTAGE_TIMEOUT,
        admin::{change_stock, stocks_at},
    },
    context::Context,
    output::{
        Report, abridged, counted,
        exit::{CliError, Exit},
        hint,
        terminal::print_note,
    },
};

pub(super) const EXAMPLES: &str = "\
Examples:
  bazaar stocks import stocks.csv
  bazaar stocks import export.csv --column name=SKU --column quantity=Stock
  bazaar stocks import prices.csv --update --column quantity= --dry-run
  bazaar stocks import count.csv --update --counted-at 2026-03-01T18:00:00Z
  bazaar stocks import config/stocks.toml
  bazaar stocks import - --output json

A CSV file needs a header with the columns name, price and quantity; max_quantity, sellers and max_per_account are \
optional. Other columns are reported and ignored; '--column max_quantity=' ignores an optional one. Numbers such as \
4,20 and 1,234.50 are read, but not an ambiguous 1.500, and nothing is rounded. The whole file is validated before anything changes. If adding is interrupted, \
rerun the command to resume.

With --update, existing stocks need only a name. Missing columns and empty cells change nothing; 'none' removes a \
maximum. The quantity is the number of units on hand, including held units but excluding sold units awaiting \
shipment. An on_hand column, if present, is used as the quantity. A different quantity for a stock that has been traded needs \
--counted-at; the sales and returns after that time are applied to it, so a second run changes nothing. \
'--column quantity=' updates everything but the quantities. A stock that someone else recounts concurrently is \
reported and left unchanged, and the exit code is 5.";

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// TOML file like config/stocks.toml, or CSV with a header; '-' for stdin.
    file: PathBuf,
    /// Read a field from a CSV column with another name. Can be repeated.
    #[arg(long, value_name = "FIELD=COLUMN", value_parser = parse_column)]
    column: Vec<(String, String)>,
    /// Also update existing stocks from the file.
    #[arg(long)]
    update: bool,
    /// When the quantities in the file were counted or exported. Later sales and returns are applied to them.
    #[arg(long, value_name = "TIME", value_parser = count::parse_moment, requires = "update")]
    counted_at: Option<Timestamp>,
    /// Show what would change without applying it.
    #[arg(long)]
    dry_run: bool,
    /// Free-form reference for the events of these changes, 1 to 64 printable characters.
    #[arg(long, value_name = "TEXT")]
    reference: Option<Reference>,
}

/// How many changes are sent in parallel. The leader batches concurrent changes, so this is much faster than sending
/// them one by one.
const CHANGES_AT_ONCE: usize = 64;
/// A report line lists at most this many stocks.
const NAMES_SHOWN_MAX: usize = 10;
/// A report or an error explains at most this many rejected stocks.
const REJECTED_SHOWN_MAX: usize = 10;

/// What an import did to each stock in the file, or would do with `--dry-run`.
#[derive(Debug, Default, Serialize)]
struct ImportReport {
    dry_run: bool,
    added: Vec<StockName>,
    /// For each updated stock, its changes, such as `price 9.99 -> 10.49`.
    updated: BTreeMap<StockName, Vec<String>>,
    /// For each stock with more units held than on hand, the difference.
    shortfalls: BTreeMap<StockName, u64>,
    /// For each stock that could not be imported, the reason.
    rejected: BTreeMap<StockName, String>,
    /// The stocks in the file that already existed and were not changed.
    unchanged: Vec<StockName>,
    /// The unchanged stocks for which the file has a different price.
    other_prices: Vec<OtherPrice>,
    /// The unchanged stocks for which the file has a different quantity.
    other_quantities: Vec<StockName>,
    /// The unchanged stocks for which the file has a different `max_quantity`.
    unapplied_max_quantities: Vec<StockName>,
    /// The unchanged stocks for which the file has different `sellers` or a different `max_per_account`.
    other_rules: Vec<StockName>,
    /// Notes about the file, such as the columns that were ignored.
    notes: Vec<String>,
}

/// A stock whose current `price` differs from the price in the imported file.
#[derive(Debug, Serialize)]
struct OtherPrice {
    name: StockName,
    price: Cents,
    price_in_file: Cents,
}

impl Report for ImportReport {
    fn to_text(&self, _colour: bool) -> String {
        let updates = self.updated.iter().map(|(name, values)| format!("{name}: {}", values.join(", ")));
        let mut lines: Vec<String> = updates.collect();
        for (what, stocks) in [
            (if self.dry_run { "would add" } else { "added" }, &self.added),
            (if self.dry_run { "would update" } else { "updated" }, &self.updated.keys().copied().collect()),
            ("already listed and not changed:", &self.unchanged),
            ("different quantity in the file, not applied:", &self.other_quantities),
            ("max_quantity in the file, not applied:", &self.unapplied_max_quantities),
            ("different rules in the file, not applied:", &self.other_rules),
        ] {
            if !stocks.is_empty() {
                lines.push(format!("{what} {}", named(stocks)));
            }
        }
        for &OtherPrice { name, price, price_in_file } in &self.other_prices {
            let reprice = Listing::new(new_key(), name, ListingChange::Reprice { price: price_in_file });
            let command = hint::change_stock(&reprice);
            lines.push(format!("{name} costs {price}, but {price_in_file} in the file; to change it, run: {command}"));
        }
        lines.extend(self.shortfalls.iter().map(|(name, units)| shortfall_text(*name, *units)));
        let rejected = self.rejected.iter().map(|(name, reason)| format!("cannot import {name}: {reason}"));
        lines.extend(rejected.take(REJECTED_SHOWN_MAX));
        if self.rejected.len() > REJECTED_SHOWN_MAX {
            lines.push(format!("and {} more, which --output json lists", self.rejected.len() - REJECTED_SHOWN_MAX));
        }
        lines.join("\n")
    }
}

/// Counts the stocks and lists the first few, for example as `2 stocks (lamp, mug)`.
fn named(stocks: &[StockName]) -> String {
    format!("{} ({})", counted(stocks.len() as u64, "stock"), abridged(stocks.iter(), NAMES_SHOWN_MAX, ", "))
}

/// Parses a value of `--column`, such as `name=SKU`, into the field and the CSV column that has it.
fn parse_column(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some(("on_hand", column)) => Ok(("quantity".into(), column.into())),
        Some((field, column)) if FIELDS.contains(&field) => Ok((field.into(), column.into())),
        _ => Err(format!("expected FIELD=COLUMN, where FIELD is one of {}", FIELDS.join(", "))),
    }
}

/// Runs `bazaar stocks import`: reads the file, plans a change for each row, and sends the changes unless this is a dry
/// run.
pub(super) async fn run(context: &Context, args: &ImportArgs) -> Result<()> {
    let shown = args.file.display();
    let text = text_file::read_or_stdin(&args.file, text_file::STOCKS)?;
    let purpose = if args.update { Purpose::Update } else { Purpose::Add };
    let invalid =
        |faults| CliError::new(Exit::Usage, format!("cannot import {shown}, so nothing was changed: {faults}"));
    let mut import = import_stocks(&text, &args.column, purpose).map_err(|error| invalid(error.to_string()))?;
    drop(text);
    // Print the notes before the first change, so that the user also sees them if the import ends early.
    import.notes.iter().for_each(|note| print_note(note));
    import.stocks.sort_unstable_by_key(|row| row.name);

    let caller = context.frontend.caller();
    let target = ChangeTarget::find(context).await?;
    let existing =
        context.printer.wait_for("the stocks", stocks_at(caller, &target.url, ReadConsistency::Strong)).await;
    let (existing, cluster) =
        existing.map_err(|failure| CliError::caused_by(&failure, (target.explain)(&target.url, &failure)))?;
    let doubts = import.doubts(&existing.iter().map(|stock| stock.name).collect::<Vec<_>>());
    let existing: HashMap<_, _> = existing.into_iter().map(|stock| (stock.name, stock)).collect();
    let mut report = ImportReport { dry_run: args.dry_run, notes: import.notes, ..ImportReport::default() };
    let mut changes = Vec::new();
    let movements = match args.counted_at {
        Some(moment) => Some(count::movements(context, moment, &existing, cluster.as_ref()).await?),
        None => None,
    };
    let mut undated = Vec::new();
    for row in import.stocks.iter().filter(|row| !doubts.contains_key(&row.name)) {
        match report.plan(row, existing.get(&row.name), movements.as_ref(), purpose) {
            Ok(change) => changes.extend(change.map(|change| Listing { reference: args.reference.clone(), ..change })),
            Err(reason) if reason.is::<UndatedCount>() => undated.push(row.name),
            Err(reason) => drop(report.rejected.insert(row.name, reason.to_string())),
        }
    }
    if !undated.is_empty() {
        bail!(invalid(args.undated_counts(&undated)));
    }
    capacity::check(context, &target, existing.len(), &report.added).await.map_err(invalid)?;
    let way_out = if doubts.is_empty() {
        String::new()
    } else {
        format!("; if a name is right, create its stock with {}", hint::quoted("stocks add"))
    };
    report.rejected.extend(doubts);
    if !args.dry_run {
        if !report.rejected.is_empty() {
            let reasons = report.rejected.iter().map(|(name, reason)| format!("{name}: {reason}"));
            bail!(invalid(abridged(reasons, REJECTED_SHOWN_MAX, "; ") + &way_out));
        }
        let work = report.apply(caller, &target, cluster.as_ref(), changes, purpose);
        context.printer.wait_for("all stocks to be imported", work).await?;
    }
    context.printer.print(&report);
    let rejected = counted(report.rejected.len() as u64, "stock");
    match (report.rejected.is_empty(), args.dry_run) {
        (true, _) => Ok(()),
        (false, true) => bail!(invalid(format!("correct {rejected} first{way_out}"))),
        (false, false) => {
            let next = format!("compare with {}, then use {}", hint::quoted("stocks"), hint::quoted("stocks set"));
            bail!(CliError::new(
                Exit::Refused,
                format!("{rejected} changed concurrently and could not be imported; {next}")
            ))
        }
    }
}

/// A row has a quantity that could overwrite a sale, and the user has not said when it was counted.
#[derive(Debug, thiserror::Error)]
#[error("the quantity needs --counted-at")]
struct UndatedCount;

impl ImportArgs {
    /// Says why the quantities of these stocks are refused, and how to proceed.
    fn undated_counts(&self, stocks: &[StockName]) -> String {
        let file = if self.file == Path::new("-") { "-".into() } else { hint::path_word(&self.file) };
        let mut words = format!("stocks import {file} --update --column quantity=");
        for (field, column) in self.column.iter().filter(|(field, _)| field != "quantity") {
            words += &format!(" --column {}", shell_word(&format!("{field}={column}")));
        }
        words.extend(self.reference.as_ref().map(|text| format!(" --reference={}", shell_word(text.as_str()))));
        words.extend(self.dry_run.then_some(" --dry-run"));
        format!(
            "its quantities could put sold units of {} on sale again; if they are a count, say when it was taken, as in \
             --counted-at 2026-03-01T18:00:00+01:00; to update everything but the quantities, run: {}",
            named(stocks),
            hint::command(words)
        )
    }
}

impl ImportReport {
    /// Compares a row of the file with the `existing` stock of that name, and records the result in this report.
    /// Returns the change to send, or `None` if none is needed. Fails if the cluster would reject the change.
    /// `movements` says what has happened since `--counted-at`, if the user has passed that.
    fn plan(
        &mut self,
        row: &Row,
        existing: Option<&StockView>,
        movements: Option<&HashMap<StockName, Movement>>,
        purpose: Purpose,
    ) -> Result<Option<Listing>> {
        let key = new_key();
        let name = row.name;
        let Some(stock) = existing else {
            name.check_listable()?;
            let change = row.to_list().context("a new stock needs a price and a quantity")?;
            self.added.push(name);
            return Ok(Some(Listing::new(key, name, change)));
        };
        let StockView { price, on_hand, trade_volume, version, held, sellers, max_quantity, max_per_account, .. } =
            *stock;
        let old = Stock {
            trade_volume,
            version,
            held,
            sellers,
            max_quantity,
            max_per_account,
            ..Stock::new(name, price, on_hand)
        };
        if purpose == Purpose::Update
            && movements.is_none()
            && old.needs_version_for(&ListingChange::Update(row.values))
        {
            bail!(UndatedCount);
        }
        let count = match row.values.quantity {
            // The change names a version, so it does not undo the trades that happen during the import either.
            Some(QuantityChange::Count { on_hand: counted, .. }) => {
                let movement = movements.and_then(|movements| movements.get(&name).copied());
                movement.unwrap_or_else(|| Movement::none(stock)).needed_change(counted)?
            }
            _ => None,
        };
        let update = Update {
            price: row.values.price.filter(|new| *new != price),
            quantity: count,
            max_quantity: row.values.max_quantity.filter(|new| *new != max_quantity),
            sellers: row.values.sellers.filter(|new| *new != sellers),
            max_per_account: row.values.max_per_account.filter(|new| *new != max_per_account),
            ..Update::default()
        };
        if purpose == Purpose::Add || update == Update::default() {
            self.unchanged.push(name);
            self.other_prices.extend(update.price.map(|price_in_file| OtherPrice { name, price, price_in_file }));
            self.other_quantities.extend(update.quantity.map(|_| name));
            self.unapplied_max_quantities.extend(update.max_quantity.map(|_| name));
            if update.sellers.is_some() || update.max_per_account.is_some() {
                self.other_rules.push(name);
            }
            return Ok(None);
        }
        let listing = Listing::new(key, name, ListingChange::Update(update));
        // Apply the change locally with the replicas' rules to get the new values or the rejection reason. The 1 is the
        // total number of stocks, which matters only for adding one.
        let new = decide_listing(Some(&old), 1, &listing)?;
        self.updated.insert(name, differences(&old, &new));
        if self.dry_run && new.shortfall() > 0 {
            self.shortfalls.insert(name, new.shortfall());
        }
        Ok(Some(listing))
    }

    /// Sends the planned changes. A change to a concurrently modified stock may be rejected, in which case the report
    /// is corrected. Any other failure aborts the import.
    async fn apply(
        &mut self,
        caller: &Caller,
        target: &ChangeTarget,
        cluster: Option<&bazaar_protocol::ClusterId>,
        changes: Vec<Listing>,
        purpose: Purpose,
    ) -> Result<()> {
        use ErrorKind::{AlreadyListed, QuantityLimit, StockChanged, StockNotFound};

        let count = changes.len();
        let send = async |listing: Listing| {
            let sent = retrying(OUTAGE_TIMEOUT, || change_stock(caller, &target.url, &listing, cluster)).await;
            (listing.name, sent.result)
        };
        let mut results = stream::iter(changes).map(send).buffer_unordered(CHANGES_AT_ONCE).enumerate();
        while let Some((done, (name, result))) = results.next().await {
            let failure = match result {
                Ok(receipt) => {
                    if receipt.shortfall > 0 {
                        self.shortfalls.insert(name, receipt.shortfall);
                    }
                    continue;
                }
                Err(failure) => failure,
            };
            match failure.kind() {
                // The stock was added concurrently, so treat it as existing.
                Some(AlreadyListed) if purpose == Purpose::Add => self.unchanged.push(name),
                Some(AlreadyListed | StockChanged | StockNotFound | QuantityLimit) => {
                    self.updated.remove(&name);
                    self.rejected.insert(name, failure.to_string());
                }
                _ => {
                    let why = (target.explain)(&target.url, &failure);
                    let is_full = failure.kind() == Some(ErrorKind::TooManyStocks);
                    let next = if is_full { "removed stocks count too" } else { "run this again to continue" };
                    let message = format!("{name} failed after {done} of {count} stocks: {why}; {next}");
                    bail!(CliError::caused_by(&failure, message));
                }
            }
        }
        self.unchanged.sort_unstable();
        // Remove the stocks from `added` that were planned as new, but turned out to exist or were rejected.
        self.added.retain(|name| self.unchanged.binary_search(name).is_err() && !self.rejected.contains_key(name));
        Ok(())
    }
}

/// Describes each value that differs between two states of a stock, for example as `price 9.99 -> 10.49`.
fn differences(old: &Stock, new: &Stock) -> Vec<String> {
    let maximum = |max: Option<u64>| max.map_or_else(|| "none".into(), |max| max.to_string());
    let values = |stock: &Stock| {
        [
            ("price", stock.price.to_string()),
            ("on_hand", stock.on_hand.to_string()),
            ("max_quantity", maximum(stock.max_quantity)),
            ("sellers", stock.sellers.to_string()),
            ("max_per_account", maximum(stock.max_per_account)),
        ]
    };
    let changed = values(old).into_iter().zip(values(new)).filter(|(old, new)| old != new);
    changed.map(|((field, old), (_, new))| format!("{field} {old} -> {new}")).collect()
}
