//! `bazaar bench`: measures a cluster's throughput and latency.
//!
//! The requests come from [`bazaar_load`], like those behind the figures in our documentation.

use std::{cell::Cell, time::Duration};

use anyhow::{Result, ensure};
use bazaar_load::{Errors, Target, Traffic, Turn};
use bazaar_protocol::limits::BATCH_TRADES_MAX;
use bazaar_runtime::process::open_files;
use bazaar_shop::StockName;
use clap::{Args, ValueEnum, builder::RangedU64ValueParser};
use http::header::AUTHORIZATION;
use serde::Serialize;

use super::stocks::{Policy, StockArgs};
use crate::{
    api::OUTAGE_TIMEOUT,
    context::Context,
    load::{
        latency::{LatencySummary, ms},
        table::{ResultRow, results_table},
    },
    output::{
        Report, SILENCE_MAX, counted,
        exit::{CliError, Exit},
        hint, terminal,
    },
};

/// The upper bound of `--connections`. Each connection needs a local port, and Linux offers about 28,000 by default.
const CONNECTIONS_MAX: u64 = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Trades (POST /orders).
    Trade,
    /// Lookups of stocks (GET /stocks/{name}).
    Lookup,
    /// Lookups and trades; a third are trades.
    Mixed,
    /// Batches of trades (POST /orders/batch).
    Batch,
}

const EXAMPLES: &str = "\
Examples:
  bazaar bench
  bazaar bench --kind lookup --connections 256
  bazaar bench --kind batch --batch-size 1000 --connections 4 --output json

Measures peak throughput in a closed loop: each connection sends its next request as soon as it gets a response. \
The exit code is 0 only if no request failed.

It trades temporary stocks. If it cannot add them, it uses the existing ones, asking first on a terminal.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct BenchArgs {
    /// Kind of requests to send.
    #[arg(long, value_enum, default_value = "trade")]
    pub kind: Kind,
    /// Number of connections. Each sends one request at a time.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=CONNECTIONS_MAX))]
    pub connections: u64,
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 10, value_name = "SECONDS",
          value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub duration_s: u64,
    /// Duration of the warm-up before the measurement, in seconds.
    #[arg(long, default_value_t = 2, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(0..=86_400))]
    pub warm_up_s: u64,
    /// Trades per batch, with --kind batch.
    #[arg(long, default_value_t = 64, value_parser = RangedU64ValueParser::<usize>::from(1..=BATCH_TRADES_MAX as u64))]
    pub batch_size: usize,
    #[command(flatten)]
    pub stocks: StockArgs,
}

/// The results of `bazaar bench`, without the warm-up.
#[derive(Debug, Serialize)]
struct BenchReport {
    kind: Kind,
    connections: u64,
    /// The number of lookups and accepted trades. Each trade of a batch counts.
    operations: u64,
    /// Operations per second.
    rate_per_s: f64,
    #[serde(flatten)]
    latency: LatencySummary,
    errors: Errors,
}

impl Report for BenchReport {
    fn to_text(&self, colour: bool) -> String {
        let row = ResultRow::default()
            .cell("KIND", format!("{:?}", self.kind).to_lowercase())
            .cell("CONNECTIONS", self.connections)
            .cell("RATE/S", format!("{:.0}", self.rate_per_s))
            .percentiles(&self.latency)
            .cell("MAX MS", ms(self.latency.max_ms))
            .cell("OPERATIONS", self.operations)
            .cell("ERRORS", self.errors.values().sum::<u64>());
        let errors = self.errors.iter().map(|(error, count)| format!("\n{count} x {error}"));
        results_table([row], colour) + &errors.collect::<String>()
    }
}

/// Runs `bazaar bench` and prints its report. Fails if any request failed, or if none succeeded.
pub async fn run(context: &Context, args: BenchArgs) -> Result<()> {
    open_files::raise_limit(args.connections)?;
    let policy = if args.kind == Kind::Lookup { Policy::ReadOnly } else { Policy::OwnOrAsk };
    let bench = async |stocks| terminal::interruptible(warm_up_and_measure(context, &args, stocks)).await;
    let report = args.stocks.run(context, policy.into(), bench).await?;
    context.printer.print(&report);
    ensure!(report.operations > 0, "no request succeeded; see {}", hint::quoted("status"));
    ensure!(report.errors.is_empty(), "found {}", counted(report.errors.values().sum::<u64>(), "error"));
    Ok(())
}

