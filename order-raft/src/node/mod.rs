//! One running replica: Raft, and the decisions around it that Raft leaves to us.
//!
//! Raft agrees on a log. It does not say when a leader should reject a request, when a response is safe to send, or
//! what to do about a full disk. [`Node`] makes these decisions. It owns Raft, the log and the applied state, and the
//! HTTP handlers reach Raft only through it. The submodules add methods to [`Node`], and only they see its private
//! fields.
//!
//! # Requests
//!
//! - [`Node::submit`] puts operations into the log, and returns their outcomes.
//! - [`Node::read`] serves queries from the applied state, after a quorum confirms the leader (`read_index.rs`).
//! - `members.rs` adds and removes replicas, `transfer.rs` transfers leadership, and `health.rs` describes the replica.
//!
//! # Jobs that no request starts
//!
//! | file | job |
//! |---|---|
//! | `peer_links.rs` | Keeps the links to all members open, and measures round trips, disks and clocks. |
//! | `lease_times.rs` | Uses these measurements to shorten leases, and a new leader's wait for old ones. |
//! | `leader_duties.rs` | Watches the followers, and transfers leadership if another replica should lead. |
//! | `catch_up.rs` | Records how this replica catches up after an absence. |
//! | `log_purge.rs` | Deletes log entries that a snapshot covers. |
//! | `sweeper.rs` | Ends expired holds. |
//! | `upgrade.rs` | Raises the cluster version after a rolling upgrade. |
//! | `indexer.rs` | Indexes new orders for searches. |
//! | `capacity.rs` | Watches the disk space. |
//! | `divergence.rs` | Compares this replica's orders with those of the other voters. |
//! | `scrub.rs`, `repair.rs` | Find corrupt files, and choose a safe moment to repair them. |
//!
//! # Invariants
//!
//! - A replica accepts a request only if it leads, has applied an entry of its own term, and has heard from a quorum
//!   recently. `Node::admit` checks this. An operation that it rejects has not reached the log.
//! - A response is sent only when its log entry is *released*: no cache can return a quantity from before that entry.
//!   The [`Gate`] knows how far the log is released.
//! - A voter is removed only if a majority works without it.
//! - The tasks share one thread with Raft. Slow work must move to a blocking thread, or heartbeats will be late.
//!
//! # Example: a read that reaches a deposed leader
//!
//! ```text
//! 1. Replica 3 leads in term 5, and is cut off. Replicas 1 and 2 elect replica 2, which acknowledges order 101.
//! 2. A read of order 101 reaches replica 3. If its last acknowledgement from a quorum is too old, `admit` rejects it.
//! 3. Otherwise replica 3 sends a new heartbeat, and waits for a quorum to acknowledge it.
//! 4. No follower does, so the read fails, and the frontend asks replica 2. Without step 3, replica 3 would have
//!    reported that order 101 does not exist.
//! ```
//!
//! Start with `Node::admit`, [`Node::submit`] and [`Node::read`] in this file. Then read `start.rs`, which creates the
//! node and starts all background jobs.

mod capacity;
mod catch_up;
mod divergence;
mod health;
mod heartbeats;
mod indexer;
mod leader_duties;
mod lease_times;
mod log_purge;
mod members;
mod peer_links;
pub(crate) mod read_index;
mod repair;
mod scrub;
pub(crate) mod start;
mod sweeper;
#[cfg(test)]
pub(crate) mod tests;
mod transfer;
mod upgrade;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bazaar_protocol::{
    ApiError, CommitStatus, ErrorKind, MonotonicTime, ReplicaId,
    api::{LOST_CLUSTER_HINT, Role, ServiceAddress},
    config::ClusterConfig,
    internal::{LeaseGrant, StatusReport, Submitted},
    query::{Query, QueryResult, TypedQuery},
    status::events::{EventDetails, HealthCheck},
};
use bazaar_runtime::{Caller, RequestContext};
use bazaar_shop::Operation;
use openraft::{
    async_runtime::watch::{RecvError, WatchReceiver},
    metrics::RaftServerMetrics,
    type_config::alias::WatchReceiverOf,
};
use parking_lot::Mutex;
use tokio::sync::{
    mpsc::{self, error::TrySendError},
    oneshot, watch,
};
use tokio_util::sync::CancellationToken;

