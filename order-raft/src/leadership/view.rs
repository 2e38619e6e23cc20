//! What one replica knows about its cluster at this moment: who leads, who responds, and whether a quorum works.
//!
//! Raft's metrics tell only a part of that. The rest comes from the links to the other replicas: when each one last
//! acknowledged a message, and what it reports about its disk. [`ClusterView`] combines the two. It changes nothing,
//! and is the one handle that nearly every other part of a replica needs.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{
    ClusterId, ReplicaId,
    api::{MemberView, Members, ReplicaProblem, Role, ServiceAddress},
    config::ClusterConfig,
};
use bazaar_runtime::storage::disk::Room;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::followers::Followers;
use crate::{
    adapters::OrderRaft,
    membership::{is_quorum, quorum_value},
    network::{Liveness, Peers},
    raft::{
        status::{self, ReplicaStatus},
        types::{Member, RaftId, RaftMetrics, StoredMembership},
    },
    state_machine::condition::{Condition, STALL_MAX},
};

/// A learner that lags by more entries than this is not promoted, because commits might have to wait for it.
pub(crate) const PROMOTE_LAG_ENTRIES_MAX: u64 = 1_000;

/// This replica's Raft instance and its links, and the questions that they can answer.
pub struct ClusterView {
    pub(crate) raft: OrderRaft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) config: Arc<ClusterConfig>,
    /// The leader's record of its followers; empty on other replicas.
    pub(crate) followers: Mutex<Followers>,
    condition: Arc<Condition>,
}

impl ClusterView {
    /// `condition` tells whether this replica's own disk is full.
    pub(crate) fn new(
        raft: OrderRaft,
        peers: Arc<Peers>,
        config: Arc<ClusterConfig>,
        condition: Arc<Condition>,
    ) -> Self {
        Self { raft, peers, config, followers: Mutex::default(), condition }
    }

    /// The replica's number in the configuration.
    pub fn id(&self) -> ReplicaId {
        self.peers.own.replica
    }

    /// The id under which it votes, which includes its incarnation.
    pub fn raft_id(&self) -> RaftId {
        self.peers.own
    }

    pub fn cluster_id(&self) -> &ClusterId {
        &self.peers.cluster
    }

    /// This replica's current role, term and log positions. On a leader, the result also says when a quorum last
    /// acknowledged it.
    pub fn status(&self) -> ReplicaStatus {
        let metrics = self.raft.metrics();
        let report = metrics.borrow_watched();
        let leads = report.state.is_leader();
        let ack = if leads { self.quorum_ack(report.current_term, &report.membership_config) } else { None };
        ReplicaStatus::of(&report, ack)
    }

    /// The last time at which a quorum is known to have accepted this replica as the leader of `term`. This is the send
    /// time of the newest quorum-acknowledged message. `None` if no quorum has acknowledged any.
    pub(crate) fn quorum_ack(&self, term: u64, members: &StoredMembership) -> Option<Instant> {
        let sent = |id| {
            if id == self.peers.own {
                Some(Instant::now())
            } else {
                Some(self.peers.get(id).state().acknowledged(term)?.sent)
            }
        };
        // `quorum_value` finds the lowest value that a quorum stays within. `Reverse` turns that into the latest time
        // that a quorum has reached.
        quorum_value(members, |id| sent(id).map(Reverse)).map(|Reverse(at)| at)
    }

    /// How old that acknowledgement may be, in milliseconds, before a leader stops accepting requests.
    pub(crate) fn quorum_ack_age_max_ms(&self) -> u64 {
        // The configured limit is extended, so that a slow network or disk does not look like a lost quorum. Even the
        // newest acknowledgement is for a message that left one round trip ago. A follower also replies only after its
        // pending disk syncs, and its next reply takes as long.
        let round_trip = self.peers.quorum_round_trip.lock().unwrap_or_default();
        let delay_ms = (round_trip + 3 * *self.peers.quorum_sync_time.lock()).as_millis() as u64;
        self.config.raft.quorum_ack_age_max_ms().saturating_add(delay_ms)
    }

