//! Seeds of the simulation.

use std::{fs, process::Command};

use bazaar_harness::process::binary;
use bazaar_sim::{Fault, Options, Run};
use clap::ValueEnum;

/// With all kinds of faults.
fn run(seed: u64) -> Run {
    let simulator = &binary("bazaar-sim");
    let programs = simulator.parent().unwrap().to_owned();
    let options = Options { seed, faults: Fault::value_variants().to_vec(), programs, mutant: None };
    bazaar_sim::run(simulator, &options).unwrap()
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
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
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn all_rules_hold_in_the_first_seeds() {
    let output = Command::new(binary("bazaar-sim")).args(["--seeds", "24", "--jobs", "2"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    // A run in which nothing happens would pass too.
    for covered in [
        "orders",
        "cache hits",
        "repairs",
        "snapshots installed",
        "recoveries",
        "checks without trades",
        "partial writes",
        "streamed items",
        "errors 503 and 504",
        "errors 507",
    ] {
        assert!(text.contains(covered) && !text.contains(&format!(" 0 {covered}")), "no {covered}: {text}");
    }
}
