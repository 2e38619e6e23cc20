//! `bazaar check`: verifies that all copies of the orders and stocks agree, and that no order is lost or duplicated.
//!
//! The replicas, the catalog and the frontends each have a copy of some data. The check reads these copies over HTTP,
//! and prints one row for each rule, marked `PASS` or `FAIL`:
//!
//! - [`replicas`] compares the replicas' order counts and digests, and lets each replica audit its own state.
//! - [`OrderAudit`] checks the sequence of orders, and `acknowledged` that none is lost.
//! - [`stocks`] adds up all events to rebuild the stocks, and compares all copies of the stocks.
//!
//! The check is read-only, and clients may trade while it runs. So the copies cannot be read at one instant, and the
//! check must compare them at the same point in history. For example, replica 1 reports 100 orders and replica 2
//! reports 103. The check waits until both have at least 103, and then compares their digests up to order 103, whatever
//! has been traded since.
//!
//! Start reading at [`rows`], which runs the steps in order.

mod acknowledged;
pub mod replicas;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use acknowledged::Acknowledged;
use anyhow::{Context as _, Result, bail};
use bazaar_bulk::check::{
    orders::OrderAudit,
    stocks::{self, Inventories, Inventory, Rebuilt, StockCopies},
};
use bazaar_protocol::{
    Address,
    config::{ClusterConfig, ReadConsistency},
};
use bazaar_runtime::{Caller, text_file};
use clap::Args;
use futures::future::{FutureExt, join, join_all, try_join};
use indicatif::ProgressBar;
use replicas::OrderCounts;
use stock_bazaar::{retry::retrying, types::EventFilter};
use tokio::time::{Instant, timeout};

use super::status::Frontends;
use crate::{
    api::{
        OUTAGE_TIMEOUT,
        admin::{LOOK_TIMEOUT, Replica, must_be_permitted, stocks_at},
        frontend::{Frontend, explained},
        health::{must_be_connected, overview, voters},
        pages::read_ahead,
    },
    context::Context,
    load::record::{SavedRecords, parse_records},
    local_cluster::LocalCluster,
    output::{
        counted,
        exit::{CliError, Exit, Failure},
        hint,
        terminal::progress_line,
        verdicts::{CheckReport, Row},
    },
};

/// How long to wait until all replicas have applied the same orders, and until all copies of the stocks agree.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// If the copies of the stocks differ and none of them changes for this long, the check stops waiting and fails.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);

const EXAMPLES: &str = "\
Examples:
  bazaar check
  bazaar check --records acknowledged   also verify a workload's recorded orders
  bazaar check --allow-unreachable      skip replicas and frontends that are down";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct CheckArgs {
    /// File of acknowledged orders that must exist, as written by 'bazaar workload --records'.
    #[arg(long, value_name = "FILE")]
    pub records: Option<PathBuf>,
    /// Do not fail if some replicas or frontends are unreachable.
    #[arg(long)]
    pub allow_unreachable: bool,
}

/// Runs `bazaar check`: prints the result of every check, and fails if any failed.
pub async fn run(context: &Context, args: CheckArgs) -> Result<()> {
    let report = CheckReport::new(rows(context, &args).await?);
    context.printer.print(&report);
    if !report.ok {
        bail!("some checks failed; see the rows marked FAIL");
    }
    Ok(())
}

