//! Data directories that are incomplete, missing, stale or from another cluster.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::REPLICAS,
    faults::disk::copy_directory,
    process::binary,
    refusal::{check_error, check_reason},
    wait_until,
};
use bazaar_order_raft::state_machine::snapshot::current_generation;
use bazaar_protocol::ErrorKind;
use bazaar_runtime::storage::data_dir::DataDir;
use serde_json::{Value, json};

use super::{SMALL_SNAPSHOTS, check_the_rest, purged, refusal, repaired, trade};

#[tokio::test]
async fn a_lost_state_or_checkpoint_is_restored_and_losing_both_needs_a_repair() -> Result<()> {
    let mut cluster = Cluster::start_with(SMALL_SNAPSHOTS).await?;
    let id = cluster.follower().await?;
    let data = cluster.data(Name::Replica(id));
    let mut records = PathBuf::new();
    // The state is restored from the checkpoint and the log. The checkpoint is not needed while there is a state.
    for lost in ["state", "snapshots"] {
        records = trade(&cluster, "150").await?;
        purged(&cluster, id).await?;
        cluster.kill(Name::Replica(id));
        fs::remove_dir_all(data.join(lost))?;
        cluster.restart(Name::Replica(id)).await?;
        cluster.check(Some(&records)).await.with_context(|| format!("after {lost}/ was deleted"))?;
    }
    trade(&cluster, "150").await?;
    cluster.kill(Name::Replica(id));
    for lost in ["state", "snapshots"] {
        fs::remove_dir_all(data.join(lost))?;
    }
    cluster.launch(Name::Replica(id))?;
    let reason = repaired(&cluster, id, 1).await?;
    ensure!(reason.contains("ends at log index 0, but the log starts after index"), "{reason}");
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_checkpoint_that_ends_before_the_log_starts_is_replaced() -> Result<()> {
    // Only the test takes snapshots, so that none hides the old one.
    let mut cluster = Cluster::start().await?;
    let id = cluster.follower().await?;
    let name = Name::Replica(id);
    let snapshots = cluster.data(name).join("snapshots");
    let old = cluster.directory().join("old-snapshots");
    compact(&cluster, id).await?;
    cluster.stop(name).await?;
    copy_directory(&snapshots, &old)?;
    cluster.restart(name).await?;

    let purged = compact(&cluster, id).await?;
    cluster.stop(name).await?;
    fs::remove_dir_all(&snapshots)?;
    fs::rename(&old, &snapshots)?;
    // If no new checkpoint can be made, the replica must say so. Raft would retry forever.
    let obstacle = snapshots.join("draft");
    fs::write(&obstacle, "")?;
    check_reason(&refusal(&mut cluster, id).await?, "snapshots/draft")?;
    fs::remove_file(obstacle)?;
    cluster.restart(name).await?;
    let offered = cluster.raft(id).await?.snapshot.map(|last| last.index);
    ensure!(offered >= Some(purged), "the snapshot ends at {offered:?}, but the log is purged up to {purged}");
    Ok(())
}

/// Trades, and purges the log of a replica beyond those trades. Returns the index of the last purged entry.
async fn compact(cluster: &Cluster, id: u64) -> Result<u64> {
    let before = cluster.health(id).await?.applied;
    trade(cluster, "20").await?;
    wait_until("the log is purged", || async {
        cluster.client().post(format!("{}/admin/snapshot?compact=true", cluster.admin_url(id))).send().await.ok()?;
        Some(cluster.raft(id).await.ok()?.log.purged?.index).filter(|index| Some(*index) > before)
    })
    .await
}

#[tokio::test]
async fn a_lost_state_is_restored_from_a_complete_log() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let id = cluster.follower().await?;
    let records = trade(&cluster, "200").await?;
    cluster.kill(Name::Replica(id));
    fs::remove_dir_all(cluster.data(Name::Replica(id)).join("state"))?;
    cluster.restart(Name::Replica(id)).await?;
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn a_replica_with_an_intact_state_deletes_a_leftover_replacement() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let name = Name::Replica(cluster.follower().await?);
    cluster.stop(name).await?;
    let replacement = cluster.data(name).join("replacement");
    copy_directory(&current_generation(&cluster.data(name).join("state"))?, &replacement)?;
    cluster.restart(name).await?;
    ensure!(!replacement.exists(), "the replacement still takes disk space");
    Ok(())
}

