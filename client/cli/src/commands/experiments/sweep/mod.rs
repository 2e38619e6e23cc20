//! `bazaar sweep`: measures latencies at different trade probabilities, with and without the frontend's cache.
//!
//! The cache makes lookups faster, but a trade of a cached stock must wait until the cache has invalidated that stock.
//! Whether the cache is worth its cost therefore depends on the share of trades. A sweep runs the clients of
//! `bazaar workload` at several shares, and shows the latencies side by side.
//!
//! # How the parts work together
//!
//! A *point* is one trade probability on one frontend: the one with a cache (`--url`), or the one without
//! (`--url-uncached`, which is optional). A *measurement* is one load from [`crate::load`] at one point. `measure`
//! warms up each frontend, and then measures each point several times. [`report`] reduces the measurements of a point
//! to their median and range, and makes the tables and the charts.
//!
//! The frontend without a cache should have its own cluster. A frontend with a cache holds a lease, so every trade in
//! its cluster may have to wait for it. In a shared cluster, that cost of the cache would appear in both results.
//!
//! # Invariants
//!
//! - Every point is measured once before any point is measured again. Other work on the machine therefore affects all
//!   points about equally.
//! - Within one repeat, all points use the same seed.
//! - A sweep gives all results or none. It fails at the first measurement that is incomplete or finds a problem, and if
//!   a frontend turns out to have a cache when it should have none, or the reverse.
//!
//! # Example
//!
//! ```text
//! bazaar sweep --probs 0,80 --repeats 2 --url-uncached http://127.0.0.1:9080
//!
//! warm-up    cache on, cache off
//! repeat 1   0 % on, 0 % off, 80 % on, 80 % off
//! repeat 2   0 % on, 0 % off, 80 % on, 80 % off
//! ```
//!
//! These eight measurements give four points. The points at 0 % have latencies only for lookups. Those at 80 % also
//! have latencies for trades, and for the order reads with which the clients verify their trades.
//!
//! # Where to begin
//!
//! Read `measure` in this file, and then `Measurements` in `report.rs`.

pub mod report;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_shop::StockName;
use clap::Args;
use report::{Cache, Measurements, SweepReport};

use super::stocks::{Needs, Policy, StockArgs};
use crate::{
    api::{
        OUTAGE_TIMEOUT,
        frontend::{Frontend, explained},
    },
    context::Context,
    load::{
        Load, Plan,
        report::{LoadReport, Request},
    },
    output::{
        Report,
        exit::{CliError, Exit, Failure},
        make_directory,
        terminal::{Signals, live_line, print_note},
        write_file, write_json,
    },
};

const CLIENTS_MAX: u64 = 1_000;
const REQUESTS_MAX: u64 = 10_000_000;
const REPEATS_MAX: u64 = 100;
/// Warm-up lookups per client, to open connections and fill the cache before the first measurement.
const WARM_UP_LOOKUPS: u64 = 100;
/// Timeout for one measurement's lookups. Exceeding it fails the sweep.
const MEASUREMENT_TIME_MAX: Duration = Duration::from_secs(600);

const EXAMPLES: &str = "\
Examples:
  bazaar sweep
  bazaar sweep --url-uncached http://127.0.0.1:9080 --out plots
  bazaar sweep --probs 0,50,100 --requests 1000 --repeats 1

Start the --url-uncached frontend with --cache-size 0. 'scripts/measure/evaluation' starts both clusters and runs \
this command on them. The exit code is 0 only if no request failed and no acknowledged order was lost.

It trades temporary stocks. If it cannot add them, it uses the existing ones, asking first on a terminal.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct SweepArgs {
    /// URL of a second frontend with the same stocks but no cache, to compare with --url.
    #[arg(long, value_name = "URL", value_parser = crate::api::frontend::parse_url)]
    pub url_uncached: Option<String>,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub clients: u64,
    /// Total number of lookups per measurement. Each can be followed by a trade.
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(1..=REQUESTS_MAX))]
    pub requests: u64,
    /// Probabilities of a trade after a lookup, in percent.
    #[arg(long, default_value = "0,20,40,60,80", value_name = "PERCENT,...", value_delimiter = ',',
          value_parser = clap::value_parser!(u8).range(0..=100))]
    pub probs: Vec<u8>,
    /// Number of measurements for each probability. The result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=REPEATS_MAX))]
    pub repeats: u64,
    /// Seed for random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Also write the results as JSON and SVG charts to this directory.
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    #[command(flatten)]
    pub stocks: StockArgs,
}

/// Runs `bazaar sweep` and prints its report. With `--out`, also writes the report as JSON and as charts.
pub async fn run(context: &Context, args: SweepArgs) -> Result<()> {
    if let Some(directory) = &args.out {
        make_directory(directory)?;
    }
    let uncached = args.url_uncached.as_deref().map(|url| context.at(url)).transpose()?;
    if let Some(uncached) = &uncached {
        must_be_usable(uncached).await?;
    }
    let uncached = uncached.as_ref().map(|context| &context.frontend);
    let sweep = async |stocks| measure(context, uncached, &args, stocks).await;
    let needs = Needs { policy: Policy::OwnOrAsk, second_frontend: uncached, wait: OUTAGE_TIMEOUT };
    let report = args.stocks.run(context, needs, sweep).await?;
    context.printer.print(&report);
    if let Some(directory) = &args.out {
        write_json(directory, "sweep.json", &report)?;
        for request in Request::ALL {
            write_file(
                directory,
                &format!("{}.svg", request.name().replace(' ', "-")),
                report.latency_charts(request),
            )?;
        }
        write_file(directory, "run.svg", report.run_chart())?;
    }
    Ok(())
}

