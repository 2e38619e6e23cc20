//! What a student sees of a server in a terminal: its Raft state, its debug log, and its end.

use std::{fs, os::unix::process::ExitStatusExt, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    command::{Running, run},
    process::binary,
    wait_until,
};

use super::local_cluster::Local;

#[tokio::test]
async fn the_raft_state_fits_one_screen_however_many_terms_have_passed() -> Result<()> {
    let mut cluster = bazaar_harness::Cluster::start().await?;
    for number in 0..30 {
        cluster.transfer(number % 3 + 1).await?;
    }
    // The longest state is that of a leader that explains why it has no majority.
    for id in [1, 2] {
        cluster.kill(bazaar_harness::Name::Replica(id));
    }
    wait_until("the leader has a problem", || async { cluster.raft(3).await.ok()?.problem }).await?;
    let text = cluster.client().get(format!("{}/admin/raft", cluster.admin_url(3))).send().await?.text().await?;
    ensure!(text.lines().map(|line| line.len().div_ceil(120)).sum::<usize>() < 60, "{text}");
    ensure!(text.lines().filter(|line| line.contains("unix_ms") && line.len() <= 120).count() == 5, "{text}");
    ensure!(cluster.events(3).await?.len() > 30);
    Ok(())
}

#[tokio::test]
async fn the_debug_logs_follow_an_entry_and_report_a_lost_replica_once() -> Result<()> {
    let cluster = Local::prepare()?;
    let mut start = cluster.command(&["start"]);
    start.env("RUST_LOG", "debug");
    ensure!(run(start)?.status.success());
    let log = |name: &str| fs::read_to_string(cluster.data().join(format!("log/{name}.log"))).unwrap_or_default();
    ensure!(cluster.prepared.trade("k", "S0", "buy", 1).await?.0 == 200);
    let index = cluster.prepared.raft(cluster.leader().await?).await?.log.last.context("the log is empty")?;
    for name in ["replica-1", "replica-2", "replica-3"] {
        for step in ["appending an entry", "committed the entries up to", "applied an entry"] {
            let line = format!("{step} index={index}");
            wait_until(&format!("{name} logs '{line}'"), || async { log(name).contains(&line).then_some(()) }).await?;
        }
    }
    let warnings = || ["replica-2", "catalog"].map(|name| log(name).matches("cannot connect to replica").count());
    let once_more = warnings().map(|count| count + 1);
    cluster.succeeds(&["kill", "1"])?;
    wait_until("the others warn", || async { (warnings() == once_more).then_some(()) }).await?;
    cluster.succeeds(&["restart", "1"])?;
    ensure!(warnings() == once_more && !log("replica-2").contains("hyper"), "{}", log("replica-2"));
    Ok(())
}

#[tokio::test]
async fn a_hangup_ends_a_server_unless_it_runs_under_nohup_or_in_a_local_cluster() -> Result<()> {
    let cluster = Local::start()?;
    let signal = |name: &str, pid: u32| Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status();
    for pid in cluster.pids()? {
        signal("HUP", pid)?;
    }
    cluster.wait_healthy()?;
    cluster.succeeds(&["stop", "1"])?;
    for (wrapper, ended_by) in [(&["env", "--default-signal=HUP"][..], Some(1)), (&["nohup"], None)] {
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(binary("bazaar-order-raft")).args(["--id", "1", "--config"]);
        let server = Running::start(command.arg(cluster.prepared.config()))?;
        cluster.wait_healthy()?;
        signal("HUP", server.child.id())?;
        signal("TERM", server.child.id())?;
        let done = server.finish()?;
        ensure!(done.status.signal() == ended_by, "{wrapper:?}: {done:?}");
    }
    Ok(())
}
