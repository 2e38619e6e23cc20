//! Describes this replica's health and its view of its peers for `GET /health` and `bazaar status`.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bazaar_protocol::api::{Health, ReplicaProblem, Role};
use bazaar_runtime::{
    link::isolation,
    telemetry::warnings::{self, Topic},
};
use bazaar_shop::version;

use super::Node;
use crate::{
    network::messages::LinkKind,
    raft::{data_dir, types::RaftId},
    state_machine::condition::STALL_MAX,
};

impl Node {
    /// The response of `GET /health`.
    pub fn health(&self) -> Health {
        let status = self.status();
        let now = Instant::now();
        Health {
            id: self.id(),
            role: status.role,
            leader: self.present_leader(&status),
            term: status.term,
            ready: self.is_ready(status.role) && !self.is_stalled(status.role),
            quorum_ack_age_ms: status.quorum_ack_age_ms(now),
            last_log_index: status.last_log_index,
            committed: status.committed.map(|id| id.index),
            applied: status.applied.map(|id| id.index),
            orders: self.state.totals().orders,
            cluster_version: self.state.cluster_version(),
            binary_version: version::NEWEST,
            catalog: Some(if status.role == Role::Leader {
                self.catalog.status()
            } else {
                self.catalog.status_as_follower()
            }),
            cluster_id: Some(self.cluster_id.clone()),
            expected_cluster_id: self.expected_cluster(),
            uptime_ms: self.roster().uptime().as_millis() as u64,
            frontends: self.roster().list(now),
            voters: self.voters(),
            problems: [self.own_problems(), self.peer_problems()].concat(),
            warnings: self.warnings(),
            disagreement: warnings::of(Topic::Disagreement).into_iter().next(),
            no_space: status.role == Role::Leader && self.lacks_space(),
            sync_ms: self.log.sync_time().as_millis() as u64,
            timer_lag_ms: self.timer_lag.lock().average().as_millis() as u64,
            isolated: isolation::is_isolated(),
            round_trips_ms: self.round_trips_ms(),
            corrupt_copies: data_dir::copies(&self.data),
        }
    }

    /// Current warnings from this replica and the connected frontends and catalog, by process name. Omits processes
    /// without warnings.
    fn warnings(&self) -> BTreeMap<String, Vec<String>> {
        let mut all = self.heard_warnings.lock().clone();
        all.insert(format!("replica {}", self.id()), warnings::all());
        all.retain(|_, warnings| !warnings.is_empty());
        all
    }

    /// Why this replica is not a reliable follower; `None` if it is.
    pub(crate) fn why_not_following(&self) -> Option<String> {
        if self.rejoins && self.status().role == Role::Learner {
            Some("it is being repaired and cannot vote yet".into())
        } else if !self.hears_leader() {
            Some(self.why_no_leader())
        } else if self.log.unsynced_for() > STALL_MAX {
            Some("its disk is not completing writes".into())
        } else if self.condition.keeps_up() {
            None
        } else if self.condition.lacks_committed_entries() {
            Some("it is missing committed entries; if this persists, check its disk and network".into())
        } else {
            // With long timeouts, a leader can be silent for many seconds before it counts as lost.
            Some("it has not received a recent heartbeat from the leader".into())
        }
    }

    /// Explains to an operator why this replica has no leader: either a quorum is unreachable, or an election may be
    /// running.
    pub fn why_no_leader(&self) -> String {
        let report = self.raft_metrics();
        let voters: Vec<RaftId> = report.membership_config.voter_ids().collect();
        let others = voters.iter().filter(|voter| **voter != self.raft_id);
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

    /// Whether this replica cannot read some of its old data.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.condition.corruption().is_some()
    }

    /// Lists the faults that this replica sees in itself, such as a full disk.
    fn own_problems(&self) -> Vec<ReplicaProblem> {
        let id = self.id();
        let mut problems = Vec::new();
        let mut add = |problem, cause| problems.push(ReplicaProblem { id, problem, cause });
        if isolation::is_isolated() {
            add(format!("replica {id} is isolated from the other replicas"), None);
        }
        if self.is_corrupt() {
            let obstacle = self.condition.repair_obstacle.get(&());
            add(format!("replica {id} has corrupt data but keeps voting until it is repaired"), obstacle);
        }
        if self.condition.is_full() {
            add(format!("replica {id}'s disk is full"), None);
        }
        if let Some(cause) = self.state.snapshot_problem() {
            add(format!("replica {id} cannot create a snapshot"), Some(cause));
        }
        if self.log.unsynced_for() > STALL_MAX {
            add(format!("replica {id}'s disk is not completing writes"), None);
        }
        problems
    }

    /// Lists the faults between this replica and the other voters. Each text names both, because either may be the
    /// cause. Raft does not use the links between followers until the leader fails, so their faults would otherwise stay
    /// hidden.
    fn peer_problems(&self) -> Vec<ReplicaProblem> {
        let own = self.id();
        let mut problems = Vec::new();
        let mut add = |id, problem: String| problems.push(ReplicaProblem::new(id, problem));
        for (&id, record) in self.comparisons.lock().iter() {
            let replica = id.replica;
            let peer = self.peers.get(id);
            // A voter that has never sent a status counts as silent since this process first learned of it.
            let heard_at = peer.state().status.as_ref().map(|(_, arrived)| *arrived).max(record.known_since);
            if record.differs {
                add(replica, format!("replicas {own} and {replica} have different orders"));
            } else if heard_at.is_some_and(|at| at.elapsed() > STALL_MAX) {
                add(replica, format!("replica {own} cannot reach replica {replica}"));
            } else if peer.link(LinkKind::Control).is_some_and(|link| link.is_unstable()) {
                add(replica, format!("replica {own} keeps losing contact with replica {replica}"));
            }
        }
        let report = self.raft_metrics();
        // A vote request must return within the shortest election timeout, with time left to persist the vote.
        let round_trip_max = Duration::from_millis(self.config.raft.election_timeout_ms) * 4 / 5;
        for voter in report.membership_config.voter_ids() {
            if let Some(time) = self.peers.get(voter).round_trip().filter(|time| *time > round_trip_max) {
                let other = voter.replica;
                let millis = time.as_millis();
                let enough = (millis * 2).next_multiple_of(100);
                let problem = format!(
                    "the round trip from replica {own} to replica {other} takes {millis} ms, too long for an election; \
                     unless the link is congested, set raft.election_timeout_ms = {enough}"
                );
                add(other, problem);
            }
        }
        problems.extend(report.membership_config.voter_ids().filter_map(|voter| self.why_stalled(&report, voter)));
        problems
    }
}