/// Fails if the frontend of `--url-uncached` does not respond or permits no trades. Orders are permanent, so this must
/// show before the first one is placed on the other frontend.
async fn must_be_usable(uncached: &Context) -> Result<()> {
    let frontend = &uncached.frontend;
    if let Err(error) = uncached.wait_for(frontend.get_stocks()).await {
        let failure = Failure::from(error);
        if matches!(failure, Failure::Refused(_)) {
            let message = format!("cannot connect to {}; start that frontend, or check --url-uncached", frontend.url());
            bail!(CliError::caused_by(&failure, message));
        }
        return Err(explained(frontend, &failure).context("cannot use --url-uncached"));
    }
    frontend.must_permit_trades().await.context("cannot use --url-uncached")
}

/// Warms up each frontend, and then measures every combination of a probability and a frontend `--repeats` times.
async fn measure(
    context: &Context,
    uncached: Option<&Frontend>,
    args: &SweepArgs,
    stocks: Vec<StockName>,
) -> Result<SweepReport> {
    let mut signals = Signals::handle()?;
    let progress = live_line(context.printer.format);
    let plan = |lookups, percent: u8, seed| Plan {
        stocks: stocks.clone(),
        clients: args.clients,
        lookups: Some(lookups),
        probability: f64::from(percent) / 100.0,
        seed,
        time_limit: Some(MEASUREMENT_TIME_MAX),
        retry_budget: OUTAGE_TIMEOUT,
        ..Plan::default()
    };
    let mut frontends = BTreeMap::from([(Cache::On, &context.frontend)]);
    frontends.extend(uncached.map(|frontend| (Cache::Off, frontend)));
    let mut points = BTreeMap::new();
    for (cache, frontend) in &frontends {
        progress.set_message(format!("warming up, {}", cache.name()));
        // The warm-up trades after 50 % of its lookups, with the seed 0. Its results are discarded.
        run_load(context, frontend, *cache, plan(WARM_UP_LOOKUPS * args.clients, 50, 0), &mut signals).await?;
        points.extend(args.probs.iter().map(|percent| ((*percent, *cache), Measurements::default())));
    }
    // Interleave the runs so that background load affects all points equally.
    for repeat in 1..=args.repeats {
        for ((percent, cache), measurements) in &mut points {
            let step = format!("{percent} % trades, {}, repeat {repeat} of {}", cache.name(), args.repeats);
            progress.set_message(step.clone());
            let plan = plan(args.requests, *percent, args.seed.wrapping_add(repeat));
            measurements.add(&run_load(context, frontends[cache], *cache, plan, &mut signals).await.context(step)?);
        }
    }
    progress.finish_and_clear();
    let points = points.iter().map(|((percent, cache), measurements)| measurements.point(*percent, *cache)).collect();
    let SweepArgs { clients, requests, repeats, seed, .. } = *args;
    let processors = std::thread::available_parallelism().map_or(1, Into::into);
    Ok(SweepReport { clients, requests, repeats, seed, processors, points })
}

/// Runs one load to completion. Fails if the load is interrupted or finds a problem, or if the responses show that the
/// frontend's cache setting does not match `cache`.
async fn run_load(
    context: &Context,
    frontend: &Frontend,
    cache: Cache,
    plan: Plan,
    signals: &mut Signals,
) -> Result<LoadReport> {
    let (report, signal) = Load::start(frontend, context.printer, plan).await?.finish(signals).await?;
    ensure!(signal.is_none(), CliError::new(Exit::Interrupted, "interrupted; there are no results"));
    if let Some(problem) = report.problem_summary() {
        // Print the report, without colour, because it has the details and the keys of trades with an unknown outcome.
        print_note(&report.to_text(false));
        bail!(problem);
    }
    // A frontend without a cache marks every lookup as a bypass, and never as a hit or a miss.
    let has_cache = report.cache.hit + report.cache.miss > 0;
    match cache {
        Cache::On => ensure!(has_cache, "the frontend of --url has no cache; start it without --cache-size 0"),
        Cache::Off => ensure!(!has_cache, "the frontend of --url-uncached has a cache; start it with --cache-size 0"),
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Words {
        #[command(flatten)]
        args: SweepArgs,
    }

    #[test]
    fn the_defaults_are_five_clients_and_probabilities_up_to_80_percent() {
        let args = Words::parse_from(["sweep"]).args;
        assert_eq!((args.clients, args.probs), (5, vec![0, 20, 40, 60, 80]));
        let error = Words::try_parse_from(["sweep", "--probs", "101"]).err().unwrap().to_string();
        assert!(error.contains("101 is not in 0..=100"), "{error}");
    }
}
