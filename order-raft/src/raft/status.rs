//! A replica's role and log positions, in a small value that requests can read without calling Raft.

use std::{collections::BTreeMap, time::Instant};

use bazaar_protocol::{
    ApiError, CommitStatus, ErrorKind, ReplicaId,
    api::{Role, ServiceAddress},
};
use openraft::ServerState;

use crate::raft::{
    ports::ConfiguredPorts,
    types::{LogId, RaftId, RaftMetrics, StoredMembership},
};

/// A replica's status as of Raft's last report.
#[derive(Debug, Clone, PartialEq)]
pub struct ReplicaStatus {
    pub role: Role,
    /// The known leader, which is this replica if it leads.
    pub leader: Option<ReplicaId>,
    pub term: u64,
    /// Whether this replica leads and has applied an entry of its own term. Only then is it guaranteed to have applied
    /// every trade that an earlier leader acknowledged. Until then it accepts no requests and grants no leases (lease
    /// rule R1).
    pub own_term_applied: bool,
    /// On a leader, the time at which it sent the newest message that a quorum acknowledged.
    pub quorum_ack: Option<Instant>,
    pub last_log_index: Option<u64>,
    /// The last entry that this replica knows to be committed.
    pub committed: Option<LogId>,
    /// The last entry that this replica has applied to its state.
    pub applied: Option<LogId>,
    /// The last log entry in the newest snapshot.
    pub snapshot: Option<LogId>,
}

impl ReplicaStatus {
    /// Builds the status from openraft's metrics. The caller supplies `quorum_ack`, because we record it ourselves.
    pub fn of(metrics: &RaftMetrics, quorum_ack: Option<Instant>) -> Self {
        let leads = metrics.state == ServerState::Leader;
        Self {
            role: match metrics.state {
                ServerState::Leader => Role::Leader,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Learner | ServerState::Shutdown => Role::Learner,
            },
            leader: metrics.current_leader.map(|leader| leader.replica),
            term: metrics.current_term,
            // A new leader has all committed entries, but learns which ones they are only by committing an entry of its
            // own term (Raft paper, sections 5.4.2 and 8).
            own_term_applied: leads && metrics.last_applied.is_some_and(|id| id.leader_id.term == metrics.current_term),
            quorum_ack,
            last_log_index: metrics.last_log_index,
            committed: metrics.local_committed,
            applied: metrics.last_applied,
            snapshot: metrics.snapshot,
        }
    }

