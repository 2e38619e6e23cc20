//! Deterministic simulation tests, one run per seed.

use std::{fs, os::unix::fs::symlink, process::Command};

use bazaar_harness::process::binary;
use bazaar_sim::{Fault, Options, Run};
use clap::ValueEnum;

fn run(seed: u64, faults: &[Fault], skips_scenarios: bool) -> Run {
    let simulator = &binary("bazaar-sim");
    let bin_dir = simulator.parent().unwrap().to_owned();
    let options = Options { seed, faults: faults.to_vec(), skips_scenarios, bin_dir, mutant: None };
    bazaar_sim::run(simulator, &options).unwrap()
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn the_same_seed_gives_the_same_trace_and_the_same_responses() {
    bazaar_sim::use_one_core(0);
    let [first, again] = [7, 7].map(|seed| run(seed, Fault::value_variants(), false));
    let history = |run: &Run| fs::read_to_string(run.directory.path().join("history.log")).unwrap();
    assert!(history(&first).lines().count() > 100, "{}", first.story);
    assert_eq!(first.story, again.story);
    assert_eq!(history(&first), history(&again));
    assert_eq!(first.trace, again.trace);
    let [one, other] = [7, 8].map(|seed| run(seed, &[Fault::Kill], true));
    assert_ne!(one.trace, other.trace);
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
        "crashes in the history",
        "lost quorums in the history",
        "repairs",
        "failed reads",
        "delayed reads",
        "failed writes",
        "hung fsyncs",
        "single failed calls",
        "reads of bad blocks",
        "waits for unreadable disks",
        "common stalls",
        "snapshots installed",
        "recoveries",
        "restores",
        "checks without trades",
        "partial writes",
        "streamed items",
        "errors 503 and 504",
        "errors 507",
    ] {
        assert!(text.contains(covered) && !text.contains(&format!(" 0 {covered}")), "no {covered}: {text}");
    }
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn a_seed_passes_where_no_temporary_directory_allows_execution() {
    let temporary = tempfile::tempdir().unwrap();
    let script = r#"
        for directory in "$TMPDIR" /dev/shm; do mount -t tmpfs -o noexec tmpfs "$directory"; done
        exec "$0" --seeds 1 --faults power-loss"#;
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--net", "sh", "-ec", script]).arg(binary("bazaar-sim")).env("TMPDIR", temporary.path());
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn nothing_runs_if_one_binary_ignores_the_preloaded_libraries() {
    let bin_dir = tempfile::tempdir().unwrap();
    for name in ["bazaar", "bazaar-catalog", "bazaar-order-raft"] {
        symlink(binary(name), bin_dir.path().join(name)).unwrap();
    }
    let compile = "echo 'int main() {}' | cc -static -x c -o bazaar-frontend -";
    assert!(Command::new("sh").args(["-c", compile]).current_dir(&bin_dir).status().unwrap().success());
    let options =
        Options { seed: 1, faults: Vec::new(), skips_scenarios: false, bin_dir: bin_dir.path().into(), mutant: None };
    let error = format!("{:#}", bazaar_sim::run(&binary("bazaar-sim"), &options).unwrap_err());
    assert!(error.contains("bazaar-frontend: it did not load runtime.so"), "{error}");
}
