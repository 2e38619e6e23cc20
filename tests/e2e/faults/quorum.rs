//! One of three replicas, and a leader that was suspended.

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::REPLICAS, refusal::check_error, wait_until};
use bazaar_protocol::{ErrorKind, status::events::EventDetails};

#[tokio::test]
async fn without_a_quorum_trades_are_rejected_and_stale_lookups_succeed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    ensure!(cluster.trade("before", "S1", "buy", 5).await?.0 == 200);
    let leader = cluster.leader().await?;
    let followers: Vec<u64> = REPLICAS.into_iter().filter(|id| *id != leader).collect();
    for id in &followers {
        cluster.kill(Name::Replica(*id));
    }
    // The leader notices that no other replica responds, and stops accepting trades.
    let health = format!("{}/health", cluster.url_of(Name::Replica(leader)));
    wait_until("the leader is no longer ready", || async {
        cluster.get(&health).await.ok().filter(|(_, health)| health["data"]["ready"] == false)
    })
    .await?;
    let (status, body) = cluster.trade("refused", "S1", "buy", 5).await?;
    ensure!(status == 503 && body["error"]["kind"] == "no_quorum", "{status} {body}");
    ensure!(body["error"]["outcome"] == "unknown", "{body}");
    let message = body["error"]["message"].as_str().context("the error has no message")?;
    ensure!(message.contains("1 of 3 replicas"), "{message}");
    let (status, body) = cluster.get(&format!("{}/stocks/S1?consistency=stale", cluster.url())).await?;
    ensure!(status == 200 && body["data"]["version"] == 2, "{status} {body}");
    check_error(&cluster.get(&format!("{}/stocks/S1", cluster.url())).await?, ErrorKind::NoLeader, "has no lease")?;

    let back = *followers.first().context("there is no follower")?;
    cluster.restart(Name::Replica(back)).await?;
    let (status, body) = cluster.trade("after", "S1", "buy", 5).await?;
    ensure!(status == 200, "trades should succeed again: {status} {body}");
    cluster.restart(Name::Replica(followers[1])).await?;
    let (status, body) = cluster.trade("refused", "S1", "buy", 5).await?;
    ensure!(status == 200, "a rejected trade should succeed when sent again: {status} {body}");
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_suspended_leader_returns_nothing_stale_when_it_resumes() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let suspended = cluster.leader().await?;
    cluster.signal(Name::Replica(suspended), "STOP")?;
    let (status, body) = cluster.trade("meanwhile", "S3", "buy", 5).await?;
    ensure!(status == 200, "another leader should have accepted the trade: {status} {body}");
    cluster.signal(Name::Replica(suspended), "CONT")?;
    // Query the old leader as soon as it can respond. It must not report the order as missing.
    let (status, body) = cluster.get(&format!("{}/orders/1", cluster.url_of(Name::Replica(suspended)))).await?;
    let has_stepped_back = ["not_leader", "no_leader", "no_quorum"].iter().any(|kind| body["error"]["kind"] == *kind);
    ensure!(has_stepped_back || body["data"]["key"] == "meanwhile", "the old leader returns {status} {body}");
    cluster.wait_ready(Name::Replica(suspended)).await?;
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_replica_without_a_leader_names_the_replicas_it_cannot_reach() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    let left = REPLICAS.into_iter().find(|id| *id != leader).context("there is no follower")?;
    for id in REPLICAS.into_iter().filter(|id| *id != left) {
        cluster.kill(Name::Replica(id));
    }
    let address = cluster.reached_at(Name::Replica(leader), true)?.to_string();
    wait_until("it says why", || async {
        let names_leader = |event: &EventDetails| match event {
            EventDetails::NoLeader { reason } => reason.contains(&address),
            _ => false,
        };
        cluster.events(left).await.ok()?.iter().any(names_leader).then_some(())
    })
    .await?;
    let (status, body) = cluster.get(&format!("{}/readyz", cluster.url_of(Name::Replica(left)))).await?;
    let message = body["error"]["message"].as_str().unwrap_or_default();
    ensure!(status == 503 && message.contains(&address), "{status} {body}");
    Ok(())
}
