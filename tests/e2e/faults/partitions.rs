//! Network partitions. Clients trade and read continuously while links between processes are cut. Trades must succeed
//! where possible, and no response may be stale.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::REPLICAS,
    faults::{network::Direction, shaper::LinkFault},
    traffic::{AllowedFailures, Endpoint, Traffic},
    wait_until,
};
use bazaar_protocol::ErrorKind;
use reqwest::{RequestBuilder, StatusCode};
use serde_json::{Value, json};

/// How long a test waits for a response that must not come.
const NO_RESPONSE_AFTER: Duration = Duration::from_secs(3);
/// These tests allow no unplanned election, so the timeouts exceed any stall on a busy machine. As with the defaults,
/// an isolated leader still trusts its quorum when its successor is elected.
const RELAXED_TIMEOUTS: &str = "[raft]\nelection_timeout_ms = 1000\nleader_silence_ms = 1000\n";
/// After this time a follower has missed every heartbeat and could have started several elections.
const AWAY_MS: u64 = 4_000;
const CATALOG: Name = Name::Catalog;
const FRONTEND: Name = Name::Frontend(1);
const SECOND_FRONTEND: Name = Name::Frontend(2);

/// A cluster with its own network, and clients.
struct Fixture {
    cluster: Cluster,
    traffic: Traffic,
    /// No trade through the first frontend may fail.
    frontend: Arc<Endpoint>,
    catalog: Arc<Endpoint>,
}

impl Fixture {
    async fn start(frontends: u16) -> Result<Self> {
        let cluster = Cluster::start_on_network(frontends, RELAXED_TIMEOUTS).await?;
        let mut traffic = Traffic::new()?;
        let frontend = traffic.add_frontend("frontend", cluster.url_of(FRONTEND), AllowedFailures::None);
        let catalog = traffic.add_catalog("catalog", cluster.url_of(CATALOG), AllowedFailures::None);
        frontend.wait_trades().await?;
        Ok(Self { cluster, traffic, frontend, catalog })
    }

    fn add_second_frontend(&mut self, allowed: AllowedFailures) -> Arc<Endpoint> {
        self.traffic.add_frontend("second frontend", self.cluster.url_of(SECOND_FRONTEND), allowed)
    }

    fn partition(&self, one: &[Name], other: &[Name]) -> Result<()> {
        self.cluster.network()?.partition(one, other)
    }

    fn heal(&self) -> Result<()> {
        self.cluster.network()?.heal()
    }

    async fn health(&self, id: u64) -> Result<Value> {
        let (_, health) = self.cluster.get(&format!("{}/health", self.cluster.url_of(Name::Replica(id)))).await?;
        Ok(health["data"].clone())
    }

    /// Waits until one of these replicas leads and accepts trades; returns its id.
    async fn wait_leader_among(&self, ids: &[u64]) -> Result<u64> {
        let leads = wait_until("another replica leads", || async {
            for id in ids {
                let health = self.health(*id).await.ok()?;
                if health["role"] == "leader" && health["ready"] == true {
                    return Some(*id);
                }
            }
            None
        });
        self.traffic.fail_fast(leads).await
    }

    /// Waits until a replica follows this leader and has applied what the leader had committed.
    async fn wait_follower(&self, id: u64, leader: u64) -> Result<()> {
        let committed = self.health(leader).await?["committed"].as_u64().context("the health has no commit index")?;
        let what = format!("replica {id} follows");
        let follows = wait_until(&what, || async {
            let health = self.health(id).await.ok()?;
            let caught_up = health["applied"].as_u64().is_some_and(|applied| applied >= committed);
            (health["role"] == "follower" && health["leader"] == leader && caught_up).then_some(())
        });
        self.traffic.fail_fast(follows).await
    }

    async fn terms(&self) -> Result<Vec<u64>> {
        let mut terms = Vec::new();
        for id in REPLICAS {
            terms.push(self.health(id).await?["term"].as_u64().context("the health has no term")?);
        }
        Ok(terms)
    }

    async fn finish(mut self) -> Result<()> {
        self.traffic.finish(&self.cluster).await
    }

    /// Sends an order read and a trade to an isolated replica, which must reject both or not respond. Returns its
    /// response to the trade, if any.
    async fn check_refusals(&self, id: u64, key: &str) -> Result<Option<Value>> {
        let url = self.cluster.url_of(Name::Replica(id));
        let order = format!("{url}/orders/{}", self.traffic.last_order()?);
        refused(self.cluster.client().get(order)).await?;
        let trade = json!({ "name": "S0", "type": "buy", "quantity": 1 });
        let post = self.cluster.client().post(format!("{url}/orders")).header("Idempotency-Key", key).json(&trade);
        self.traffic.announce(&post)?;
        refused(post).await
    }
}