/// Runs all checks.
pub async fn rows(context: &Context, args: &CheckArgs) -> Result<Vec<Row>> {
    let config = context.cluster()?;
    let saved = args.records.as_deref().map(read_records).transpose()?;
    let records_row = saved.as_ref().and_then(unchecked_records_row);
    let SavedRecords { mut records, cluster: recorded_cluster, .. } = saved.unwrap_or_default();
    let frontend = &context.frontend;
    let find = async {
        let all = voters(Replica::all(&config, frontend.caller())).await;
        order_counts(frontend, &all).await.map(|counts| (all, counts))
    };
    let (all, counts) = context.printer.wait_for("the replicas to respond", find).await?;
    let reachable: Vec<Replica> =
        all.iter().zip(&counts).filter(|(_, (_, count))| count.is_ok()).map(|(replica, _)| replica.clone()).collect();
    let mut rows = vec![replicas::reachable_row("replica", &counts, args.allow_unreachable)];
    let (frontends, frontends_row) = reachable_frontends(context, &config, args.allow_unreachable).await?;
    rows.extend(frontends_row);
    rows.extend(records_row);

    // This read shows whether the cluster is available, so that no later step waits for it again. Retries bridge an
    // election, which cannot succeed while most replicas are down. One attempt is still worthwhile: the frontend may
    // reach replicas that this machine cannot.
    let retry_budget = if 2 * reachable.len() > all.len() { OUTAGE_TIMEOUT } else { Duration::ZERO };
    let newest = match context.wait_for(retrying(retry_budget, || frontend.newest_order())).await.result {
        Ok(newest) => newest,
        Err(failure) if failure.is_denied() => return Err(explained(frontend, &failure)),
        Err(failure) => {
            rows.extend(replicas::comparison_rows(&reachable, &counts, Duration::ZERO).await);
            rows.push(unreadable_row(frontend, 0, &failure));
            return Ok(rows);
        }
    };
    let progress = progress_line().with_message("comparing the replicas");
    progress.enable_steady_tick(PAUSE);
    rows.extend(replicas::comparison_rows(&reachable, &counts, AGREEMENT_TIMEOUT).await);

    // Records from another cluster would all be reported as lost orders. So drop them, and report the real cause.
    if let Some(recorded) = recorded_cluster
        && let Some(current) = context.frontend.cluster_id().await
        && recorded != current
        // A restored or recovered cluster has a new id. Keep the records, to show which orders have survived.
        && !current.is_restored()
    {
        let details = format!("they belong to cluster {recorded}, but this is cluster {current}; start a new file");
        rows.insert(0, Row::fail("records belong to this cluster", details));
        records.clear();
    }
    // The inventories are read before the events, so that every event that they include is found.
    let inventories = read_inventories(&reachable).await;
    let mut audit = OrderAudit::default();
    let mut acknowledged = Acknowledged::new(records);
    let mut rebuilt = Rebuilt::new(&inventories);
    let copies = async {
        read_feed(frontend, newest, &mut audit, &mut acknowledged, &mut rebuilt, &progress).await?;
        progress.set_message("comparing the stocks");
        let row = agreement_row(frontend.caller(), &config.catalog.service, &frontends, &reachable, &inventories).await;
        progress.set_message("auditing the replicas");
        Ok(row)
    };
    match try_join(copies, replicas::audit_rows(&reachable).map(Ok)).await {
        Ok((agreement, audits)) => {
            rows.extend(audit.rows(replicas::known(&counts).max().unwrap_or(0)));
            rows.extend(acknowledged.row());
            rows.extend([rebuilt.row(), agreement]);
            rows.extend(audits);
        }
        Err(failure) => rows.push(unreadable_row(frontend, audit.last_number(), &failure)),
    }
    // A token that is bound to one account sees only that account's events, so what it misses is not a fault in the
    // data.
    if rows.iter().any(|row| !row.passed) && context.frontend.sees_all_orders().await == Ok(false) {
        let message = "not permitted to read the orders of all accounts; use a --token that is not bound to one";
        bail!(CliError::new(Exit::Refused, message));
    }
    Ok(rows)
}

/// Asks each replica how many orders it has. Fails if they deny access or one is isolated, which would otherwise be
/// reported as a fault in the data.
async fn order_counts(frontend: &Frontend, all: &[Replica]) -> Result<OrderCounts> {
    // A cluster without TLS has neither certificates nor tokens, so it denies nothing.
    let guarded = if frontend.access().connector().is_on() { all } else { &[] };
    let (members, overview, counts) =
        tokio::join!(join_all(guarded.iter().map(Replica::members)), overview(all), replicas::order_counts(all));
    must_be_permitted(&members)?;
    must_be_connected(&overview)?;
    Ok(counts)
}

