//! `bazaar sweep`: measures latencies at different probabilities of a trade, with and without the frontend's cache.
//!
//! The frontend without a cache should have its own cluster. A frontend with a cache holds a lease, which delays trades
//! in the whole cluster, and this is part of the cost of a cache.

pub mod report;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_shop::StockName;
use clap::Args;
use report::{Cache, Measurements, Request, SweepReport};

use super::stocks::{Policy, StockArgs};
use crate::{
    api::frontend::Frontend,
    context::Context,
    load::{Load, Plan, report::LoadReport},
    output::{
        Report,
        exit::{CliError, Exit},
        make_folder,
        terminal::{Signals, live_line, print_note},
        write_file, write_json,
    },
};

const CLIENTS_MAX: u64 = 1_000;
const REQUESTS_MAX: u64 = 10_000_000;
const REPEATS_MAX: u64 = 100;
/// Lookups per client before the first measurement, which open the connections and fill the cache.
const WARM_UP_LOOKUPS: u64 = 100;
const MEASUREMENT_TIME_MAX: Duration = Duration::from_secs(600);
const RETRY_BUDGET: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "\
Examples:
  bazaar sweep
  bazaar sweep --url-uncached http://127.0.0.1:9080 --out plots
  bazaar sweep --probs 0,50,100 --requests 1000 --repeats 1

Start the frontend of --url-uncached with --cache-size 0. 'scripts/measure/evaluation' starts both clusters, and runs this
command on them. The exit code is 0 only if no request failed and no acknowledged order was lost.

It trades stocks of its own. If it cannot add them, it uses the existing ones, and on a terminal asks first.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct SweepArgs {
    /// URL of a second frontend with the same stocks and without a cache, to compare with the one of --url.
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
    #[command(flatten)]
    pub stocks: StockArgs,
}

pub async fn run(context: &Context, args: SweepArgs) -> Result<()> {
    args.out.as_deref().map_or(Ok(()), make_folder)?;
    let uncached = args.url_uncached.as_deref().map(|url| context.at(url)).transpose()?;
    let uncached = uncached.as_ref().map(|context| &context.frontend);
    let sweep = async |stocks| measure(context, uncached, &args, stocks).await;
    let report = args.stocks.run(context, Policy::OwnOrAsk, uncached, RETRY_BUDGET, sweep).await?;
    context.printer.print(&report);
    if let Some(folder) = &args.out {
        write_json(folder, "sweep.json", &report)?;
        for request in Request::ALL {
            write_file(folder, &format!("{}.svg", request.name().replace(' ', "-")), report.latency_charts(request))?;
        }
        write_file(folder, "run.svg", report.run_chart())?;
    }
    Ok(())
}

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
        retry_budget: RETRY_BUDGET,
        ..Plan::default()
    };
    let mut frontends = BTreeMap::from([(Cache::On, &context.frontend)]);
    frontends.extend(uncached.map(|frontend| (Cache::Off, frontend)));
    let mut points = BTreeMap::new();
    for (cache, frontend) in &frontends {
        progress.set_message(format!("warming up, {}", cache.name()));
        run_load(frontend, *cache, plan(WARM_UP_LOOKUPS * args.clients, 50, 0), &mut signals).await?;
        points.extend(args.probs.iter().map(|percent| ((*percent, *cache), Measurements::default())));
    }
    // This order alternates between the caches and spreads out the repeats, so that other load on the machine affects
    // all points equally.
    for repeat in 1..=args.repeats {
        for ((percent, cache), measurements) in &mut points {
            let step = format!("{percent} % trades, {}, repeat {repeat} of {}", cache.name(), args.repeats);
            progress.set_message(step.clone());
            let plan = plan(args.requests, *percent, args.seed.wrapping_add(repeat));
            measurements.add(&run_load(frontends[cache], *cache, plan, &mut signals).await.context(step)?);
        }
    }
    progress.finish_and_clear();
    let points = points.iter().map(|((percent, cache), measurements)| measurements.point(*percent, *cache)).collect();
    let SweepArgs { clients, requests, repeats, seed, .. } = *args;
    let processors = std::thread::available_parallelism().map_or(1, Into::into);
    Ok(SweepReport { clients, requests, repeats, seed, processors, points })
}

/// Fails unless the load is complete and correct, and the frontend's cache is as expected.
async fn run_load(frontend: &Frontend, cache: Cache, plan: Plan, signals: &mut Signals) -> Result<LoadReport> {
    let (report, signal) = Load::start(frontend, plan).await?.finish(signals).await?;
    ensure!(signal.is_none(), CliError::new(Exit::Interrupted, "interrupted; there are no results"));
    if let Some(complaint) = report.complaint() {
        // The report has the details, and the keys of undecided trades.
        print_note(&report.to_text(false));
        bail!(complaint);
    }
    match (cache, report.cache.hit + report.cache.miss) {
        (Cache::On, 0) => bail!("the frontend of --url has no cache; start it without --cache-size 0"),
        (Cache::Off, 1..) => bail!("the frontend of --url-uncached has a cache; start it with --cache-size 0"),
        _ => Ok(report),
    }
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
        assert!(Words::try_parse_from(["sweep", "--probs", "101"]).is_err());
    }
}