use self::{divergence::Comparison, transfer::TransferState};
use crate::{
    catalog_sync::{
        gate::{Gate, LeadershipLost},
        holder::CatalogHolder,
    },
    leadership::{followers::Followers, frontends::Frontends, preference::TimerLag, roster::Roster},
    membership::{
        claims::{Claimant, ClusterClaims, OwnCluster},
        quorum_value,
    },
    network::{Liveness, Peers},
    proposer::{
        clock::ClusterClock,
        task::{Submission, overloaded},
    },
    raft::{
        events::{Events, describe},
        fault::{Fault, FaultKind},
        log_store::LogStore,
        status::{self, ReplicaStatus},
        types::{RaftId, RaftMetrics, StoredMembership, TypeConfig},
    },
    state_machine::{ReplicatedState, adapter::OrderRaft, condition::Condition},
};

/// How long a read may wait for quorum confirmation and release.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A request that may read more items than this runs on a blocking thread, so that it cannot stall Raft.
const INLINE_READS_MAX: usize = 64;

/// The shared state of one replica.
pub struct Node {
    raft_id: RaftId,
    cluster_id: String,
    /// Whether a repair created this incarnation, which must then ask the leader for its predecessor's vote.
    rejoins: bool,
    config: Arc<ClusterConfig>,
    raft: OrderRaft,
    /// The applied state.
    state: Arc<ReplicatedState>,
    /// The data directory.
    data: PathBuf,
    log: LogStore,
    condition: Arc<Condition>,
    /// How each other voter's state compares with this replica's.
    comparisons: Mutex<BTreeMap<RaftId, Comparison>>,
    gate: Arc<Gate>,
    events: Arc<Events>,
    peers: Arc<Peers>,
    frontends: Arc<Frontends>,
    /// The latest result of [`Node::report`], without the age of the quorum's acknowledgement, which changes all the
    /// time.
    reported: watch::Sender<Option<StatusReport>>,
    /// Warnings from the connected frontends and catalog, by process.
    pub(crate) heard_warnings: Mutex<BTreeMap<String, Vec<String>>>,
    pub(crate) claims: ClusterClaims,
    /// Requests queued for the proposer.
    submissions: mpsc::Sender<Submission>,
    catalog: Arc<CatalogHolder>,
    clock: Arc<ClusterClock>,
    caller: Caller,
    transfer: TransferState,
    timer_lag: Mutex<TimerLag>,
    /// The leader's view of its followers; empty on other replicas.
    followers: Mutex<Followers>,
    /// The last log index when this replica last returned or lost its quorum.
    absent_after: watch::Sender<u64>,
    /// The last term in which a frontend discovered this replica as the leader.
    found_in_term: AtomicU64,
    /// Held during a membership change.
    changing_members: tokio::sync::Mutex<()>,
}

impl Node {
    /// The replica's number in the configuration.
    pub fn id(&self) -> ReplicaId {
        self.raft_id.replica
    }

    pub fn raft_id(&self) -> RaftId {
        self.raft_id
    }

    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The configured service port; 0 if this replica is not in the configuration.
    pub(crate) fn service_port(&self) -> u16 {
        self.config.replica(self.id()).map_or(0, |replica| replica.service.port())
    }

    pub(crate) fn catalog(&self) -> &CatalogHolder {
        &self.catalog
    }

    /// Records that a frontend contacted this replica.
    pub(crate) fn heard_frontend(&self) {
        self.frontends.heard();
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.frontends.roster
    }

    /// The status that this replica sends to the frontends and the catalog, which use it for leader discovery.
    pub(crate) fn report(&self) -> StatusReport {
        let status = self.status();
        StatusReport {
            role: status.role,
            leader: status.leader,
            term: status.term,
            ready: self.is_ready(status.role),
            is_stalled: self.is_stalled(status.role),
            no_space: status.role == Role::Leader && self.lacks_space(),
            quorum_ack_age_ms: status.quorum_ack_age_ms(Instant::now()),
            cluster_version: self.state.cluster_version(),
            voters: self.voters(),
        }
    }

    /// Returns a receiver that is notified whenever the result of [`Self::report`] changes.
    pub(crate) fn watch_report(&self) -> watch::Receiver<Option<StatusReport>> {
        self.reported.subscribe()
    }

