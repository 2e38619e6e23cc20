//! Acknowledged orders survive the crash of any process, and of all at once.

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::REPLICAS, wait_until, workload::Workload};

/// Kills and restarts each replica while clients trade.
async fn kill_in_turn(leader_first: bool) -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let clients = Workload::start(&cluster).await?;
    let mut order: Vec<u64> = REPLICAS.to_vec();
    let leader = cluster.leader().await?;
    order.sort_by_key(|id| (*id == leader) != leader_first);
    for id in order {
        clients.trade_more().await?;
        cluster.kill(Name::Replica(id));
        clients.trade_more().await?;
        cluster.restart(Name::Replica(id)).await?;
    }
    clients.finish(&cluster).await
}

#[tokio::test]
async fn acknowledged_orders_survive_kill_9_of_each_replica_leader_first() -> Result<()> {
    kill_in_turn(true).await
}

#[tokio::test]
async fn acknowledged_orders_survive_kill_9_of_each_replica_leader_last() -> Result<()> {
    kill_in_turn(false).await
}

#[tokio::test]
async fn acknowledged_orders_survive_kill_9_of_all_processes_at_once() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let clients = Workload::start(&cluster).await?;
    clients.wait_trades(1_000).await?;
    cluster.kill_all()?;
    let records = clients.kill();
    for name in cluster.names() {
        cluster.launch(name)?;
    }
    cluster.wait_all_ready().await?;
    ensure!(std::fs::read_to_string(&records)?.lines().count() >= 1_000, "the workload's records are incomplete");
    cluster.check(Some(&records)).await?;
    Ok(())
}

#[tokio::test]
async fn a_replica_killed_right_after_many_trades_has_the_same_state_as_the_others() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let killed = Name::Replica(cluster.follower().await?);
    let clients = Workload::start(&cluster).await?;
    clients.wait_trades(2_000).await?;
    let records = clients.stop().await?;
    cluster.kill(killed);
    cluster.restart(killed).await?;
    cluster.check(Some(&records)).await?;
    cluster.check_identical_state().await
}

#[tokio::test]
async fn no_trade_fails_while_catalog_and_frontend_are_killed_and_restarted() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let clients = Workload::start(&cluster).await?;
    for name in [Name::Catalog, Name::Frontend(1), Name::Catalog] {
        clients.trade_more().await?;
        cluster.kill(name);
        cluster.restart(name).await?;
    }
    clients.finish(&cluster).await
}

#[tokio::test]
async fn a_catalog_without_data_is_restored_from_the_leader() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let (status, _) = cluster.trade("a-trade", "S1", "buy", 7).await?;
    ensure!(status == 200);
    cluster.kill(Name::Catalog);
    std::fs::remove_dir_all(cluster.data(Name::Catalog))?;
    cluster.restart(Name::Catalog).await?;
    let stock = cluster.stock("S1").await?;
    ensure!(stock["quantity"] == bazaar_harness::cluster::LISTED_QUANTITY - 7, "{stock}");
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_wiped_replica_waits_to_join_and_does_not_vote() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    let wiped = REPLICAS.into_iter().find(|id| *id != leader).context("there is no follower")?;
    cluster.kill(Name::Replica(wiped));
    std::fs::remove_dir_all(cluster.data(Name::Replica(wiped)))?;
    cluster.launch(Name::Replica(wiped))?;
    let url = format!("{}/health", cluster.url_of(Name::Replica(wiped)));
    let health =
        wait_until("the wiped replica responds", || async { cluster.get(&url).await.ok().map(|(_, health)| health) })
            .await?;
    ensure!(health["data"]["role"] == "joining", "{health}");
    ensure!(health["data"]["ready"] == false, "{health}");
    let (status, body) = cluster.trade("after-the-wipe", "S1", "buy", 1).await?;
    ensure!(status == 200, "the other two replicas are a quorum, but rejected a trade: {body}");
    Ok(())
}

#[tokio::test]
async fn a_rolling_restart_under_load_fails_no_request() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let clients = Workload::start(&cluster).await?;
    for id in REPLICAS {
        clients.trade_more().await?;
        cluster.stop(Name::Replica(id)).await?;
        cluster.restart(Name::Replica(id)).await?;
    }
    clients.finish(&cluster).await
}
