//! Corruption on several replicas at once. No repair may make it worse.

use std::fs;

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::REPLICAS, faults::disk::files, wait_until};
use bazaar_order_raft::state_machine::{snapshot::current_generation, store::StateDb};
use bazaar_protocol::ErrorKind;

use super::{
    SMALL_SNAPSHOTS, check_the_rest, checkpoint, corrupt_old_orders, flip, largest, orders_table, purged, repaired,
    stop_and_compact, trade,
};

/// Returns a cluster in which these replicas detected a corrupt order while replica 3 was leader. The order is in no
/// log, and no repair started before all of them detected it.
async fn with_corrupt_orders(corrupt: &[u64]) -> Result<Cluster> {
    let mut cluster = Cluster::start_with("raft.log_kept_entries = 5").await?;
    let records = trade(&cluster, "400").await?;
    cluster.check(Some(&records)).await?;
    for id in REPLICAS {
        cluster.client().post(format!("{}/admin/snapshot", cluster.admin_url(id))).send().await?.error_for_status()?;
        purged(&cluster, id).await?;
    }
    // A replica stops repairing after three repairs. Without this, the first replica could be repaired, or cause the
    // next to detect its corruption and restart, before the test queries that one.
    let copies = |id: &u64| [1, 2, 3].map(|number| cluster.data(Name::Replica(*id)).join(format!("corrupt-{number}")));
    let earlier_repairs: Vec<_> = corrupt.iter().flat_map(copies).collect();
    for directory in &earlier_repairs {
        fs::create_dir(directory)?;
        fs::write(directory.join("CORRUPT"), "")?;
    }
    corrupt_old_orders(&mut cluster, corrupt, 3).await?;
    // A backup reads all files.
    for id in corrupt {
        cluster.wait_backup_refused(*id, ErrorKind::Internal, "Corruption").await?;
    }
    // A repair uses the first free name, so remove each `corrupt-1` first, atomically.
    for (number, directory) in earlier_repairs.iter().enumerate() {
        fs::rename(directory, cluster.directory().join(format!("archived-{number}")))?;
    }
    Ok(cluster)
}

