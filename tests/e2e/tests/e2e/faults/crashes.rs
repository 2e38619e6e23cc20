//! Acknowledged orders survive the crash of any process, and of all at once.

use anyhow::{Context, Result, ensure};
use bazaar_tests::{
    Cluster, Name,
    cluster::{REPLICAS, wait_success},
    process::Process,
    wait_until,
};

/// Trades between two disturbances of a workload.
const TRADES: usize = 100;
/// More requests than a test can send. SIGTERM ends the workload, which then still checks its orders.
const ENDLESS: &str = "100000000";

fn workload(cluster: &Cluster, requests: &str) -> Result<(Process, std::path::PathBuf)> {
    let records = cluster.folder().join("acknowledged");
    let arguments = ["workload", "--requests", requests, "--clients", "8", "--prob", "0.5", "--seed", "1", "--records"];
    let path = records.to_str().context("the path is not UTF-8")?;
    Ok((cluster.start_bazaar("workload", &[&arguments[..], &[path]].concat())?, records))
}

fn acknowledged(records: &std::path::Path) -> usize {
    std::fs::read_to_string(records).unwrap_or_default().lines().count()
}

async fn wait_trades(records: &std::path::Path, more: usize) -> Result<()> {
    let wanted = acknowledged(records) + more;
    wait_until(format!("the workload has {more} more trades"), || async {
        (acknowledged(records) >= wanted).then_some(())
    })
    .await
}

/// Waits until the workload ends without an error, and checks its orders.
async fn finish(cluster: &Cluster, clients: Process, records: &std::path::Path) -> Result<()> {
    let report = wait_success(clients).await?;
    ensure!(report.contains("mismatches: 0"), "{report}");
    cluster.check(Some(records)).await?;
    Ok(())
}

/// Kills and restarts each replica while clients trade.
async fn kill_in_turn(leader_first: bool) -> Result<()> {
    let mut cluster = Cluster::start().await?;
    // Endless, so that it lasts until all replicas were killed.
    let (clients, records) = workload(&cluster, ENDLESS)?;
    let mut order: Vec<u64> = REPLICAS.to_vec();
    let leader = cluster.leader().await?;
    order.sort_by_key(|id| (*id == leader) != leader_first);
    for id in order {
        wait_trades(&records, TRADES).await?;
        cluster.kill(Name::Replica(id));
        wait_trades(&records, TRADES).await?;
        cluster.restart(Name::Replica(id)).await?;
    }
    clients.signal("TERM")?;
    finish(&cluster, clients, &records).await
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
async fn a_workload_has_no_mismatches_when_the_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let (clients, records) = workload(&cluster, "2000")?;
    wait_trades(&records, TRADES).await?;
    let leader = Name::Replica(cluster.leader().await?);
    cluster.kill(leader);
    let report = wait_success(clients).await?;
    ensure!(report.contains("mismatches: 0"), "{report}");
    cluster.restart(leader).await?;
    cluster.check(Some(&records)).await?;
    Ok(())
}

#[tokio::test]
async fn acknowledged_orders_survive_kill_9_of_all_processes_at_once() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let (clients, records) = workload(&cluster, ENDLESS)?;
    wait_trades(&records, 10 * TRADES).await?;
    cluster.kill_all()?;
    drop(clients);
    for name in cluster.names() {
        cluster.launch(name, false)?;
    }
    cluster.wait_all_ready().await?;
    ensure!(acknowledged(&records) >= 10 * TRADES, "the workload's records are incomplete");
    cluster.check(Some(&records)).await?;
    Ok(())
}

#[tokio::test]
async fn a_replica_killed_right_after_many_trades_has_the_same_state_as_the_others() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let killed = Name::Replica(cluster.follower().await?);
    let (clients, records) = workload(&cluster, "4000")?;
    wait_success(clients).await?;
    cluster.kill(killed);
    cluster.restart(killed).await?;
    cluster.check(Some(&records)).await?;
    cluster.check_identical_state().await
}

#[tokio::test]
async fn no_trade_fails_while_catalog_and_frontend_are_killed_and_restarted() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let (clients, records) = workload(&cluster, ENDLESS)?;
    for name in [Name::Catalog, Name::Frontend(1), Name::Catalog] {
        wait_trades(&records, TRADES).await?;
        cluster.kill(name);
        cluster.restart(name).await?;
    }
    clients.signal("TERM")?;
    finish(&cluster, clients, &records).await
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
    ensure!(stock["quantity"] == bazaar_tests::cluster::LISTED_QUANTITY - 7, "{stock}");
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
    cluster.launch(Name::Replica(wiped), false)?;
    let url = format!("{}/health", cluster.url_of(Name::Replica(wiped)));
    let health =
        wait_until("the wiped replica answers", || async { cluster.get(&url).await.ok().map(|(_, health)| health) })
            .await?;
    ensure!(health["data"]["role"] == "joining", "{health}");
    ensure!(health["data"]["ready"] == false, "{health}");
    let (status, body) = cluster.trade("after-the-wipe", "S1", "buy", 1).await?;
    ensure!(status == 200, "the other two replicas are a quorum, but rejected a trade: {body}");
    Ok(())
}

#[tokio::test]
async fn a_replica_that_missed_purged_entries_gets_a_snapshot() -> Result<()> {
    let settings = "raft.snapshot_every_entries = 200\nraft.log_kept_entries = 20";
    let mut cluster = Cluster::start_with(settings).await?;
    let leader = cluster.leader().await?;
    let absent = REPLICAS.into_iter().find(|id| *id != leader).context("there is no follower")?;
    cluster.kill(Name::Replica(absent));
    let (clients, records) = workload(&cluster, "4000")?;
    wait_success(clients).await?;
    // openraft's leader keeps what a member misses as long as it is away; the follower has purged its own log. So the
    // follower is made the leader, and must send a snapshot.
    let purged = REPLICAS.into_iter().find(|id| *id != leader && *id != absent).context("there is no third replica")?;
    wait_until("the follower purges its log", || async {
        (cluster.raft(purged).await.ok()?.log.purged?.index > 100).then_some(())
    })
    .await?;
    let transfer = format!("{}/admin/transfer", cluster.admin_url(leader));
    cluster.client().post(transfer).json(&serde_json::json!({ "to": purged })).send().await?.error_for_status()?;
    wait_until("the leadership is handed over", || async { (cluster.leader().await.ok()? == purged).then_some(()) })
        .await?;
    cluster.restart(Name::Replica(absent)).await?;
    cluster.check(Some(&records)).await?;
    let raft = cluster.raft(absent).await?;
    ensure!(raft.snapshot.is_some_and(|covered| covered.index > 100), "it came by snapshot: {raft:?}");
    // The data from the snapshot must survive another crash.
    cluster.kill(Name::Replica(absent));
    cluster.restart(Name::Replica(absent)).await?;
    cluster.check(Some(&records)).await?;
    Ok(())
}

#[tokio::test]
async fn a_rolling_restart_under_load_fails_no_request() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let (clients, records) = workload(&cluster, ENDLESS)?;
    for id in REPLICAS {
        wait_trades(&records, TRADES).await?;
        cluster.stop(Name::Replica(id)).await?;
        cluster.restart(Name::Replica(id)).await?;
    }
    clients.signal("TERM")?;
    finish(&cluster, clients, &records).await
}