    /// How many milliseconds ago the leader sent the newest message that a quorum acknowledged; `None` if there is no
    /// such message.
    pub fn quorum_ack_age_ms(&self, now: Instant) -> Option<u64> {
        let age = now.saturating_duration_since(self.quorum_ack?);
        Some(u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
    }

    /// Checks that this replica may accept trades and reads now. It must lead, have applied an entry of its own term,
    /// and have been confirmed by a quorum within the last `quorum_ack_age_max_ms`.
    ///
    /// # Errors
    /// `not_leader` with the leader's id, `no_leader` or `no_quorum`; nothing was proposed.
    pub fn admit(&self, quorum_ack_age_max_ms: u64, now: Instant) -> Result<(), ApiError> {
        let refuse = |kind, text: String| {
            Err(ApiError::new(kind, text).with_outcome(CommitStatus::NotApplied).with_leader(self.leader))
        };
        // After the role, two more things are checked below. First, a quorum must have responded recently. A
        // partitioned leader keeps its role, and a trade that it appended would have an unknown outcome; a rejected
        // trade can go to the new leader immediately (Raft dissertation, section 6.2). Second, the leader must have
        // applied an entry of its own term, or it may not show all acknowledged trades yet.
        if self.role != Role::Leader {
            return match self.leader {
                Some(leader) => {
                    let text = format!("this replica is not the leader; replica {leader} leads term {}", self.term);
                    refuse(ErrorKind::NotLeader, text)
                }
                None => refuse(ErrorKind::NoLeader, "no leader is known; try again after the election".into()),
            };
        }
        match self.quorum_ack_age_ms(now) {
            Some(age) if age <= quorum_ack_age_max_ms && self.own_term_applied => Ok(()),
            Some(age) if age > quorum_ack_age_max_ms => {
                refuse(ErrorKind::NoQuorum, format!("the leader has not heard from a quorum for {age} ms; try again"))
            }
            _ => refuse(ErrorKind::NoLeader, "the new leader is not ready yet; try again".into()),
        }
    }
}

/// The leader of the current term, once this replica knows that an entry of that term is committed.
pub(crate) fn established_leader(metrics: &RaftMetrics) -> Option<RaftId> {
    let has_committed = metrics.local_committed.is_some_and(|id| id.leader_id.term == metrics.current_term);
    metrics.current_leader.filter(|_| has_committed)
}

/// The voters with their service addresses.
pub(crate) fn voters(members: &StoredMembership, ports: &ConfiguredPorts) -> Vec<ServiceAddress> {
    let membership = members.membership();
    let address =
        |id| membership.get_node(id).map(|member| ports.apply(*id, member).service.clone()).unwrap_or_default();
    let voters = membership.get_joint_config().iter().flatten();
    // While a replica is being replaced, its old and its new incarnation are both voters. The new one comes later and
    // wins.
    let newest: BTreeMap<ReplicaId, String> = voters.map(|id| (id.replica, address(id))).collect();
    newest.into_iter().map(|(id, service)| ServiceAddress { id, service }).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::raft::{log_store::test_entries::log_id, types::Member};

    fn leader(now: Instant) -> ReplicaStatus {
        ReplicaStatus {
            role: Role::Leader,
            leader: Some(1),
            term: 4,
            own_term_applied: true,
            quorum_ack: Some(now),
            last_log_index: Some(9),
            committed: None,
            applied: None,
            snapshot: None,
        }
    }

    #[test]
    fn a_leader_with_a_recent_quorum_and_an_applied_entry_of_its_term_accepts_trades() {
        let now = Instant::now();
        assert_eq!(leader(now).admit(600, now), Ok(()));
        assert_eq!(leader(now).admit(600, now + Duration::from_millis(600)), Ok(()));
    }

    #[test]
    fn a_leader_without_a_recent_quorum_rejects_trades() {
        let now = Instant::now();
        let refused = leader(now).admit(600, now + Duration::from_millis(601)).unwrap_err();
        assert_eq!((refused.kind, refused.outcome), (ErrorKind::NoQuorum, Some(CommitStatus::NotApplied)));
        assert_eq!(refused.message, "the leader has not heard from a quorum for 601 ms; try again");
    }

    #[test]
    fn a_leader_that_has_not_applied_an_entry_of_its_own_term_is_not_ready() {
        let now = Instant::now();
        let elected = ReplicaStatus { own_term_applied: false, ..leader(now) };
        let ApiError { kind, message, .. } = elected.admit(600, now + Duration::from_millis(600)).unwrap_err();
        assert_eq!((kind, message.as_str()), (ErrorKind::NoLeader, "the new leader is not ready yet; try again"));
    }

    #[test]
    fn a_follower_names_its_leader() {
        let now = Instant::now();
        let follower = ReplicaStatus { role: Role::Follower, leader: Some(3), ..leader(now) };
        let refused = follower.admit(600, now).unwrap_err();
        assert_eq!((refused.kind, refused.leader), (ErrorKind::NotLeader, Some(3)));
        assert_eq!(refused.message, "this replica is not the leader; replica 3 leads term 4");
    }

    #[test]
    fn each_voter_is_listed_once_with_its_newest_service_address() {
        let [kept, old, learner] = [1, 2, 3].map(RaftId::initial);
        let new = RaftId { incarnation: 7, ..old };
        let members = [(kept, "kept:1"), (old, "old:1"), (new, "new:1"), (learner, "learner:1")]
            .map(|(id, service)| (id, Member { service: service.into(), ..Member::default() }));
        let joint = openraft::Membership::new(vec![[kept, old].into(), [kept, new].into()], BTreeMap::from(members));
        let expected =
            [(1, "kept:1"), (2, "new:1")].map(|(id, service)| ServiceAddress { id, service: service.into() });
        assert_eq!(voters(&StoredMembership::new(None, joint.unwrap()), &ConfiguredPorts::default()), expected);
    }

    #[test]
    fn a_leader_is_established_and_ready_only_with_an_entry_of_its_own_term() {
        let id = RaftId::initial(1);
        for (state, role, committed_term, applied_term, own_term_applied, established) in [
            (ServerState::Leader, Role::Leader, 3, 3, false, None),
            (ServerState::Leader, Role::Leader, 4, 3, false, Some(id)),
            (ServerState::Leader, Role::Leader, 4, 4, true, Some(id)),
            (ServerState::Follower, Role::Follower, 4, 4, false, Some(id)),
            (ServerState::Candidate, Role::Candidate, 3, 3, false, None),
            (ServerState::Learner, Role::Learner, 4, 4, false, Some(id)),
            (ServerState::Shutdown, Role::Learner, 4, 4, false, Some(id)),
        ] {
            let [committed, applied, snapshot] =
                [log_id(committed_term, 8), log_id(applied_term, 7), log_id(2, 5)].map(Some);
            let mut metrics = RaftMetrics::new_initial(id);
            (metrics.state, metrics.current_term, metrics.current_leader) = (state, 4, Some(id));
            (metrics.local_committed, metrics.last_applied, metrics.snapshot) = (committed, applied, snapshot);
            metrics.last_log_index = Some(9);
            let now = Instant::now();
            let expected = ReplicaStatus { role, own_term_applied, committed, applied, snapshot, ..leader(now) };
            assert_eq!((ReplicaStatus::of(&metrics, Some(now)), established_leader(&metrics)), (expected, established));
        }
    }
}
