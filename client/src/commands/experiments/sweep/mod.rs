//! `bazaar sweep`: measures latencies at different probabilities of a trade, with and without the frontend's cache.
//!
//! The frontend without a cache should have its own cluster. A frontend with a cache holds a lease, which delays trades
//! in the whole cluster, and this is part of the cost of a cache.

pub mod report;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_domain::status::summary::Spread;
use clap::Args;
use indicatif::ProgressBar;

use crate::{
    api::frontend::Frontend,
    commands::experiments::{
        workload,
        workload::{WorkloadArgs, report::WorkloadReport},
    },
    context::Context,
    output::{
        chart::{Axis, Chart, Line, svg_file::svg_file},
        exit::{CliError, Exit},
        make_folder, terminal, write_file, write_json,
    },
};
use report::{Cache, Point, Request, RequestLatencies, SweepReport};

const CLIENTS_MAX: u64 = 1_000;
const REQUESTS_MAX: u64 = 10_000_000;
const REPEATS_MAX: u64 = 100;
/// Lookups per client before the first measurement, which open the connections and fill the cache.
const WARM_UP_LOOKUPS: u64 = 100;
const MEASUREMENT_S_MAX: u64 = 600;
const RETRY_S: u64 = 10;

const EXAMPLES: &str = "\
Examples:
  bazaar sweep
  bazaar sweep --url-uncached http://127.0.0.1:9080 --out plots
  bazaar sweep --probs 0,50,100 --requests 1000 --repeats 1

