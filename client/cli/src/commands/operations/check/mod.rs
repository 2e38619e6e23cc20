//! `bazaar check`: verifies that all copies of the orders and stocks agree, and that no order is lost or duplicated.
//!
//! The replicas, the catalog and the frontend each have a copy of some data. The check reads these copies over HTTP,
//! and prints one row for each rule, marked `PASS` or `FAIL`:
//!
//! - [`replicas`] compares the replicas' order counts and digests, and lets each replica audit its own state.
//! - [`audit`] checks the sequence of orders.
//! - [`stocks`] adds up all events to rebuild the stocks, and compares all copies of the stocks.
//!
//! The check is read-only, and clients may trade while it runs. So the copies cannot be read at one instant, and the
//! check must compare them at the same point in history. For example, replica 1 reports 100 orders and replica 2
//! reports 103. The check waits until both have at least 103, and then compares their digests up to order 103, whatever
//! has been traded since.
//!
//! Start reading at the function `check`, which runs the steps in order.

pub mod audit;
pub mod replicas;
pub mod stocks;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use audit::OrderAudit;
use bazaar_protocol::{Address, config::ReadConsistency, limits::PAGE_ORDERS_MAX};
use clap::Args;
use futures::future::{join, join_all};
use stock_bazaar::{
    retry::retrying,
    types::{EventFilter, OrderFilter},
};
use stocks::{Inventories, Inventory, Rebuilt, StockCopies};
use tokio::time::Instant;

use crate::{
    api::{
        admin::{Replica, must_be_connected, must_be_permitted, stocks_at},
        frontend::{Frontend, explained},
    },
    context::Context,
    load::record::{Records, parse_records},
    output::{
        exit::{CliError, Exit, Failure},
        hint,
        verdicts::{CheckReport, Row},
    },
};

/// How long to wait until all replicas have applied the same orders, and until all copies of the stocks agree.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// If the copies of the stocks differ and none of them changes for this long, the check stops waiting and fails.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);
/// How long to retry the read of one page, for example during an election.
const PAGE_RETRY_BUDGET: Duration = Duration::from_secs(30);

const EXAMPLES: &str = "\
Examples:
  bazaar check
  bazaar check --records acknowledged   also verify a workload's recorded orders
  bazaar check --allow-unreachable      ignore replicas that are down";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct CheckArgs {
    /// File of acknowledged orders that must exist, as written by 'bazaar workload --records'.
    #[arg(long, value_name = "FILE")]
    pub records: Option<PathBuf>,
    /// Do not fail if some replicas are unreachable.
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
    let (mut records, recorded_cluster) =
        args.records.as_deref().map_or_else(|| Ok((Records::new(), None)), read_records)?;
    // Records from another cluster would all be reported as lost orders. So drop them, and keep one failed row in
    // `foreign` that reports the real cause.
    let mut foreign = None;
    if let Some(recorded) = recorded_cluster
        && let Some(current) = context.frontend.cluster_id().await
        && recorded != current
        // A restored or recovered cluster has a new id. Keep the records, to show which orders have survived.
        && !current.starts_with(bazaar_protocol::api::RESTORED_CLUSTER)
    {
        let details = format!("they belong to cluster {recorded}, but this is cluster {current}; start a new file");
        foreign = Some(Row::fail("records belong to this cluster", details));
        records.clear();
    }
    let all = Replica::all(&config, context.frontend.caller());
    must_have_access(&context.frontend, &all).await?;
    must_be_connected(&join_all(all.iter().map(Replica::health)).await)?;
    let rows = check(&context.frontend, &config.catalog.service, &all, records, args.allow_unreachable).await;
    // A token that is bound to one account sees only that account's events, so what it misses is not a fault in the
    // data.
    if rows.iter().any(|row| !row.passed) && context.frontend.sees_all_orders().await == Ok(false) {
        let message = "not permitted to read the orders of all accounts; use a --token that is not bound to one";
        bail!(CliError::new(Exit::Refused, message));
    }
    Ok(foreign.into_iter().chain(rows).collect())
}

/// Fails if the replicas or the frontend deny access. Otherwise a missing certificate or token would be reported as a
/// fault in the data.
async fn must_have_access(frontend: &Frontend, replicas: &[Replica]) -> Result<()> {
    // A cluster without TLS has neither certificates nor tokens, so it denies nothing.
    if !frontend.access().connector().is_on() {
        return Ok(());
    }
    must_be_permitted(&join_all(replicas.iter().map(Replica::members)).await)?;
    // Read only the first order, to find out whether the frontend accepts the token.
    match frontend.list_orders(&OrderFilter::default()).next_page(1).await.map_err(Failure::from) {
        Err(failure) if failure.is_denied() => Err(explained(frontend, &failure)),
        _ => Ok(()),
    }
}

/// Reads a file that `bazaar workload --records` has written. Returns its orders and the id of their cluster.
fn read_records(path: &Path) -> Result<(Records, Option<String>)> {
    let shown = path.display();
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read records {shown}"))?;
    parse_records(&text).with_context(|| format!("invalid records {shown}"))
}

