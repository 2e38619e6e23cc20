//! Full disks, failing fsyncs, and systems on which snapshots need a workaround.

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::REPLICAS,
    faults::disk::SmallDisk,
    refusal::{check_error, check_reason},
    wait_until,
};
use bazaar_order_raft::state_machine::snapshot::stored_position;
use bazaar_protocol::ErrorKind;
use rand::{SeedableRng, rngs::StdRng};

use super::{SMALL_SNAPSHOTS, check_the_rest, trade, trade_until_exit};

/// Sets a replica's file size limit, to simulate a full disk.
async fn limit_file_size(leads: bool) -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let id = cluster.follower().await?;
    cluster.stop(Name::Replica(id)).await?;
    // The unit is 512 or 1,024 bytes. If the signal is ignored, the write returns an error.
    let limited = ["sh", "-c", "trap '' XFSZ; ulimit -f 200; exec \"$@\"", "sh"];
    cluster.launch_wrapped(&limited, Name::Replica(id))?;
    cluster.wait_ready(Name::Replica(id)).await?;
    if leads {
        cluster.transfer(id).await?;
    }
    let (error, records) = trade_until_exit(&mut cluster, id, &[1, 70]).await?;
    let data = cluster.data(Name::Replica(id)).display().to_string();
    ensure!(error.contains(&data) && error.contains("free up disk space and restart the replica"), "{error}");
    check_the_rest(&cluster, &records).await?;
    cluster.restart(Name::Replica(id)).await?;
    trade(&cluster, "50").await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_follower_that_cannot_write_exits_and_can_be_restarted() -> Result<()> {
    limit_file_size(false).await
}

#[tokio::test]
async fn a_leader_that_cannot_write_exits_and_can_be_restarted() -> Result<()> {
    limit_file_size(true).await
}

