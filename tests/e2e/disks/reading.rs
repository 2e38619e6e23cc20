//! Reads that fail. Whatever a restart would cure, waiting cures too, and a block that stays unreadable is repaired.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::{REPLICAS, cold::OLD_ORDERS},
    faults::{disk::files, shim::Reads},
};
use bazaar_protocol::ErrorKind;

use super::{SMALL_SNAPSHOTS, largest, orders_table, purged, repaired, trade};

/// A repair never starts sooner after a read has failed, however fast the machine is.
const BAD_BLOCK_AFTER: Duration = Duration::from_secs(5);

/// A cold cluster whose replicas give up an unreadable file after [`BAD_BLOCK_AFTER`].
async fn start_impatient() -> Result<Cluster> {
    start_with_delay(BAD_BLOCK_AFTER).await
}

async fn start_with_delay(delay: Duration) -> Result<Cluster> {
    Cluster::start_cold_with(&format!("raft.unreadable_repair_delay_ms = {}", delay.as_millis())).await
}

/// Replaces a file with one whose reads fail with EIO in any process, because none has memory at address 0.
fn make_unreadable(file: &std::path::Path) -> Result<()> {
    fs::remove_file(file)?;
    Ok(std::os::unix::fs::symlink("/proc/self/mem", file)?)
}

/// Makes the file with the old orders unreadable on replica `id`, in each directory whose path ends with `directory`.
fn fail_old_orders(cluster: &Cluster, id: u64, directory: &str) -> Result<()> {
    let table = orders_table(&cluster.data(Name::Replica(id)).join("state"))?;
    cluster.set_reads(&[id], Reads::Fail(&format!("{directory}/{}", table.file_name().unwrap_or_default().display())))
}

#[tokio::test]
async fn running_replicas_that_all_fail_to_read_recover_without_a_repair() -> Result<()> {
    let cluster = start_impatient().await?;
    REPLICAS.into_iter().try_for_each(|id| fail_old_orders(&cluster, id, ""))?;
    for id in REPLICAS {
        cluster.wait_backup_refused(id, ErrorKind::Internal, "Input/output error").await?;
    }
    cluster.wait_status("the repair is waiting for an intact state").await?;
    ensure!(cluster.trade("new", "S1", "buy", 1).await?.0 == 200);
    cluster.set_reads(&REPLICAS, Reads::Work)?;
    cluster.wait_healthy_without_repair().await
}

#[tokio::test]
async fn replicas_that_all_start_during_read_errors_resume_after_them() -> Result<()> {
    let mut cluster = Cluster::start_cold().await?;
    for unreadable in ["/raft/", "/synced", "/identity.json", "/state/CURRENT", ".sst"] {
        cluster.set_reads(&REPLICAS, Reads::Fail(unreadable))?;
        cluster.restart_replicas()?;
        for id in REPLICAS {
            cluster.wait_status(&format!("replica {id} cannot read its disk")).await?;
        }
        cluster.set_reads(&REPLICAS, Reads::Work)?;
        cluster.wait_healthy_without_repair().await?;
    }
    ensure!(cluster.all_orders().await?.len() as u64 == OLD_ORDERS);
    Ok(())
}

#[tokio::test]
async fn replicas_that_all_wait_for_a_repair_resume_when_their_reads_work() -> Result<()> {
    let mut cluster = start_impatient().await?;
    cluster.set_reads(&REPLICAS, Reads::Fail(".sst"))?;
    cluster.restart_replicas()?;
    cluster.wait_status("the repair is").await?;
    cluster.set_reads(&REPLICAS, Reads::Work)?;
    cluster.wait_healthy_without_repair().await
}

