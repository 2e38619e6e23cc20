//! `bazaar stocks import`: adds or updates stocks from a CSV or TOML file.
//!
//! The command first compares the whole file with the existing stocks (`plan`). It sends the changes only if none would
//! be rejected, and then prints what it did (`report`).

mod plan;
mod report;

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};
use bazaar_protocol::{
    ClusterId, ErrorKind,
    api::{ErrorBody, admin::ListingResult},
    config::{
        ReadConsistency,
        stocks_file::{FIELDS, Purpose, import_stocks},
    },
    limits::BATCH_LISTINGS_MAX,
    text::shell_word,
};
use bazaar_runtime::text_file;
use bazaar_shop::{Listing, Reference, StockName, Timestamp, limits::STOCKS_MAX};
use clap::Args;
use futures::stream::{self, StreamExt};
use stock_bazaar::retry::retrying;

use self::{
    plan::{Existing, UndatedCount},
    report::{EXPLAINED_MAX, ImportReport, named},
};
use super::{ChangeTarget, count};
use crate::{
    api::{
        OUTAGE_TIMEOUT,
        admin::{change_stocks, removed_stocks_at, stocks_at},
    },
    context::Context,
    output::{
        abridged, counted,
        exit::{CliError, Exit, Failure},
        hint,
        terminal::{print_note, progress_bar},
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

A CSV file needs a header with the columns name, price and quantity; max_quantity, sellers, max_per_account and \
is_open are optional. Other columns are reported and ignored; '--column max_quantity=' ignores an optional one. Numbers such as \
4,20 and 1,234.50 are read, but not an ambiguous 1.500, and nothing is rounded. The whole file is validated before \
anything changes. If adding is interrupted, rerun the command to resume.

With --update, existing stocks need only a name. Missing columns and empty cells change nothing; 'none' removes a \
maximum. The quantity is the number of units on hand, including held units but excluding sold units awaiting \
shipment. An on_hand column, if present, is used as the quantity. A different quantity for a stock that has been traded needs \
--counted-at; the sales and returns after that time are applied to it, so a second run changes nothing. \
'--column quantity=' updates everything but the quantities, and skips new stocks. A stock that someone else recounts \
concurrently is reported and left unchanged, and the exit code is 5.";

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

/// How many batches are sent in parallel, so that the leader decides one while the replicas store another.
const BATCHES_AT_ONCE: usize = 4;
const _: () = assert!(BATCH_LISTINGS_MAX.is_multiple_of(2), "a batch must not split a pair of changes");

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
    let explained = |failure| CliError::caused_by(&failure, (target.explain)(&target.url, &failure));
    let listing = stocks_at(caller, &target.url, ReadConsistency::Strong);
    let (listed, cluster) = context.printer.wait_for("the stocks", listing).await.map_err(explained)?;
    let mut names: Vec<StockName> = listed.iter().map(|stock| stock.name).collect();
    names.sort_unstable();
    let doubts = import.doubts(&names);
    // Only the catalog lists the removed stocks, and an import that adds none should also work while it is down.
    let mut removed = Vec::new();
    if import.stocks.iter().any(|row| names.binary_search(&row.name).is_err()) {
        let listing = removed_stocks_at(caller, &target.url);
        removed = context.printer.wait_for("the removed stocks", listing).await.map_err(explained)?;
    }
    let mut existing = Existing {
        removed: removed.iter().map(|stock| stock.name).collect(),
        stocks: listed.into_iter().chain(removed).map(|stock| (stock.name, stock)).collect::<HashMap<_, _>>(),
        movements: None,
        skips_new: args.ignores_quantities(),
    };
    if let Some(moment) = args.counted_at {
        existing.movements = Some(count::movements(context, moment, &existing.stocks, cluster.as_ref()).await?);
    }
    let mut report = ImportReport::new(args.dry_run, import.notes, args.without_quantities());
    let mut changes = Vec::new();
    // A new stock is listed and closed in the same batch, so that an interrupted import cannot leave it on sale. A batch
    // has an even size, so these pairs come first.
    let mut pairs = Vec::new();
    let mut undated = Vec::new();
    for row in import.stocks.iter().filter(|row| !doubts.contains_key(&row.name)) {
        match existing.plan(row, purpose, &mut report) {
            Ok(None) => {}
            Ok(Some(change)) => {
                let change = Listing { reference: args.reference.clone(), ..change };
                match plan::closing(row, &change) {
                    Some(closing) => pairs.extend([change, closing]),
                    None => changes.push(change),
                }
            }
            Err(reason) if reason.is::<UndatedCount>() => undated.push(row.name),
            Err(reason) => drop(report.rejected.insert(row.name, reason.to_string())),
        }
    }
    if !undated.is_empty() {
        bail!(invalid(args.undated_counts(&undated)));
    }
    // A stock counts towards the limit even after it is removed, so an import that stopped at the limit would leave the
    // cluster full for good.
    let room = STOCKS_MAX.saturating_sub(existing.stocks.len());
    let new = report.added.iter().filter(|name| !existing.removed.contains(name)).count();
    if new > room {
        bail!(invalid(format!(
            "it has {}, but the cluster has room for {room} more; the limit is {STOCKS_MAX}, including removed stocks",
            counted(new as u64, "new stock")
        )));
    }
    let way_out = if doubts.is_empty() {
        String::new()
    } else {
        format!("; if a name is right, create its stock with {}", hint::quoted("stocks add"))
    };
    report.rejected.extend(doubts);
    if !args.dry_run {
        if !report.rejected.is_empty() {
            let reasons = report.rejected.iter().map(|(name, reason)| format!("{name}: {reason}"));
            bail!(invalid(abridged(reasons, EXPLAINED_MAX, "; ") + &way_out));
        }
        pairs.append(&mut changes);
        apply(context, &target, cluster.as_ref(), &pairs, purpose, &mut report).await?;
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

impl ImportArgs {
    fn ignores_quantities(&self) -> bool {
        self.column.iter().any(|(field, column)| field == "quantity" && column.is_empty())
    }

    /// The command that updates everything in this file but the quantities.
    fn without_quantities(&self) -> String {
        let file = if self.file == Path::new("-") { "-".into() } else { hint::path_word(&self.file) };
        let mut words = format!("stocks import {file} --update --column quantity=");
        for (field, column) in self.column.iter().filter(|(field, _)| field != "quantity") {
            words += &format!(" --column {}", shell_word(&format!("{field}={column}")));
        }
        words.extend(self.reference.as_ref().map(|text| format!(" --reference={}", shell_word(text.as_str()))));
        words.extend(self.dry_run.then_some(" --dry-run"));
        hint::command(words).to_string()
    }

    /// Says why the quantities of these stocks are refused, and how to proceed.
    fn undated_counts(&self, stocks: &[StockName]) -> String {
        let danger = format!("its quantities could put sold units of {} on sale again", named(stocks));
        let flag = "--counted-at 2026-03-01T18:00:00+01:00";
        if self.update {
            let command = self.without_quantities();
            format!(
                "{danger}; if they are a count, say when it was taken, as in {flag}; to update everything but the \
                 quantities, run: {command}"
            )
        } else {
            format!(
                "{danger} after their removal; delete those rows, or if they are a count, say when it was taken, as in \
                 --update {flag}"
            )
        }
    }
}

/// Sends the planned changes. A change to a concurrently modified stock may be rejected, in which case the report is
/// corrected. Any other failure aborts the import.
async fn apply(
    context: &Context,
    target: &ChangeTarget,
    cluster: Option<&ClusterId>,
    changes: &[Listing],
    purpose: Purpose,
    report: &mut ImportReport,
) -> Result<()> {
    use ErrorKind::{AlreadyListed, QuantityLimit, StockChanged, StockNotFound};

    let caller = context.frontend.caller();
    let progress = progress_bar(context.printer.format, changes.len() as u64).with_message("changes imported");
    let abort = |name: StockName, failure: Failure| {
        // Finishing moves the bar to its end.
        let done = progress.position();
        progress.finish_and_clear();
        let why = (target.explain)(&target.url, &failure);
        let is_full = failure.kind() == Some(ErrorKind::TooManyStocks);
        let next = if is_full { "removed stocks count too" } else { "run this again to continue" };
        let count = changes.len();
        CliError::caused_by(&failure, format!("{name} failed after {done} of {count} changes: {why}; {next}"))
    };
    let send = |batch| async move {
        (batch, retrying(OUTAGE_TIMEOUT, || change_stocks(caller, &target.url, batch, cluster)).await.result)
    };
    let mut batches = stream::iter(changes.chunks(BATCH_LISTINGS_MAX)).map(send).buffer_unordered(BATCHES_AT_ONCE);
    while let Some((batch, results)) = batches.next().await {
        for (&Listing { name, .. }, result) in batch.iter().zip(results.map_err(|it| abort(batch[0].name, it))?) {
            match result {
                ListingResult::Applied(receipt) => {
                    report.shortfalls.extend((receipt.shortfall > 0).then_some((name, receipt.shortfall)));
                }
                ListingResult::Failed(ErrorBody { error }) => match error.kind {
                    // The stock was added concurrently, so treat it as existing.
                    AlreadyListed if purpose == Purpose::Add => report.unchanged.push(name),
                    AlreadyListed | StockChanged | StockNotFound | QuantityLimit => {
                        report.updated.remove(&name);
                        report.rejected.insert(name, error.message);
                    }
                    _ => bail!(abort(name, Failure::Api(error))),
                },
            }
            progress.inc(1);
        }
    }
    progress.finish_and_clear();
    report.unchanged.sort_unstable();
    // Remove the stocks from `added` that were planned as new, but turned out to exist or were rejected.
    report.added.retain(|name| report.unchanged.binary_search(name).is_err() && !report.rejected.contains_key(name));
    Ok(())
}
