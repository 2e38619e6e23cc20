//! Full disks, failing syncs, and systems on which snapshots need a workaround.

use anyhow::{Context, Result, ensure};
use bazaar_tests::{Cluster, Name, cluster::REPLICAS, faults::disk::SmallDisk, wait_until};

use super::{SMALL_SNAPSHOTS, check_the_rest, trade, trade_until_exit};

/// Limits the size of files that a replica may write, which causes an error like a full disk.
async fn limit_file_size(leads: bool) -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let id = cluster.follower().await?;
    cluster.stop(Name::Replica(id)).await?;
    // The unit is 512 or 1,024 bytes. If the signal is ignored, the write returns an error.
    let limited = ["sh", "-c", "trap '' XFSZ; ulimit -f 200; exec \"$@\"", "sh"];
    cluster.launch_wrapped(&limited, Name::Replica(id), false)?;
    cluster.wait_ready(Name::Replica(id)).await?;
    if leads {
        cluster.transfer(id).await?;
    }
    let (error, records) = trade_until_exit(&mut cluster, id, &[1, 70]).await?;
    let data = cluster.data(Name::Replica(id)).display().to_string();
    ensure!(error.contains(&data) && error.contains("make room on the disk and start the replica again"), "{error}");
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

async fn fill_disk(leads: bool) -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    let id = 1;
    // Dropped before the cluster, in whose folder it is mounted.
    let Some(disk) = SmallDisk::mount(&cluster.data(Name::Replica(id)), 16)? else { return Ok(()) };
    cluster.launch_all().await?;
    trade(&cluster, "50").await?;
    let elsewhere = REPLICAS.into_iter().find(|other| *other != id).context("there is no other replica")?;
    cluster.transfer(if leads { id } else { elsewhere }).await?;
    let ballast = disk.fill()?;
    let (error, records) = trade_until_exit(&mut cluster, id, &[1, 70]).await?;
    ensure!(error.contains("No space left on device"), "{error}");
    ensure!(error.contains("make room on the disk and start the replica again"), "{error}");
    check_the_rest(&cluster, &records).await?;
    drop(ballast);
    cluster.restart(Name::Replica(id)).await?;
    trade(&cluster, "50").await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_follower_with_a_full_disk_exits_and_can_be_restarted() -> Result<()> {
    fill_disk(false).await
}

#[tokio::test]
async fn a_leader_with_a_full_disk_exits_and_can_be_restarted() -> Result<()> {
    fill_disk(true).await
}

async fn fail_syncs(leads: bool) -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    if !cluster.load_shim()? {
        return Ok(());
    }
    cluster.launch_all().await?;
    let id = cluster.follower().await?;
    let name = Name::Replica(id);
    if leads {
        cluster.transfer(id).await?;
    }
    trade(&cluster, "50").await?;
    cluster.shim()?.fail_syncs(name, true)?;
    let (error, records) = trade_until_exit(&mut cluster, id, &[70]).await?;
    let folder = cluster.data(name).join("raft");
    ensure!(error.contains(&format!("cannot sync the Raft log in {}", folder.display())), "{error}");
    ensure!(error.contains("check the disk and start the replica again"), "{error}");
    check_the_rest(&cluster, &records).await?;
    cluster.shim()?.fail_syncs(name, false)?;
    cluster.restart(name).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_follower_that_cannot_sync_its_log_exits_and_can_be_restarted() -> Result<()> {
    fail_syncs(false).await
}

#[tokio::test]
async fn a_leader_that_cannot_sync_its_log_exits_and_can_be_restarted() -> Result<()> {
    fail_syncs(true).await
}

/// Waits until a replica has a snapshot beyond this log index.
async fn snapshot_beyond(cluster: &Cluster, id: u64, index: u64) -> Result<()> {
    wait_until("there is a newer snapshot", || async {
        (cluster.raft(id).await.ok()?.snapshot?.index > index).then_some(())
    })
    .await
}

#[tokio::test]
async fn snapshots_are_copied_if_hard_links_are_not_supported() -> Result<()> {
    let mut cluster = Cluster::prepare(SMALL_SNAPSHOTS)?;
    if !cluster.load_shim()? {
        return Ok(());
    }
    cluster.launch_all().await?;
    for id in REPLICAS {
        cluster.shim()?.refuse_links(Name::Replica(id))?;
    }
    let records = trade(&cluster, "200").await?;
    for id in REPLICAS {
        snapshot_beyond(&cluster, id, 0).await?;
        let log = cluster.process(Name::Replica(id))?.output();
        ensure!(log.matches("has no hard links").count() == 1, "{log}");
    }
    let backup = cluster.folder().join("orders.backup");
    cluster.run_bazaar("backup", &["backup", backup.to_str().context("the path is not UTF-8")?]).await?;
    // The log is short, so the new member gets such a snapshot.
    cluster.replace(cluster.follower().await?).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn snapshots_work_without_additional_threads() -> Result<()> {
    let mut cluster = Cluster::prepare(SMALL_SNAPSHOTS)?;
    if !cluster.load_shim()? {
        return Ok(());
    }
    cluster.launch_all().await?;
    let id = cluster.follower().await?;
    cluster.shim()?.refuse_threads(Name::Replica(id))?;
    let last = cluster.raft(id).await?.log.last.context("it has a log")?;
    let records = trade(&cluster, "200").await?;
    snapshot_beyond(&cluster, id, last).await?;
    cluster.check(Some(&records)).await.map(drop)
}