    /// Recomputes the status for the frontends and the catalog, and notifies its watchers if it has changed. The age of
    /// the quorum's acknowledgement is left out, because it would differ every time.
    fn update_report(&self) {
        let report = Some(StatusReport { quorum_ack_age_ms: None, ..self.report() });
        if *self.reported.borrow() != report {
            self.reported.send_replace(report);
        }
    }

    /// Whether this replica is ready for its `role`: a leader accepts requests, and a follower or learner hears from
    /// the leader and keeps up with the log.
    fn is_ready(&self, role: Role) -> bool {
        match role {
            Role::Leader => self.admit().is_ok(),
            Role::Follower | Role::Learner => self.why_not_following().is_none(),
            Role::Candidate | Role::Joining => false,
        }
    }

    /// Whether this replica leads but cannot commit new entries, because no quorum stores them.
    fn is_stalled(&self, role: Role) -> bool {
        role == Role::Leader && self.why_no_commit().is_some()
    }

    /// Records the health checks with which a frontend discovered this leader. Only the first frontend of each term
    /// counts, or a flapping link would flood the event log.
    pub(crate) fn note_found(&self, term: u64, mut checks: Vec<HealthCheck>) {
        if term == self.status().term && self.found_in_term.swap(term, Ordering::Relaxed) != term {
            checks.truncate(self.voters().len());
            self.events.note(term, EventDetails::FoundByFrontend { checks });
        }
    }

    /// Starts a snapshot.
    ///
    /// # Errors
    /// If Raft has stopped.
    pub(crate) async fn start_snapshot(&self) -> Result<(), ApiError> {
        let started = self.raft.trigger().snapshot().await;
        started.map_err(|fatal| ApiError::new(ErrorKind::Internal, fatal.to_string()))
    }

    /// This replica's current role, term and log positions. On a leader, the result also says when a quorum last
    /// acknowledged it.
    pub fn status(&self) -> ReplicaStatus {
        let mut status = {
            let metrics = self.raft.metrics();
            let report = metrics.borrow_watched();
            let leads = report.state.is_leader();
            let ack = if leads { self.quorum_ack(report.current_term, &report.membership_config) } else { None };
            ReplicaStatus::of(&report, ack)
        };
        // The gate, which releases responses, learns of a new term a moment after Raft. Until then this replica cannot
        // serve requests, so it reports that it has not applied an entry of its term yet.
        status.own_term_applied &= self.gate.term() == Some(status.term);
        status
    }

    /// The voting replicas, with the addresses at which frontends and the catalog reach them.
    pub(crate) fn voters(&self) -> Vec<ServiceAddress> {
        status::voters(&self.membership(), &self.peers.ports)
    }

    /// The last time at which a quorum is known to have accepted this replica as the leader of `term`. This is the send
    /// time of the newest quorum-acknowledged message. `None` if no quorum has acknowledged any.
    fn quorum_ack(&self, term: u64, members: &StoredMembership) -> Option<Instant> {
        let sent = |id| {
            if id == self.raft_id {
                Some(Instant::now())
            } else {
                Some(self.peers.get(id).state().acknowledged(term)?.sent)
            }
        };
        // `quorum_value` finds the lowest value that a quorum stays within. `Reverse` turns that into the latest time
        // that a quorum has reached.
        quorum_value(members, |id| sent(id).map(Reverse)).map(|Reverse(at)| at)
    }