#[tokio::test]
async fn an_identity_that_is_lost_or_contradicts_the_log_needs_a_repair() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let records = trade(&cluster, "20").await?;
    let file = cluster.data(Name::Replica(2)).join("identity.json");
    let changes =
        [Some(("incarnation", json!(7))), Some(("replica_id", json!(3))), Some(("cluster_id", Value::Null)), None];
    for change in changes {
        cluster.kill(Name::Replica(2));
        match change {
            Some((field, value)) => {
                let mut identity: Value = serde_json::from_slice(&fs::read(&file)?)?;
                identity[field] = value;
                fs::write(&file, identity.to_string())?;
            }
            None => fs::remove_file(&file)?,
        }
        cluster.launch(Name::Replica(2))?;
        let reason = repaired(&cluster, 2, 1).await?;
        ensure!(reason.contains("identity.json"), "{reason}");
        // A replica repairs itself only three times, unless the operator removes the old files.
        fs::remove_dir_all(file.with_file_name("corrupt-1"))?;
    }
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn the_directory_of_another_cluster_is_refused() -> Result<()> {
    let mut one = Cluster::start().await?;
    let mut other = Cluster::start().await?;
    let ours = trade(&one, "50").await?;
    let theirs = trade(&other, "50").await?;
    let id = one.follower().await?;
    let name = Name::Replica(id);
    one.kill(name);
    other.kill(name);
    let here = one.data(name);
    let there = other.data(name);
    let aside = one.directory().join("aside");
    for (from, to) in [(&here, &aside), (&there, &here), (&aside, &there)] {
        copy_directory(from, to)?;
        fs::remove_dir_all(from)?;
    }
    let error = refusal(&mut one, id).await?;
    ensure!(error.contains(&format!("belongs to cluster {}", other.created_id())), "{error}");
    ensure!(error.contains("use that cluster's configuration or another data directory"), "{error}");
    let error = refusal(&mut other, id).await?;
    ensure!(error.contains(&format!("belongs to cluster {}", one.created_id())), "{error}");
    for (from, to) in [(&here, &aside), (&there, &here), (&aside, &there)] {
        copy_directory(from, to)?;
        fs::remove_dir_all(from)?;
    }
    one.restart(name).await?;
    other.restart(name).await?;
    one.check(Some(&ours)).await?;
    other.check(Some(&theirs)).await.map(drop)
}

/// A cluster is created again at the same addresses. Its members reject a replica with the old cluster's data.
#[tokio::test]
async fn a_replica_with_data_of_an_earlier_cluster_is_rejected() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    trade(&cluster, "50").await?;
    let id = 1;
    let name = Name::Replica(id);
    let before = cluster.directory().join("before");
    cluster.kill_all()?;
    copy_directory(&cluster.data(name), &before)?;
    for name in cluster.names().filter(|name| !matches!(name, Name::Frontend(_))) {
        fs::remove_dir_all(cluster.data(name))?;
    }
    fs::remove_file(cluster.directory().join("acknowledged"))?;
    let earlier = cluster.created_id();
    cluster.launch_all().await?;
    cluster.kill(name);
    let new = cluster.directory().join("new");
    fs::rename(cluster.data(name), &new)?;
    fs::rename(&before, cluster.data(name))?;
    fs::write(cluster.data(name).with_extension("log"), "")?;
    cluster.launch(name)?;
    let health = format!("{}/health", cluster.url_of(name));
    wait_until("the replica responds", || async { cluster.get(&health).await.ok() }).await?;
    trade(&cluster, "100").await?;
    let (_, found) = cluster.get(&health).await?;
    ensure!(found["data"]["role"] != "leader" && found["data"]["cluster_id"] == earlier, "{found}");
    wait_until("the other replicas reject it", || async {
        let log = cluster.process(name).ok()?.output();
        log.contains(&format!("belongs to cluster {}, not to {earlier}", cluster.created_id())).then_some(())
    })
    .await?;
    cluster.kill(name);
    fs::remove_dir_all(cluster.data(name))?;
    fs::rename(&new, cluster.data(name))?;
    cluster.restart(name).await?;
    cluster.check(Some(&cluster.directory().join("acknowledged"))).await.map(drop)
}

