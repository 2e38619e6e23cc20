//! A hint blames no healthy process, and following it makes progress: from each state of a local cluster, the commands
//! that `bazaar status` advises lead to a healthy one.

use std::{process::Command, thread::sleep, time::Instant};

use anyhow::{Result, ensure};
use bazaar_harness::{
    command::{Finished, run},
    process::binary,
    wait::{POLL_INTERVAL, WAIT_MAX},
};
use serde_json::Value;

use super::local_cluster::Local;

/// Shell functions for the tables below.
const FUNCTIONS: &str = r#"
c() { bazaar cluster "$@"; }
by_hand() {
  c stop "$1"
  program=bazaar-$1; case $1 in [0-9]) program="bazaar-order-raft --id $1" ;; esac
  (cd /; exec setpriv --pdeathsig KILL $program) >hand.log 2>&1 &
  until c status 2>&1 | grep -q "$1 .*(by hand)"; do sleep 0.1; done
}
wipe() { c stop "$1"; rm -r "data/replica-$1"; }
restore() { bazaar backup - | bazaar restore - --discard-orders "$(bazaar status --output json | grep -oE '(bazaar|restored)-[0-9a-z-]{16,}' | head -n 1)"; }
"#;

fn shell(cluster: &Local, commands: &str) -> Result<Command> {
    let mut shell = Command::new("bash");
    shell.args(["-ec", &format!("{FUNCTIONS}{commands}")]).current_dir(cluster.prepared.directory());
    shell.env("PATH", format!("{}:{}", binary("bazaar").with_file_name("").display(), std::env::var("PATH")?));
    shell.env("BAZAAR_CONFIG", cluster.prepared.config());
    Ok(shell)
}

fn succeeds(cluster: &Local, commands: &str) -> Result<Finished> {
    let done = run(shell(cluster, commands)?)?;
    ensure!(done.status.success(), "{commands}: {done:?}");
    Ok(done)
}

/// Each row has the commands that break the cluster, and the hints that must then come first, one after the other.
fn check_rows(cluster: &Local, rows: &[(&str, &[&str])]) -> Result<()> {
    for &(fault, hints) in rows {
        succeeds(cluster, fault)?;
        for &expected in hints {
            // A state may take a moment to show, for example while the survivors elect a leader.
            let deadline = Instant::now() + WAIT_MAX;
            let command = loop {
                let status: Value = serde_json::from_str(&run(shell(cluster, "bazaar status --output json")?)?.out)?;
                let first = status["next_steps"][0].as_str().and_then(|step| step.split_once(" with: "));
                if let Some((_, command)) = first.filter(|(what, _)| *what == expected) {
                    break command.to_owned();
                }
                ensure!(Instant::now() < deadline, "after '{fault}', the hint is not '{expected}': {status}");
                sleep(POLL_INTERVAL);
            };
            succeeds(cluster, &command)?;
        }
        cluster.wait_healthy()?;
        succeeds(cluster, "bazaar buy S0 1")?;
    }
    Ok(())
}

#[test]
fn the_hints_bring_back_processes_that_are_down_paused_or_isolated() -> Result<()> {
    let rows: &[(&str, &[&str])] = &[
        ("c kill 3", &["start replica-3"]),
        ("c kill 1; c stop 2; c kill catalog", &["start replica-1, replica-2, catalog"]),
        ("c stop", &["start replica-1, replica-2, replica-3, catalog, frontend"]),
        ("c pause 1; c kill 2", &["replica-1 is paused; resume it", "start replica-2"]),
        ("c isolate 3; c kill 1", &["reconnect replica-3", "start replica-1"]),
        ("c isolate 2; c pause 2", &["replica-2 is paused; resume it", "reconnect replica-2"]),
        ("c isolate 1; c isolate 2", &["reconnect replica-1"]),
        ("c pause catalog; c restart frontend", &["catalog is paused; resume it"]),
        ("c pause frontend", &["frontend is paused; resume it"]),
    ];
    check_rows(&Local::start()?, rows)
}

#[test]
fn a_stop_logs_no_failure_and_a_start_advises_nothing_for_a_replica_that_repairs_itself() -> Result<()> {
    let cluster = Local::start()?;
    let logs = succeeds(&cluster, "bazaar buy S0 1; c stop; cat data/*/replica-*.log")?.out;
    ensure!(logs.contains("stopping") && !logs.contains("transfer failed"), "{logs}");
    let started = succeeds(&cluster, "rm data/replica-1/raft/*.log; c start")?;
    ensure!(!started.out.contains("replace"), "{started:?}");
    let status = succeeds(&cluster, "bazaar status")?.out;
    ensure!(status.contains("replica 1 was repaired"), "{status}");
    Ok(())
}

