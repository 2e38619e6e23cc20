//! Each `bazaar cluster` subcommand, on each kind of target, in each state of that target.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{command::run, refusal::check_reason};

use super::local_cluster::Local;

/// What happened to the process that was running before the row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum After {
    Runs,
    Paused,
    Gone,
    /// Another process runs in its place.
    New,
}

use After::{Gone, New, Paused, Runs};

/// The setup verb, the verb under test, its exit code, an output substring, and its effect.
type Row = (Option<&'static str>, &'static str, i32, &'static str, After);

const BY_NAME: [Row; 20] = [
    (None, "kill", 0, "killed", Gone),
    (None, "stop", 0, "stopped", Gone),
    (None, "pause", 0, "paused", Paused),
    (None, "resume", 0, "nothing changed", Runs),
    (None, "restart", 0, "restarted", New),
    (Some("pause"), "kill", 0, "killed", Gone),
    (Some("pause"), "stop", 0, "stopped", Gone),
    (Some("pause"), "pause", 0, "nothing changed", Paused),
    (Some("pause"), "resume", 0, "resumed", Runs),
    (Some("pause"), "restart", 0, "restarted", New),
    (Some("kill"), "kill", 1, "is not running", Gone),
    (Some("kill"), "stop", 0, "nothing changed", Gone),
    (Some("kill"), "pause", 1, "is not running", Gone),
    (Some("kill"), "resume", 1, "is not running", Gone),
    (Some("kill"), "restart", 0, "restarted", New),
    (Some("stop"), "kill", 1, "is not running", Gone),
    (Some("stop"), "stop", 0, "nothing changed", Gone),
    (Some("stop"), "pause", 1, "is not running", Gone),
    (Some("stop"), "resume", 1, "is not running", Gone),
    (Some("stop"), "restart", 0, "restarted", New),
];

const NAMES: [&str; 5] = ["replica-1", "replica-2", "replica-3", "catalog", "frontend"];

/// Queries the OS, not the command under test.
fn effect(cluster: &Local, name: &str, before: u32) -> Result<After> {
    let running = cluster.pids()?;
    if running.contains(&before) {
        return Ok(if fs::read_to_string(format!("/proc/{before}/stat"))?.contains(") T ") { Paused } else { Runs });
    }
    Ok(if cluster.pid(name).is_ok_and(|pid| running.contains(&pid)) { New } else { Gone })
}

fn check_rows(target: &str, rows: impl IntoIterator<Item = Row>) -> Result<()> {
    let cluster = Local::start()?;
    for (state, verb, code, says, after) in rows {
        let row = format!("'{verb} {target}' after {state:?}");
        let pids = NAMES.iter().map(|name| cluster.pid(name)).collect::<Result<Vec<_>>>()?;
        let first = state.map(|state| cluster.succeeds(&[state, target])).transpose()?;
        let done = run(cluster.command(&[verb, target]))?;
        let output = format!("{}{}", done.out, done.err);
        ensure!(done.status.code() == Some(code) && output.contains(says), "{row}: {done:?}");
        ensure!(!output.contains("killing it"), "{row}: the process has not ended by itself: {output}");
        let named =
            NAMES.into_iter().find(|name| first.as_ref().unwrap_or(&output).contains(name)).context("no name")?;
        ensure!(target == "leader" || named.ends_with(target), "{row} acted on {named}");
        for (name, pid) in NAMES.into_iter().zip(pids) {
            let found = effect(&cluster, name, pid)?;
            ensure!(found == if name == named { after } else { Runs }, "{row}: {name} is {found:?}");
        }
        if after == Paused {
            cluster.succeeds(&["resume", named])?;
        }
        cluster.succeeds(&["start"])?;
    }
    Ok(())
}

#[test]
fn every_verb_acts_on_a_replica_in_every_state() -> Result<()> {
    check_rows("1", BY_NAME)
}

#[test]
fn every_verb_acts_on_the_catalog_in_every_state() -> Result<()> {
    check_rows("catalog", BY_NAME)
}

#[test]
fn every_verb_acts_on_the_frontend_in_every_state() -> Result<()> {
    check_rows("frontend", BY_NAME)
}

#[test]
fn an_undo_acts_on_the_leader_that_was_taken_away() -> Result<()> {
    // A second fault hits the next leader, see the next test.
    let rows = BY_NAME.into_iter().filter(|(state, verb, ..)| state.is_none() || ["resume", "restart"].contains(verb));
    check_rows("leader", rows)
}

#[test]
fn two_leaders_return_one_by_one_and_an_unknown_target_changes_nothing() -> Result<()> {
    let cluster = Local::start()?;
    let act = |verb| -> Result<String> {
        Ok(cluster.succeeds(&[verb, "leader"])?.split_whitespace().nth(1).context("no name")?.to_owned())
    };
    let stopped = act("stop")?;
    let paused = act("pause")?;
    ensure!(act("restart")? == stopped && act("resume")? == paused);
    cluster.succeeds(&["kill", "1"])?;
    ensure!(act("restart")? == "replica-1", "'restart leader' must bring back the only replica that is down");
    let pids = cluster.pids()?;
    for verb in ["kill", "stop", "pause", "resume", "restart"] {
        for (unknown, reason) in [("9", "unknown replica 9"), ("frontend-2", "unknown frontend-2")] {
            let done = run(cluster.command(&[verb, unknown]))?;
            ensure!(done.status.code() == Some(2), "{verb} {unknown}: {done:?}");
            check_reason(&done.err, reason)?;
        }
    }
    ensure!(cluster.pids()? == pids, "the processes have changed");
    Ok(())
}