    /// Returns a copy of Raft's metrics. Raft cannot update its metrics while a caller borrows them.
    pub fn raft_metrics(&self) -> RaftMetrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Checks that this replica may accept trades and reads now, and returns its status if so. It must be a leader that
    /// is not transferring leadership, has applied an entry of its own term, and has heard from a quorum recently.
    ///
    /// # Errors
    /// `not_leader`, `no_leader` or `no_quorum`; nothing was proposed.
    pub(crate) fn admit(&self) -> Result<ReplicaStatus, ApiError> {
        let status = self.status();
        if let Some(successor) = self.transfer.successor(status.term) {
            let text = format!("the leader is transferring its leadership to replica {successor}; try again");
            return Err(ApiError::new(ErrorKind::NoLeader, text)
                .with_outcome(CommitStatus::NotApplied)
                .with_leader(Some(successor)));
        }
        // The quorum's acknowledgement may be older than the configured limit by `delay_ms`, so that a slow network or
        // disk does not look like a lost quorum. Even the newest acknowledgement is for a message that left one round
        // trip ago. A follower also replies only after its pending disk syncs, and its next reply takes as long.
        let round_trip = self.peers.quorum_round_trip.lock().unwrap_or_default();
        let delay_ms = (round_trip + 3 * *self.peers.quorum_sync_time.lock()).as_millis() as u64;
        status.admit(self.config.raft.quorum_ack_age_max_ms().saturating_add(delay_ms), Instant::now())?;
        if let Some(expected) = self.expected_cluster() {
            let text = format!("the replicas have no data for the catalog's cluster {expected}; {LOST_CLUSTER_HINT}");
            return Err(ApiError::new(ErrorKind::NoLeader, text).with_outcome(CommitStatus::NotApplied));
        }
        Ok(status)
    }

    /// Returns the id of the catalog's cluster if this cluster has taken its place accidentally, and so must not serve.
    fn expected_cluster(&self) -> Option<String> {
        let expected = self.claims.expected_by(Claimant::Catalog)?;
        let is_empty = self.state.stock_count() == 0;
        let own = OwnCluster { id: &self.cluster_id, is_empty, has_catalog: self.catalog.has_connected() };
        own.has_displaced(&expected).then_some(expected)
    }

    /// Submits operations to the log, and returns once they are committed, applied and released.
    ///
    /// # Errors
    /// `not_leader`, `no_leader`, `no_quorum`, `overloaded`, `upgrading`: nothing was proposed. `outcome_unknown`:
    /// retry with the same keys.
    pub async fn submit(&self, operations: Vec<Operation>) -> Result<Submitted, ApiError> {
        self.clock.settle().await?;
        self.admit()?;
        // An admitted leader has applied all entries of earlier terms, so it knows the cluster version. The version
        // never decreases, so an operation that passes this check is still allowed when its entry is applied.
        let version = self.state.cluster_version();
        if operations.iter().any(|operation| operation.min_version() > version) {
            return Err(ApiError::upgrading());
        }
        // Validate before proposing. The state machine assumes valid operations, and an entry that it cannot handle
        // would stop every replica.
        operations
            .iter()
            .try_for_each(Operation::validate)
            .map_err(|invalid| ApiError::from(invalid).with_outcome(CommitStatus::NotApplied))?;
        if self.lacks_space() {
            // This rarely used future is large. Boxing it keeps the future of `submit` small for ordinary trades.
            return Box::pin(self.submit_without_space(operations)).await;
        }
        self.propose(operations).await
    }

    /// Queues `operations` for the proposer, which puts them into a log entry, and waits for their decisions. Fails
    /// immediately, with nothing proposed, if the queue is full or the proposer has stopped.
    async fn propose(&self, operations: Vec<Operation>) -> Result<Submitted, ApiError> {
        let (reply, response) = oneshot::channel();
        let submission = Submission { operations, context: RequestContext::current(), reply };
        self.submissions.try_send(submission).map_err(|error| match error {
            TrySendError::Full(_) => overloaded(),
            TrySendError::Closed(_) => ApiError::new(ErrorKind::NoLeader, "this replica is stopping; try again")
                .with_outcome(CommitStatus::NotApplied),
        })?;
        // If the proposer drops the reply channel, the replica is stopping, and the entry may or may not be committed.
        response.await.map_err(|_| stopping())?
    }

    /// Like [`Self::read`], for one query.
    pub async fn query<Q: TypedQuery>(&self, query: Q) -> Result<Q::Output, ApiError> {
        // `read` returns one result for each query, so `[0]` is the only one.
        query.decode_output(&self.read(&[query.clone().into()]).await?[0])
    }

