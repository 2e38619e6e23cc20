//! Runs the driver with real processes.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Child, Command},
    thread,
    time::Instant,
};

use bazaar_bench::measure::{machine::require_disk, procfs::Stat};
use bazaar_harness::{
    process::send_signal,
    wait::{POLL_INTERVAL, WAIT_MAX},
};
use serde_json::Value;
use tempfile::TempDir;

/// The parent and the command line of each process.
fn processes() -> Vec<(u32, Vec<String>)> {
    let pids = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.unwrap().file_name().to_str()?.parse().ok());
    let read = |pid: u32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let words = line.split_terminator('\0').map(str::to_owned).collect();
        Some((Stat::parse(&stat).ok()?.parent, words))
    };
    pids.filter_map(read).collect()
}

fn is_used(folder: &str) -> bool {
    processes().iter().any(|(_, words)| words.iter().any(|word| word.starts_with(folder)))
}

/// Starts a run and waits for its first replica; returns the run and the folder of its cluster.
fn run_with_a_replica() -> (Child, String) {
    // The benchmark starts the programs, so they must be built from the current code.
    bazaar_harness::process::binary("bazaar");
    let mut run = Command::new(env!("CARGO_BIN_EXE_measure"))
        .args(["--quick", "--alone", "--only", "hot-mixed-5"])
        .spawn()
        .unwrap();
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        for (parent, words) in processes() {
            let is_replica =
                parent == run.id() && words.first().is_some_and(|word| word.ends_with("bazaar-order-raft"));
            let config = words.into_iter().skip_while(|word| *word != "--config").nth(1);
            if is_replica && let Some(config) = config {
                return (run, Path::new(&config).parent().unwrap().to_str().unwrap().to_owned());
            }
        }
        assert!(Instant::now() < deadline && run.try_wait().unwrap().is_none(), "no replica was started");
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the tables and the JSON document.
fn quick_run(option: &str) -> (String, Value) {
    let folder = TempDir::new().unwrap();
    let out = folder.path().join("figures/x.json");
    let arguments = ["--quick", "--alone", option, "--out", out.to_str().unwrap()];
    let ended = Command::new(env!("CARGO_BIN_EXE_measure")).args(arguments).output().unwrap();
    let printed = String::from_utf8_lossy(&ended.stdout);
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{printed}\n{stderr}");
    (printed.into_owned(), serde_json::from_slice(&fs::read(&out).unwrap()).unwrap())
}

#[test]
fn a_quick_run_measures_baskets_holds_accounts_and_pages() {
    let (printed, document) = quick_run("--only=shop-positions,shop-expiry-large,shop-accounts,shop-pages");
    assert!(document["points"][0]["rate_per_s"]["median"].as_f64().unwrap() > 0.0, "{printed}");
    for (row, name) in [
        ("shop-expiry-large", "first deadline to last release, s"),
        ("shop-accounts", "peak resident memory of follower_b, MiB"),
        ("shop-pages", "page of an account behind 2000 orders, p50 ms"),
    ] {
        let figure = document["figures"][row].as_array().unwrap().iter().find(|figure| figure["name"] == name);
        assert!(figure.is_some_and(|figure| figure["value"].as_f64().unwrap() > 0.0), "{name}: {printed}");
    }
}

#[test]
fn a_quick_run_measures_trades_and_writes_the_results() {
    let (printed, document) = quick_run("--only=hot-trades-64,wide-mixed-64");
    assert!(printed.lines().any(|line| line.trim_start().starts_with("hot-trades-64")), "{printed}");

    assert!(document["points"][1]["lookups_us"]["p99"].as_f64().unwrap() > 0.0, "{printed}");

    let point = &document["points"][0];
    assert!(point["lookups_us"].is_null(), "{point}");
    assert_eq!(point["name"], "hot-trades-64");
    assert!(point["rate_per_s"]["median"].as_f64().unwrap() > 0.0, "{point}");
    let groups = |figures: &Value| figures.as_object().unwrap().keys().cloned().collect::<BTreeSet<String>>();
    let processes = ["frontend", "catalog", "leader", "follower_a", "follower_b"].map(str::to_owned);
    assert_eq!(groups(&point["resident_mib"]), processes.clone().into());
    assert_eq!(groups(&point["cpu_us_per_operation"]), processes.into_iter().chain(["client".to_owned()]).collect());
    let written = point["written_bytes_per_operation"]["leader"].as_f64().unwrap();
    // The kernel does not count writes to a file system in memory.
    if require_disk().is_ok() {
        assert!(written > 50.0, "the leader must log each trade, but wrote only {written} bytes per trade");
    }
}

#[test]
fn a_quick_soak_has_a_row_for_each_minute_and_counts_elections() {
    let (printed, document) = quick_run("--soak=2");
    assert_eq!(document["points"][1]["name"], "minute-2", "{printed}");
    assert_eq!(document["figures"]["soak"][1]["name"], "elections", "{printed}");
}

#[test]
fn a_terminated_run_stops_its_processes_and_removes_their_data() {
    let (mut run, folder) = run_with_a_replica();
    send_signal(run.id(), "TERM").unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(1));
    assert!(!is_used(&folder));
    assert!(!Path::new(&folder).exists());
}

#[test]
fn the_processes_of_a_killed_run_end() {
    let (mut run, folder) = run_with_a_replica();
    run.kill().unwrap();
    run.wait().unwrap();
    let deadline = Instant::now() + WAIT_MAX;
    while is_used(&folder) {
        assert!(Instant::now() < deadline, "a process of the run is still running");
        thread::sleep(POLL_INTERVAL);
    }
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn an_unknown_row_is_rejected() {
    let ended = Command::new(env!("CARGO_BIN_EXE_measure")).args(["--only", "nonsense"]).output().unwrap();
    assert_eq!(ended.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(stderr.starts_with("error: unknown row 'nonsense'; expected one of: hot-trades-1, "), "{stderr}");
}