#[test]
fn the_hints_bring_back_replicas_without_the_clusters_data() -> Result<()> {
    let rows: &[(&str, &[&str])] = &[
        ("wipe 1; c kill 2", &["start replica-1, replica-2", "if replica-1 has lost its data, replace it"]),
        (
            "wipe 3; c pause 2; c start && exit 1 || :",
            &["replica-2 is paused; resume it", "if replica-3 has lost its data, replace it"],
        ),
        ("c kill 3; restore", &["start replica-3", "replica-3 missed the restore; replace it"]),
        (
            "c kill 1; restore; c stop; c start | grep 'members replace 1'",
            &["replica-1 missed the restore; replace it"],
        ),
        ("bazaar members remove 2; wipe 2; c start", &["replica-2 has no vote; stop it, or add it"]),
        ("bazaar members remove 1", &["replica-1 has no vote; stop it, or add it"]),
    ];
    check_rows(&Local::start()?, rows)
}

#[test]
fn a_process_that_was_started_by_hand_counts_as_running_and_gets_no_signal() -> Result<()> {
    let commands = r#"
        by_hand 1; grep "$(pwd -P)/data/replica-1" hand.log
        by_hand catalog; by_hand frontend
        c start; until bazaar members transfer 3; do sleep 0.1; done
        c kill leader | grep 'was elected'
        bazaar status | grep '^start replica-3 with: bazaar cluster start'
        c restart leader | grep 'restarted replica-3'
        for name in 1 catalog frontend; do
          for verb in kill stop pause resume restart; do c $verb $name 2>&1 | grep 'will not signal it'; done
        done
        c restart; bazaar buy S0 1
        kill -STOP $(jobs -p | head -n 1)
        c stop 1 2>&1 | grep "replica-1 is suspended (pid $(jobs -p | head -n 1))"
        bazaar-order-raft --id 1 2>&1 | grep "pid $(jobs -p | head -n 1)"
        eval "$(bazaar status | sed -n 's/^replica-1 is paused; resume it with: //p')"
        if c stop 2>said; then exit 1; fi; grep 'replica-1 is running (pid ' said
        c start; bazaar buy S0 1
        [ "$(jobs -r | wc -l)" = 3 ]"#;
    succeeds(&Local::start()?, commands).map(drop)
}

#[test]
fn a_start_creates_no_cluster_beside_a_frontend_that_remembers_another() -> Result<()> {
    let commands = r#"
        by_hand frontend; bazaar ready --wait-s 60
        c reset --yes 2>&1 | grep "frontend is running (pid $!)"
        if c start 2>said; then exit 1; fi
        grep "frontend was started by hand (pid $!)" said; grep 'has run here' said
        kill $!; wait $!; c start"#;
    succeeds(&Local::start()?, commands).map(drop)
}

#[test]
fn the_history_shows_a_failover_that_another_command_has_caused() -> Result<()> {
    let commands = r#"
        bazaar status --history --output json | grep '"recoveries"'
        until bazaar members transfer 3; do sleep 0.1; done
        kill -9 $(cat data/run/replica-3.pid); bazaar buy S0 1; c restart 3
        bazaar status --history >history; cat history
        grep -E '^2[0-9-]{9} [0-9:]{8} UTC  replica [12] took over from replica 3, which had exited' history
        grep -E 'UTC  replica 3 started after a crash' history
        grep -E 'UTC  now: (Healthy|Degraded): replica [123] leads' history
        grep -E '^  [0-9:]{8}[.][0-9]{3}  replica 3 caught up' history
        [ $(wc -L <history) -le 80 ]"#;
    succeeds(&Local::start()?, commands).map(drop)
}

/// The old cluster has committed other entries at the same indexes, which says nothing about those of the new one.
#[test]
fn the_log_is_not_compared_with_that_of_a_replica_that_missed_a_restore() -> Result<()> {
    let commands = r#"
        bazaar backup early; bazaar buy S0 1 -n 100 >orders; c restart 1; c kill 1
        bazaar restore early --discard-orders "$(cat data/cluster-id)"; c restart 1
        # The leader appends the trade only if it has not yet noticed that its follower is gone.
        for units in $(seq 2 20); do
          until bazaar members transfer 3 && bazaar buy S0 1; do sleep 0.1; done
          kill -9 $(cat data/run/replica-2.pid); timeout 2 bazaar buy S0 $units || :
          if bazaar log --replica 3 --limit 1 | grep "buy $units S0" >entry; then break; fi
          c restart 2
        done
        cat entry; grep ' uncommitted ' entry"#;
    succeeds(&Local::start()?, commands).map(drop)
}
