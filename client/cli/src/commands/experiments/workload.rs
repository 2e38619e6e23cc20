//! `bazaar workload`: clients that look up and trade random stocks, and finally verify every acknowledged order.

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, bail};
use clap::Args;
use tokio::signal::unix::SignalKind;

use super::stocks::{Needs, Policy, StockArgs};
use crate::{
    api::OUTAGE_TIMEOUT,
    commands::WAIT_S_MAX,
    context::Context,
    load::{Load, Plan, record::RecordFile},
    output::{
        exit::{CliError, Exit},
        terminal::{Signals, progress_bar},
    },
};

/// The upper bound of `--clients`. Each client needs a connection, and so a local port and an open file.
const CLIENTS_MAX: u64 = 10_000;
/// The upper bound of `--pause-ms`. A client notices the end of the run only after its pause, so a longer pause would
/// delay the exit too much.
const PAUSE_MS_MAX: u64 = 10_000;

const EXAMPLES: &str = "\
Examples:
  bazaar workload
  bazaar workload --requests 2000 --clients 8 --prob 0.5 --seed 1
  bazaar workload --duration-s 60 --clients 1 --pause-ms 500 --verbose
  bazaar workload --own-stocks --records acknowledged

Each client looks up a random stock, then buys or sells it with the given probability. At the end, the clients read \
back all acknowledged orders. 'mismatches: 0' means that every order exists and is unchanged.

On a terminal, the workload asks before it trades the existing stocks. Elsewhere, it trades only the sample stocks \
that a new cluster has, unless a flag chooses others.

Ctrl-C, SIGHUP or SIGTERM ends the workload early, but its orders are still verified. If no problem was found, the \
exit code is then 130, or 0 after SIGTERM. The keys of all trades with an unknown outcome are printed.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct WorkloadArgs {
    /// Total number of lookups. Each can be followed by a trade.
    #[arg(long, default_value_t = 1_000)]
    pub requests: u64,
    /// Run for this many seconds, overriding --requests and --deadline-s.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=WAIT_S_MAX))]
    pub duration_s: Option<u64>,
    /// How long each client pauses before its next lookup, in milliseconds.
    #[arg(long, default_value_t = 0, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=PAUSE_MS_MAX))]
    pub pause_ms: u64,
    /// Print the response to each lookup and trade, and its latency. With --output json, to stderr.
    #[arg(long, short)]
    pub verbose: bool,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub clients: u64,
    /// Probability of a trade after a lookup, from 0 to 1.
    #[arg(long, default_value_t = 0.5, value_parser = parse_probability)]
    pub prob: f64,
    /// Seed for random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Time limit for lookups and trades, in seconds.
    #[arg(long, default_value_t = 120, value_name = "SECONDS",
          value_parser = clap::value_parser!(u64).range(..=WAIT_S_MAX))]
    pub deadline_s: u64,
    /// How long to retry a failed request, in seconds. The workload stops if the cluster is unavailable for this long, or
    /// for the default time if that is longer.
    #[arg(long, default_value_t = OUTAGE_TIMEOUT.as_secs(), value_name = "SECONDS",
          value_parser = clap::value_parser!(u64).range(..=WAIT_S_MAX))]
    pub retry_s: u64,
    /// Append each acknowledged order to this file, for 'bazaar check --records'.
    #[arg(long, value_name = "FILE")]
    pub records: Option<PathBuf>,
    #[command(flatten)]
    pub stocks: StockArgs,
}

/// Parses the value of `--prob`, which must be a number from 0 to 1.
fn parse_probability(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(probability) if (0.0..=1.0).contains(&probability) => Ok(probability),
        _ => Err("expected a number from 0 to 1".into()),
    }
}

/// Runs `bazaar workload` and prints its report. Fails if the clients found a problem, or after Ctrl-C or SIGHUP.
pub async fn run(context: &Context, args: WorkloadArgs) -> Result<()> {
    let retry_budget = Duration::from_secs(args.retry_s);
    let lookups = if args.duration_s.is_some() { None } else { Some(args.requests) };
    let workload = async |stocks| {
        let mut signals = Signals::handle()?;
        let plan = Plan {
            stocks,
            clients: args.clients,
            lookups,
            probability: args.prob,
            seed: args.seed,
            pause: Duration::from_millis(args.pause_ms),
            time_limit: Some(Duration::from_secs(args.duration_s.unwrap_or(args.deadline_s))),
            retry_budget,
            records: args.records.as_deref().map(RecordFile::open).transpose()?,
            progress: lookups.filter(|_| !args.verbose).map(|steps| progress_bar(context.printer.format, steps)),
            is_verbose: args.verbose,
        };
        Load::start(&context.frontend, context.printer, plan).await?.finish(&mut signals).await
    };
    let policy = if args.prob > 0.0 { Policy::Ask } else { Policy::ReadOnly };
    let (report, signal) = args.stocks.run(context, Needs { wait: retry_budget, ..policy.into() }, workload).await?;
    context.printer.print(&report);
    match report.problem_summary() {
        Some(problem) => bail!(problem),
        // Ctrl-C is a failure, so that it also ends a script that runs this command.
        None if signal.is_some_and(|signal| signal != SignalKind::terminate()) => {
            bail!(CliError::new(Exit::Interrupted, "interrupted; all orders so far are correct"))
        }
        None => Ok(()),
    }
}