    /// Executes queries on the leader, so that they see every trade that was acknowledged before the call. It takes the
    /// commit index, confirms leadership with a quorum, and reads. It returns only when no cache can show a quantity
    /// that is older than the results (lease rule R5).
    ///
    /// # Errors
    /// As [`Self::submit`], without an outcome; `internal` if the store fails.
    pub async fn read(&self, reads: &[Query]) -> Result<Vec<QueryResult>, ApiError> {
        // The field `outcome` says whether a trade happened, so it is removed from read errors.
        let status = self.admit().map_err(|error| ApiError { outcome: None, ..error })?;
        let leadership_lost = || {
            ApiError::new(ErrorKind::NoLeader, "the leader changed during the read; try again")
                .with_leader(self.status().leader)
        };
        let confirmed = async {
            // ReadIndex (Raft dissertation, section 6.4). Without the quorum round, a deposed leader would report that
            // an order committed by its successor does not exist.
            let read_index = self.confirm_leadership(status.term).await.ok_or_else(leadership_lost)?;
            self.wait_applied(read_index).await;
            // Wait until no cache has quantities from before `read_index`. Otherwise a client could learn of an order,
            // and then look up the quantity from before that order.
            self.gate.pass(read_index).await.map_err(|LeadershipLost| leadership_lost())?;
            self.read_released(reads, &leadership_lost).await
        };
        match tokio::time::timeout(READ_TIMEOUT, confirmed).await {
            Ok(result) => result,
            Err(_) => {
                let text = format!("the read was not confirmed by a quorum within {READ_TIMEOUT:?}; try again");
                Err(ApiError::new(ErrorKind::NoQuorum, text).with_leader(status.leader))
            }
        }
    }

    /// Reads the applied state, and waits until every entry that the results show is released. The state may have
    /// advanced beyond the read index. Without the wait, a client could see an order and then the stock's quantity from
    /// before it.
    async fn read_released(
        &self,
        reads: &[Query],
        leadership_lost: &impl Fn() -> ApiError,
    ) -> Result<Vec<QueryResult>, ApiError> {
        let items = reads.iter().map(Query::items_max).fold(0, usize::saturating_add);
        let is_slow = items > INLINE_READS_MAX
            || reads.iter().any(|read| matches!(read, Query::Find(_) | Query::Positions(_) | Query::Holds(_)));
        let state = Arc::clone(&self.state);
        let reads = reads.to_vec();
        let read = move || -> Result<_, Fault> {
            // The highest log index whose effect any of the results shows.
            let mut shown = 0;
            let mut responses = Vec::with_capacity(reads.len());
            for read in &reads {
                let (response, index) = state.read(read)?;
                shown = shown.max(index);
                responses.push(response);
            }
            Ok((responses, shown))
        };
        // Small reads are fast. A large read, or a wait for the index, could block the runtime thread and with it Raft.
        let result = if is_slow {
            tokio::task::spawn_blocking(read).await.unwrap_or_else(|error| Err(Fault::new(FaultKind::Io, error)))
        } else {
            read()
        };
        let (responses, shown) = result.map_err(|fault| {
            tracing::error!(%fault, "cannot read orders");
            ApiError::new(ErrorKind::Internal, "the order store failed; see the replica's log")
        })?;
        self.gate.pass(shown).await.map_err(|LeadershipLost| leadership_lost())?;
        Ok(responses)
    }

    /// Waits until this replica has applied the log entries up to `index`. There is no timeout.
    async fn wait_applied(&self, index: u64) {
        let mut applied = self.state.watch_applied();
        // The wait fails only if the channel's sender is dropped, and `self.state` keeps that sender alive.
        let _ = applied.wait_for(|id| crate::state_machine::index_of(*id) >= index).await;
    }

    /// Grants the catalog a lease if this replica leads and has heard from a quorum recently. The lease lasts only as
    /// long as a quorum backs it (lease rule R1), and the catalog may use it only once it shows everything that is
    /// committed now (R2). It also ends at most one TTL after `acknowledged_until`, the time up to which the catalog
    /// has acknowledged all changes, so a slow catalog cannot delay trades for long (R10).
    fn grant(&self, acknowledged_until: MonotonicTime) -> Option<LeaseGrant> {
        let ReplicaStatus { term, committed, .. } = self.admit().ok()?;
        let clock = self.peers.clock;
        let now = clock.now();
        let backs_until = |id| {
            if id == self.raft_id {
                return Some(now.plus(self.peers.lease(term)));
            }
            Some(clock.at(self.peers.get(id).state().acknowledged(term)?.lease_end))
        };
        // Thanks to `Reverse`, this is the latest time until which all members of some quorum back a lease.
        let Reverse(backed_until) = quorum_value(&self.membership(), |id| backs_until(id).map(Reverse))?;
        let end = backed_until.min(acknowledged_until.plus(self.config.leases.ttl()));
        // The next leader asks a quorum when the old leases end. This replica may be the only one in both quorums, so
        // it must record its own promise too.
        let is_newest_leader = self.peers.promises.lock().give_own(term, end.since(now), now);
        if !is_newest_leader {
            return None;
        }
        self.gate.grant(term, end, committed.map_or(0, |id| id.index))
    }

