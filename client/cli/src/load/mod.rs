//! Generates load on a cluster, measures it, and verifies the responses.
//!
//! There are two kinds of client:
//!
//! - A `Trader` (`trader.rs`) behaves like a customer. In each *turn* it looks up a random stock and perhaps trades it.
//!   It retries failed requests, parses every response, and checks what it reads. The commands `workload`, `sweep`,
//!   `failover` and `tour` describe their traders in a [`Plan`], start them as a `Load`, and get a [`LoadReport`].
//! - The client of [`bazaar_load`] verifies nothing, so that it leaves the CPUs to the servers. `bazaar bench` uses
//!   it.
//!
//! Both kinds keep histograms, which [`latency`] and [`table`] print. [`record`] saves acknowledged orders in
//! a file, so that `bazaar check` can look for them later.
//!
//! # Trader invariants
//!
//! - A client has at most one request in flight. A correct cluster therefore never shows a trader an older version of a
//!   stock than that trader has already seen. An older version counts as a *stale read*.
//! - A trader reads back all its acknowledged orders before it ends. A missing or changed order counts as a
//!   *mismatch*.
//! - If the cluster stays unavailable (`outage.rs`), all traders stop. Their unread orders count as *unverified*.
//! - The key of a trade is listed as *undecided* from before the trade is sent until its outcome is known. So the user
//!   can look up every trade that may have happened, even after interrupting the command.
//! - The seed determines the random choices of a trader, but not its idempotency keys. A second run creates new orders.
//!
//! # Example
//!
//! A plan has 2 clients and 4 lookups. Client 0 gets the lookups 0 and 2, and client 1 the others. This is client 0:
//!
//! ```text
//! turn 1   look up GameStart    version 7
//!          buy 3 GameStart      order 41, version 9    higher than 7: correct
//! turn 2   look up GameStart    version 8              lower than 9: a stale read
//! the end  read order 41        buy 3 GameStart        as acknowledged: correct
//! ```
//!
//! The report then has `stale reads: 1` and `mismatches: 0`, and [`LoadReport::problem_summary`] makes the command fail.
//!
//! # Where to begin
//!
//! Read `Trader::take_turn` in `trader.rs`, and then `Load` in this file.

pub mod latency;
mod outage;
pub mod record;
pub mod report;
pub mod stats;
pub mod table;
#[cfg(test)]
mod tests;
mod trader;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use bazaar_protocol::{ClusterId, status::failover::UnixMs};
use bazaar_runtime::process::open_files;
use bazaar_shop::StockName;
use indicatif::ProgressBar;
use outage::Outage;
use parking_lot::Mutex;
use record::RecordFile;
use report::{LoadReport, Request, undecided_line};
use tokio::{signal::unix::SignalKind, task::JoinSet};
use trader::Trader;

use crate::{
    api::frontend::Frontend,
    output::{
        Printer,
        exit::{CliError, Exit},
        hint,
        terminal::{Signals, print_note},
    },
};

/// How long [`Load::wait_for_trades`] waits. This is longer than a frontend with default settings holds a trade while
/// the cluster has no leader.
const TRADES_TIMEOUT: Duration = Duration::from_secs(30);
/// How often [`Load::wait_for_trades`] polls the number of acknowledged trades.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What the trading clients of a load do, and for how long.
#[derive(Debug, Default)]
pub struct Plan {
    /// The stocks from which the clients choose. There must be at least one.
    pub stocks: Vec<StockName>,
    /// The number of clients, at least 1. Each client sends one request at a time.
    pub clients: u64,
    /// The total number of lookups across all clients. With `None`, the clients run until the time limit, or until they
    /// are stopped.
    pub lookups: Option<u64>,
    /// Probability of a trade after a lookup, from 0 to 1.
    pub probability: f64,
    /// The seed from which each client derives its random choices.
    pub seed: u64,
    /// How long a client waits before its next lookup.
    pub pause: Duration,
    /// Time limit for starting lookups, from the start of the load. `None` means no limit.
    pub time_limit: Option<Duration>,
    /// How long to retry a request before it counts as failed.
    pub retry_budget: Duration,
    /// A file to which the clients append each acknowledged order.
    pub records: Option<RecordFile>,
    /// A progress bar that advances with each lookup.
    pub progress: Option<ProgressBar>,
    /// Whether to print the response to each lookup and trade.
    pub is_verbose: bool,
}

/// State shared by all clients of a run.
#[derive(Debug)]
struct LoadState {
    frontend: Frontend,
    printer: Printer,
    plan: Plan,
    start: Instant,
    /// The wall-clock time at `start`.
    start_ms: UnixMs,
    report: Mutex<LoadReport>,
    /// One for each kind of request, because lookups can work while trades do not.
    outages: Mutex<BTreeMap<Request, Outage>>,
}

impl LoadState {
    /// The wall-clock time at the start of the load, plus the monotonic time that has passed since.
    fn now_ms(&self) -> UnixMs {
        self.start_ms + self.start.elapsed().as_secs_f64() * 1_000.0
    }

