//! `bazaar bench`: measures how many requests per second a cluster serves, and with what latency.
//!
//! The benchmark often runs on the same machine as the servers, so CPU time that it uses is taken from what it
//! measures. It therefore uses the loop of [`crate::load`] with a client that does as little as possible. This client
//! keeps one connection, formats JSON as plain text, does not parse successful responses, and never retries. To check
//! that the responses are correct, use `bazaar workload`.
//!
//! # How the parts work together
//!
//! ```text
//! measure ──starts──► Worker (one per thread) ──runs──► BenchClient (one per connection)
//!    ▲                   │                                 Generator: what to send
//!    └── ThreadSecond ───┘                                 Target: where to connect
//!    │   once per second
//!    ▼
//! Series ──► BenchReport
//! ```
//!
//! The clients of a thread count their results together. Once per second, the worker sends these counts to the main
//! thread, and starts again from zero. The [`Series`] adds up the counts of all threads, and keeps one point per
//! second.
//!
//! # Invariants
//!
//! - Threads share no counters, so they never wait for each other while they send requests.
//! - A request counts in the second in which its response arrives. Responses during the warm-up do not count, and
//!   neither do requests that are unanswered at the end.
//! - With `--rate`, a latency counts from the time at which the request was due, even if no connection was free then.
//! - Every trade has a new idempotency key, so the server never answers with the stored outcome of an earlier trade.
//!
//! # Example
//!
//! ```text
//! bazaar bench --rate 1000 --threads 2 --connections 4 --duration-s 10
//!
//! thread 0   connections 0 and 2   requests are due at 0, 2, 4, ... ms
//! thread 1   connections 1 and 3   requests are due at 1, 3, 5, ... ms
//! ```
//!
//! After the warm-up of 2 seconds, each thread reports about 500 requests per second, and the report gets ten points of
//! about 1,000. If the server stalls for 100 ms, about 100 requests become due meanwhile. Their latencies range from
//! 100 ms down to the usual value. Without `--rate`, only the 4 requests in flight would show the stall.
//!
//! # Where to begin
//!
//! Read `measure` in this file, and then `worker.rs`.

pub mod generator;
pub mod report;
pub mod series;
pub mod target;
mod worker;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::limits::BATCH_TRADES_MAX;
use bazaar_server::process::open_files;
use bazaar_shop::StockName;
use clap::{Args, ValueEnum, builder::RangedU64ValueParser};
use generator::LoadSpec;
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
    load::pace::Schedule,
    output::{advice, counted, terminal},
};

/// The upper bound of `--connections`. Each connection needs a local port, and Linux offers about 28,000 by default.
const CONNECTIONS_MAX: u64 = 20_000;
const THREADS_MAX: u64 = 64;
const RATE_PER_S_MAX: u64 = 10_000_000;
/// The capacity of the channel from the workers to the main thread. Each worker sends one message per second.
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
    /// The name of this kind, as the user writes it after `--kind`.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no kind is hidden").get_name().to_owned()
    }
}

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
    #[arg(long, default_value_t = 10, value_name = "SECONDS",
          value_parser = clap::value_parser!(u64).range(1..=86_400))]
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

/// Runs `bazaar bench` and prints its report. Fails if any request failed, or if none succeeded.
pub async fn run(context: &Context, args: BenchArgs) -> Result<()> {
    if args.headers.iter().any(|(name, _)| name == AUTHORIZATION) {
        context.frontend.access().must_protect_token(context.frontend.url())?;
    }
    open_files::raise_limit(args.connections)?;
    let policy = if matches!(args.kind, Kind::Lookup | Kind::Order) { Policy::ReadOnly } else { Policy::OwnOrAsk };
    let bench = async |stocks| terminal::interruptible(measure(context, &args, stocks)).await;
    // There is no second frontend (`None`), and the first request is not retried (`Duration::ZERO`).
    let report = args.stocks.run(context, policy, None, Duration::ZERO, bench).await?;
    context.printer.print(&report);
    ensure!(report.operations > 0, "no request succeeded; see {}", advice::quoted("status"));
    ensure!(report.errors_total() == 0, "found {}", counted(report.errors_total(), "error"));
    Ok(())
}

/// Starts the workers, and collects their results until the warm-up and the measurement are over.
async fn measure(context: &Context, args: &BenchArgs, stocks: Vec<StockName>) -> Result<BenchReport> {
    let frontend = &context.frontend;
    let progress = terminal::live_line(context.printer.format);
    let target = Arc::new(Target::of(frontend)?);
    let spec = Arc::new(load_spec(frontend, &target, args, stocks).await?);
    let threads = (args.threads as u64).min(args.connections);
    let begin = Instant::now();
    let start = begin + Duration::from_secs(args.warm_up_s);
    let (sender, mut receiver) = mpsc::channel(MESSAGES_MAX);
    let mut workers = Vec::new();
    for thread in 0..threads {
        let worker = Worker {
            target: Arc::clone(&target),
            spec: Arc::clone(&spec),
            // The connections are dealt out in turn: with 2 threads, thread 0 gets the connections 0, 2, 4, and so on.
            connections: (thread..args.connections).step_by(threads as usize).collect(),
            schedule: args.rate.map(|rate_per_s| Schedule { begin, rate_per_s, thread, threads }),
            start,
            duration_s: args.duration_s,
            sender: sender.clone(),
        };
        workers.push(spawn_blocking(|| worker.run()));
    }
    // Now only the workers have senders, so the loop below ends when the last worker does.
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

/// Gathers what the generators need to make requests: the headers, the stocks and, for order reads, the number of the
/// newest order.
async fn load_spec(frontend: &Frontend, target: &Target, args: &BenchArgs, stocks: Vec<StockName>) -> Result<LoadSpec> {
    let orders = match args.kind {
        Kind::Order => frontend.newest_order().await.map_err(|failure| explained(frontend, &failure))?,
        _ => 0,
    };
    if args.kind == Kind::Order && orders == 0 {
        bail!("there are no orders to read; make some with {}", advice::quoted("bench"));
    }
    let mut headers: HeaderMap = args.headers.iter().cloned().collect();
    headers.entry(HOST).or_insert(target.authority.parse()?);
    if let Some(token) = frontend.access().authorization() {
        headers.entry(AUTHORIZATION).or_insert(token.parse()?);
    }
    Ok(LoadSpec { kind: args.kind, headers, stocks, orders, batch_size: args.batch_size, run: rand::random() })
}

/// Parses a value of `--header`, which has the form `NAME: VALUE`.
fn parse_header(text: &str) -> Result<(HeaderName, HeaderValue)> {
    let Some((name, value)) = text.split_once(':') else { bail!("expected 'NAME: VALUE'") };
    Ok((name.parse()?, value.trim_matches(' ').parse()?))
}

/// The CPU time that all threads of this process have used so far, in user mode and in the kernel.
fn process_cpu() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("CPU time is not negative")
}
