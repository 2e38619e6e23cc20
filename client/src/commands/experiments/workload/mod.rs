//! `bazaar workload`: clients that look up and trade random stocks, and finally verify every acknowledged order.

pub mod report;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use bazaar_domain::{IdempotencyKey, StockName};
use bazaar_service::process::open_files;
use clap::Args;
use indicatif::ProgressBar;
use parking_lot::{Mutex, MutexGuard};
use report::{WorkloadReport, undecided_line};
use tokio::{signal::unix::SignalKind, task::JoinSet};

use crate::{
    api::{
        frontend::{Frontend, explained},
        retry::retrying,
    },
    commands::WAIT_S_MAX,
    context::Context,
    load::{record::RecordFile, tally::Tally, trader::Trader},
    output::{
        exit::{CliError, Exit},
        terminal,
        terminal::Signals,
    },
};

/// Each client has its own connection.
const CLIENTS_MAX: u64 = 10_000;

const EXAMPLES: &str = "\
Examples:
  bazaar workload
  bazaar workload --requests 2000 --clients 8 --prob 0.5 --seed 1
  bazaar workload --records acknowledged

Each client looks up a random stock, and then buys or sells some of it with the given probability. At the end, the
clients read all acknowledged orders again. 'mismatches: 0' means that every order exists and is unchanged.

Ctrl-C, SIGHUP or SIGTERM ends the workload early, but still verifies its orders. The exit code is then 130, or 0 after
SIGTERM, if no problem was found. The keys of all trades with an unknown outcome are printed.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct WorkloadArgs {
    /// Total number of lookups. Each can be followed by a trade.
    #[arg(long, default_value_t = 1_000)]
    pub requests: u64,
    /// Number of clients that run at the same time.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub clients: u64,
    /// Probability of a trade after a lookup, from 0 to 1.
    #[arg(long, default_value_t = 0.5, value_parser = parse_probability)]
    pub prob: f64,
    /// Seed of the random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Time limit for lookups and trades, in seconds.
    #[arg(long, default_value_t = 120, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(..=WAIT_S_MAX))]
    pub deadline_s: u64,
    /// How long to retry a failed request, in seconds.
    #[arg(long, default_value_t = 60, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(..=WAIT_S_MAX))]
    pub retry_s: u64,
    /// Append each acknowledged order to this file, for 'bazaar check --records'.
    #[arg(long, value_name = "FILE")]
    pub records: Option<PathBuf>,
}

pub fn parse_probability(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(probability) if (0.0..=1.0).contains(&probability) => Ok(probability),
        _ => Err("expected a number from 0 to 1".into()),
    }
}

/// What all clients of a run share.
#[derive(Debug)]
pub struct Plan {
    pub stocks: Vec<StockName>,
    /// Probability of a trade after a lookup.
    pub probability: f64,
    /// How long to retry a failed request.
    pub retry_budget: Duration,
    pub deadline: Instant,
    /// Set to end the run early.
    pub stop: Arc<AtomicBool>,
    pub records: Option<RecordFile>,
    pub progress: ProgressBar,
}

impl Plan {
    pub fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed) || Instant::now() >= self.deadline
    }
}

pub async fn run(context: &Context, args: WorkloadArgs) -> Result<()> {
    let stop = Arc::new(AtomicBool::new(false));
    let is_interrupted = stop_on_signal(Arc::clone(&stop))?;
    let progress = terminal::progress_bar(context.printer.format, args.requests);
    let report = execute(&context.frontend, &args, stop, progress).await?;
    context.printer.print(&report);
    match report.complaint() {
        Some(complaint) => bail!(complaint),
        // Ctrl-C is a failure, so that it also ends a script that runs this command.
        None if is_interrupted.load(Ordering::Relaxed) => {
            bail!(CliError::new(Exit::Interrupted, "interrupted; all orders so far are correct"))
        }
        None => Ok(()),
    }
}

/// Runs the workload and verifies the orders.
pub async fn execute(
    frontend: &Frontend,
    args: &WorkloadArgs,
    stop: Arc<AtomicBool>,
    progress: ProgressBar,
) -> Result<WorkloadReport> {
    open_files::raise_limit(args.clients)?;
    let start = Instant::now();
    let retry_budget = Duration::from_secs(args.retry_s);
    let listed = retrying(retry_budget, || frontend.stocks()).await;
    let stocks = listed.result.map_err(|failure| explained(frontend, &failure))?;
    if stocks.is_empty() {
        bail!("there are no stocks to trade");
    }
    let cluster = frontend.cluster_id().await;
    let plan = Arc::new(Plan {
        stocks: stocks.iter().map(|stock| stock.name).collect(),
        probability: args.prob,
        retry_budget,
        deadline: start + Duration::from_secs(args.deadline_s),
        stop: Arc::clone(&stop),
        records: args.records.as_deref().map(RecordFile::open).transpose()?,
        progress,
    });
    let mut clients = JoinSet::new();
    for client in 0..args.clients {
        let share = args.requests / args.clients + u64::from(client < args.requests % args.clients);
        let trader = Trader::new(frontend.clone(), Arc::clone(&plan), args.seed, client);
        clients.spawn(trader.run(share));
    }
    let mut tally = Tally::default();
    while let Some(client) = clients.join_next().await {
        tally.merge(&client?);
    }
    plan.progress.finish_and_clear();
    if let (Some(before), Some(now)) = (cluster, frontend.cluster_id().await)
        && before != now
    {
        let complaint = format!("cluster {before} was replaced by {now} during the run, so its orders are missing");
        tally.complaints.insert(0, complaint);
    }
    let interrupted = stop.load(Ordering::Relaxed);
    let undecided = std::mem::take(&mut *undecided());
    Ok(WorkloadReport { undecided, ..WorkloadReport::new(&tally, args.requests, interrupted, start.elapsed()) })
}

/// The keys of the trades that were sent and have no result. They are global because a signal ends the whole process.
pub(crate) fn undecided() -> MutexGuard<'static, BTreeSet<IdempotencyKey>> {
    static KEYS: Mutex<BTreeSet<IdempotencyKey>> = Mutex::new(BTreeSet::new());
    KEYS.lock()
}

/// Sets `stop` at the first Ctrl-C, SIGHUP or SIGTERM, and exits at the second. Returns a flag that all but SIGTERM set.
pub fn stop_on_signal(stop: Arc<AtomicBool>) -> Result<Arc<AtomicBool>> {
    let mut signals = Signals::handle()?;
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_interrupted);
    tokio::spawn(async move {
        loop {
            if signals.next().await != SignalKind::terminate() {
                flag.store(true, Ordering::Relaxed);
            }
            if stop.swap(true, Ordering::Relaxed) {
                // The lock is held until the exit, so that no client sends another trade.
                let keys = undecided();
                keys.iter().for_each(|key| terminal::print_note(&undecided_line(key)));
                std::process::exit(130);
            }
            terminal::print_note("stopping after the orders so far are verified; interrupt again to exit now");
        }
    });
    Ok(is_interrupted)
}
