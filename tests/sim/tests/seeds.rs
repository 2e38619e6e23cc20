//! Runs seeds with the programs that `scripts/test` has built.
#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::{fs, path::Path, process::Command};

use bazaar_sim::{Fault, Options, Run};
use clap::ValueEnum;

const SIMULATOR: &str = env!("CARGO_BIN_EXE_bazaar-sim");

/// With all kinds of faults.
fn run(seed: u64) -> Run {
    let simulator = Path::new(SIMULATOR);
    let programs = simulator.parent().unwrap().to_owned();
    let options = Options { seed, faults: Fault::value_variants().to_vec(), programs, mutant: None };
    bazaar_sim::run(simulator, &options).unwrap()
}

#[test]
fn the_same_seed_gives_the_same_trace_and_the_same_responses() {
    let [first, again, other] = [7, 7, 8].map(run);
    let history = |run: &Run| fs::read_to_string(run.folder.path().join("history.log")).unwrap();
    assert!(history(&first).lines().count() > 100, "{}", first.story);
    assert_eq!(first.story, again.story);
    assert_eq!(history(&first), history(&again));
    assert_eq!(first.trace, again.trace);
    assert_ne!(first.trace, other.trace);
}

#[test]
fn all_rules_hold_in_the_first_seeds() {
    let output = Command::new(SIMULATOR).args(["--seeds", "24", "--jobs", "2"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    // A run in which nothing happens would pass too.
    for covered in ["orders", "cache hits", "repairs", "snapshots installed", "recoveries", "checks without trades"] {
        assert!(text.contains(covered) && !text.contains(&format!(" 0 {covered}")), "no {covered}: {text}");
    }
}
