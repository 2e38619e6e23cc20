//! When a replica crashes, no order is lost or duplicated, and the replica catches up afterwards.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::{LISTED_QUANTITY, REPLICAS},
    wait_until,
    workload::Workload,
};
use bazaar_protocol::status::events::EventDetails;
use futures::future::try_join_all;
use serde_json::json;

#[tokio::test]
async fn a_workload_has_no_mismatches_when_the_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let clients = Workload::start(&cluster).await?;
    let leader = Name::Replica(cluster.leader().await?);
    cluster.kill(leader);
    clients.trade_more().await?;
    let records = clients.stop().await?;
    cluster.restart(leader).await?;
    cluster.check(Some(&records)).await?;
    Ok(())
}

#[tokio::test]
async fn a_key_sent_a_hundred_times_across_a_failover_trades_once() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let id = cluster.leader().await?;
    let leader = Name::Replica(id);
    let before = try_join_all((0..50).map(|_| cluster.trade("one-key", "S1", "sell", 3))).await?;
    cluster.kill(leader);
    let after = try_join_all((0..50).map(|_| cluster.trade("one-key", "S1", "sell", 3))).await?;
    let first = &before[0];
    ensure!(first.0 == 200, "{first:?}");
    for response in before.iter().chain(&after) {
        ensure!(response == first, "one key got two responses: {response:?} and {first:?}");
    }
    let stock = cluster.stock("S1").await?;
    ensure!(stock["quantity"] == LISTED_QUANTITY + 3 && stock["version"] == 2, "{stock}");
    let history = cluster.run_json("history", &["status", "--history"]).await?;
    ensure!(history["unread"] == json!([id]), "the history must say whose records are missing: {history}");
    cluster.restart(leader).await?;
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_replica_gets_purged_entries_from_another_after_an_absence_or_the_loss_of_its_state() -> Result<()> {
    let mut cluster = Cluster::start_with("raft.snapshot_every_entries = 100\nraft.log_kept_entries = 20").await?;
    let absent = cluster.follower().await?;
    cluster.kill(Name::Replica(absent));
    // There are no trades yet, so the absent replica's log ends well before this index.
    let missed = 50;
    let clients = Workload::start(&cluster).await?;
    // On both other replicas, so that catch-up needs a snapshot whichever one leads.
    for id in REPLICAS.into_iter().filter(|id| *id != absent) {
        wait_until(format!("replica {id} purges its log"), || async {
            (cluster.raft(id).await.ok()?.log.purged?.index > missed).then_some(())
        })
        .await?;
    }
    let records = clients.stop().await?;
    cluster.restart(Name::Replica(absent)).await?;
    // Having a snapshot proves nothing, because a replica that catches up from the log takes its own.
    let is_installation =
        |event: &EventDetails| matches!(event, EventDetails::SnapshotInstalled { index, .. } if *index > missed);
    wait_until("the replica has installed a snapshot from the leader", || async {
        cluster.events(absent).await.ok()?.into_iter().find(is_installation)
    })
    .await?;
    cluster.check(Some(&records)).await?;
    // The data from the snapshot must survive another crash.
    cluster.kill(Name::Replica(absent));
    cluster.restart(Name::Replica(absent)).await?;
    cluster.check(Some(&records)).await?;
    repair_from_an_older_state(&mut cluster).await
}

/// The leader loses its state, and the only other running replica lacks the last order. Their cluster has no leader
/// until the repair, so the older state must do: the log has the rest. All replicas must have purged their logs.
async fn repair_from_an_older_state(cluster: &mut Cluster) -> Result<()> {
    let (leader, followers) = cluster.leader_and_followers().await?;
    let behind = followers[0];
    let gone = followers[1];
    let applied = cluster.health(leader).await?.applied.context("the leader has applied nothing")?;
    // With this snapshot, its state still reaches the start of the leader's log after a crash.
    wait_until(format!("replica {behind} has a snapshot of entry {applied}"), || async {
        cluster.client().post(format!("{}/admin/snapshot", cluster.admin_url(behind))).send().await.ok()?;
        (cluster.raft(behind).await.ok()?.snapshot?.index >= applied).then_some(())
    })
    .await?;
    cluster.kill(Name::Replica(behind));
    let order = cluster.trade("last", "S1", "buy", 1).await?;
    ensure!(order.0 == 200, "{order:?}");

    cluster.kill(Name::Replica(leader));
    cluster.kill(Name::Replica(gone));
    let data = cluster.data(Name::Replica(leader));
    for lost in ["state", "snapshots"] {
        fs::remove_dir_all(data.join(lost))?;
    }
    cluster.launch(Name::Replica(behind))?;
    cluster.wait_alive(Name::Replica(behind)).await?;
    cluster.launch(Name::Replica(leader))?;
    cluster.wait_logged(Name::Replica(leader), &format!("received an intact state from replica {behind}")).await?;
    let again = wait_until("the cluster accepts trades", || async {
        cluster.trade("last", "S1", "buy", 1).await.ok().filter(|(status, _)| *status == 200)
    })
    .await?;
    ensure!(again == order, "{order:?} became {again:?}");
    Ok(())
}
