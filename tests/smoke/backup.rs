//! A backup restores everything that clients rely on.

use std::{
    fs::{self, File},
    time::UNIX_EPOCH,
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::REPLICAS, wait::WAIT_MAX, wait_until};
use bazaar_protocol::api::restore::RESTORE_PATH;

/// Used before the backup and again after it.
const OLD_KEY: &str = "before-the-backup";

/// A replica's digest of all orders up to `number`.
async fn digest(cluster: &Cluster, replica: u64, number: u64) -> Result<String> {
    let (_, body) = cluster.get(&format!("{}/admin/digest?number={number}", cluster.admin_url(replica))).await?;
    Ok(body["data"]["digest"].as_str().with_context(|| format!("no digest: {body}"))?.to_owned())
}

#[tokio::test]
async fn a_backup_taken_under_load_restores_orders_keys_and_digests() -> Result<()> {
    let old = Cluster::start().await?;
    let before = old.trade(OLD_KEY, "S1", "buy", 3).await?;
    ensure!(before.0 == 200, "{before:?}");
    let mut load = old.start_bazaar(
        "load",
        &["workload", "--all-stocks", "--requests", "10000000", "--clients", "8", "--prob", "1"],
    )?;
    wait_until("replica 1 has more than 300 orders", || async {
        let (_, health) = old.get(&format!("{}/health", old.url_of(Name::Replica(1)))).await.ok()?;
        (health["data"]["orders"].as_u64()? > 300).then_some(())
    })
    .await?;

    let file = old.directory().join("orders.backup");
    let leader_before = old.leader().await?;
    let taken = old.run_json("backup", &["backup", &file.to_string_lossy()]).await?;
    ensure!(load.try_wait()?.is_none(), "the load ended before the backup: {}", load.output());
    // Under load, the leader can change meanwhile.
    let led_throughout = leader_before == old.leader().await? && taken["replica"] == leader_before;
    ensure!(!led_throughout, "the backup should come from a follower: {taken}");
    let inspected = old.run_json("inspect", &["backup", "inspect", &file.to_string_lossy()]).await?;
    ensure!(inspected == taken, "'backup inspect' printed {inspected}, but 'backup' had printed {taken}");
    for id in REPLICAS {
        let lent = old.data(Name::Replica(id)).join("lent");
        let is_removed = || async { lent.read_dir().into_iter().flatten().next().is_none().then_some(()) };
        wait_until(format!("replica {id} has removed the checkpoint of the backup"), is_removed).await?;
    }
    load.signal("INT")?;
    load.wait(WAIT_MAX).await?;
    ensure!(load.output().contains("all orders so far are correct"), "{}", load.output());
    old.check(None).await?;
    let orders = taken["orders"].as_u64().context("no orders")?;
    ensure!(orders > 300, "{taken}");
    ensure!(digest(&old, 1, orders).await? == taken["digest"], "{taken}");

    let (mut new, restored) = Cluster::start_restored(&file).await?;
    ensure!(restored["cluster_id"] != restored["from_cluster_id"] && restored["orders"] == orders, "{restored}");
    for id in REPLICAS {
        let (_, health) = new.get(&format!("{}/health", new.url_of(Name::Replica(id)))).await?;
        ensure!(health["data"]["cluster_id"] == restored["cluster_id"], "{health}");
        ensure!(health["data"]["orders"] == orders, "{health}");
        ensure!(digest(&new, id, orders).await? == taken["digest"], "replica {id} has another digest than the backup");
    }
    for number in [1, orders] {
        let path = format!("/orders/{number}");
        let was = old.get(&(old.url() + &path)).await?;
        let is = new.get(&(new.url() + &path)).await?;
        ensure!(was == is && is.0 == 200, "{was:?} became {is:?}");
    }
    ensure!(new.trade(OLD_KEY, "S1", "buy", 3).await? == before, "a key from before the backup got another response");
    let (_, health) = new.get(&format!("{}/health", new.url_of(Name::Replica(1)))).await?;
    ensure!(health["data"]["orders"] == orders, "a key from before the backup traded again: {health}");
    let (status, response) = new.trade("after", "S1", "sell", 1).await?;
    ensure!(status == 200 && response["data"]["transaction_number"] == orders + 1, "{status} {response}");
    new.check(None).await?;
    let history = new.run_json("history", &["status", "--history"]).await?;
    ensure!(history["complete_since"].is_string(), "the history must say that it begins at the restore: {history}");

    // The new cluster survives a failover too.
    let leader = new.leader().await?;
    new.kill(Name::Replica(leader));
    let (status, response) = new.trade("after the leader's death", "S2", "sell", 1).await?;
    ensure!(status == 200 && response["data"]["transaction_number"] == orders + 2, "{status} {response}");
    new.restart(Name::Replica(leader)).await?;
    new.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_restore_stops_at_most_one_replica_that_cannot_come_back() -> Result<()> {
    let cluster = Cluster::start().await?;
    let file = cluster.directory().join("orders.backup").display().to_string();
    let taken = cluster.run_json("backup", &["backup", &file]).await?;
    let id = taken["cluster_id"].as_str().context("no cluster id")?;
    // No check foresees this obstacle.
    for replica in REPLICAS {
        fs::create_dir(cluster.data(Name::Replica(replica)).join("switched.json"))?;
    }
    cluster.run_refused(&["restore", &file, "--discard-orders", id], 3, "replica 3 has not come back").await?;

    // A replica checks its configuration again right before it stops.
    fs::write(cluster.config(), "typo = 1")?;
    let switch = cluster.client().post(cluster.admin_url(1) + RESTORE_PATH);
    let refusal = switch.json(&serde_json::json!({ "plan": null, "discard_orders": id })).send().await?.text().await?;
    ensure!(refusal.contains("it could not restart"), "{refusal}");
    let (status, order) = cluster.trade("in the old cluster", "S1", "buy", 1).await?;
    ensure!(status == 200, "{order}");
    Ok(())
}

#[tokio::test]
async fn the_status_warns_of_old_backups_beside_the_data_directory() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    let backups = cluster.data(Name::Replica(1)).with_file_name("backups");
    fs::create_dir(&backups)?;
    File::create(backups.join("old.backup"))?.set_modified(UNIX_EPOCH)?;
    cluster.launch_all().await?;
    cluster.wait_status("no backup for").await.map(drop)
}
