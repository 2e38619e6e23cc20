//! Repairs and their limits, corruption found at runtime, and replicas whose orders differ.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, faults::disk::copy_directory, refusal::check_error};
use bazaar_order_raft::state_machine::{
    snapshot::current_generation,
    store::{Faults, StateDb},
};
use bazaar_protocol::{ErrorKind, status::events::EventDetails};
use bazaar_shop::{Cents, apply::Changes};

use super::{SMALL_SNAPSHOTS, check_the_rest, corrupt_old_orders, flip, largest, repaired, stop_and_compact, trade};

async fn metrics(cluster: &Cluster, id: u64) -> Result<String> {
    Ok(cluster.client().get(cluster.metrics_url(Name::Replica(id))).send().await?.text().await?)
}

#[tokio::test]
async fn without_a_quorum_a_corrupt_replica_says_why_it_waits_and_keeps_its_files() -> Result<()> {
    let mut cluster = Cluster::start_with(SMALL_SNAPSHOTS).await?;
    let records = trade(&cluster, "100").await?;
    cluster.transfer(3).await?;
    // The leader keeps running but cannot confirm its quorum.
    cluster.kill(Name::Replica(1));
    cluster.kill(Name::Replica(2));
    let data = cluster.data(Name::Replica(2));
    let file = largest(&data.join("raft"), "0", ".log")?;
    flip(&file, |bytes| bytes / 2)?;
    let corrupt = fs::read(&file)?;
    cluster.run_refused(&["log", "--data", &data.to_string_lossy()], 1, "was synced up to").await?;
    cluster.launch(Name::Replica(2))?;
    cluster.wait_status("Unavailable").await?;
    let status =
        cluster.wait_status("the repair is blocked until the other replicas have a leader and a quorum").await?;
    ensure!(status.contains("Unavailable") && status.contains("replica 2 has corrupt data"), "{status}");
    ensure!(metrics(&cluster, 2).await?.contains("bazaar_order_corrupt 1") && fs::read(&file)? == corrupt);
    cluster.restart(Name::Replica(1)).await?;
    repaired(&cluster, 2, 1).await?;
    ensure!(fs::read(data.join("corrupt-1").join(file.strip_prefix(&data)?))? == corrupt, "the old log was changed");
    ensure!(cluster.events(2).await?.iter().any(|event| matches!(event, EventDetails::SetAside { .. })));
    cluster.wait_status("replica 2 was repaired; check its disk").await?;
    ensure!(metrics(&cluster, 2).await?.contains("bazaar_order_corrupt_copies 1"));
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn after_three_repairs_a_replica_waits_for_the_operator() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let records = trade(&cluster, "20").await?;
    let data = cluster.data(Name::Replica(1));
    for number in 1..=4 {
        cluster.kill(Name::Replica(1));
        fs::remove_dir_all(data.join("raft"))?;
        cluster.launch(Name::Replica(1))?;
        if number < 4 {
            repaired(&cluster, 1, number).await?;
        }
    }
    cluster.wait_status("it has already been repaired 3 times").await?;
    fs::rename(data.join("corrupt-2"), cluster.directory().join("archived"))?;
    repaired(&cluster, 1, 2).await?;
    cluster.check(Some(&records)).await.map(drop)
}

/// Kills a replica and starts it with the copy of its directory that has the extension `old`.
fn go_back(cluster: &mut Cluster, name: Name) -> Result<()> {
    cluster.kill(name);
    let data = cluster.data(name);
    fs::remove_dir_all(&data)?;
    copy_directory(&data.with_extension("old"), &data)?;
    cluster.launch(name)
}

async fn keep_copy(cluster: &mut Cluster, name: Name) -> Result<()> {
    cluster.stop(name).await?;
    copy_directory(&cluster.data(name), &cluster.data(name).with_extension("old"))?;
    cluster.restart(name).await
}