/// Starts a cluster whose first `count` replicas have small disks. Drop these before the cluster.
async fn start_on_small_disks(count: usize) -> Result<(Cluster, Vec<SmallDisk>)> {
    let mut cluster = Cluster::prepare("")?;
    let mounted = REPLICAS[..count].iter().map(|id| SmallDisk::mount(&cluster.data(Name::Replica(*id)), 64));
    let disks = mounted.collect::<Result<_>>()?;
    cluster.launch_all().await?;
    Ok((cluster, disks))
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_leader_with_a_full_disk_transfers_leadership_and_stays_up() -> Result<()> {
    let (mut cluster, disks) = start_on_small_disks(1).await?;
    cluster.transfer(1).await?;
    let ballast = disks[0].fill()?;
    cluster.wait_role(1, "follower").await?;
    // The reserve is an eighth of the disk.
    let free = disks[0].free_bytes()?;
    ensure!(free > 4 << 20, "the replica has not released its reserve: {free} bytes are free");
    let records = trade(&cluster, "50").await?;
    cluster.wait_status("Warning from replica 1: only").await?;
    let status = cluster.wait_status("replica 1's disk is full").await?;
    ensure!(status.contains("Degraded"), "{status}");
    drop(ballast);
    cluster.wait_status("Healthy").await?;
    ensure!(!cluster.has_exited(Name::Replica(1))?);
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn with_all_disks_full_only_new_writes_fail_until_there_is_room() -> Result<()> {
    let (mut cluster, disks) = start_on_small_disks(3).await?;
    let first = cluster.trade("first", "S0", "buy", 1).await?;
    cluster.run_bazaar("hold", &["basket", "new", "buy", "S0", "2", "--hold-seconds", "600"]).await?;
    let ballast = disks.iter().map(SmallDisk::fill).collect::<Result<Vec<_>>>()?;
    for id in REPLICAS {
        cluster.wait_status(&format!("replica {id}'s disk is full")).await?;
    }
    cluster.wait_status("too few replicas have free disk space").await?;
    // A restart needs disk space too.
    let follower = Name::Replica(cluster.follower().await?);
    cluster.kill(follower);
    cluster.restart(follower).await?;
    let (status, body) = cluster.trade("second", "S0", "buy", 1).await?;
    ensure!(status == 507 && body["error"]["kind"] == "no_space", "{status} {body}");
    ensure!(cluster.trade("first", "S0", "buy", 1).await? == first);
    check_error(&cluster.trade("first", "S0", "buy", 2).await?, ErrorKind::KeyReused, "already used this")?;
    let readyz = format!("{}/readyz?trading=true", cluster.url());
    let is_unready = || async {
        cluster.get(&readyz).await.ok().filter(|(status, body)| *status == 503 && body.to_string().contains("space"))
    };
    wait_until("the frontend is not ready for lack of space", is_unready).await?;
    cluster.run_bazaar("confirm", &["basket", "confirm", "1"]).await?;
    cluster.run_bazaar("read", &["order", "2"]).await?;
    cluster.run_bazaar("backup", &["backup", &cluster.directory().join("orders.backup").to_string_lossy()]).await?;
    drop(ballast);
    cluster.wait_status("Healthy").await?;
    ensure!(cluster.trade("second", "S0", "buy", 1).await?.1["data"]["number"] == 3);
    cluster.check(None).await.map(drop)
}

/// They would destroy RocksDB objects that other threads still use.
#[tokio::test]
async fn a_replica_whose_disk_fails_runs_no_exit_handlers() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    let id = cluster.follower().await?;
    let name = Name::Replica(id);
    cluster.stop(name).await?;
    // Makes the GNU loader log when it runs constructors and destructors.
    let report = cluster.directory().join("loader").display().to_string();
    cluster.launch_wrapped(&["env", "LD_DEBUG=libs", &format!("LD_DEBUG_OUTPUT={report}")], name)?;
    cluster.wait_ready(name).await?;
    let report = format!("{report}.{}", cluster.process(name)?.id());
    cluster.shim()?.fail_syncs(name, true)?;
    check_reason(&trade_until_exit(&mut cluster, id, &[70]).await?.0, "cannot sync")?;
    let report = std::fs::read_to_string(report)?;
    ensure!(report.contains("calling init") && !report.contains("calling fini"), "{report}");
    Ok(())
}

async fn fail_syncs(leads: bool) -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    let id = cluster.follower().await?;
    let name = Name::Replica(id);
    if leads {
        cluster.transfer(id).await?;
    }
    trade(&cluster, "50").await?;
    cluster.shim()?.fail_syncs(name, true)?;
    let (error, records) = trade_until_exit(&mut cluster, id, &[70]).await?;
    let directory = cluster.data(name).join("raft");
    ensure!(error.contains(&format!("cannot sync the Raft log in {}", directory.display())), "{error}");
    ensure!(error.contains("check the disk and restart the replica"), "{error}");
    check_the_rest(&cluster, &records).await?;
    cluster.shim()?.fail_syncs(name, false)?;
    cluster.restart(name).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_follower_that_cannot_sync_its_log_exits_and_can_be_restarted() -> Result<()> {
    fail_syncs(false).await
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_leader_that_cannot_sync_its_log_exits_and_can_be_restarted() -> Result<()> {
    fail_syncs(true).await
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn the_first_state_of_a_replica_survives_a_power_failure() -> Result<()> {
    let mut cluster = Cluster::prepare(SMALL_SNAPSHOTS)?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    let id = cluster.leader().await?;
    let (name, data) = (Name::Replica(id), cluster.data(Name::Replica(id)));
    trade(&cluster, "200").await?;
    // A snapshot flushes the state.
    snapshot_beyond(&cluster, id, 0).await?;
    cluster.kill(name);
    cluster.shim()?.cut_power(name, &data, true, &mut StdRng::seed_from_u64(1))?;
    ensure!(stored_position(&data)?.is_some_and(|applied| applied.index > 0), "the state is empty");
    Ok(())
}

/// Waits until a replica has a snapshot beyond this log index.
async fn snapshot_beyond(cluster: &Cluster, id: u64, index: u64) -> Result<()> {
    wait_until("there is a newer snapshot", || async {
        (cluster.raft(id).await.ok()?.snapshot?.index > index).then_some(())
    })
    .await
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn snapshots_are_copied_if_hard_links_are_not_supported() -> Result<()> {
    let mut cluster = Cluster::prepare(SMALL_SNAPSHOTS)?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    for id in REPLICAS {
        cluster.shim()?.refuse_links(Name::Replica(id))?;
    }
    let records = trade(&cluster, "200").await?;
    for id in REPLICAS {
        snapshot_beyond(&cluster, id, 0).await?;
        let log = cluster.wait_logged(Name::Replica(id), "has no hard links").await?;
        ensure!(log.matches("has no hard links").count() == 1, "{log}");
    }
    let backup = cluster.directory().join("orders.backup");
    cluster.run_bazaar("backup", &["backup", backup.to_str().context("the path is not UTF-8")?]).await?;
    // The log is short, so the new member gets such a snapshot.
    cluster.replace(cluster.follower().await?).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn snapshots_work_without_additional_threads() -> Result<()> {
    let mut cluster = Cluster::prepare(SMALL_SNAPSHOTS)?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    let id = cluster.follower().await?;
    cluster.shim()?.refuse_threads(Name::Replica(id))?;
    let last = cluster.raft(id).await?.log.last.context("it has a log")?;
    let records = trade(&cluster, "200").await?;
    snapshot_beyond(&cluster, id, last).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn no_voter_is_removed_if_the_majority_would_then_need_a_full_disk() -> Result<()> {
    let (cluster, disks) = start_on_small_disks(1).await?;
    let _ballast = disks[0].fill()?;
    cluster.wait_status("replica 1's disk is full").await?;
    let knows = || async {
        let url = cluster.admin_url(cluster.leader().await.ok()?) + "/admin/transfer";
        let response = cluster.client().post(url).json(&serde_json::json!({"to": 1})).send().await.ok()?;
        response.text().await.ok()?.contains("is full").then_some(())
    };
    wait_until("the leader refuses to hand over to the full replica", knows).await?;
    cluster.run_refused(&["members", "remove", "2"], 5, "replica 1's disk is full").await?;
    trade(&cluster, "20").await.map(drop)
}
