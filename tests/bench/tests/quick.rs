//! Runs the driver with real processes.

use std::{
    fs,
    path::Path,
    process::{Child, Command},
    thread,
    time::Instant,
};

use bazaar_bench::{
    measure::procfs::Stat,
    plan::{Condition, rows},
};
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

fn is_used(directory: &str) -> bool {
    processes().iter().any(|(_, words)| words.iter().any(|word| word.starts_with(directory)))
}

/// Starts a run and waits for its first replica; returns the run and the directory of its cluster.
fn run_with_a_replica() -> (Child, String) {
    // The benchmark starts the binaries, so they must be built from the current code.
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
fn quick_run() -> (String, Value) {
    let directory = TempDir::new().unwrap();
    let out = directory.path().join("figures/x.json");
    let arguments = ["--quick", "--alone", "--only", "hot,wide,batches,sale,long", "--out", out.to_str().unwrap()];
    let ended = Command::new(env!("CARGO_BIN_EXE_measure")).args(arguments).output().unwrap();
    let printed = String::from_utf8_lossy(&ended.stdout);
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{printed}\n{stderr}");
    assert!(fs::read_to_string(out.with_file_name("long.svg")).unwrap().contains("<circle"));
    (printed.into_owned(), serde_json::from_slice(&fs::read(&out).unwrap()).unwrap())
}

#[test]
fn a_quick_run_measures_every_row_without_delays_and_writes_the_results() {
    let (printed, document) = quick_run();
    let points = document["points"].as_array().unwrap();
    assert_eq!(points.len(), rows().iter().filter(|row| row.condition != Condition::Zones).count(), "{printed}");
    for point in points {
        let name = point["name"].as_str().unwrap();
        assert!(printed.lines().any(|line| line.trim_start().starts_with(name)), "{printed}");
        assert!(point["rate_per_s"]["median"].as_f64() > Some(0.0), "{point}");
        assert!(point["cpu_us_per_operation"]["leader"].as_f64() > Some(0.0), "{point}");
        assert_eq!(
            point["lookups_us"]["p99"].as_f64() > Some(0.0),
            name.contains("mixed") || name == "long",
            "{point}"
        );
    }
}

#[test]
fn a_terminated_run_stops_its_processes_and_removes_their_data() {
    let (mut run, directory) = run_with_a_replica();
    send_signal(run.id(), "TERM").unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(1));
    assert!(!is_used(&directory));
    assert!(!Path::new(&directory).exists());
}

#[test]
fn the_processes_of_a_killed_run_end() {
    let (mut run, directory) = run_with_a_replica();
    run.kill().unwrap();
    run.wait().unwrap();
    let deadline = Instant::now() + WAIT_MAX;
    while is_used(&directory) {
        assert!(Instant::now() < deadline, "a process of the run is still running");
        thread::sleep(POLL_INTERVAL);
    }
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn an_unknown_row_is_rejected() {
    let ended = Command::new(env!("CARGO_BIN_EXE_measure")).args(["--only", "nonsense"]).output().unwrap();
    assert_eq!(ended.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(stderr.starts_with("error: unknown row 'nonsense'; expected one of: hot-trades-1, "), "{stderr}");
}