Start the frontend of --url-uncached with --cache-size 0. 'scripts/evaluation' starts both clusters, and runs this
command on them. The exit code is 0 only if no request failed and no acknowledged order was lost.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct SweepArgs {
    /// URL of a second frontend without a cache, to compare with the one of --url.
    #[arg(long, value_name = "URL")]
    pub url_uncached: Option<String>,
    /// Number of clients that run at the same time.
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
    /// Seed of the random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Also write the results as JSON and SVG charts to this directory.
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Step {
    probability_percent: u8,
    cache: Cache,
    repeat: u64,
}

pub async fn run(context: &Context, args: SweepArgs) -> Result<()> {
    args.out.as_deref().map_or(Ok(()), make_folder)?;
    let stop = Arc::new(AtomicBool::new(false));
    workload::stop_on_signal(Arc::clone(&stop))?;
    let progress = terminal::live_line(context.printer.format);
    let report = measure(&context.frontend, &args, &stop, &progress).await?;
    progress.finish_and_clear();
    context.printer.print(&report);
    args.out.as_deref().map_or(Ok(()), |folder| write_files(folder, &report))
}

fn write_files(folder: &Path, report: &SweepReport) -> Result<()> {
    write_json(folder, "sweep.json", report)?;
    for (name, svg) in svg_files(report) {
        write_file(folder, name, svg)?;
    }
    Ok(())
}

/// The name and content of one SVG file per type of request, with charts of the mean and the 99th percentile.
fn svg_files(report: &SweepReport) -> [(&'static str, String); Request::ALL.len()] {
    Request::ALL.map(|request| {
        let name = match request {
            Request::Lookup => "lookup.svg",
            Request::Trade => "trade.svg",
            Request::Query => "order-read.svg",
        };
        (name, charts(report, request))
    })
}

fn charts(report: &SweepReport, request: Request) -> String {
    let (mean, p99) = match request {
        Request::Lookup => ("Lookup: mean", "Lookup: 99th percentile"),
        Request::Trade => ("Trade: mean", "Trade: 99th percentile"),
        Request::Query => ("Order read: mean", "Order read: 99th percentile"),
    };
    let charts = [
        chart(report, request, mean, |latencies| latencies.mean_ms),
        chart(report, request, p99, |latencies| latencies.p99_ms),
    ];
    svg_file(&format!("Latency by probability of a trade: {}", request.name()), &charts)
}

fn chart(report: &SweepReport, request: Request, title: &'static str, value: fn(&RequestLatencies) -> Spread) -> Chart {
    let line = |cache: Cache| {
        let points = report.with(cache).filter_map(|point| {
            let latencies = point.latencies.get(&request)?;
            Some((f64::from(point.probability_percent), value(latencies).median))
        });
        Line { name: cache.name(), points: points.collect() }
    };
    let lines: Vec<Line> =
        [Cache::On, Cache::Off].into_iter().filter(|cache| report.with(*cache).next().is_some()).map(line).collect();
    let right = report.points.iter().map(|point| point.probability_percent).max().unwrap_or_default();
    let x = Axis::linear("probability of a trade after a lookup (%)", f64::from(right));
    Chart { title, x, y: Axis::linear("latency (ms)", Chart::highest(&lines)), lines }
}

async fn measure(
    cached: &Frontend,
    args: &SweepArgs,
    stop: &Arc<AtomicBool>,
    progress: &ProgressBar,
) -> Result<SweepReport> {
    let uncached =
        args.url_uncached.as_deref().map(|url| Frontend::reached_by(cached.access().clone(), url)).transpose()?;
    let frontend = |cache| if cache == Cache::Off { uncached.as_ref().unwrap_or(cached) } else { cached };
    let caches = if uncached.is_some() { &[Cache::On, Cache::Off][..] } else { &[Cache::On] };
    for cache in caches {
        progress.set_message(format!("warming up, {cache}"));
        let warm_up = WorkloadArgs { requests: WARM_UP_LOOKUPS * args.clients, ..workload(args, 50, 0) };
        run_workload(frontend(*cache), &warm_up, stop).await?;
    }
    let mut measured: Vec<(Step, WorkloadReport)> = Vec::new();
    for step in steps(args, caches) {
        let Step { probability_percent, cache, repeat } = step;
        progress.set_message(format!("{probability_percent} % trades, {cache}, repeat {repeat} of {}", args.repeats));
        let load = workload(args, probability_percent, args.seed.wrapping_add(repeat));
        let result = run_workload(frontend(cache), &load, stop).await;
        let found = result.with_context(|| format!("{probability_percent} % trades, {cache}, repeat {repeat}"))?;
        check_cache(&found, cache)?;
        measured.push((step, found));
    }
    Ok(SweepReport::new(args, collect(measured)))
}

/// The order of the measurements. It alternates between the caches and spreads out the repeats, so that other load on
/// the machine affects all points equally.
fn steps(args: &SweepArgs, caches: &[Cache]) -> Vec<Step> {
    let mut percents = args.probs.clone();
    percents.sort_unstable();
    percents.dedup();
    let of_repeat = |repeat| {
        let percents = percents.iter();
        percents.flat_map(move |&probability_percent| {
            caches.iter().map(move |&cache| Step { probability_percent, cache, repeat })
        })
    };
    (1..=args.repeats).flat_map(of_repeat).collect()
}

fn workload(args: &SweepArgs, percent: u8, seed: u64) -> WorkloadArgs {
    WorkloadArgs {
        requests: args.requests,
        clients: args.clients,
        prob: f64::from(percent) / 100.0,
        seed,
        deadline_s: MEASUREMENT_S_MAX,
        retry_s: RETRY_S,
        records: None,
    }
}

async fn run_workload(frontend: &Frontend, args: &WorkloadArgs, stop: &Arc<AtomicBool>) -> Result<WorkloadReport> {
    let report = workload::execute(frontend, args, Arc::clone(stop), ProgressBar::hidden()).await?;
    ensure!(!stop.load(Ordering::Relaxed), CliError::new(Exit::Interrupted, "interrupted; there are no results"));
    match report.complaint() {
        Some(complaint) => bail!(complaint),
        None => Ok(report),
    }
}

fn check_cache(report: &WorkloadReport, cache: Cache) -> Result<()> {
    let used = report.cache.hit + report.cache.miss;
    match cache {
        Cache::On => {
            ensure!(used > 0, "the frontend of --url has no cache; start it with --cache-size 5")
        }
        Cache::Off => {
            ensure!(used == 0, "the frontend of --url-uncached has a cache; start it with --cache-size 0");
        }
    }
    Ok(())
}

/// Combines the repeats of each point.
fn collect(measured: Vec<(Step, WorkloadReport)>) -> Vec<Point> {
    let first = measured.iter().filter(|(step, _)| step.repeat == 1);
    let point = |wanted: &Step| {
        let same = |step: &Step| Step { repeat: 1, ..*step } == *wanted;
        let repeats: Vec<&WorkloadReport> =
            measured.iter().filter(|(step, _)| same(step)).map(|(_, report)| report).collect();
        Point::new(wanted.probability_percent, wanted.cache, &repeats)
    };
    first.map(|(step, _)| point(step)).collect()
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
    fn measurements_alternate_between_the_caches() {
        let args = Words::parse_from(["sweep", "--probs", "40,0,40", "--repeats", "2"]).args;
        let steps: Vec<_> = steps(&args, &[Cache::On, Cache::Off])
            .iter()
            .map(|step| (step.repeat, step.probability_percent, step.cache))
            .collect();
        let of_repeat = |repeat| {
            [(repeat, 0, Cache::On), (repeat, 0, Cache::Off), (repeat, 40, Cache::On), (repeat, 40, Cache::Off)]
        };
        assert_eq!(steps, [of_repeat(1), of_repeat(2)].concat());
    }

    #[test]
    fn the_defaults_are_five_clients_and_probabilities_up_to_80_percent() {
        let args = Words::parse_from(["sweep"]).args;
        assert_eq!((args.clients, args.probs), (5, vec![0, 20, 40, 60, 80]));
        assert!(Words::try_parse_from(["sweep", "--probs", "101"]).is_err());
    }
}