/// Sends a request that must be rejected or get no response. Anything else, such as a 404, is an error.
async fn refused(request: RequestBuilder) -> Result<Option<Value>> {
    let response = async { request.timeout(NO_RESPONSE_AFTER).send().await?.json::<Value>().await };
    let body = match response.await {
        // The test's own link is not cut, so any other failure means that the replica has crashed.
        Err(error) if error.is_timeout() => return Ok(None),
        response => response?,
    };
    // Which one depends on how much of the partition the replica has detected.
    let refusals = [ErrorKind::OutcomeUnknown, ErrorKind::NoQuorum, ErrorKind::NoLeader, ErrorKind::NotLeader];
    ensure!(refusals.iter().any(|kind| body["error"]["kind"] == kind.as_str()), "{body}");
    Ok(Some(body))
}

/// Which of the leader's links to cut.
enum Cut {
    /// Links to the other replicas.
    FromReplicas(Direction),
    /// Links to all processes, in both directions.
    FromAll,
}

async fn cut_off_leader(cut: Cut) -> Result<()> {
    let fixture = Fixture::start(1).await?;
    let (old, others) = fixture.cluster.leader_and_followers().await?;
    let network = fixture.cluster.network()?;
    let leader = Name::Replica(old);
    match cut {
        Cut::FromReplicas(direction) => {
            network.disturb(&[leader], direction, &REPLICAS.map(Name::Replica), LinkFault::Silent)?
        }
        Cut::FromAll => network.isolate(leader)?,
    }
    // Once immediately, while it still believes it is the leader, and again later.
    let mut responses = vec![("directly-1", fixture.check_refusals(old, "directly-1").await?)];
    let new = fixture.wait_leader_among(&others).await?;
    fixture.frontend.wait_trades().await?;
    fixture.frontend.wait_lookups().await?;
    fixture.catalog.wait_lookups().await?;
    responses.push(("directly-2", fixture.check_refusals(old, "directly-2").await?));
    fixture.heal()?;
    fixture.wait_follower(old, new).await?;
    // A trade reported as "not applied" must not exist. Any other may exist, and a retry must not trade again.
    for (key, body) in responses {
        let (status, found) = fixture.cluster.get(&format!("{}/orders/by-key/{key}", fixture.cluster.url())).await?;
        let denied = body.is_some_and(|body| body["error"]["outcome"] == "not_applied");
        ensure!(
            found["error"]["kind"] == "key_not_found" || status == StatusCode::OK && !denied,
            "{key}: {status} {found}"
        );
        let (status, first) = fixture.cluster.trade(key, "S0", "buy", 1).await?;
        ensure!(status == StatusCode::OK, "{key}: {status} {first}");
        let (status, again) = fixture.cluster.trade(key, "S0", "buy", 1).await?;
        ensure!(status == StatusCode::OK && again == first, "{key}: {status} first {first}, then {again}");
    }
    ensure!(fixture.cluster.leader().await? == new, "the old leader became the leader again");
    fixture.finish().await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_leader_cut_off_from_the_replicas_is_replaced_and_rejects_requests() -> Result<()> {
    cut_off_leader(Cut::FromReplicas(Direction::Both)).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_leader_cut_off_from_all_processes_is_replaced_and_rejects_requests() -> Result<()> {
    cut_off_leader(Cut::FromAll).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_leader_that_receives_nothing_from_replicas_is_replaced_and_rejects_requests() -> Result<()> {
    cut_off_leader(Cut::FromReplicas(Direction::In)).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_leader_that_cannot_send_to_replicas_is_replaced_and_rejects_requests() -> Result<()> {
    cut_off_leader(Cut::FromReplicas(Direction::Out)).await
}

/// Cuts a follower's links until some time after the leader notices. This must not cause an election.
async fn cut_off_follower(from_leader: bool, to_leader: bool, to_the_other: bool) -> Result<()> {
    let fixture = Fixture::start(1).await?;
    let (leader, followers) = fixture.cluster.leader_and_followers().await?;
    let [away, other] = followers[..] else { anyhow::bail!("expected two followers, got {followers:?}") };
    let terms = fixture.terms().await?;
    let network = fixture.cluster.network()?;
    if from_leader {
        network.cut(Name::Replica(leader), Name::Replica(away))?;
    }
    if to_leader {
        network.cut(Name::Replica(away), Name::Replica(leader))?;
    }
    if to_the_other {
        fixture.partition(&[Name::Replica(away)], &[Name::Replica(other)])?;
    }
    let lags = wait_until("the leader knows that it lags", || async {
        let followers = fixture.cluster.raft(leader).await.ok()?.followers;
        let follower = followers.into_iter().find(|follower| follower.id == away)?;
        follower.lag_ms.filter(|lag| *lag > AWAY_MS)
    });
    fixture.traffic.fail_fast(lags).await?;
    fixture.frontend.wait_trades().await?;
    fixture.heal()?;
    fixture.wait_follower(away, leader).await?;
    // The follower is back for a while, and there is still no election.
    fixture.frontend.wait_trades().await?;
    ensure!(fixture.cluster.leader().await? == leader, "another replica leads");
    ensure!(fixture.terms().await? == terms, "an election took place: {:?}, before {terms:?}", fixture.terms().await?);
    ensure!(fixture.frontend.refused_lookups() == 0, "{} lookups were refused", fixture.frontend.refused_lookups());
    fixture.finish().await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn an_isolated_follower_returns_without_an_election() -> Result<()> {
    cut_off_follower(true, true, true).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_without_a_link_to_the_leader_causes_no_election() -> Result<()> {
    cut_off_follower(true, true, false).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_that_receives_nothing_from_the_leader_causes_no_election() -> Result<()> {
    cut_off_follower(true, false, false).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_that_cannot_send_to_the_leader_causes_no_election() -> Result<()> {
    cut_off_follower(false, true, false).await
}

/// Cuts the catalog off from the leader, or from all replicas.
async fn cut_off_catalog(from_all: bool) -> Result<()> {
    let fixture = Fixture::start(1).await?;
    let (leader, followers) = fixture.cluster.leader_and_followers().await?;
    fixture.partition(&[CATALOG], &[Name::Replica(leader)])?;
    if from_all {
        let followers: Vec<Name> = followers.into_iter().map(Name::Replica).collect();
        fixture.partition(&[CATALOG], &followers)?;
    }
    // Only the first trade after the cut waits for all leases to expire.
    fixture.frontend.wait_trades().await?;
    fixture.catalog.wait_refused_lookup().await?;
    // The leader serves the lookups that the catalog rejects.
    fixture.frontend.wait_lookups().await?;
    fixture.frontend.wait_undelayed_trades().await?;
    ensure!(fixture.cluster.leader().await? == leader, "another replica leads");
    fixture.heal()?;
    fixture.finish().await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_catalog_cut_off_from_the_leader_delays_trades_once_and_returns_nothing_stale() -> Result<()> {
    cut_off_catalog(false).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_catalog_cut_off_from_all_replicas_delays_trades_once_and_returns_nothing_stale() -> Result<()> {
    cut_off_catalog(true).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_frontend_cut_off_from_the_catalog_accepts_trades_and_returns_nothing_stale() -> Result<()> {
    let mut fixture = Fixture::start(2).await?;
    let second = fixture.add_second_frontend(AllowedFailures::None);
    second.wait_trades().await?;
    fixture.partition(&[FRONTEND], &[CATALOG])?;
    fixture.frontend.wait_lookups().await?;
    fixture.frontend.wait_trades().await?;
    // The second frontend waited once, for the first one's lease to expire.
    second.wait_undelayed_trades().await?;
    second.wait_lookups().await?;
    fixture.heal()?;
    fixture.finish().await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_leader_is_not_replaced_while_one_frontend_reaches_it() -> Result<()> {
    let mut fixture = Fixture::start(2).await?;
    let second = fixture.add_second_frontend(AllowedFailures::Refused);
    second.wait_trades().await?;
    let (leader, _) = fixture.cluster.leader_and_followers().await?;
    let terms = fixture.terms().await?;
    fixture.partition(&[SECOND_FRONTEND], &[Name::Replica(leader)])?;
    let log = fixture.cluster.data(SECOND_FRONTEND).with_extension("log");
    let asks = wait_until("the frontend asks a follower to lead", || async {
        std::fs::read_to_string(&log).ok().filter(|log| log.contains("cannot reach the leader, but replica"))
    });
    fixture.traffic.fail_fast(asks).await?;
    fixture.frontend.wait_trades().await?;
    ensure!(fixture.terms().await? == terms, "the leader was replaced");
    fixture.heal()?;
    second.wait_trades().await?;
    fixture.finish().await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn the_majority_accepts_trades_and_the_minority_returns_nothing_stale() -> Result<()> {
    let mut fixture = Fixture::start(2).await?;
    let (old, others) = fixture.cluster.leader_and_followers().await?;
    let minority = fixture.add_second_frontend(AllowedFailures::Refused);
    minority.wait_trades().await?;
    let majority: Vec<Name> = others.iter().copied().map(Name::Replica).chain([FRONTEND]).collect();
    fixture.partition(&[Name::Replica(old), CATALOG, SECOND_FRONTEND], &majority)?;
    let new = fixture.wait_leader_among(&others).await?;
    fixture.frontend.wait_trades().await?;
    fixture.frontend.wait_lookups().await?;
    fixture.catalog.wait_refused_lookup().await?;
    minority.wait_refused_lookup().await?;
    fixture.check_refusals(old, "directly").await?;
    fixture.frontend.wait_trades().await?;
    fixture.heal()?;
    fixture.wait_follower(old, new).await?;
    minority.wait_trades().await?;
    minority.wait_lookups().await?;
    fixture.finish().await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_listing_change_that_a_deposed_leader_has_taken_goes_to_its_successor() -> Result<()> {
    // The old leader accepts the change however late the request is.
    let cluster = Cluster::start_on_network(1, "raft.election_timeout_ms = 2500").await?;
    let leader = cluster.leader().await?;
    cluster.network()?.partition(&[Name::Replica(leader)], &REPLICAS.map(Name::Replica))?;
    let url = format!("{}/admin/stocks", cluster.url_of(Name::Catalog));
    let listing = serde_json::json!({ "action": "list", "name": "New", "price": 1.5, "quantity": 3 });
    let response = cluster.client().post(url).json(&listing).send().await?;
    ensure!(response.status().is_success(), "{}", response.text().await?);
    Ok(())
}
