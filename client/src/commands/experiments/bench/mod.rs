//! `bazaar bench`: measures throughput and latency.
//!
//! The client often shares the machine with the servers, so it must use little CPU time. It fills in prepared requests,
//! reads responses without copying them, and its threads exchange data only once per second.

pub mod generator;
pub mod pace;
pub mod report;
pub mod series;
pub mod tally;
pub mod target;
pub mod worker;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::limits::BATCH_TRADES_MAX;
use bazaar_server::process::open_files;
use bazaar_shop::StockName;
use clap::{Args, ValueEnum, builder::RangedU64ValueParser};
use generator::LoadSpec;
use pace::Schedule;
use report::BenchReport;
use reqwest::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, HeaderValue};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use series::Series;
use target::Target;
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep_until};
use worker::Worker;

use super::stocks::{Policy, StockArgs};
use crate::{
    api::frontend::{Frontend, explained},
    context::Context,
    output::{counted, terminal},
};

/// Each connection uses a local port.
const CONNECTIONS_MAX: u64 = 20_000;
const THREADS_MAX: u64 = 64;
const RATE_PER_S_MAX: u64 = 10_000_000;
/// Capacity of the channel from the threads, which send one message per second each.
const MESSAGES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Trades (POST /orders).
    Trade,
    /// Lookups of stocks (GET /stocks/{name}).
    Lookup,
    /// One trade after every four lookups.
    Mixed,
    /// Reads of existing orders (GET /orders/{number}).
    Order,
    /// Batches of trades (POST /orders/batch).
    Batch,
}

impl Kind {
    pub fn name(self) -> String {
        self.to_possible_value().expect("no kind is hidden").get_name().to_owned()
    }
}

/// Errors by kind.
pub type Errors = BTreeMap<String, u64>;

const EXAMPLES: &str = "\
Examples:
  bazaar bench
  bazaar bench --kind lookup --connections 256
  bazaar bench --kind batch --batch-size 1000 --connections 4
  bazaar bench --rate 20000 --output json

By default, each connection sends a request when it has the response to the previous one (closed loop). This measures the
highest throughput. But if the server stalls, the connections wait, and each of them records only one slow request.

With --rate, requests have a fixed schedule (open loop), and latencies count from the scheduled time. A stall then also
delays the requests after it, which is what independent clients see.

The exit code is 0 only if no request failed. The report warns if the server could not keep up with --rate, but this is
not a failure.

It trades stocks of its own. If it cannot add them, it uses the existing ones, and on a terminal asks first.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct BenchArgs {
    /// Kind of requests to send.
    #[arg(long, value_enum, default_value = "trade")]
    pub kind: Kind,
    /// Number of connections. Each sends one request at a time.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=CONNECTIONS_MAX))]
    pub connections: u64,
    /// Total number of requests per second [default: as fast as possible].
    #[arg(long, value_name = "REQUESTS", value_parser = clap::value_parser!(u64).range(1..=RATE_PER_S_MAX))]
    pub rate: Option<u64>,
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub duration_s: u64,
    /// Duration of the warm-up before the measurement, in seconds.
    #[arg(long, default_value_t = 2, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(0..=86_400))]
    pub warm_up_s: u64,
    /// Trades per batch, with --kind batch.
    #[arg(long, default_value_t = 64, value_parser = RangedU64ValueParser::<usize>::from(1..=BATCH_TRADES_MAX as u64))]
    pub batch_size: usize,
    /// Number of client threads. Use more than one only if the servers run on other processors.
    #[arg(long, default_value_t = 1, value_parser = RangedU64ValueParser::<usize>::from(1..=THREADS_MAX))]
    pub threads: usize,
    /// Send this header with each request, such as 'X-Forwarded-For: 203.0.113.7'. Can be repeated.
    #[arg(long = "header", value_name = "HEADER", value_parser = parse_header)]
    pub headers: Vec<(HeaderName, HeaderValue)>,
    #[command(flatten)]
    pub stocks: StockArgs,
}

pub async fn run(context: &Context, args: BenchArgs) -> Result<()> {
    if args.headers.iter().any(|(name, _)| name == AUTHORIZATION) {
        context.frontend.access().must_protect_token(context.frontend.url())?;
    }
    open_files::raise_limit(args.connections)?;
    let policy = if matches!(args.kind, Kind::Lookup | Kind::Order) { Policy::ReadOnly } else { Policy::OwnOrAsk };
    let bench = async |stocks| terminal::interruptible(measure(context, &args, stocks)).await;
    let report = args.stocks.run(context, policy, None, Duration::ZERO, bench).await?;
    context.printer.print(&report);
    ensure!(report.operations > 0, "no request succeeded; see 'bazaar status'");
    ensure!(report.errors_total() == 0, "found {}", counted(report.errors_total(), "error"));
    Ok(())
}

async fn measure(context: &Context, args: &BenchArgs, stocks: Vec<StockName>) -> Result<BenchReport> {
    let frontend = &context.frontend;
    let progress = terminal::live_line(context.printer.format);
    let target = Arc::new(Target::of(frontend)?);
    let spec = Arc::new(load_spec(frontend, &target, args, stocks).await?);
    let threads = (args.threads as u64).min(args.connections);
    let begin = Instant::now();
    let start = begin + Duration::from_secs(args.warm_up_s);
    let (sender, mut receiver) = mpsc::channel(MESSAGES_MAX);
    let worker = |thread| Worker {
        target: Arc::clone(&target),
        spec: Arc::clone(&spec),
        connections: (thread..args.connections).step_by(threads as usize).collect(),
        schedule: args.rate.map(|rate_per_s| Schedule { begin, rate_per_s, thread, threads }),
        start,
        duration_s: args.duration_s,
        sender: sender.clone(),
    };
    let workers: Vec<_> = (0..threads).map(worker).map(|worker| spawn_blocking(|| worker.run())).collect();
    drop(sender);

    progress.set_message("warming up");
    sleep_until(start.into()).await;
    let cpu_before = process_cpu();
    let mut series = Series::new(threads);
    while let Some(part) = receiver.recv().await {
        if let Some(point) = series.add(part) {
            progress.set_message(series.progress(&point, args.duration_s));
        }
    }
    let cpu = process_cpu() - cpu_before;
    progress.finish_and_clear();
    for worker in workers {
        worker.await?.context("cannot start a client thread")?;
    }
    Ok(BenchReport::new(frontend.url(), args, series, cpu))
}

async fn load_spec(frontend: &Frontend, target: &Target, args: &BenchArgs, stocks: Vec<StockName>) -> Result<LoadSpec> {
    let orders = match args.kind {
        Kind::Order => frontend.newest_order().await.map_err(|failure| explained(frontend, &failure))?,
        _ => 0,
    };
    if args.kind == Kind::Order && orders == 0 {
        bail!("there are no orders to read; make some with 'bazaar bench'");
    }
    let mut headers: HeaderMap = args.headers.iter().cloned().collect();
    headers.entry(HOST).or_insert(target.authority.parse()?);
    if let Some(token) = frontend.access().authorization() {
        headers.entry(AUTHORIZATION).or_insert(token.parse()?);
    }
    Ok(LoadSpec { kind: args.kind, headers, stocks, orders, batch_size: args.batch_size, run: rand::random() })
}

fn parse_header(text: &str) -> Result<(HeaderName, HeaderValue)> {
    let Some((name, value)) = text.split_once(':') else { bail!("expected 'NAME: VALUE'") };
    Ok((name.parse()?, value.trim_matches(' ').parse()?))
}

/// CPU time of this process, in user mode and in the kernel.
fn process_cpu() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("CPU time is not negative")
}