    /// Returns a copy of Raft's metrics. Raft cannot update its metrics while a caller borrows them.
    pub fn raft_metrics(&self) -> RaftMetrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// The newest membership in the log, whether it is committed or not.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.metrics().borrow_watched().membership_config)
    }

    /// The other members, including learners.
    pub(crate) fn others(&self) -> impl Iterator<Item = RaftId> {
        let members: Vec<RaftId> = self.membership().nodes().map(|(id, _)| *id).collect();
        members.into_iter().filter(|id| *id != self.peers.own)
    }

    /// The voting replicas, with the addresses at which frontends and the catalog reach them.
    pub(crate) fn voters(&self) -> Vec<ServiceAddress> {
        status::voters(&self.membership(), &self.peers.ports)
    }

    /// A member's listener addresses; `None` for a non-member.
    pub(crate) fn addresses<'a>(&'a self, report: &'a RaftMetrics, member: RaftId) -> Option<&'a Member> {
        Some(self.peers.ports.apply(member, report.membership_config.membership().get_node(&member)?))
    }

    /// This replica's view of the membership.
    pub fn members(&self) -> Members {
        let report = self.raft_metrics();
        let membership = report.membership_config.membership();
        let voters: BTreeSet<RaftId> = membership.voter_ids().collect();
        let members = membership.nodes().map(|(id, stored)| (id, self.peers.ports.apply(*id, stored)));
        let members = members.map(|(id, member)| MemberView {
            id: id.replica,
            incarnation: id.incarnation,
            voter: voters.contains(id),
            service: member.service.clone(),
            peers: member.peers.clone(),
            admin: member.admin.clone(),
            lag: lag_entries(&report, *id),
            lag_ms: self.lag_ms(&report, *id),
            problem: self.problem(&report, *id),
        });
        Members { leader: self.present_leader(&self.status()), members: members.collect() }
    }

    /// Round-trip times to the other responsive members, in milliseconds.
    pub(crate) fn round_trips_ms(&self) -> BTreeMap<ReplicaId, f64> {
        let millis = |id: RaftId| Some((id.replica, self.peers.get(id).round_trip()?.as_micros() as f64 / 1_000.0));
        self.others().filter_map(millis).collect()
    }

    /// Whether this replica hears from the leader that Raft knows.
    pub(crate) fn hears_leader(&self) -> bool {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        leader.is_some_and(|leader| self.peers.liveness(leader) == Liveness::Heard)
    }

    /// The leader to show to operators; `None` if this replica no longer hears from it. Raft keeps reporting a dead
    /// leader until the next term starts, which never happens without a quorum.
    pub(crate) fn present_leader(&self, status: &ReplicaStatus) -> Option<ReplicaId> {
        if status.role == Role::Leader || self.hears_leader() { status.leader } else { None }
    }

    /// Explains to an operator why this replica has no leader: either a quorum is unreachable, or an election may be
    /// running.
    pub fn why_no_leader(&self) -> String {
        let report = self.raft_metrics();
        let voters: Vec<RaftId> = report.membership_config.voter_ids().collect();
        let others = voters.iter().filter(|voter| **voter != self.peers.own);
        let failures: Vec<String> = others.filter_map(|voter| self.peers.failure(*voter)).collect();
        // If the reachable voters, including this one, are a majority, they can still elect a leader.
        if failures.is_empty() || voters.len() - failures.len() > voters.len() / 2 {
            "this replica has no contact with a leader; an election may be in progress".into()
        } else {
            format!("no leader can be elected without a quorum: {}", failures.join("; "))
        }
    }

    /// Explains why nothing is committed, as far as this replica can see in its `role`. `None` if it leads a majority,
    /// or hears from a leader.
    pub(crate) fn why_no_progress(&self, role: Role) -> Option<String> {
        if role == Role::Leader {
            self.why_no_commit().map(|why| format!("this leader has lost its majority; {why}"))
        } else if self.hears_leader() {
            None
        } else {
            Some(self.why_no_leader())
        }
    }

    /// False while this replica, as a leader, would stay silent.
    pub(crate) fn sends_heartbeats(&self) -> bool {
        self.raft.runtime_config().is_heartbeat_enabled()
    }

    /// Sends each follower a heartbeat without waiting for the next interval.
    pub(crate) async fn send_heartbeats(&self) {
        // Otherwise a stream of reads would keep a deliberately silent leader in office.
        if !self.sends_heartbeats() {
            return;
        }
        // Raft waits for a follower that has not acknowledged its last heartbeat, so let the network retry that one.
        self.peers.heartbeat_wanted.notify_waiters();
        // This fails only when Raft has stopped, and then no reply arrives either.
        let _ = self.raft.trigger().heartbeat().await;
    }

    /// Waits until the condition `holds` is true, rechecking after each acknowledgement from a follower. Returns false
    /// if it is still not true after `limit`.
    pub(crate) async fn wait_acknowledged(&self, limit: Duration, holds: impl Fn() -> bool) -> bool {
        let waiting = async {
            loop {
                // Subscribe before the check, or an acknowledgement in between would be missed.
                let next = self.peers.acknowledged.notified();
                if holds() {
                    return;
                }
                next.await;
            }
        };
        timeout(limit, waiting).await.is_ok()
    }

    /// Sends a new heartbeat, and returns whether `member` acknowledges it within `limit`, plus an allowance for the
    /// member's network and disk. An earlier response is not enough, because the member may have failed since.
    pub(crate) async fn responds_within(&self, limit: Duration, member: RaftId) -> bool {
        let asked = Instant::now();
        if member == self.peers.own {
            return true;
        }
        self.send_heartbeats().await;
        let peer = self.peers.get(member);
        let term = self.status().term;
        // A delayed reply to an earlier message does not count.
        let responded = || peer.state().acknowledged(term).is_some_and(|ack| ack.sent >= asked);
        self.wait_acknowledged(peer.timeout(limit), responded).await
    }

    /// Whether a follower responded to the leader within `leader_silence_ms`.
    pub(crate) fn responded_recently(&self, report: &RaftMetrics, follower: RaftId) -> bool {
        let ack = self.peers.get(follower).state().acknowledged(report.current_term);
        ack.is_some_and(|ack| ack.received.elapsed() <= Duration::from_millis(self.config.raft.leader_silence_ms))
    }

    /// Explains to an operator why `member` does not respond to the leader: the last connection error, or else a
    /// generic message. Both include the member's address.
    pub(crate) fn why_silent(&self, report: &RaftMetrics, member: RaftId) -> String {
        let address = || self.addresses(report, member).map(|member| member.peers.clone());
        self.peers.failure(member).unwrap_or_else(|| {
            format!("replica {} at {} is not responding", member.replica, address().unwrap_or_default())
        })
    }

    /// How far `member` lags behind this leader in time: the age, in milliseconds, of the first log entry that it is
    /// missing, or a lower bound on that. Returns 0 if it is caught up. Only the leader knows that of another member.
    ///
    /// A member that has acknowledged nothing yet counts as missing every entry, even those from before it joined.
    /// Otherwise a new replica that is stuck in its snapshot would never have a lag, and no alert would fire.
    fn lag_ms(&self, report: &RaftMetrics, member: RaftId) -> Option<u64> {
        if member == report.id {
            return Some(0);
        }
        let matched = report.replication.as_ref()?.get(&member)?.map(|id| id.index);
        Some(self.followers.lock().lag_duration(matched, Instant::now()).as_millis() as u64)
    }

    /// On a leader, explains what is wrong with a member: that it is silent, or why it lags. `None` on other replicas.
    fn problem(&self, report: &RaftMetrics, member: RaftId) -> Option<String> {
        // The record of the followers is updated only periodically, so the member may have responded since.
        let was_silent = self.followers.lock().is_silent(member);
        if was_silent && !self.responded_recently(report, member) {
            return Some(self.why_silent(report, member));
        }
        // A member that responds can stay behind because it refuses its snapshot, for example with a full disk.
        let is_behind = lag_entries(report, member).is_none_or(|lag| lag > PROMOTE_LAG_ENTRIES_MAX);
        if report.state.is_leader() && is_behind { self.peers.refusal(member) } else { None }
    }

    /// Describes the problem if a member has been missing a log entry for longer than [`STALL_MAX`], or does not
    /// respond to heartbeats. Only the leader knows this, so other replicas return `None`. The text names both ends,
    /// because the leader cannot tell which one is at fault.
    pub(crate) fn why_stalled(&self, report: &RaftMetrics, member: RaftId) -> Option<ReplicaProblem> {
        let own = self.id();
        let id = member.replica;
        let matched = report.replication.as_ref()?.get(&member)?.map(|id| id.index);
        let followers = self.followers.lock();
        if followers.lag_duration(matched, Instant::now()) > STALL_MAX {
            let problem = format!("replica {id} has not stored the entries from replica {own}");
            Some(ReplicaProblem { id, problem, cause: self.peers.refusal(member) })
        } else if followers.is_silent(member) && !self.responded_recently(report, member) {
            Some(ReplicaProblem::new(id, format!("replica {own} is not getting timely responses from replica {id}")))
        } else {
            None
        }
    }

    /// Why the leader cannot count on a member; `None` if the member *works*, which means that it responds, stores the
    /// entries that it is sent, and has space for more. The leader checks this before it removes a voter or chooses a
    /// successor.
    pub(crate) fn why_not_working(&self, report: &RaftMetrics, member: RaftId) -> Option<String> {
        let is_own = member == self.peers.own;
        if !is_own && !self.responded_recently(report, member) {
            return Some(self.why_silent(report, member));
        }
        let is_full = if is_own {
            self.condition.is_full()
        } else {
            self.peers.get(member).status().is_some_and(|status| status.is_full())
        };
        if is_full {
            return Some(format!("replica {}'s disk is full", member.replica));
        }
        self.why_stalled(report, member).map(|problem| problem.to_string())
    }

    /// Why a new entry of this leader would not be committed now; `None` if it would. A quorum that acknowledges
    /// heartbeats is not enough, because the quorum must also store entries.
    pub(crate) fn why_no_commit(&self) -> Option<String> {
        let report = self.raft_metrics();
        let mut working = BTreeSet::new();
        let mut reasons = Vec::new();
        for voter in report.membership_config.voter_ids() {
            match self.why_stalled(&report, voter) {
                Some(reason) => reasons.push(reason.to_string()),
                None => working.extend([voter]),
            }
        }
        let commits = is_quorum(&report.membership_config, &working);
        if commits { None } else { Some(format!("no quorum stores new trades: {}", reasons.join(", "))) }
    }

    /// Whether this replica leads but cannot commit new entries, because no quorum stores them.
    pub(crate) fn is_stalled(&self, role: Role) -> bool {
        role == Role::Leader && self.why_no_commit().is_some()
    }

    /// Whether this replica, as the leader, must reject new writes because disks are full. A leader that is using its
    /// reserve continues as long as a quorum has space, and [`crate::jobs::leader_duties`] transfers leadership to a
    /// replica with space.
    pub(crate) fn lacks_space(&self) -> bool {
        self.is_quorum_down_to(Room::Reserve)
    }

    /// Whether the disks are so full that not even the end of a hold could commit. The leader must then propose
    /// nothing, because the entry would wait for space, and so would the retries behind it.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_quorum_down_to(Room::Exhausted)
    }

    /// Whether full disks prevent a quorum, where a disk counts as full at level `low` or worse. Always true if the
    /// local disk is exhausted.
    fn is_quorum_down_to(&self, low: Room) -> bool {
        let own = *self.condition.room.lock();
        if own == Room::Exhausted {
            return true;
        }
        // Whether a voter's disk has more space than `low`; `None` if the voter has not reported recently.
        let has_room = |id: RaftId| {
            if id == self.peers.own {
                return Some(own < low);
            }
            match &self.peers.get(id).state().status {
                Some((status, arrived)) if arrived.elapsed() < STALL_MAX => Some(status.room < low),
                _ => None,
            }
        };
        let members = self.membership();
        let voters = || members.membership().get_joint_config().iter().flatten().copied();
        // If no voter reports a full disk, a missing quorum is an ordinary outage, which is reported elsewhere.
        if !voters().any(|id| has_room(id) == Some(false)) {
            return false;
        }
        let with_room: BTreeSet<RaftId> = voters().filter(|id| has_room(*id) == Some(true)).collect();
        !is_quorum(&members, &with_room)
    }
}

