//! Runs many seeds, or prints one run event by event.

use std::{process::ExitCode, time::Instant};

use bazaar_service::process::{output, output::print_line};
use clap::Parser;
use sim::{
    counters::Counters,
    plan::{Length, Plan},
    shrink::shrink,
    world::{self, Tracer},
};

/// Simulate the service under faults, and check every response.
#[derive(Debug, Parser)]
#[command(name = "sim")]
struct Args {
    /// Run only this seed, and print every event.
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// With --seed: omit messages and timers.
    #[arg(long, requires = "seed")]
    brief: bool,
    /// Number of seeds to run.
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// First seed.
    #[arg(long, value_name = "N", default_value_t = 0)]
    from: u64,
    /// Make each run ten times as long.
    #[arg(long)]
    long: bool,
}

fn main() -> ExitCode {
    let args: Args = output::arguments();
    let length = if args.long { Length::LONG } else { Length::SHORT };
    output::finish(match args.seed {
        Some(seed) => one(&Plan::generate(seed, length), !args.brief),
        None => many(args.from..args.from.saturating_add(args.seeds), length),
    })
}

/// Tells a run.
fn one(plan: &Plan, verbose: bool) -> ExitCode {
    print_line(plan);
    match world::run(plan, Some(Tracer { line: &mut |line| _ = print_line(line), verbose })) {
        Ok(counters) => {
            print_line(format_args!("no violation\n{counters}"));
            ExitCode::SUCCESS
        }
        Err(violation) => {
            print_line(format_args!("VIOLATION: {}", violation.0));
            ExitCode::FAILURE
        }
    }
}

/// Runs many seeds, and makes the first failing one small.
fn many(seeds: std::ops::Range<u64>, length: Length) -> ExitCode {
    let started = Instant::now();
    let mut total = Counters::default();
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let plan = Plan::generate(seed, length);
        match world::run(&plan, None) {
            Ok(counters) => total.add_all(&counters),
            Err(violation) => {
                print_line(format_args!("seed {seed}: VIOLATION: {}", violation.0));
                if let Some((smallest, _)) = shrink(&plan) {
                    print_line("reduced run that also fails:");
                    one(&smallest, false);
                }
                return ExitCode::FAILURE;
            }
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    let rate = count as f64 / seconds;
    print_line(format_args!("{count} seeds in {seconds:.1} s, {rate:.0} per second: no violation\n{total}"));
    ExitCode::SUCCESS
}