#[tokio::test]
async fn a_corrupt_state_is_rebuilt_once_its_snapshot_can_be_read() -> Result<()> {
    let mut cluster = Cluster::start_cold().await?;
    cluster.set_reads(&REPLICAS, Reads::Fail("/snapshots/"))?;
    for id in REPLICAS {
        fs::write(cluster.data(Name::Replica(id)).join("state/CURRENT"), "nonsense")?;
    }
    cluster.restart_replicas()?;
    for id in REPLICAS {
        cluster.wait_logged(Name::Replica(id), "the repair is waiting for an intact state").await?;
    }
    cluster.set_reads(&REPLICAS, Reads::Work)?;
    for id in REPLICAS {
        repaired(&cluster, id, 1).await?;
    }
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn files_that_come_back_are_used_without_a_restart() -> Result<()> {
    let mut cluster = Cluster::start_cold().await?;
    for lost in [&["raft"][..], &["snapshots", "state/CURRENT"]] {
        let rename = |cluster: &Cluster, from: &str, to: &str| {
            let files =
                REPLICAS.iter().flat_map(|id| lost.iter().map(|name| cluster.data(Name::Replica(*id)).join(name)));
            files.into_iter().try_for_each(|file| fs::rename(file.with_extension(from), file.with_extension(to)))
        };
        REPLICAS.into_iter().for_each(|id| cluster.kill(Name::Replica(id)));
        rename(&cluster, "", "away")?;
        cluster.restart_replicas()?;
        for id in REPLICAS {
            cluster.wait_status(&format!("replica {id} has corrupt data")).await?;
        }
        rename(&cluster, "away", "")?;
        cluster.wait_status("Healthy").await?;
    }
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn a_block_that_stays_unreadable_is_repaired() -> Result<()> {
    let cluster = start_impatient().await?;
    let failing_since = Instant::now();
    fail_old_orders(&cluster, 1, "generation-1")?;
    cluster.get(&format!("{}/admin/audit", cluster.admin_url(1))).await?;
    cluster.wait_status("replica 1 cannot read some of its data from its disk").await?;
    // The new state gets the same directory, and may have a file of that name.
    let moved = cluster.data(Name::Replica(1)).join("corrupt-1/CORRUPT");
    bazaar_harness::wait_until("the state is set aside", || async { moved.exists().then_some(()) }).await?;
    ensure!(failing_since.elapsed() >= BAD_BLOCK_AFTER, "a brief outage would cost a repair");
    cluster.set_reads(&[1], Reads::Work)?;
    let reason = repaired(&cluster, 1, 1).await?;
    ensure!(reason.contains("While pread"), "{reason}");
    let records = trade(&cluster, "20").await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_leader_that_cannot_read_a_file_that_only_its_snapshot_needs_is_repaired() -> Result<()> {
    let settings = format!("{SMALL_SNAPSHOTS}\nraft.unreadable_repair_delay_ms = {}", BAD_BLOCK_AFTER.as_millis());
    let mut cluster = Cluster::prepare(&settings)?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    // The file gets a new number, so the one that the repair fetches has another name.
    cluster.stop(Name::Replica(3)).await?;
    cluster.restart(Name::Replica(3)).await?;
    cluster.transfer(3).await?;
    cluster.kill(Name::Replica(1));
    let records = trade(&cluster, "150").await?;
    purged(&cluster, 3).await?;
    // RocksDB never reads this file, but each checkpoint has a hard link to it.
    let state = files(&cluster.data(Name::Replica(3)).join("state"))?;
    let names = state.iter().filter_map(|file| file.file_name()?.to_str());
    let options = names.filter(|name| name.starts_with("OPTIONS-")).max().context("no file of options")?;
    cluster.set_reads(&[3], Reads::Fail(options))?;
    cluster.launch(Name::Replica(1))?;
    let moved = cluster.data(Name::Replica(3)).join("corrupt-1/CORRUPT");
    bazaar_harness::wait_until("the state is set aside", || async { moved.exists().then_some(()) }).await?;
    cluster.set_reads(&[3], Reads::Work)?;
    let reason = repaired(&cluster, 3, 1).await?;
    ensure!(reason.contains(options), "{reason}");
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_backup_reports_an_unreadable_file_that_rocksdb_never_reads() -> Result<()> {
    let cluster = Cluster::start_cold().await?;
    cluster.set_reads(&[1], Reads::Fail("/OPTIONS-"))?;
    cluster.wait_backup_refused(1, ErrorKind::Internal, "Input/output error").await?;
    cluster.wait_status("replica 1 cannot read some of its data from its disk").await?;
    cluster.set_reads(&[1], Reads::Work)?;
    cluster.wait_healthy_without_repair().await
}

#[tokio::test]
async fn a_log_that_stays_unreadable_at_the_start_is_replaced() -> Result<()> {
    // Clearly longer than the pauses between attempts, and than a short outage.
    let delay = 3 * BAD_BLOCK_AFTER;
    let mut cluster = start_with_delay(delay).await?;
    let name = Name::Replica(1);
    cluster.kill(name);
    make_unreadable(&cluster.data(name).join("synced"))?;
    let failing_since = Instant::now();
    cluster.launch(name)?;
    repaired(&cluster, 1, 1).await?;
    ensure!(failing_since.elapsed() >= delay, "a brief outage would cost the replica its vote");
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn a_recovery_writes_nothing_into_a_source_that_it_cannot_read() -> Result<()> {
    let mut cluster = Cluster::start_cold().await?;
    cluster.kill_all()?;
    let [broken, intact] = [1, 2].map(|id| cluster.data(Name::Replica(id)));
    let manifest = largest(&broken.join("state"), "MANIFEST", "")?;
    make_unreadable(&manifest)?;
    // The time of a directory also shows a file that was created and deleted.
    let times = || -> Result<Vec<_>> {
        let directories = files(&broken)?.into_iter().filter_map(|file| Some(file.parent()?.to_owned()));
        Ok(directories.map(|directory| directory.metadata()?.modified()).collect::<Result<_, _>>()?)
    };
    let before = times()?;
    let [broken_text, intact, to] =
        [&broken, &intact, &cluster.directory().join("backup")].map(|it| it.display().to_string());
    let report = cluster.run_bazaar("recover", &["recover", &broken_text, &intact, "--to", &to]).await;
    ensure!(times()? == before, "{report:?}");
    ensure!(fs::exists(to)?, "{report:?}");
    Ok(())
}
