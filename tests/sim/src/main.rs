//! The simulation's CLI; see `scripts/check/simulate --help`.
//!
//! It runs many seeds in parallel. Each seed determines one run of a whole cluster, with its faults. To examine a
//! failure, `--seed N` reproduces that run, prints its faults, and keeps its logs and data. `lib.rs` explains how the
//! simulation works.

use std::{
    env, fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_runtime::process::{
    output::{self, print_line},
    start::exit_code,
};
use bazaar_sim::{Fault, Options, Run, Summary, use_one_core};
use clap::Parser;
use parking_lot::Mutex;

const PROGRESS_EVERY: Duration = Duration::from_secs(60);

/// Runs the real binaries under random faults, in virtual time. A seed reproduces a run exactly, given the same
/// binaries and options. After a code change, it still draws the same faults.
#[derive(Debug, Parser)]
#[command(name = "scripts/check/simulate")]
struct Args {
    /// Run only this seed, print its faults, and keep the logs and data of its processes.
    #[arg(long, conflicts_with_all = ["first", "seeds", "minutes"])]
    seed: Option<u64>,
    /// The first seed [default: 1, or a random one with --minutes].
    #[arg(long, value_name = "SEED")]
    first: Option<u64>,
    /// The number of seeds.
    #[arg(long, default_value_t = 100, conflicts_with = "minutes")]
    seeds: u64,
    /// Keep starting new seeds for this long.
    #[arg(long)]
    minutes: Option<u32>,
    /// Inject these kinds of faults [default: each seed chooses some].
    #[arg(long, value_delimiter = ',', value_name = "KINDS")]
    faults: Vec<Fault>,
    /// Leave out the arranged scenarios before and after the random faults, which makes a seed faster.
    #[arg(long)]
    skip_scenarios: bool,
    /// The number of seeds to run in parallel [default: the number of cores].
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// Continue after a seed fails.
    #[arg(long)]
    keep_going: bool,
    /// The directory with the four binaries [default: this binary's directory].
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The mutant to enable, in binaries built by scripts/check/mutants.
    #[arg(long, value_name = "NAME", requires = "bin_dir")]
    mutant: Option<String>,
    /// Run as the first simulated process, with these options in JSON.
    #[arg(long, hide = true)]
    drive: Option<String>,
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: u64,
    simulated: Duration,
    summary: Summary,
}

fn main() -> ExitCode {
    let args: Args = output::arguments();
    exit_code(match &args.drive {
        Some(options) => bazaar_sim::drive(options),
        None => simulate(&args),
    })
}

fn simulate(args: &Args) -> Result<()> {
    let simulator = env::current_exe()?;
    let bin_dir = args.bin_dir.as_deref().or(simulator.parent()).context("cannot find the binary directory")?;
    let bin_dir = bin_dir.canonicalize().with_context(|| format!("cannot find {}", bin_dir.display()))?;
    let options = Options {
        seed: 0,
        faults: args.faults.clone(),
        skips_scenarios: args.skip_scenarios,
        bin_dir,
        mutant: args.mutant.clone(),
    };
    if let Some(seed) = args.seed {
        use_one_core(0);
        return show(bazaar_sim::run(&simulator, &Options { seed, ..options })?);
    }
    let first = bazaar_sim::first_seed(args.first, args.minutes.is_some());
    print_line(format_args!("the first seed is {first}"));
    let totals = Mutex::new(Totals::default());
    let started = Instant::now();
    let shown_at = Mutex::new(started);
    let show_progress = || {
        let mut shown_at = shown_at.lock();
        if shown_at.elapsed() >= PROGRESS_EVERY {
            *shown_at = Instant::now();
            let Totals { passed, failed, .. } = *totals.lock();
            let minutes = started.elapsed().as_secs() / 60;
            print_line(format_args!("after {minutes} min: {passed} seeds passed, {failed} failed"));
        }
    };
    let next = AtomicU64::new(0);
    let next_seed = || {
        let count = next.fetch_add(1, Ordering::Relaxed);
        let has_time = args.minutes.map(|minutes| started.elapsed().as_secs() < 60 * u64::from(minutes));
        let goes_on = has_time.unwrap_or(count < args.seeds) && (args.keep_going || totals.lock().failed == 0);
        goes_on.then(|| first.wrapping_add(count))
    };
    let jobs = args.jobs.map_or_else(thread::available_parallelism, Ok)?.get();
    thread::scope(|scope| {
        for job in 0..jobs {
            let simulator = &simulator;
            let options = &options;
            let totals = &totals;
            let next_seed = &next_seed;
            let show_progress = &show_progress;
            scope.spawn(move || {
                use_one_core(job);
                while let Some(seed) = next_seed() {
                    run_seed(args, simulator, &Options { seed, ..options.clone() }, totals);
                    show_progress();
                }
            });
        }
    });
    report(totals.into_inner())
}

fn run_seed(args: &Args, simulator: &Path, options: &Options, totals: &Mutex<Totals>) {
    let run = bazaar_sim::run(simulator, options);
    let mut totals = totals.lock();
    let failure = match run {
        Ok(Run { verdict: Ok(summary), simulated, .. }) => {
            totals.passed += 1;
            totals.simulated += simulated;
            return totals.summary.add(summary);
        }
        Ok(Run { verdict: Err(violation), .. }) => format!("VIOLATION in seed {}: {violation}", options.seed),
        Err(error) => format!("{error:#}"),
    };
    totals.failed += 1;
    let mut command = format!("scripts/check/simulate --seed {}", options.seed);
    command.extend(args.faults.iter().map(|fault| format!(" --faults {fault}")));
    command.extend(args.skip_scenarios.then_some(" --skip-scenarios"));
    command.extend(args.bin_dir.iter().map(|directory| format!(" --bin-dir {}", directory.display())));
    command.extend(args.mutant.iter().map(|mutant| format!(" --mutant {mutant}")));
    print_line(format_args!("{failure}\n  reproduce with: {command}"));
}

fn show(Run { verdict, story, trace, simulated, directory }: Run) -> Result<()> {
    print_line(story.trim_end());
    print_line(format_args!("trace {trace} of {simulated:.1?}; logs and data are in {}", directory.keep().display()));
    match verdict {
        Ok(summary) => print_line(format_args!("{summary}\nthe seed passed")),
        Err(violation) => {
            print_line(format_args!("VIOLATION: {violation}"));
            anyhow::bail!("the seed failed");
        }
    };
    Ok(())
}

fn report(Totals { passed, failed, simulated, summary }: Totals) -> Result<()> {
    let seconds = cpu_seconds().context("cannot read the CPU time")?;
    let per_hour = summary.faults.values().sum::<u64>() as f64 / seconds * 3_600.0;
    print_line(format_args!("{passed} seeds passed, with {simulated:.0?} of virtual time:\n{summary}"));
    print_line(format_args!("{seconds:.0} s of CPU time: {per_hour:.0} faults per hour"));
    ensure!(failed == 0, "{failed} of {} seeds failed", passed + failed);
    Ok(())
}

/// CPU time of this process and its children; see proc_pid_stat(5).
fn cpu_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    Some(times.map(|ticks| ticks.parse::<f64>().ok()).sum::<Option<f64>>()? / 100.0)
}