/// Runs all checks on the reachable replicas, and returns one row for each check.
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
    let known = || counts.iter().filter_map(|(_, count)| count.as_ref().ok().copied());
    let most = known().max().unwrap_or(0);
    // `most` is the highest order count of any replica, and `common` is the lowest. Compare the digests up to `most` if
    // all replicas get that far, and otherwise up to the orders that all of them have.
    if let Some(common) = known().min() {
        let same_count = replicas::same_count_row(&reachable, most, AGREEMENT_TIMEOUT).await;
        rows.push(replicas::digest_row(&reachable, if same_count.passed { most } else { common }).await);
        rows.push(same_count);
    }
    // The inventories are read before the events, so that every event that they include is found.
    let inventories = read_inventories(&reachable).await;
    let mut audit = OrderAudit::new(records);
    let mut rebuilt = Rebuilt::new(&inventories);
    // Retries bridge an election, which cannot succeed while most replicas are down. One attempt is still worthwhile:
    // the frontend may reach replicas that this machine cannot.
    let leader_timeout = if 2 * reachable.len() > all.len() { PAGE_RETRY_BUDGET } else { Duration::ZERO };
    if let Err(failure) = read_feed(frontend, leader_timeout, &mut audit, &mut rebuilt).await {
        let details = format!(
            "cannot read the orders after {} from {}: {failure}; see {}",
            audit.last_number(),
            frontend.url(),
            hint::quoted("status")
        );
        rows.push(Row::fail("orders can be read", details));
        return rows;
    }
    rows.extend(audit.rows(most));
    rows.push(rebuilt.row());
    rows.push(agreement_row(frontend, catalog, &reachable, &inventories).await);
    rows.extend(replicas::audit_rows(&reachable).await);
    rows
}

/// Compares all copies of the stocks, and retries while a lagging copy can still catch up. `earlier` has
/// the replicas' stocks from before the first comparison.
async fn agreement_row(frontend: &Frontend, catalog: &Address, reachable: &[Replica], earlier: &Inventories) -> Row {
    let deadline = Instant::now() + AGREEMENT_TIMEOUT;
    // The copies from the previous round, and the time since which they have not changed.
    let mut previous: Option<(StockCopies, Instant)> = None;
    loop {
        let copies = read_stocks(frontend, catalog, reachable).await;
        let row = stocks::agreement(earlier, &copies);
        let now = Instant::now();
        let since = match &previous {
            Some((same, since)) if *same == copies => *since,
            _ => now,
        };
        if row.passed || now >= deadline || now - since >= SETTLED_AFTER {
            return row;
        }
        previous = Some((copies, since));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Passes all events to `rebuilt`, and their orders to `audit`. Stops once it has seen what existed at the start,
/// because clients may add events faster than this can read them.
/// Retries the first request for up to `leader_timeout`.
async fn read_feed(
    frontend: &Frontend,
    leader_timeout: Duration,
    audit: &mut OrderAudit,
    rebuilt: &mut Rebuilt<'_>,
) -> Result<(), Failure> {
    let newest = retrying(leader_timeout, || frontend.newest_order()).await.result?;
    let mut pages = frontend.retry_for(PAGE_RETRY_BUDGET).list_events(&EventFilter::default());
    while (pages.cursor().unwrap_or(0) < rebuilt.needed() || audit.last_number() < newest)
        && let Some(page) = pages.next_page(PAGE_ORDERS_MAX).await?
    {
        for event in &page {
            event.order.iter().for_each(|order| audit.take(order));
            rebuilt.take(event);
        }
    }
    Ok(())
}

/// Reads the stocks of each replica.
async fn read_inventories(reachable: &[Replica]) -> Inventories {
    let inventories = reachable.iter().map(async |replica| {
        let inventory = replica.inventory().await.map(|inventory| Inventory {
            events: inventory.events,
            stocks: inventory.stocks.into_iter().map(|stock| (stock.name, stock)).collect(),
        });
        (replica.id, inventory.map_err(|failure| failure.to_string()))
    });
    join_all(inventories).await
}

/// Reads every copy of the stocks: first those of the catalog and the frontend, then those of the replicas.
async fn read_stocks(frontend: &Frontend, catalog: &Address, reachable: &[Replica]) -> StockCopies {
    // Accept stale values from the catalog. A distant or slow catalog gets no lease and so rejects current reads, but
    // its copy can still be compared.
    let (catalog, frontend) = join(
        stocks_at(frontend.caller(), &frontend.caller().url(catalog, ""), ReadConsistency::StaleOk),
        frontend.get_stocks(),
    )
    .await;
    StockCopies {
        replicas: read_inventories(reachable).await,
        catalog: catalog.map(|(stocks, _)| stocks).map_err(|failure| failure.to_string()),
        frontend: frontend.map(|reply| reply.data).map_err(|failure| failure.to_string()),
    }
}
