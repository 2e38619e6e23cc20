//! When a replica crashes, no order is lost or duplicated, and the replica catches up afterwards.

use anyhow::{Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::{LISTED_QUANTITY, REPLICAS},
    wait_until,
    workload::Workload,
};
use bazaar_protocol::status::events::EventDetails;
use futures::future::try_join_all;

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
    let leader = Name::Replica(cluster.leader().await?);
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
    cluster.restart(leader).await?;
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_replica_that_missed_purged_entries_gets_a_snapshot() -> Result<()> {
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
    Ok(())
}