/// How many of the leader's log entries `member` is missing. `None` if this replica does not know, because it does not
/// lead or the member has not acknowledged any entry yet. This replica's own lag is 0.
pub(crate) fn lag_entries(report: &RaftMetrics, member: RaftId) -> Option<u64> {
    if member == report.id {
        return Some(0);
    }
    let matched = report.replication.as_ref()?.get(&member)?.as_ref()?;
    Some(report.last_log_index.unwrap_or(0).saturating_sub(matched.index))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::{Cluster, LEADER, wait_until};

    #[tokio::test]
    async fn a_leader_shows_its_members_and_allows_for_their_delays() {
        let cluster = Cluster::with_successors().await;
        let view = cluster.view_with(|config| config.raft.leader_silence_ms = 100);
        let members = [1, 2, LEADER].map(|id| {
            let configured = cluster.config.replica(id).unwrap();
            MemberView {
                id,
                incarnation: 0,
                voter: true,
                service: configured.service.to_string(),
                peers: configured.peers.to_string(),
                admin: configured.admin.to_string(),
                lag: Some(0),
                lag_ms: Some(0),
                problem: None,
            }
        });
        let id = RaftId::initial(1);
        let report = view.raft_metrics();
        let last = report.last_log_index.unwrap();
        // The age of an entry does not count against a member that has it.
        view.followers.lock().sample(last, Instant::now() - 2 * STALL_MAX);
        assert_eq!(view.why_stalled(&report, id), None);
        let voters = members.each_ref().map(|it| ServiceAddress { id: it.id, service: it.service.clone() });
        assert_eq!(view.voters(), voters);
        assert_eq!(view.members(), Members { leader: Some(LEADER), members: members.into() });
        assert_eq!(lag_entries(&RaftMetrics { last_log_index: Some(last + 7), ..report.clone() }, id), Some(7));

        let peer = view.peers.get(id);
        let has_round_trip = || {
            let micros = view.round_trips_ms().get(&1).map(|millis| (millis * 1_000.0).round() as u128);
            micros.is_some() && micros == peer.round_trip().map(|time| time.as_micros())
        };
        wait_until("the round trip is shown in milliseconds", has_round_trip).await;
        wait_until("each other member has one", || view.round_trips_ms().into_keys().eq([1, 2])).await;

        *view.peers.quorum_round_trip.lock() = Some(Duration::from_millis(7));
        *view.peers.quorum_sync_time.lock() = Duration::from_millis(100);
        assert_eq!(view.quorum_ack_age_max_ms(), view.config.raft.quorum_ack_age_max_ms() + 307);

        // A follower may have voted for another leader while its reply was on the way.
        let sent = |id| view.peers.get(id).state().acknowledged(report.current_term).unwrap().sent;
        assert_eq!(view.quorum_ack(report.current_term, &view.membership()), view.others().map(sent).max());

        // Each of these delays is within its limit, unless the machine pauses.
        let responded_at = peer.state().acknowledged(report.current_term).unwrap().received;
        assert!(view.responded_recently(&report, id) || responded_at.elapsed() > Duration::from_millis(100));
        let recently = Instant::now() - STALL_MAX / 2;
        view.followers.lock().sample(last + 1, recently);
        assert!(view.why_stalled(&report, id).is_none() || recently.elapsed() > STALL_MAX);
        for peer in view.others().map(|id| view.peers.get(id)) {
            let mut state = peer.state();
            let (status, arrived) = state.status.as_mut().unwrap();
            status.room = Room::Reserve;
            *arrived = recently;
        }
        assert!(view.lacks_space() || recently.elapsed() >= STALL_MAX);
    }
}
