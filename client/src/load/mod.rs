//! The load loop of `workload`, `sweep`, `failover` and `tour`.
//!
//! Each client looks up a random stock and perhaps trades it. It verifies that the versions it sees never go back, and
//! at the end reads all its acknowledged orders again. `bench` has a cheaper loop, which verifies nothing.

pub mod latency;
pub mod record;
pub mod report;
mod trader;

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, bail, ensure};
use bazaar_protocol::status::failover::UnixMs;
use bazaar_server::process::open_files;
use bazaar_shop::StockName;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use record::RecordFile;
use report::{LoadReport, undecided_line};
use tokio::{signal::unix::SignalKind, task::JoinSet};
use trader::Trader;

use crate::{
    api::frontend::Frontend,
    output::{
        Printer,
        exit::{CliError, Exit},
        terminal::{Signals, print_note},
    },
};

/// Longer than the frontend holds a trade while there is no leader.
const TRADES_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What the clients do.
#[derive(Debug, Default)]
pub struct Plan {
    /// At least one.
    pub stocks: Vec<StockName>,
    /// At least one. Each sends one request at a time.
    pub clients: u64,
    /// Lookups of all clients together. With `None`, they run until [`Load::stop`].
    pub lookups: Option<u64>,
    /// Probability of a trade after a lookup, from 0 to 1.
    pub probability: f64,
    pub seed: u64,
    /// How long a client waits before its next lookup.
    pub pause: Duration,
    /// No lookup starts after this time.
    pub time_limit: Option<Duration>,
    /// How long to retry a request before it counts as failed.
    pub retry_budget: Duration,
    /// Gets each acknowledged order.
    pub records: Option<RecordFile>,
    /// Advances with each lookup.
    pub progress: Option<ProgressBar>,
    /// Prints the response to each lookup and trade.
    pub responses: Option<Printer>,
}

/// What all clients of a run share.
#[derive(Debug)]
struct LoadState {
    frontend: Frontend,
    plan: Plan,
    start: Instant,
    start_ms: UnixMs,
    report: Mutex<LoadReport>,
}

impl LoadState {
    fn now_ms(&self) -> UnixMs {
        self.start_ms + self.start.elapsed().as_secs_f64() * 1_000.0
    }

    fn is_over(&self) -> bool {
        self.report.lock().interrupted || self.plan.time_limit.is_some_and(|limit| self.start.elapsed() >= limit)
    }
}

/// Running clients. Dropping this aborts them.
#[derive(Debug)]
pub(crate) struct Load {
    shared: Arc<LoadState>,
    clients: JoinSet<()>,
    cluster_id: Option<String>,
}

impl Load {
    /// Starts the clients. Fails if this process may not open a connection for each.
    pub(crate) async fn start(frontend: &Frontend, plan: Plan) -> Result<Self> {
        assert!(plan.clients > 0 && !plan.stocks.is_empty(), "a load needs clients and stocks");
        open_files::raise_limit(plan.clients)?;
        let cluster_id = frontend.cluster_id().await;
        let start_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64() * 1_000.0;
        let report = Mutex::new(LoadReport { requests: plan.lookups, ..LoadReport::default() });
        let shared = Arc::new(LoadState { frontend: frontend.clone(), plan, start: Instant::now(), start_ms, report });
        let clients = (0..shared.plan.clients).map(|client| Trader::new(Arc::clone(&shared), client).run()).collect();
        Ok(Self { shared, clients, cluster_id })
    }

    /// The wall-clock time, which can be compared with the events of replicas. It advances with the monotonic clock, so
    /// that a clock adjustment cannot look like a pause.
    pub(crate) fn now_ms(&self) -> UnixMs {
        self.shared.now_ms()
    }

    /// Waits until this many more trades are acknowledged. Fails after [`TRADES_TIMEOUT`].
    pub(crate) async fn wait_for_trades(&self, count: u64) -> Result<()> {
        let accepted = || self.shared.report.lock().accepted;
        let target = accepted() + count;
        let start = Instant::now();
        while accepted() < target {
            ensure!(
                start.elapsed() < TRADES_TIMEOUT,
                "fewer than {count} trades succeeded in {TRADES_TIMEOUT:?}; {}",
                self.shared.report.lock().complaints.first().map_or("see 'bazaar status'", String::as_str)
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Lets the clients finish their requests in flight and verify their orders.
    pub(crate) async fn stop(&mut self) -> Result<LoadReport> {
        self.shared.report.lock().interrupted = true;
        self.join().await
    }

    /// Runs the plan to its end. A signal stops the clients early, and is returned. A second signal is an error.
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
        // End the clients first. Otherwise one of them could send a trade whose key is not printed.
        self.clients.shutdown().await;
        self.shared.report.lock().undecided.iter().for_each(|key| print_note(&undecided_line(key)));
        bail!(CliError::new(Exit::Interrupted, "interrupted before the orders were verified"))
    }

    /// Waits for all clients. This can be cancelled and called again, because it takes the report after its last wait.
    async fn join(&mut self) -> Result<LoadReport> {
        while let Some(ended) = self.clients.join_next().await {
            ended?;
        }
        self.shared.plan.progress.iter().for_each(ProgressBar::finish_and_clear);
        let cluster_id = self.shared.frontend.cluster_id().await;
        let mut report = std::mem::take(&mut *self.shared.report.lock());
        report.elapsed_s = self.shared.start.elapsed().as_secs_f64();
        // A restore from a backup explains the mismatches, so it comes first among the complaints.
        if let (Some(before), Some(now)) = (&self.cluster_id, cluster_id)
            && *before != now
        {
            let complaint = format!("cluster {before} was replaced by {now} during the run, so its orders are missing");
            report.complaints.insert(0, complaint);
        }
        Ok(report)
    }
}