/// Returns the frontends whose stocks can be compared. If the cluster has several, the row says which are down.
async fn reachable_frontends(
    context: &Context,
    config: &ClusterConfig,
    allow_unreachable: bool,
) -> Result<(Vec<Frontend>, Option<Row>)> {
    let Frontends { urls, .. } = Frontends::of(context, config, LocalCluster::find(context).as_ref(), &[]).await?;
    if urls.len() == 1 {
        // The orders are read from it, which shows whether it is down.
        return Ok((vec![context.frontend.clone()], None));
    }
    let all: Vec<Frontend> = urls.iter().map(|url| Ok(context.at(url)?.frontend)).collect::<Result<_>>()?;
    let responses = all.iter().map(async |frontend| {
        let response = timeout(LOOK_TIMEOUT, frontend.get_liveness()).await;
        let response = response.map_or(Err(Failure::Timeout), |response| response.map_err(Failure::from));
        (frontend.url(), response.map_err(Into::into))
    });
    let responses = join_all(responses).await;
    let live = all.iter().zip(&responses).filter(|(_, (_, response))| response.is_ok());
    let live = live.map(|(frontend, _)| frontend.clone()).collect();
    Ok((live, Some(replicas::reachable_row("frontend", &responses, allow_unreachable))))
}

/// The row that reports a failed read of the orders after the number `last`.
fn unreadable_row(frontend: &Frontend, last: u64, failure: &Failure) -> Row {
    let status = hint::quoted("status");
    Row::fail(
        "orders can be read",
        format!("cannot read the orders after {last} from {}: {failure}; see {status}", frontend.url()),
    )
}

/// The row that says which of the records cannot be checked. `None` if the file has some, and all can be.
fn unchecked_records_row(saved: &SavedRecords) -> Option<Row> {
    let SavedRecords { records, of_earlier_clusters, incomplete, .. } = saved;
    let left_out = [
        (*of_earlier_clusters > 0)
            .then(|| format!("{} from before a restore or a reset", counted(*of_earlier_clusters as u64, "record"))),
        (*incomplete > 0).then(|| counted(*incomplete as u64, "incomplete record")),
        records.is_empty().then(|| "acknowledged orders, because the file has none".into()),
    ];
    let unchecked = left_out.into_iter().flatten().reduce(|all, next| format!("{all}; {next}"))?;
    let details = format!("{} can be checked", records.len());
    Some(Row { unchecked: Some(unchecked), ..Row::pass("records can be read", details) })
}

/// Reads a file that `bazaar workload --records` has written.
fn read_records(path: &Path) -> Result<SavedRecords> {
    let shown = path.display();
    if matches!(path.try_exists(), Ok(false)) {
        let workload = hint::command("workload").arguments(format!("--records {}", hint::path_word(path)));
        bail!("cannot read records {shown}: the file does not exist; create it with: {workload}");
    }
    let text = text_file::read(path, text_file::RECORDS)?;
    parse_records(&text).with_context(|| format!("invalid records {shown}"))
}

