//! `bazaar-chaos`: injects random faults into clusters under load and checks everything that clients saw.

use std::{
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use bazaar_harness::{
    Cluster,
    chaos::{Chaos, Fault, Report, prepare_cluster},
    cluster::FRONTENDS_MAX,
    process::interrupted,
};
use bazaar_runtime::process::{
    output::{self, print_line},
    start::exit_code,
};
use clap::Parser;

/// The history of a round stays in memory until it is checked, so a long run has many rounds, each with a new cluster.
const ROUND_MAX: Duration = Duration::from_secs(180);
/// No new round starts if less time than this is left.
const ROUND_MIN: Duration = Duration::from_secs(20);

/// Injects random faults into a cluster under load, and checks everything that its clients saw.
///
/// Each process runs in its own network namespace. This needs Linux, root, ip (iproute2) and nft (nftables).
#[derive(Debug, Parser)]
struct Arguments {
    /// How long to run, in minutes [default: 1].
    #[arg(long)]
    minutes: Option<f64>,
    /// Seed that selects the faults. Each three-minute round uses the next one [default: 1, or a random one with
    /// --minutes].
    #[arg(long)]
    seed: Option<u64>,
    /// Only these kinds of faults, separated by commas.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Number of frontends.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=i64::from(FRONTENDS_MAX)))]
    frontends: u16,
    /// Directory with the binaries to test [default: this binary's directory].
    #[arg(long, value_parser = |directory: &str| std::fs::canonicalize(directory))]
    bin_dir: Option<PathBuf>,
}

// One thread for the clients, as in the tests (`tests/e2e/chaos.rs`).
#[tokio::main(worker_threads = 1)]
async fn main() -> ExitCode {
    exit_code(run(output::arguments()).await)
}

async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { minutes, seed, faults, frontends, bin_dir } = arguments;
    let seed = bazaar_sim::first_seed(seed, minutes.is_some());
    let minutes = minutes.unwrap_or(1.0);
    ensure!(
        minutes > 0.0 && minutes < 100_000.0,
        "--minutes: expected a number above 0 and below 100000, got {minutes}"
    );
    let faults = if faults.is_empty() { Fault::ALL.to_vec() } else { faults };
    let end = Instant::now() + Duration::from_secs_f64(minutes * 60.0);
    let mut all = Report::default();
    for seed in seed.. {
        let end_of_round = end.min(Instant::now() + ROUND_MAX);
        print_line(format_args!("seed {seed}: {frontends} frontends, {} kinds of faults", faults.len()));
        let mut cluster = prepare_cluster(frontends)?;
        cluster.bin_dir.clone_from(&bin_dir);
        let round = run_round(cluster, seed, &faults, end_of_round);
        tokio::select! {
            report = round => all.merge(report?),
            result = interrupted() => return result,
        }
        if Instant::now() + ROUND_MIN > end {
            break;
        }
    }
    print_line(format_args!("{all}all checks passed"));
    Ok(())
}

async fn run_round(cluster: Cluster, seed: u64, faults: &[Fault], end: Instant) -> Result<Report> {
    let mut chaos = Chaos::start_with_all_faults(cluster, seed).await?;
    chaos.judge_speed().await?;
    if let Err(error) = chaos.inject_until(faults, end).await {
        print_line(format_args!("{}\n{error:#}", chaos.report()));
        bail!("the round with seed {seed} failed, see above; {}", chaos.keep_directory());
    }
    Ok(chaos.report().clone())
}