    /// The leader to show to operators; `None` if this replica no longer hears from it. Raft keeps reporting a dead
    /// leader until the next term starts, which never happens without a quorum.
    pub(crate) fn present_leader(&self, status: &ReplicaStatus) -> Option<ReplicaId> {
        if status.role == Role::Leader || self.hears_leader() { status.leader } else { None }
    }

    /// Whether this replica hears from the leader that Raft knows.
    pub(crate) fn hears_leader(&self) -> bool {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        leader.is_some_and(|leader| self.peers.liveness(leader) == Liveness::Heard)
    }

    /// Updates the gate, the events and the report when Raft's role, members or snapshot change, until `shutdown`.
    ///
    /// # Errors
    /// If Raft stopped, for example because its storage failed. The process must exit.
    pub async fn follow_raft(self: Arc<Self>, shutdown: CancellationToken) -> anyhow::Result<()> {
        // Raft updates its full metrics about ten times per trade. So the loop normally wakes only for the role, the
        // members and the snapshot, which rarely change.
        let mut server = self.raft.server_metrics();
        let mut snapshot = self.raft.watch_snapshot_progress();
        let mut all = self.raft.metrics();
        let mut before = self.status();
        let mut voters: BTreeSet<RaftId> = self.membership().voter_ids().collect();
        loop {
            let role = role_of(&server.borrow_and_update());
            let status = self.status();
            let leads = if status.role == Role::Leader { Some(status.term) } else { None };
            if self.gate.term() != leads {
                self.gate.set_term(leads);
            }
            // Read the status again, because it depends on the term that the gate has just been given.
            let after = self.status();
            for event in describe(&before, &after).into_iter().filter(|event| !self.is_received_snapshot(event)) {
                self.events.note(after.term, event);
            }
            // A change is complete when the joint membership has ended. The first members that an empty replica learns
            // of are no change.
            if let [now] = &self.membership().membership().get_joint_config()[..]
                && *now != voters
                && !std::mem::replace(&mut voters, now.clone()).is_empty()
            {
                let voters = now.iter().map(|voter| voter.replica).collect();
                self.events.note(after.term, EventDetails::VotersChanged { voters });
            }
            before = after;
            self.update_report();
            // Wake the failure detector, which may have another leader to watch.
            self.peers.changed.notify_waiters();
            let changed = tokio::select! {
                () = shutdown.cancelled() => return Ok(()),
                changed = role_changed(&mut server, &role) => changed,
                changed = snapshot.changed() => changed,
                // A new leader becomes ready when it has applied its first entry.
                changed = all.changed(), if leads.is_some() && !before.own_term_applied => changed,
            };
            if changed.is_err() {
                let fatal = self.raft_metrics().running_state.err().map(|fatal| fatal.to_string());
                anyhow::bail!("Raft failed: {}", fatal.as_deref().unwrap_or("it stopped unexpectedly"));
            }
        }
    }
}

/// Raft's role, vote and members, without the time of the leader's last message, which changes with each append.
fn role_of(report: &RaftServerMetrics<TypeConfig>) -> RaftServerMetrics<TypeConfig> {
    RaftServerMetrics { last_leader_contact: None, ..report.clone() }
}

/// Waits until [`role_of`] differs from `known`. Fails if Raft stops.
async fn role_changed(
    reports: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    known: &RaftServerMetrics<TypeConfig>,
) -> Result<(), RecvError> {
    while role_of(&reports.borrow_and_update()) == *known {
        reports.changed().await?;
    }
    Ok(())
}

/// The error for a request that was pending in the proposer when the replica stopped. Its entry may still be committed.
fn stopping() -> ApiError {
    let text = "outcome unknown: the replica is stopping; retry with the same idempotency key";
    ApiError::new(ErrorKind::OutcomeUnknown, text).with_outcome(CommitStatus::Unknown)
}