#[tokio::test]
async fn an_old_copy_of_a_whole_directory_is_noticed_and_repaired() -> Result<()> {
    // Only the current leader knows that the follower acknowledged these entries, so leadership must not change.
    let mut cluster = Cluster::start().await?;
    let id = cluster.follower().await?;
    keep_copy(&mut cluster, Name::Replica(id)).await?;
    let records = trade(&cluster, "50").await?;
    cluster.check(Some(&records)).await?;
    go_back(&mut cluster, Name::Replica(id))?;
    let reason = repaired(&cluster, id, 1).await?;
    ensure!(reason.contains("which it acknowledged"), "{reason}");
    // A heartbeat for the replaced incarnation may still wait for a link, and would reveal the old copy first.
    let leader = Name::Replica(cluster.leader().await?);
    cluster.stop(leader).await?;
    cluster.restart(leader).await?;
    cluster.wait_status("Healthy").await?;
    go_back(&mut cluster, Name::Replica(id))?;
    let reason = repaired(&cluster, id, 1).await?;
    ensure!(reason.contains("predates its replacement"), "{reason}");
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_leader_that_reads_a_corrupt_order_is_repaired_and_no_client_notices() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let records = trade(&cluster, "400").await?;
    corrupt_old_orders(&mut cluster, &[1], 1).await?;
    for order in fs::read_to_string(&records)?.lines() {
        let order: serde_json::Value = serde_json::from_str(order)?;
        // This reads the outcome and the order, either of which may be corrupt.
        let key = order["key"].as_str().context("the order has no key")?;
        let (status, found) = cluster.get(&format!("{}/orders/by-key/{key}", cluster.url())).await?;
        ensure!(status == 200 && found["data"]["number"] == order["number"], "{order}: {status} {found}");
    }
    let reason = repaired(&cluster, 1, 1).await?;
    ensure!(reason.contains("Corruption"), "{reason}");
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_corrupt_old_order_does_not_take_the_last_vote_of_the_quorum() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    trade(&cluster, "400").await?;
    cluster.kill(Name::Replica(3));
    corrupt_old_orders(&mut cluster, &[1], 1).await?;
    let orders = cluster.get(&format!("{}/orders?limit=1000", cluster.url_of(Name::Replica(1)))).await?;
    check_error(&orders, ErrorKind::Internal, "the order store failed")?;
    cluster.wait_status("replica 1 has corrupt data but keeps voting until").await?;
    cluster.wait_status("replica 2 leads").await?;
    ensure!(cluster.get(&format!("{}/orders?limit=1000", cluster.url())).await?.0 == 200);
    let records = trade(&cluster, "20").await?;
    cluster.restart(Name::Replica(3)).await?;
    repaired(&cluster, 1, 1).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_log_that_is_deleted_under_a_running_replica_is_noticed() -> Result<()> {
    let cluster = Cluster::start().await?;
    let records = trade(&cluster, "20").await?;
    let data = cluster.data(Name::Replica(3));
    fs::rename(data.join("raft"), cluster.directory().join("gone"))?;
    repaired(&cluster, 3, 1).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn corruption_that_nobody_reads_is_found_by_the_scrub() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let records = trade(&cluster, "400").await?;
    // A lagging follower would have too few orders.
    cluster.check(Some(&records)).await?;
    for (id, directory) in [(1, "state"), (2, "raft")] {
        let name = Name::Replica(id);
        stop_and_compact(&mut cluster, id).await?;
        flip(&largest(&cluster.data(name).join(directory), "0", ".sst")?, |bytes| bytes / 3)?;
        cluster.launch(name)?;
        let reason = repaired(&cluster, id, 1).await?;
        ensure!(reason.contains("Corruption"), "{reason}");
    }
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_replica_with_other_orders_stops_serving_until_it_is_replaced() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let name = Name::Replica(1);
    cluster.check(None).await?;
    cluster.stop(name).await?;
    // A wrong price with valid checksums, as after a bug or a memory fault.
    let db = StateDb::open(&current_generation(&cluster.data(name).join("state"))?, Faults::new(None))?;
    let mut state = db.load()?;
    let names: Vec<_> = state.stocks.range(..).map(|stock| stock.name).collect();
    for name in &names {
        state.stocks.get_mut(name).unwrap().price = Cents::new(1)?;
    }
    db.commit(&Changes { stocks: names, ..Changes::default() }, &state, &db.position()?)?;
    drop(db);
    let records = trade(&cluster, "20").await?;
    // This persists across a restart.
    for _ in 0..2 {
        cluster.kill(name);
        cluster.launch(name)?;
        cluster.wait_status("replace the replica; see: bazaar members replace --help").await?;
        cluster.wait_status("cannot lose another replica; replica 1 has different orders than the majority").await?;
    }
    ensure!(metrics(&cluster, 1).await?.contains("bazaar_order_diverged 1"));
    cluster.wait_logged(name, "repair: replica 1 has different orders").await?;
    check_error(
        &cluster.get(&format!("{}/orders/1", cluster.url_of(name))).await?,
        ErrorKind::NoLeader,
        "its orders differ from the majority's",
    )?;
    check_the_rest(&cluster, &records).await?;
    cluster.replace(1).await?;
    cluster.check(Some(&records)).await.map(drop)
}

/// No replica can detect that a whole directory was rolled back if the only observer is down. When the observer
/// returns, it must keep the orders and raise the alarm.
#[tokio::test]
async fn a_replica_keeps_orders_that_the_majority_has_forgotten() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let [behind, forgetful, observer] = [1, 2, 3].map(Name::Replica);
    keep_copy(&mut cluster, forgetful).await?;
    cluster.transfer(3).await?;
    cluster.kill(behind);
    let orders = fs::read_to_string(trade(&cluster, "20").await?)?.lines().count();
    cluster.stop(observer).await?;
    go_back(&mut cluster, forgetful)?;
    cluster.restart(behind).await?;
    cluster.leader().await?;
    cluster.launch(observer)?;
    cluster.wait_status(&format!("it has {orders} orders; keep")).await?;
    ensure!(!cluster.data(observer).join("corrupt-1").exists());
    Ok(())
}