async fn warm_up_and_measure(context: &Context, args: &BenchArgs, stocks: Vec<StockName>) -> Result<BenchReport> {
    let access = context.frontend.access();
    let mut target = Target::new(context.frontend.url(), access.connector())?;
    if let Some(token) = access.authorization() {
        target.headers.insert(AUTHORIZATION, token.parse()?);
    }
    let traffic = match args.kind {
        Kind::Trade => Traffic::Market { trades_percent: 100 },
        Kind::Lookup => Traffic::Market { trades_percent: 0 },
        Kind::Mixed => Traffic::Market { trades_percent: 33 },
        Kind::Batch => Traffic::Batches { size: args.batch_size },
    };
    let successes = Cell::new(0_u64);
    let last_error = Cell::new(None);
    let on_turn = |turn: &Result<Turn>| match turn {
        Ok(_) => successes.update(|count| count + 1),
        Err(error) => last_error.set(Some(format!("{error:#}"))),
    };
    let run_for = |seconds| traffic.run(&target, args.connections, Duration::from_secs(seconds), &stocks, &on_turn);
    let progress = terminal::live_line(context.printer.format);
    let measuring = async {
        progress.set_message("warming up");
        run_for(args.warm_up_s).await;
        progress.set_message(format!("measuring for {} s", args.duration_s));
        run_for(args.duration_s).await
    };
    let announce =
        || progress.suspend(|| context.printer.note_wait(&format!("{} to serve requests", context.frontend.url())));
    let results = tokio::select! {
        results = measuring => results,
        () = until_stalled(&successes, announce) => {
            let why = last_error.take().unwrap_or_else(|| "no response".into());
            let message = format!("no request succeeded for {} s: {why}", OUTAGE_TIMEOUT.as_secs());
            return Err(CliError::new(Exit::Unavailable, message).into());
        }
    };
    progress.finish_and_clear();
    Ok(BenchReport {
        kind: args.kind,
        connections: args.connections,
        operations: results.operations,
        rate_per_s: results.rate_per_s(),
        latency: results.latencies.summary(),
        errors: results.errors,
    })
}

/// Returns once `successes` has stood still for [`OUTAGE_TIMEOUT`], and calls `announce` early in each such pause. It
/// polls, so that the measured requests need no timers for this.
async fn until_stalled(successes: &Cell<u64>, announce: impl Fn()) {
    let mut stalled_for = Duration::ZERO;
    while stalled_for < OUTAGE_TIMEOUT {
        let before = successes.get();
        tokio::time::sleep(SILENCE_MAX).await;
        stalled_for = if successes.get() == before { stalled_for + SILENCE_MAX } else { Duration::ZERO };
        if stalled_for == SILENCE_MAX {
            announce();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_period_with_a_success_is_not_a_stall() {
        let successes = Cell::new(0);
        let mut stalled = pin!(until_stalled(&successes, || panic!("a stall was announced")));
        assert!(stalled.as_mut().now_or_never().is_none());
        successes.set(1);
        tokio::time::sleep(SILENCE_MAX).await;
        assert!(stalled.now_or_never().is_none());
    }

    #[test]
    fn the_text_has_one_row_and_a_line_for_each_kind_of_error() {
        let latency = LatencySummary { p50_ms: 0.5, p90_ms: 0.9, p99_ms: 1.0, p999_ms: 2.0, mean_ms: 0.7, max_ms: 3.0 };
        let errors = [("status 503 no_leader".into(), 4), ("timeout".into(), 1)].into();
        let report =
            BenchReport { kind: Kind::Mixed, connections: 8, operations: 99, rate_per_s: 9.9, latency, errors };
        let expected = " KIND   CONNECTIONS  RATE/S  P50 MS  P90 MS  P99 MS  MAX MS  OPERATIONS  ERRORS
 mixed  8            10      0.50    0.90    1.00    3.00    99          5
4 x status 503 no_leader
1 x timeout";
        assert_eq!(report.to_text(false), expected);
    }
}
