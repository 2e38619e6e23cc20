//! After an unusual operator action, the service responds correctly or not at all.

use std::fs;

use anyhow::{Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::REPLICAS,
    faults::disk::{copy_directory, empty_directory},
    wait_until,
};

async fn buy(cluster: &Cluster, stock: &str, times: u64) -> Result<()> {
    cluster.run_bazaar("buy", &["buy", stock, "1", "-n", &times.to_string()]).await.map(drop)
}

async fn start_replicas(cluster: &mut Cluster) -> Result<()> {
    REPLICAS.into_iter().try_for_each(|id| cluster.launch(Name::Replica(id)))?;
    cluster.leader().await.map(drop)
}

/// Rolls all replicas back by ten trades. The catalog returns after `new_trades` more.
async fn roll_back(new_trades: u64) -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let replicas = REPLICAS.map(Name::Replica);
    let before = cluster.stock("S1").await?;
    for name in replicas {
        cluster.kill(name);
    }
    for data in replicas.map(|name| cluster.data(name)) {
        copy_directory(&data, &data.with_extension("old"))?;
    }
    start_replicas(&mut cluster).await?;
    buy(&cluster, "S1", 10).await?;
    cluster.wait_ready(Name::Catalog).await?;
    cluster.stop(Name::Catalog).await?;
    for name in replicas {
        cluster.kill(name);
        fs::remove_dir_all(cluster.data(name))?;
        fs::rename(cluster.data(name).with_extension("old"), cluster.data(name))?;
    }
    start_replicas(&mut cluster).await?;
    buy(&cluster, "S2", new_trades).await?;
    cluster.restart(Name::Catalog).await?;
    ensure!(cluster.stock("S1").await? == before);
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn a_catalog_that_is_ahead_of_the_log_gets_a_new_copy() -> Result<()> {
    roll_back(1).await
}

#[tokio::test]
async fn a_catalog_gets_a_new_copy_also_if_the_log_has_grown_past_it() -> Result<()> {
    roll_back(30).await
}

#[tokio::test]
async fn an_empty_cluster_takes_the_place_of_a_lost_one_only_on_purpose_and_deletes_none_of_its_backups() -> Result<()>
{
    let mut cluster = Cluster::start().await?;
    let backups = cluster.directory().join("backups");
    let backup = ["backup", &backups.to_string_lossy(), "--keep", "1"];
    cluster.run_bazaar("backup", &backup).await?;
    REPLICAS.into_iter().try_for_each(|id| cluster.wipe(id))?;
    REPLICAS.into_iter().try_for_each(|id| cluster.launch(Name::Replica(id)))?;
    let status = cluster.wait_status("has run here").await?;
    ensure!(!status.contains("bazaar init"), "{status}");
    cluster.run_refused(&["init"], 5, "has run here").await?;

    // If no process remembers the old cluster, only an operator can create one. It stops when the catalog returns.
    cluster.stop(Name::Catalog).await?;
    cluster.kill(Name::Frontend(1));
    // The replicas briefly remember a process, so 'init' would fail for the same reason as above.
    cluster.wait_status("bazaar init").await?;
    cluster.run_refused(&["init", "--unattended", "--wait-s", "1"], 3, "the catalog cannot reach the replicas").await?;
    wait_until("the cluster is created", || async { cluster.run_bazaar("init", &["init"]).await.ok() }).await?;
    cluster.leader().await?;
    cluster.launch(Name::Catalog)?;
    cluster.wait_status("has run here").await?;

    cluster.kill(Name::Catalog);
    empty_directory(&cluster.data(Name::Catalog))?;
    cluster.restart(Name::Catalog).await?;
    cluster.restart(Name::Frontend(1)).await?;
    buy(&cluster, "S1", 1).await?;
    cluster.run_bazaar("backup", &backup).await?;
    cluster.run_bazaar("backup", &backup).await?;
    ensure!(fs::read_dir(&backups)?.count() == 2, "one backup of each cluster stays");
    Ok(())
}

#[tokio::test]
async fn a_change_of_the_members_that_has_succeeded_succeeds_again() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.replace(1).await?;
    for verb in ["replace", "add", "remove", "remove"] {
        cluster.run_bazaar(verb, &["members", verb, "1"]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_directories_from_before_a_restore_do_not_come_back_unnoticed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let backup = cluster.directory().join("orders.backup");
    cluster.run_bazaar("backup", &["backup", &backup.to_string_lossy()]).await?;
    for name in REPLICAS.map(Name::Replica) {
        cluster.kill(name);
        fs::rename(cluster.data(name), cluster.data(name).with_extension("old"))?;
    }
    for id in REPLICAS {
        cluster.launch(Name::Replica(id))?;
        cluster.wait_role(id, "joining").await?;
    }
    cluster.restore(&backup).await?;
    cluster.wait_status("Healthy").await?;
    for name in REPLICAS.map(Name::Replica) {
        cluster.kill(name);
        fs::remove_dir_all(cluster.data(name))?;
        fs::rename(cluster.data(name).with_extension("old"), cluster.data(name))?;
    }
    REPLICAS.into_iter().try_for_each(|id| cluster.launch(Name::Replica(id)))?;
    cluster.wait_status("has run here").await.map(drop)
}
