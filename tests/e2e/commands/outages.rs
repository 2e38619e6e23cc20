//! Against an unavailable cluster, every command ends and says how to bring the cluster back.

use std::{fs, process::Command, thread};

use anyhow::{Result, ensure};
use bazaar_harness::{command::run, process::binary, wait_until};

use super::local_cluster::Local;

/// Commands with a count would outlast the test if they waited once for each item.
const COMMANDS: [&str; 17] = [
    "query S1 -n 1000",
    "buy S1 1 -n 1000",
    "return 1",
    "order 1",
    "orders",
    "orders --events",
    "account alice",
    "basket holds",
    "stocks",
    "stocks add Mug --price 1 --quantity 1",
    "check",
    "ready",
    "backup file",
    "members transfer 1",
    "workload --all-stocks",
    "bench --all-stocks --duration-s 600",
    "sweep --all-stocks",
];

/// Runs a command that must fail with this `hint`, and returns its stderr.
fn fails_with_hint(cluster: &Local, line: &str, hint: &str) -> Result<String> {
    let mut command = Command::new(binary("bazaar"));
    command.args(line.split(' ')).arg("--config").arg(cluster.prepared.config());
    command.current_dir(cluster.prepared.directory());
    let done = run(command)?;
    ensure!(!done.status.success() && done.err.contains(&format!("\nhint: {hint}")), "{line}: {done:?}");
    Ok(done.err)
}

#[test]
fn without_a_quorum_every_command_gives_up_and_names_the_cure() -> Result<()> {
    let cluster = &Local::start()?;
    let records = cluster.prepared.directory().join("records");
    let hint = "start replica-2, replica-3";
    thread::scope(|scope| {
        let workload =
            scope.spawn(|| fails_with_hint(cluster, "workload --all-stocks --duration-s 600 --records records", hint));
        let has_orders = || async { fs::read_to_string(&records).ok().filter(|text| text.lines().count() > 300) };
        tokio::runtime::Runtime::new()?.block_on(wait_until("the workload has many orders", has_orders))?;
        for replica in ["2", "3"] {
            cluster.succeeds(&["kill", replica])?;
        }
        let stderr = workload.join().expect("the command does not panic")?;
        ensure!(stderr.contains("waiting for ") && stderr.contains("without verifying"), "{stderr}");

        let running = COMMANDS.map(|line| scope.spawn(move || fails_with_hint(cluster, line, hint)));
        ensure!(cluster.fails(&["kill", "leader"])?.contains(hint));
        running.into_iter().try_for_each(|command| command.join().expect("the command does not panic").map(drop))
    })
}

#[test]
fn against_a_paused_cluster_every_command_says_that_it_waits_and_gives_up() -> Result<()> {
    let cluster = &Local::start()?;
    for process in ["frontend", "catalog", "1", "2", "3"] {
        cluster.succeeds(&["pause", process])?;
    }
    thread::scope(|scope| {
        let hint = "replica-2 is paused; resume it";
        for (line, command) in COMMANDS.map(|line| (line, scope.spawn(move || fails_with_hint(cluster, line, hint)))) {
            let stderr = command.join().expect("the command does not panic")?;
            ensure!(stderr.contains("waiting for "), "{line}: {stderr}");
        }
        Ok(())
    })
}