/// Compares all copies of the stocks, and retries while a lagging copy can still catch up. `earlier` has
/// the replicas' stocks from before the first comparison.
async fn agreement_row(
    caller: &Caller,
    catalog: &Address,
    frontends: &[Frontend],
    reachable: &[Replica],
    earlier: &Inventories,
) -> Row {
    let deadline = Instant::now() + AGREEMENT_TIMEOUT;
    // The copies from the previous round, and the time since which they have not changed.
    let mut previous: Option<(StockCopies, Instant)> = None;
    loop {
        let asked = Instant::now();
        let copies = read_stocks(caller, catalog, frontends, reachable).await;
        let row = stocks::agreement(earlier, &copies);
        let now = Instant::now();
        let since = match &previous {
            Some((same, since)) if *same == copies => *since,
            _ => now,
        };
        // A process that hangs would use up its timeout again in the next round.
        let has_timed_out = now - asked >= OUTAGE_TIMEOUT;
        if row.passed || has_timed_out || now >= deadline || now - since >= SETTLED_AFTER {
            return row;
        }
        previous = Some((copies, since));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Passes all events to `rebuilt`, and their orders to `audit` and `acknowledged`.
/// Stops once it has seen what existed at the start,
/// because clients may add events faster than this can read them.
/// `newest` is the number of the last order at that time.
async fn read_feed(
    frontend: &Frontend,
    newest: u64,
    audit: &mut OrderAudit,
    acknowledged: &mut Acknowledged,
    rebuilt: &mut Rebuilt<'_>,
    progress: &ProgressBar,
) -> Result<(), Failure> {
    let mut pages = read_ahead(frontend.retry_for(OUTAGE_TIMEOUT).list_events(&EventFilter::default()), None);
    let mut last = 0;
    while (last < rebuilt.needed() || audit.last_number() < newest)
        && let Some(page) = pages.recv().await
    {
        let (page, next) = page?;
        last = next.unwrap_or(u64::MAX);
        progress.set_message(format!("checking order {} of {newest}", audit.last_number().min(newest)));
        for event in &page {
            if let Some(order) = &event.order {
                audit.take(order);
                acknowledged.take(order);
            }
            rebuilt.take(event);
        }
    }
    Ok(())
}

/// Reads the stocks of each replica.
async fn read_inventories(reachable: &[Replica]) -> Inventories {
    let inventories = reachable.iter().map(async |replica| {
        let inventory = replica.inventory().await.map(Inventory::from);
        (replica.id, inventory.map_err(|failure| failure.to_string()))
    });
    join_all(inventories).await
}

/// Reads every copy of the stocks: first those of the catalog and the frontends, then those of the replicas.
async fn read_stocks(caller: &Caller, catalog: &Address, frontends: &[Frontend], reachable: &[Replica]) -> StockCopies {
    let frontends = frontends.iter().map(async |frontend| {
        // Without the request id, so that the same failure twice in a row counts as no change.
        let stocks = frontend.get_stocks().await.map_err(Failure::from);
        (frontend.url().to_owned(), stocks.map(|reply| reply.data).map_err(|failure| failure.to_string()))
    });
    // Accept stale values from the catalog. A distant or slow catalog gets no lease and so rejects current reads, but
    // its copy can still be compared.
    let (catalog, frontends) =
        join(stocks_at(caller, &caller.url(catalog, ""), ReadConsistency::StaleOk), join_all(frontends)).await;
    StockCopies {
        replicas: read_inventories(reachable).await,
        catalog: catalog.map(|(stocks, _)| stocks).map_err(|failure| failure.to_string()),
        frontends,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_that_cannot_be_checked_are_counted() {
        let line = |number, cluster| {
            let order = r#""name":"A","type":"buy","quantity":1,"stock_version":2,"key":"k""#;
            format!("{{\"number\":{number},{order},\"cluster_id\":\"{cluster}\"}}\n")
        };
        let [first, second, restored] = [line(1, "a"), line(2, "a"), line(1, "b")];
        for (text, expected) in [
            (format!("{first}{second}"), None),
            (format!("{first}{second}{restored}"), Some("2 records from before a restore or a reset")),
            (format!("{first}{restored}{second}"), Some("2 records from before a restore or a reset")),
            (format!("{first}{}", &second[..9]), Some("1 incomplete record")),
            (format!("{0}\n{first}{0}", &second[..9]), Some("2 incomplete records")),
            (String::new(), Some("acknowledged orders, because the file has none")),
        ] {
            let row = unchecked_records_row(&parse_records(&text).unwrap());
            assert_eq!(row.and_then(|row| row.unchecked).as_deref(), expected, "{text}");
        }
    }
}
