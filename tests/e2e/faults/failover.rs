//! When a leader is and is not replaced.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::REPLICAS, wait::WAIT_MAX, wait_until};
use bazaar_protocol::status::events::EventDetails;
use tokio::{net::TcpListener, time::timeout};

async fn term(cluster: &Cluster, id: u64) -> Result<u64> {
    let (_, health) = cluster.get(&format!("{}/health", cluster.url_of(Name::Replica(id)))).await?;
    health["data"]["term"].as_u64().context("the health has no term")
}

/// Waits until a replica has recorded such an event.
async fn recorded(cluster: &Cluster, id: u64, wanted: impl Fn(&EventDetails) -> bool) -> Result<()> {
    wait_until(format!("replica {id} records the event"), || async {
        cluster.events(id).await.ok()?.iter().any(&wanted).then_some(())
    })
    .await
}

/// Election timeouts longer than the test, so that only the failure detector can replace the leader.
const ONLY_THE_DETECTOR: &str = "raft.election_timeout_ms = 5000";

#[tokio::test]
async fn a_killed_leader_is_replaced_at_once() -> Result<()> {
    let mut cluster = Cluster::start_with(ONLY_THE_DETECTOR).await?;
    let killed = cluster.leader().await?;
    cluster.kill(Name::Replica(killed));
    let (status, body) = cluster.trade("after", "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    let successor = cluster.leader().await?;
    let events = cluster.events(successor).await?;
    ensure!(events.contains(&EventDetails::LeaderLost { leader: killed, exited: true }), "{events:?}");
    ensure!(events.contains(&EventDetails::Ready), "{events:?}");
    // A replica's events survive a crash.
    cluster.restart(Name::Replica(killed)).await?;
    let events = cluster.events(killed).await?;
    for count in [1, 2] {
        let is_start = |event: &_| matches!(event, EventDetails::Started { starts, .. } if *starts == count);
        ensure!(events.iter().any(is_start), "{events:?}");
    }
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_suspended_leader_is_replaced() -> Result<()> {
    let mut cluster = Cluster::start_with(ONLY_THE_DETECTOR).await?;
    let halted = cluster.leader().await?;
    cluster.signal(Name::Replica(halted), "STOP")?;
    let (status, body) = cluster.trade("meanwhile", "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    cluster.signal(Name::Replica(halted), "CONT")?;
    cluster.wait_ready(Name::Replica(halted)).await?;
    recorded(&cluster, halted, |event| matches!(event, EventDetails::SteppedDown { .. })).await?;
    let events = cluster.events(cluster.leader().await?).await?;
    ensure!(events.contains(&EventDetails::LeaderLost { leader: halted, exited: false }), "{events:?}");
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_leader_transfers_leadership_before_it_stops() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    for _ in 0..3 {
        let stopped = cluster.leader().await?;
        cluster.stop(Name::Replica(stopped)).await?;
        let successor = cluster.leader().await?;
        let events = cluster.events(successor).await?;
        let is_loss =
            |event: &EventDetails| matches!(event, EventDetails::LeaderLost { leader, .. } if *leader == stopped);
        ensure!(!events.iter().any(is_loss), "{events:?}");
        cluster.restart(Name::Replica(stopped)).await?;
        let events = cluster.events(stopped).await?;
        ensure!(events.iter().any(|event| matches!(event, EventDetails::Transferring { .. })), "{events:?}");
        ensure!(events.contains(&EventDetails::Stopping), "the history would show a crash: {events:?}");
    }
    cluster.check(None).await?;
    Ok(())
}

/// Timeouts longer than any stall on a busy machine.
const LONG_TIMEOUTS: &str = "raft.election_timeout_ms = 20000\nraft.leader_silence_ms = 20000";

#[tokio::test]
async fn a_suspended_follower_returns_without_an_election() -> Result<()> {
    // Only the follower uses the short production timeouts, so only its return can cause an election.
    let mut cluster = Cluster::start_with(LONG_TIMEOUTS).await?;
    let leader = cluster.leader().await?;
    let away = REPLICAS.into_iter().find(|id| *id != leader).context("there is no follower")?;
    fs::write(cluster.config(), fs::read_to_string(cluster.config())?.replace(LONG_TIMEOUTS, ""))?;
    cluster.restart(Name::Replica(away)).await?;
    let before = term(&cluster, leader).await?;
    cluster.signal(Name::Replica(away), "STOP")?;
    // It stays away until its election timer expires, which takes at most four times `raft.election_timeout_ms`.
    let (status, body) = cluster.trade("meanwhile", "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    wait_until("the leader knows that it lags", || async {
        let followers = cluster.raft(leader).await.ok()?.followers;
        let follower = followers.into_iter().find(|follower| follower.id == away)?;
        (follower.lag_ms > Some(3_000)).then_some(())
    })
    .await?;
    cluster.signal(Name::Replica(away), "CONT")?;
    cluster.wait_ready(Name::Replica(away)).await?;
    let (status, body) = cluster.trade("after", "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    ensure!(cluster.leader().await? == leader && term(&cluster, leader).await? == before, "an election took place");
    ensure!(term(&cluster, away).await? == before, "the follower has begun another term");
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn reconnects_to_a_dead_replica_are_limited_and_logged() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    let away = REPLICAS.into_iter().find(|id| *id != leader).context("there is no follower")?;
    let address = cluster.reached_at(Name::Replica(away), true)?;
    cluster.kill(Name::Replica(away));
    let is_loss = |event: &EventDetails| match event {
        EventDetails::FollowerLost { replica, reason } => *replica == away && reason.contains(&address.to_string()),
        _ => false,
    };
    recorded(&cluster, leader, is_loss).await?;
    // Now they are rejected, as they would be by a replica waiting to join.
    let listener = TcpListener::bind(address).await?;
    let began = Instant::now();
    // Two replicas dial two links each, at most ten times a second.
    for _ in 0..60 {
        timeout(WAIT_MAX, listener.accept()).await.context("the leader does not reconnect")??;
    }
    ensure!(began.elapsed() > Duration::from_secs(1), "60 connections within {:?}", began.elapsed());
    drop(listener);
    cluster.restart(Name::Replica(away)).await?;
    let is_return =
        |event: &EventDetails| matches!(event, EventDetails::FollowerBack { replica, .. } if *replica == away);
    recorded(&cluster, leader, is_return).await?;
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_leader_that_no_frontend_can_reach_transfers_leadership() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    let hidden = REPLICAS.into_iter().find(|id| *id != leader).context("there is no follower")?;
    cluster.stop(Name::Replica(hidden)).await?;
    // The other replicas can reach it, but clients look for it at another address.
    let elsewhere = format!("BAZAAR_ORDER_SERVICE={}", cluster.reached_at(Name::Replica(5), false)?);
    cluster.launch_wrapped(&["env", &elsewhere], Name::Replica(hidden))?;
    let transfer = format!("{}/admin/transfer", cluster.admin_url(leader));
    let health = format!("{}/health", cluster.admin_url(hidden));
    wait_until(format!("replica {hidden} leads"), || async {
        let to = serde_json::json!({ "to": hidden });
        cluster.client().post(&transfer).json(&to).send().await.ok();
        cluster.get(&health).await.ok().filter(|(_, health)| health["data"]["role"] == "leader")
    })
    .await?;
    wait_until("a trade is accepted", || async {
        cluster.trade("hidden", "S1", "buy", 1).await.ok().filter(|(status, _)| *status == 200)
    })
    .await?;
    ensure!(cluster.leader().await? != hidden, "the replica that no frontend can reach still leads");
    let events = cluster.events(hidden).await?;
    ensure!(events.iter().any(|event| matches!(event, EventDetails::Transferring { .. })), "{events:?}");
    Ok(())
}

#[tokio::test]
async fn the_highest_id_leads_if_the_configuration_prefers_it() -> Result<()> {
    let mut cluster = Cluster::start_with("raft.leader_preference = \"highest-id\"\n").await?;
    let leads = async |cluster: &Cluster, id: u64| {
        wait_until(format!("replica {id} leads"), || async {
            cluster.leader().await.ok().filter(|leader| *leader == id)
        })
        .await
    };
    leads(&cluster, 3).await?;
    cluster.kill(Name::Replica(3));
    let (status, body) = cluster.trade("meanwhile", "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    leads(&cluster, 2).await?;
    cluster.restart(Name::Replica(3)).await?;
    leads(&cluster, 3).await?;
    cluster.check(None).await?;
    Ok(())
}
