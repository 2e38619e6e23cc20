//! `bazaar-mutants`: breaks rules of the service on purpose and reports which check notices it.

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    chaos::{Chaos, Detection, MUTANTS, Mutant, prepare_cluster},
    process::interrupted,
};
use bazaar_server::process::{
    output::{self, print_line},
    start::exit_code,
};
use clap::Parser;

/// Breaks rules of the service on purpose, one at a time, and shows which check notices it.
///
/// For each broken rule (mutant) it starts clusters and injects faults until a check fails. The exit code is 0 only if every
/// mutant is noticed. Needs the same as bazaar-chaos.
#[derive(Debug, Parser)]
struct Arguments {
    /// Only these mutants.
    mutants: Vec<String>,
    /// Time limit for each mutant, in minutes.
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Seed that selects the faults.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(run(output::arguments()).await)
}

async fn run(Arguments { mutants, minutes, seed }: Arguments) -> Result<()> {
    ensure!(
        minutes > 0.0 && minutes < 100_000.0,
        "--minutes: expected a number above 0 and below 100000, got {minutes}"
    );
    let limit = Duration::from_secs_f64(minutes * 60.0);
    let mutants: Vec<Mutant> = match &mutants[..] {
        [] => MUTANTS.to_vec(),
        names => names.iter().map(|name| find(name)).collect::<Result<_>>()?,
    };
    // A round that fails to start is repeated until the time limit, so find out first whether any can start.
    Chaos::start_with_all_faults(prepare_cluster(1)?, seed).await?;
    let mut rows = Vec::new();
    let mut unnoticed = Vec::new();
    for mutant in mutants {
        print_line(format_args!("{}: {}", mutant.name, mutant.description));
        let detection = tokio::select! {
            detection = mutant.detect(limit, seed) => detection,
            result = interrupted() => return result,
        };
        match detection {
            Ok(detection) => {
                print_line(format_args!("{:#}", detection.error));
                rows.push(row(&mutant, &detection));
            }
            Err(error) => {
                print_line(format_args!("{error:#}"));
                unnoticed.push(mutant.name);
            }
        }
    }
    print_line(format_args!(
        "| mutant | broken rule | faults | noticed by | after |\n|---|---|---|---|---|\n{}",
        rows.join("\n")
    ));
    ensure!(unnoticed.is_empty(), "no check noticed these mutants: {}", unnoticed.join(", "));
    Ok(())
}

fn find(name: &str) -> Result<Mutant> {
    let names = || MUTANTS.iter().map(|mutant| mutant.name).collect::<Vec<_>>().join(", ");
    let found = MUTANTS.iter().copied().find(|mutant| mutant.name == name);
    found.with_context(|| format!("unknown mutant '{name}'; expected one of: {}", names()))
}

fn row(mutant: &Mutant, detection: &Detection) -> String {
    let faults: Vec<_> = mutant.faults.iter().map(|fault| format!("`{fault}`")).collect();
    let Detection { check, after, .. } = detection;
    let name = mutant.name;
    let description = mutant.description;
    format!("| `{name}` | {description} | {} | {check} | {:.0} s |", faults.join(", "), after.as_secs_f64())
}