#[tokio::test]
async fn corrupt_orders_of_the_leader_and_a_follower_are_replaced_without_a_change_of_members() -> Result<()> {
    let cluster = with_corrupt_orders(&[1, 3]).await?;
    for id in [1, 3] {
        repaired(&cluster, id, 1).await?;
    }
    let members = cluster.raft(2).await?.membership;
    ensure!(members.set_at.is_some_and(|entry| entry.index == 0), "{members:?}");
    let records = trade(&cluster, "20").await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn without_an_intact_state_no_repair_begins_and_trades_go_on_until_the_corruption_passes() -> Result<()> {
    let cluster = with_corrupt_orders(&REPLICAS).await?;
    for id in REPLICAS {
        let waits = format!(
            "replica {id} has corrupt data but keeps voting until it is repaired: the repair is waiting for an intact"
        );
        cluster.wait_status(&waits).await?;
    }
    let (status, order) = cluster.trade("new", "S1", "buy", 1).await?;
    ensure!(status == 200, "{order}");
    ensure!(REPLICAS.iter().all(|id| !cluster.data(Name::Replica(*id)).join("corrupt-1").exists()));
    // The disks return the right bytes again.
    for id in REPLICAS {
        flip(&orders_table(&cluster.data(Name::Replica(id)).join("state"))?, |bytes| bytes / 4)?;
    }
    cluster.wait_status("Healthy").await.map(drop)
}

/// Kills all replicas, and starts them with states that cannot be opened.
async fn break_all_states(cluster: &mut Cluster) -> Result<()> {
    for name in REPLICAS.map(Name::Replica) {
        cluster.kill(name);
        fs::write(cluster.data(name).join("state/CURRENT"), "nonsense")?;
    }
    REPLICAS.into_iter().try_for_each(|id| cluster.launch(Name::Replica(id)))
}

#[tokio::test]
async fn replicas_that_all_lose_their_states_rebuild_them_from_their_checkpoints_or_logs() -> Result<()> {
    for config in [SMALL_SNAPSHOTS, ""] {
        let mut cluster = Cluster::start_with(config).await?;
        let records = trade(&cluster, "150").await?;
        break_all_states(&mut cluster).await?;
        for id in REPLICAS {
            repaired(&cluster, id, 1).await?;
        }
        cluster.check(Some(&records)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn replicas_that_wait_for_each_other_do_not_quote_each_other() -> Result<()> {
    let mut cluster = Cluster::start_with(SMALL_SNAPSHOTS).await?;
    trade(&cluster, "150").await?;
    for id in REPLICAS {
        purged(&cluster, id).await?;
    }
    for name in REPLICAS.map(Name::Replica) {
        cluster.kill(name);
        fs::remove_dir_all(cluster.data(name).join("snapshots"))?;
    }
    break_all_states(&mut cluster).await?;
    cluster
        .wait_status("(replica 2: it cannot use its state either, replica 3: it cannot use its state either)")
        .await
        .map(drop)
}

#[tokio::test]
async fn a_missing_file_of_the_state_is_noticed_by_the_next_snapshot() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let records = trade(&cluster, "100").await?;
    stop_and_compact(&mut cluster, 1).await?;
    cluster.restart(Name::Replica(1)).await?;
    cluster.wait_scrubbed(1).await?;
    fs::remove_file(largest(&cluster.data(Name::Replica(1)).join("state"), "0", ".sst")?)?;
    cluster.client().post(format!("{}/admin/snapshot", cluster.admin_url(1))).send().await?;
    repaired(&cluster, 1, 1).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn two_intact_logs_and_the_state_of_the_third_replica_are_enough() -> Result<()> {
    let mut cluster = Cluster::start_with_tls(1, SMALL_SNAPSHOTS).await?;
    let records = trade(&cluster, "150").await?;
    cluster.check(Some(&records)).await?;
    for id in REPLICAS {
        purged(&cluster, id).await?;
    }
    for (id, lost) in [(1, &["state", "snapshots"][..]), (2, &["raft"]), (3, &["state", "snapshots"])] {
        cluster.stop(Name::Replica(id)).await?;
        for directory in lost {
            fs::remove_dir_all(cluster.data(Name::Replica(id)).join(directory))?;
        }
    }
    for id in REPLICAS {
        cluster.launch(Name::Replica(id))?;
    }
    for id in REPLICAS {
        repaired(&cluster, id, 1).await?;
    }
    trade(&cluster, "20").await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_leader_whose_only_follower_needs_its_corrupt_snapshot_takes_the_state_of_the_third_replica() -> Result<()> {
    let mut cluster = Cluster::start_with("raft.log_kept_entries = 5").await?;
    cluster.kill(Name::Replica(1));
    let records = trade(&cluster, "400").await?;
    cluster.client().post(format!("{}/admin/snapshot", cluster.admin_url(3))).send().await?.error_for_status()?;
    purged(&cluster, 3).await?;
    corrupt_old_orders(&mut cluster, &[3], 3).await?;
    // Since the compaction, the state shares no files with the checkpoint.
    flip(&largest(&checkpoint(&cluster.data(Name::Replica(3)))?, "0", ".sst")?, |bytes| bytes / 3)?;
    cluster.stop(Name::Replica(2)).await?;
    fs::remove_dir_all(cluster.data(Name::Replica(2)).join("raft"))?;
    for id in [1, 2] {
        cluster.launch(Name::Replica(id))?;
    }
    for id in [2, 3] {
        repaired(&cluster, id, 1).await?;
    }
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_leader_that_has_lost_its_checkpoint_makes_another_for_the_follower_that_it_needs() -> Result<()> {
    let mut cluster = Cluster::start_with(SMALL_SNAPSHOTS).await?;
    cluster.transfer(3).await?;
    cluster.kill(Name::Replica(1));
    trade(&cluster, "150").await?;
    purged(&cluster, 3).await?;
    cluster.kill(Name::Replica(2));
    let data = cluster.data(Name::Replica(3));
    fs::remove_file(checkpoint(&data)?.join("CURRENT"))?;
    cluster.restart(Name::Replica(1)).await?;
    let records = trade(&cluster, "20").await?;
    ensure!(!data.join("corrupt-1").exists());
    check_the_rest(&cluster, &records).await
}

#[tokio::test]
async fn deleting_the_files_named_log_on_all_replicas_loses_nothing() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let records = trade(&cluster, "100").await?;
    for name in REPLICAS.map(Name::Replica) {
        for file in files(&cluster.data(name))?.iter().filter(|file| file.extension().is_some_and(|end| end == "log")) {
            fs::remove_file(file)?;
        }
    }
    for name in REPLICAS.map(Name::Replica) {
        cluster.wait_logged(name, "saved them again").await?;
    }
    trade(&cluster, "20").await?;
    cluster.kill_all()?;
    for name in cluster.names() {
        cluster.launch(name)?;
    }
    cluster.wait_all_ready().await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn replicas_that_all_lose_their_logs_save_their_orders_before_they_stop() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let records = trade(&cluster, "100").await?;
    cluster.check(Some(&records)).await?;
    let orders = cluster.health(1).await?.orders;
    for id in REPLICAS {
        fs::rename(cluster.data(Name::Replica(id)).join("raft"), cluster.directory().join(format!("gone-{id}")))?;
    }
    for id in REPLICAS {
        // The first one to notice can start its repair before the others have stopped.
        let has_restarted = || async {
            cluster.health(id).await.ok().filter(|health| health.has_unusable_data() || health.corrupt_copies > 0)
        };
        wait_until("it has noticed its corruption", has_restarted).await?;
    }
    cluster.kill_all()?;
    for id in REPLICAS {
        let state = StateDb::open_read_only(&current_generation(&cluster.data(Name::Replica(id)).join("state"))?)?;
        ensure!(orders > 0 && state.compute_totals()?.orders == orders);
    }
    Ok(())
}

#[tokio::test]
async fn a_quorum_that_acknowledges_heartbeats_but_stores_nothing_is_reported_as_unavailable() -> Result<()> {
    let mut cluster = Cluster::start_with(SMALL_SNAPSHOTS).await?;
    cluster.transfer(3).await?;
    cluster.kill(Name::Replica(1));
    let records = trade(&cluster, "150").await?;
    purged(&cluster, 3).await?;
    // The replica cannot receive the snapshot that it needs.
    let incoming = cluster.data(Name::Replica(1)).join("incoming");
    fs::remove_dir_all(&incoming)?;
    fs::write(&incoming, "")?;
    cluster.launch(Name::Replica(1))?;
    cluster.wait_status("cannot send a snapshot to replica 1").await?;
    cluster.kill(Name::Replica(2));
    let status = cluster.wait_status("but no quorum stores new trades").await?;
    ensure!(status.contains("Unavailable"), "{status}");
    cluster.run_refused(&["status", "--wide"], 3, "but no quorum stores new trades").await?;
    for server in [cluster.url(), cluster.url_of(Name::Replica(3))] {
        let url = format!("{server}/readyz?trading=true");
        let fails = || async { (cluster.client().get(&url).send().await.ok()?.status() == 503).then_some(()) };
        wait_until(format!("{url} fails"), fails).await?;
        let (_, response) = cluster.get(&url).await?;
        ensure!(response["error"]["kind"] == "no_quorum", "{response}");
    }
    fs::remove_file(&incoming)?;
    cluster.wait_status("Degraded").await?;
    trade(&cluster, "20").await?;
    check_the_rest(&cluster, &records).await
}
