//! Determines and summarises how the cluster reacted to the loss of a replica.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bazaar_protocol::{
    api::{Health, Role, frontends::LinkState},
    status::{
        failover::{Action, Failover, History, Step, UnixMs},
        raft_view::RaftView,
    },
};
use futures::future::join_all;
use serde::Serialize;
use tokio::time::sleep;

use super::admin::Replica;
use crate::output::{exit::Failure, wrapped};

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
    /// Only `left` of the `voters` can still work together.
    NoMajority {
        left: usize,
        voters: usize,
    },
    /// A majority is left, but had no leader after `ELECTION_TIMEOUT`.
    NoLeader,
}

/// The local wall-clock time, which local replicas also use for their events.
pub fn now() -> UnixMs {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64() * 1_000.0
}

/// Waits until the `survivors` of a fault at `since` have a leader, or cannot elect one. `voters` is the number of
/// voting replicas, in case no survivor reports it.
pub async fn aftermath(survivors: &[Replica], voters: usize, since: UnixMs) -> FaultOutcome {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    while Instant::now() < deadline {
        let healths = join_all(survivors.iter().map(Replica::health)).await;
        if let Some((left, voters)) = lacks_majority(&healths, voters) {
            return FaultOutcome::NoMajority { left, voters };
        }
        if let Some(leader) = leader_among(&healths) {
            let views = join_all(survivors.iter().map(Replica::raft)).await;
            let has_responded = views.iter().flatten().any(|view| view.id == leader.id);
            // Event times are rounded down, so an election may seem to precede its cause.
            match find(leader.term, &views).filter(|failover| failover.elected >= since.floor()) {
                None if has_responded => return FaultOutcome::SameLeader,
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

/// The ready leader with the highest term.
pub(super) fn leader_among(healths: &[Result<Health, Failure>]) -> Option<&Health> {
    let is_leading = |health: &&Health| health.role == Role::Leader && health.ready && !health.isolated;
    healths.iter().flatten().filter(is_leading).max_by_key(|health| health.term)
}

/// If the running replicas with these `healths` lack a majority, returns how many can vote, and the total number of
/// voters. The total is `configured` unless a replica reports it.
pub(super) fn lacks_majority(healths: &[Result<Health, Failure>], configured: usize) -> Option<(usize, usize)> {
    // A removed replica may still count itself, so trust the one that has applied the most.
    let newest =
        healths.iter().flatten().filter(|health| !health.voters.is_empty()).max_by_key(|health| health.applied);
    let voters = newest.map_or(configured, |health| health.voters.len());
    let is_removed = |health: &Health| newest.is_some_and(|it| it.voters.iter().all(|voter| voter.id != health.id));
    let left = healths.iter().filter(|health| may_vote(health) && !health.as_ref().is_ok_and(is_removed)).count();
    (left <= voters / 2).then_some((left, voters))
}

/// Whether a replica with this response can help to elect a leader. One that is slow or has just started still can.
fn may_vote(health: &Result<Health, Failure>) -> bool {
    health.as_ref().map_or(true, |health| !health.isolated && !matches!(health.role, Role::Learner | Role::Joining))
}

/// The failover that started `term`, from the events of the `replicas` that respond.
pub async fn failover_to(term: u64, replicas: &[Replica]) -> Option<Failover> {
    find(term, &join_all(replicas.iter().map(Replica::raft)).await)
}

fn find(term: u64, views: &[Result<RaftView, Failure>]) -> Option<Failover> {
    Failover::all(&History::of(views.iter().flatten())).into_iter().find(|failover| failover.term == term)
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
