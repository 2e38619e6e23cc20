//! `bazaar check`: compares all copies of the orders and stocks through the public interfaces.

pub mod audit;
pub mod replicas;
pub mod stocks;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use bazaar_domain::{Address, config::ReadConsistency, limits::PAGE_ORDERS_MAX};
use clap::Args;
use futures::future::{join_all, join3};
use tokio::time::Instant;

use crate::{
    api::{
        admin::{Replica, catalog_stocks, must_be_permitted},
        frontend::{Frontend, explained},
        retry::retrying,
    },
    context::Context,
    load::record::{Records, parse_records},
    output::{
        exit::Failure,
        verdicts::{CheckReport, Row},
    },
};
use audit::OrderAudit;
use stocks::StockCopies;

/// How long to wait until all replicas have applied the same orders, and until all copies of the stocks agree.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// A difference that does not change for this long is permanent.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);
const PAGE_RETRY_BUDGET: Duration = Duration::from_secs(30);

const EXAMPLES: &str = "\
Examples:
  bazaar check
  bazaar check --records acknowledged     also look for the orders that 'bazaar workload --records' saved
  bazaar check --allow-unreachable        ignore replicas that are down";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct CheckArgs {
    /// File with acknowledged orders that must exist, as written by 'bazaar workload --records'.
    #[arg(long, value_name = "FILE")]
    pub records: Option<PathBuf>,
    /// Do not fail if some replicas are unreachable.
    #[arg(long)]
    pub allow_unreachable: bool,
}

pub async fn run(context: &Context, args: CheckArgs) -> Result<()> {
    let report = CheckReport::new(rows(context, args.records.as_deref(), args.allow_unreachable).await?);
    context.printer.print(&report);
    if !report.ok {
        bail!("some checks failed; see the rows marked FAIL");
    }
    Ok(())
}

/// Runs all checks. `records` is a file with acknowledged orders that must exist.
pub async fn rows(context: &Context, records: Option<&Path>, allow_unreachable: bool) -> Result<Vec<Row>> {
    let config = context.cluster()?;
    let (mut records, recorded_cluster) = records.map_or_else(|| Ok((Records::new(), None)), read_records)?;
    let mut foreign = None;
    if let Some(recorded) = recorded_cluster
        && let Some(current) = context.frontend.cluster_id().await
        && recorded != current
        // After a restore or a recovery, the records show which orders have survived.
        && !current.starts_with(bazaar_domain::api::RESTORED_CLUSTER)
    {
        let details = format!("they belong to cluster {recorded}, but this is cluster {current}; start a new file");
        foreign = Some(Row::fail("records belong to this cluster", details));
        records.clear();
    }
    let all = Replica::all(&config, context.frontend.caller());
    must_have_access(&context.frontend, &all).await?;
    let rows = check(&context.frontend, &config.catalog.service, &all, records, allow_unreachable).await;
    Ok(foreign.into_iter().chain(rows).collect())
}

/// Without this, a missing certificate or token would look like a failed check of the data.
async fn must_have_access(frontend: &Frontend, replicas: &[Replica]) -> Result<()> {
    if !frontend.access().connector().is_on() {
        return Ok(());
    }
    must_be_permitted(&join_all(replicas.iter().map(Replica::members)).await)?;
    match frontend.orders(0, 1).await {
        Err(failure) if failure.is_denied() => Err(explained(frontend, &failure)),
        _ => Ok(()),
    }
}

fn read_records(path: &Path) -> Result<(Records, Option<String>)> {
    let shown = path.display();
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read records {shown}"))?;
    parse_records(&text).with_context(|| format!("invalid records {shown}"))
}

async fn check(
    frontend: &Frontend,
    catalog: &Address,
    all: &[Replica],
    records: Records,
    allow_unreachable: bool,
) -> Vec<Row> {
    let counts = replicas::order_counts(all).await;
    let mut rows = vec![replicas::reachable_row(&counts, allow_unreachable)];
    let reachable: Vec<Replica> =
        all.iter().zip(&counts).filter(|(_, (_, count))| count.is_ok()).map(|(replica, _)| replica.clone()).collect();
    let common = counts.iter().filter_map(|(_, count)| count.as_ref().ok().copied()).min();
    let mut held = 0;
    if let Some(common) = common {
        rows.push(replicas::digest_row(&reachable, common).await);
        let (row, most) = replicas::same_count_row(&reachable, AGREEMENT_TIMEOUT).await;
        rows.push(row);
        held = most;
        if most != common {
            rows.push(replicas::digest_row(&reachable, most).await);
        }
    }
    rows.extend(orders_and_stocks(frontend, catalog, &reachable, records, held).await);
    rows
}

/// Reads all orders, then compares the stocks with them. Repeats that while trades are still being applied.
async fn orders_and_stocks(
    frontend: &Frontend,
    catalog: &Address,
    reachable: &[Replica],
    records: Records,
    held: u64,
) -> Vec<Row> {
    let mut audit = OrderAudit::new(records);
    let unreadable = |last: u64, failure: Failure| {
        let details = format!("cannot read the orders after {last} from {}: {failure}", frontend.url());
        Row::fail("orders can be read", details)
    };
    if let Err(failure) = read_new_orders(frontend, &mut audit).await {
        return vec![unreadable(audit.last_number(), failure)];
    }
    let deadline = Instant::now() + AGREEMENT_TIMEOUT;
    let mut previous: Option<(StockCopies, Instant)> = None;
    let stock_rows = loop {
        let copies = read_stocks(frontend, catalog, reachable).await;
        let rows = stocks::rows(&copies, audit.sums());
        let now = Instant::now();
        let since = match &previous {
            Some((same, since)) if *same == copies => *since,
            _ => now,
        };
        if rows.iter().all(|row| row.passed) || now >= deadline || now - since >= SETTLED_AFTER {
            break rows;
        }
        previous = Some((copies, since));
        tokio::time::sleep(PAUSE).await;
        // The next copies of the stocks include the orders that were made since.
        if let Err(failure) = read_new_orders(frontend, &mut audit).await {
            break vec![unreadable(audit.last_number(), failure)];
        }
    };
    audit.rows(held).into_iter().chain(stock_rows).collect()
}

/// Feeds the orders after the last audited one to the audit.
async fn read_new_orders(frontend: &Frontend, audit: &mut OrderAudit) -> Result<(), Failure> {
    loop {
        let after = audit.last_number();
        let page = retrying(PAGE_RETRY_BUDGET, || frontend.orders(after, PAGE_ORDERS_MAX)).await.result?;
        page.data.iter().for_each(|order| audit.take(order));
        // Also ends after a page without new orders, so that a faulty server cannot cause an endless loop.
        if page.next_after.is_none() || audit.last_number() == after {
            return Ok(());
        }
    }
}

async fn read_stocks(frontend: &Frontend, catalog: &Address, reachable: &[Replica]) -> StockCopies {
    let inventories = join_all(reachable.iter().map(async |replica| {
        let inventory = replica.inventory().await;
        (replica.id, inventory.map_err(|failure| failure.to_string()))
    }));
    // A distant or slow catalog gets no lease, but its copy can still be compared.
    let (replicas, catalog, frontend) =
        join3(inventories, catalog_stocks(frontend.caller(), catalog, ReadConsistency::StaleOk), frontend.stocks())
            .await;
    StockCopies {
        replicas,
        catalog: catalog.map(|(stocks, _)| stocks).map_err(|failure| failure.to_string()),
        frontend: frontend.map_err(|failure| failure.to_string()),
    }
}