#[tokio::test]
async fn a_directory_of_a_newer_format_is_refused() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let id = cluster.follower().await?;
    let marker = cluster.data(Name::Replica(id)).join("BAZAAR");
    cluster.kill(Name::Replica(id));
    let found = fs::read_to_string(&marker)?;
    DataDir::write_marker(&cluster.data(Name::Replica(id)), "order-replica", 9999)?;
    let error = refusal(&mut cluster, id).await?;
    ensure!(error.contains("newer version (order-replica format 9999"), "{error}");
    let check = || {
        let (program, arguments) = cluster.arguments(Name::Replica(id));
        Command::new(binary(program)).args(arguments).arg("--check").output()
    };
    let checked = check()?;
    ensure!(!checked.status.success() && String::from_utf8_lossy(&checked.stderr).contains("9999"), "{checked:?}");
    // A start would write a lost marker again, so the check accepts that.
    fs::remove_file(&marker)?;
    ensure!(check()?.status.success() && !marker.exists());
    let records = trade(&cluster, "50").await?;
    check_the_rest(&cluster, &records).await?;
    fs::write(&marker, found)?;
    cluster.restart(Name::Replica(id)).await?;
    cluster.check(Some(&records)).await.map(drop)
}

/// Without replica S, the leader L and the follower F acknowledge an order. Then both crash, and F loses its data. Now S and F
/// are two of three replicas, but neither has the order. If F could still vote, they would elect S and lose the order. So F
/// must wait until a leader adds it again, and no trade may be accepted. When L is back, L and S have a majority and the order.
#[tokio::test]
async fn a_wiped_voter_cannot_lose_an_acknowledged_order() -> Result<()> {
    const REFUSED_TRADES: usize = 5;
    let mut cluster = Cluster::prepare("")?.with_product_timeouts()?;
    cluster.launch_all().await?;
    let leader = cluster.leader().await?;
    let mut followers = REPLICAS.into_iter().filter(|id| *id != leader);
    let wiped = followers.next().context("there is no follower")?;
    let without = followers.next().context("there is only one follower")?;
    cluster.kill(Name::Replica(without));
    let (status, order) = cluster.trade("acknowledged", "S1", "buy", 7).await?;
    ensure!(status == 200, "two replicas are a quorum, but rejected a trade: {order}");
    cluster.kill(Name::Replica(leader));
    cluster.kill(Name::Replica(wiped));
    fs::remove_dir_all(cluster.data(Name::Replica(wiped)))?;
    cluster.launch(Name::Replica(wiped))?;
    cluster.launch(Name::Replica(without))?;
    // Only the trades that must fail get a short deadline.
    let frontend = Name::Frontend(1);
    cluster.kill(frontend);
    cluster.launch_wrapped(&["env", "BAZAAR_FRONTEND_TRADE_DEADLINE_MS=1000"], frontend)?;
    let readyz = format!("{}/readyz?trading=true", cluster.url());
    wait_until("the frontend has noticed the loss of the quorum", || async {
        cluster.get(&readyz).await.ok().filter(|(_, body)| body["error"]["kind"] == "no_quorum")
    })
    .await?;
    let health = |id| format!("{}/health", cluster.url_of(Name::Replica(id)));
    for id in [wiped, without] {
        wait_until("the replica responds", || async { cluster.get(&health(id)).await.ok() }).await?;
    }
    let before = cluster.get(&health(without)).await?.1["data"]["last_log_index"].clone();
    // The frontend retries each trade for a second, which is several times as long as an election.
    for attempt in 0..REFUSED_TRADES {
        check_error(
            &cluster.trade(&format!("refused-{attempt}"), "S1", "buy", 1).await?,
            ErrorKind::NoQuorum,
            "of 3 replicas",
        )?;
        let (_, found) = cluster.get(&health(wiped)).await?;
        ensure!(found["data"]["role"] == "joining", "{found}");
        let (_, found) = cluster.get(&health(without)).await?;
        ensure!(found["data"]["role"] != "leader" && found["data"]["last_log_index"] == before, "{found}");
    }
    cluster.restart(Name::Replica(leader)).await?;
    cluster.wait_ready(Name::Replica(without)).await?;
    cluster.kill(frontend);
    cluster.restart(frontend).await?;
    let (status, again) = cluster.trade("acknowledged", "S1", "buy", 7).await?;
    let number = |response: &serde_json::Value| response["data"]["transaction_number"].as_u64();
    ensure!(status == 200 && number(&again).is_some() && number(&again) == number(&order), "{order} became {again}");
    let (status, body) = cluster.trade("after", "S1", "buy", 1).await?;
    ensure!(status == 200, "{body}");
    cluster.replace(wiped).await?;
    cluster.check(None).await.map(drop)
}