    /// Whether the clients must stop sending lookups, because they were stopped, gave up, or ran out of time.
    fn is_over(&self) -> bool {
        let report = self.report.lock();
        report.interrupted || report.gave_up || self.plan.time_limit.is_some_and(|limit| self.start.elapsed() >= limit)
    }
}

/// The running clients of one [`Plan`]. Dropping a `Load` aborts the clients, without verifying their orders.
#[derive(Debug)]
pub(crate) struct Load {
    shared: Arc<LoadState>,
    clients: JoinSet<()>,
    /// The initial cluster id, if the frontend reported one. A different id at the end means that the cluster was
    /// replaced.
    cluster_id: Option<ClusterId>,
}

impl Load {
    /// Starts the clients of a plan. Fails if the open file limit does not allow one connection per client.
    pub(crate) async fn start(frontend: &Frontend, printer: Printer, plan: Plan) -> Result<Self> {
        assert!(plan.clients > 0 && !plan.stocks.is_empty(), "a load needs clients and stocks");
        open_files::raise_limit(plan.clients)?;
        let cluster_id = frontend.cluster_id().await;
        let start_ms = crate::api::election::now();
        let report = Mutex::new(LoadReport { requests: plan.lookups, ..LoadReport::default() });
        let shared = Arc::new(LoadState {
            frontend: frontend.clone(),
            printer,
            plan,
            start: Instant::now(),
            start_ms,
            report,
            outages: Mutex::default(),
        });
        let clients = (0..shared.plan.clients).map(|client| Trader::new(Arc::clone(&shared), client).run()).collect();
        Ok(Self { shared, clients, cluster_id })
    }

    /// The wall-clock time, comparable with replica event timestamps. The value advances with the monotonic clock, so a
    /// clock adjustment cannot look like a pause in trading.
    pub(crate) fn now_ms(&self) -> UnixMs {
        self.shared.now_ms()
    }

    /// Waits until `count` more trades are acknowledged. Fails if that takes longer than [`TRADES_TIMEOUT`].
    pub(crate) async fn wait_for_trades(&self, count: u64) -> Result<()> {
        let accepted = || self.shared.report.lock().accepted;
        let target = accepted() + count;
        let start = Instant::now();
        while accepted() < target {
            ensure!(
                start.elapsed() < TRADES_TIMEOUT && !self.shared.report.lock().gave_up,
                "fewer than {count} trades succeeded in {:.0?}; {}",
                start.elapsed(),
                self.shared
                    .report
                    .lock()
                    .problems
                    .first()
                    .cloned()
                    .unwrap_or_else(|| format!("see {}", hint::quoted("status")))
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Ends the load and returns its report. Each client first finishes its current turn and verifies its orders.
    pub(crate) async fn stop(&mut self) -> Result<LoadReport> {
        self.shared.report.lock().interrupted = true;
        self.join().await
    }

    /// Waits until the clients have finished the plan, and returns their report.
    ///
    /// If a signal such as Ctrl-C arrives first, the clients stop early but still verify their orders, and the signal
    /// is returned with the report. A second signal aborts the clients, and this function then fails.
    pub(crate) async fn finish(&mut self, signals: &mut Signals) -> Result<(LoadReport, Option<SignalKind>)> {
        let signal = tokio::select! {
            report = self.join() => return Ok((report?, None)),
            signal = signals.next() => signal,
        };
        print_note("stopping after the orders so far are verified; interrupt again to exit now");
        tokio::select! {
            report = self.stop() => return Ok((report?, Some(signal))),
            _ = signals.next() => {}
        }
        // Stop the clients first. Otherwise one of them could send a trade whose key is not printed.
        self.clients.shutdown().await;
        for key in &self.shared.report.lock().undecided {
            print_note(&undecided_line(key));
        }
        bail!(CliError::new(Exit::Interrupted, "interrupted before the orders were verified"))
    }

    /// Waits for all clients to finish and returns their report. Cancel safe: the report is taken from the shared state
    /// only after the last await.
    async fn join(&mut self) -> Result<LoadReport> {
        while let Some(ended) = self.clients.join_next().await {
            ended?;
            if self.shared.report.lock().gave_up {
                self.clients.shutdown().await;
            }
        }
        if let Some(progress) = &self.shared.plan.progress {
            progress.finish_and_clear();
        }
        let gave_up = self.shared.report.lock().gave_up;
        let cluster_id = if gave_up { None } else { self.shared.frontend.cluster_id().await };
        let mut report = std::mem::take(&mut *self.shared.report.lock());
        report.unverified = report.accepted - (report.order_read.count - report.order_read.failed);
        report.elapsed_s = self.shared.start.elapsed().as_secs_f64();
        // A restore from a backup explains the mismatches, so report it first.
        if let (Some(before), Some(now)) = (&self.cluster_id, cluster_id)
            && *before != now
        {
            let problem = format!("cluster {before} was replaced by {now} during the run, so its orders are missing");
            report.problems.insert(0, problem);
        }
        Ok(report)
    }
}
