//! The status counts a replica as a spare only if the cluster could really continue with it.

use anyhow::{Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    faults::{network::Direction, shaper::LinkFault},
    wait_until,
};
use serde_json::json;

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_that_gets_heartbeats_but_no_entries_is_not_a_spare() -> Result<()> {
    let cluster = Cluster::start_on_network(1, "").await?;
    let id = cluster.follower().await?;
    let network = cluster.network()?;
    network.disturb_all(Name::Replica(id), Direction::In, LinkFault::SmallMtu { bytes: 1_000 })?;
    // One large log entry.
    let orders: Vec<_> =
        (0..500).map(|key| json!({"key": format!("k{key}"), "name": "S1", "type": "buy", "quantity": 1})).collect();
    let batch = cluster.client().post(format!("{}/orders/batch", cluster.url())).json(&json!({ "orders": orders }));
    batch.send().await?.error_for_status()?;
    cluster.wait_status("cannot lose another replica").await?;
    // The status shows one problem per replica, and the link test fails too.
    wait_until("the leader reports the missing entry", || async {
        let problems = cluster.health(cluster.leader().await.ok()?).await.ok()?.problems;
        problems.into_iter().find(|found| found.id == id && found.problem.contains("has not stored"))
    })
    .await?;
    wait_until("the follower is not ready", || async { cluster.health(id).await.ok().filter(|health| !health.ready) })
        .await?;
    network.heal()?;
    cluster.wait_status("Healthy").await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn links_that_only_a_failover_needs_are_checked() -> Result<()> {
    let cluster = Cluster::start_on_network(1, "").await?;
    let network = cluster.network()?;
    let follower = Name::Replica(1);
    for (from, bytes_max) in [(Name::Replica(2), 0), (Name::Replica(2), 1_400), (Name::Frontend(1), 0)] {
        cluster.transfer(3).await?;
        network.disturb(&[follower], Direction::In, &[from], LinkFault::SmallMtu { bytes: bytes_max })?;
        cluster.wait_status("cannot lose another replica").await?;
        network.heal()?;
        cluster.wait_status("Healthy").await?;
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_disk_that_is_slow_or_hangs_is_noticed_without_trades() -> Result<()> {
    let mut cluster = Cluster::prepare("")?.with_product_timeouts()?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    let id = cluster.follower().await?;
    // A slow disk still counts, because it can take part in an election.
    for (delay_ms, spare, problem) in [
        (800, "can lose 1 more replica", "is slow"),
        (600_000, "cannot lose another replica", "is not completing writes"),
    ] {
        cluster.shim()?.slow_syncs(Name::Replica(id), Some(delay_ms))?;
        cluster.wait_status(&format!("{spare}; replica {id}'s disk {problem}")).await?;
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn the_leadership_moves_on_slow_disks() -> Result<()> {
    let mut cluster = Cluster::prepare("")?.with_product_timeouts()?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    for id in 1..=3 {
        cluster.shim()?.slow_syncs(Name::Replica(id), Some(500))?;
    }
    for id in 1..=3 {
        cluster.wait_status(&format!("replica {id}'s disk is slow")).await?;
    }
    // The first attempt can come before the leader has heard of the other disks.
    wait_until("a transfer is reported as a success", || async {
        let url = format!("{}/admin/transfer", cluster.admin_url(cluster.leader().await.ok()?));
        let request = cluster.client().post(url).json(&json!({ "to": cluster.follower().await.ok()? }));
        request.send().await.ok()?.status().is_success().then_some(())
    })
    .await
}

#[tokio::test]
async fn the_status_finds_frontends_and_misses_only_those_that_did_not_shut_down() -> Result<()> {
    let mut cluster = Cluster::start_with_frontends(2, "").await?;
    let second = Name::Frontend(2);
    let address = cluster.url_of(second).replace("http://", "");
    cluster.wait_status("frontend-2").await?;
    cluster.stop(second).await?;
    ensure!(!cluster.wait_status("Healthy").await?.contains(&address));
    cluster.restart(second).await?;
    cluster.wait_status(&address).await?;
    cluster.kill(Name::Catalog);
    cluster.kill(second);
    cluster.wait_status(&format!("frontend {address}: down")).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn the_status_names_a_frontend_that_loses_large_packets_from_a_follower() -> Result<()> {
    let cluster = Cluster::start_on_network(2, "").await?;
    let network = cluster.network()?;
    let follower = cluster.follower().await?;
    let second = Name::Frontend(2);
    network.disturb(&[second], Direction::In, &[Name::Replica(follower)], LinkFault::SmallMtu { bytes: 1_400 })?;
    let address = cluster.url_of(second).replace("http://", "");
    cluster.wait_status(&format!("frontend {address}: cannot reach replica {follower}")).await.map(drop)
}

#[tokio::test]
async fn with_a_foreign_certificate_or_none_the_status_says_not_permitted() -> Result<()> {
    let cluster = Cluster::start_with_tls(1, "").await?;
    let mut other = Cluster::prepare("")?;
    other.enable_tls()?;
    for file in ["operator.pem", "operator.key"] {
        std::fs::copy(other.certificate(file), cluster.certificate(file))?;
    }
    let foreign = cluster.status().await?;
    std::fs::remove_file(cluster.certificate("operator.key"))?;
    for status in [foreign, cluster.status().await?] {
        ensure!(status.contains("Unknown: replica 1: not permitted") && status.contains("--certificate"), "{status}");
        ensure!(!status.contains("down"), "{status}");
    }
    Ok(())
}
