//! Determines and summarises how the cluster reacted to the loss of a replica.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bazaar_protocol::{
    ReplicaId,
    api::{Health, frontends::LinkState},
    status::{
        events::RaftEvent,
        failover::{Action, Failover, History, Step, UnixMs},
        health::Overview,
    },
};
use futures::future::join_all;
use serde::Serialize;
use tokio::time::sleep;

use super::{admin::Replica, health::overview};
use crate::output::wrapped;

/// How long to wait for a new leader. An election on slow disks takes a few seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long after the first commit to wait for a connected frontend to find the new leader.
const FRONTEND_TIMEOUT_MS: UnixMs = 1_000.0;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The width of a step's sentence. With its time and the tour's indentation, it fits 80 columns.
const SENTENCE_COLUMNS: usize = 68;

/// The outcome of a fault.
#[derive(Debug)]
pub enum FaultOutcome {
    /// The leader is the same as before the fault.
    SameLeader,
    Failover(Failover),
    /// Too few voters can still work together.
    NoMajority(Overview),
    /// A majority is left, but had no leader after `ELECTION_TIMEOUT`.
    NoLeader,
}

/// The local wall-clock time, which local replicas also use for their events.
pub fn now() -> UnixMs {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64() * 1_000.0
}

/// Waits until the `replicas` have a leader after a fault at `since`, or cannot elect one.
pub async fn aftermath(replicas: &[Replica], since: UnixMs) -> FaultOutcome {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    while Instant::now() < deadline {
        let overview = overview(replicas).await;
        if overview.lacks_quorum() {
            return FaultOutcome::NoMajority(overview);
        }
        if let Some(leader) = overview.ready_leader() {
            let events = events(replicas, &overview).await;
            // Event times are rounded down, so an election may seem to precede its cause.
            match find(leader.term, &events).filter(|failover| failover.elected >= since.floor()) {
                None if events.contains_key(&leader.id) => return FaultOutcome::SameLeader,
                Some(failover) if is_complete(&failover, leader) => return FaultOutcome::Failover(failover),
                // Only the leader's own events show its election, and the last step is recorded slightly late.
                _ => {}
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    FaultOutcome::NoLeader
}

/// Whether the new `leader` has recorded all expected steps.
fn is_complete(failover: &Failover, leader: &Health) -> bool {
    let is_found = failover.time_of(|action| matches!(action, Action::RouteFound { .. })).is_some();
    let has_frontend = leader.frontends.iter().any(|link| link.state == LinkState::Up);
    failover.ready().is_some_and(|ready| is_found || !has_frontend || now() > ready + FRONTEND_TIMEOUT_MS)
}

/// Reads the events of those `replicas` that have responded for the `overview`, and belong to its cluster.
pub async fn events(replicas: &[Replica], overview: &Overview) -> BTreeMap<ReplicaId, Vec<RaftEvent>> {
    let asked = replicas.iter().filter(|it| overview.health(it.id).is_some_and(|health| !overview.is_foreign(health)));
    join_all(asked.map(async |it| Some((it.id, it.events().await.ok()?)))).await.into_iter().flatten().collect()
}

/// The failover that started `term`, from the events of the `replicas` that respond.
pub async fn failover_to(term: u64, replicas: &[Replica]) -> Option<Failover> {
    find(term, &events(replicas, &overview(replicas).await).await)
}

fn find(term: u64, events: &BTreeMap<ReplicaId, Vec<RaftEvent>>) -> Option<Failover> {
    Failover::all(&History::of(events)).into_iter().find(|failover| failover.term == term)
}

/// A step of a failover or a catch-up, as commands print it.
#[derive(Debug, Clone, Serialize)]
pub struct TimedStep {
    /// Milliseconds since the fault or rejoin.
    after_ms: u64,
    what: String,
}

/// Describes `steps`, with times relative to the fault or rejoin at `since`.
pub fn lines(steps: &[Step], since: UnixMs) -> Vec<TimedStep> {
    let line = |step: &Step| TimedStep { after_ms: (step.at - since).max(0.0).round() as u64, what: step.to_string() };
    steps.iter().map(line).collect()
}

/// Formats steps as a table without a trailing newline.
pub fn text(lines: &[TimedStep]) -> String {
    let row = |TimedStep { after_ms, what }: &TimedStep| {
        format!("{after_ms:>5} ms  {}", wrapped(what, SENTENCE_COLUMNS).replace('\n', "\n          "))
    };
    lines.iter().map(row).collect::<Vec<_>>().join("\n")
}
