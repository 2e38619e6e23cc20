//! Decides which voter a leader chooses as its successor, for each reason to choose one. It does no I/O.
//!
//! The more urgent the reason, the less the leader asks of its successor. A replica that shuts down takes any voter that
//! responds. One that merely prefers another leader takes only a voter that is unlikely to hand the leadership back.

use std::{cmp::Reverse, time::Duration};

use crate::raft::types::RaftId;

/// A follower that lags by more entries than this is chosen only by a leader that must leave.
const LAG_ENTRIES_MAX: u64 = 100;

/// What a leader knows of another voter.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Voter {
    pub(crate) id: RaftId,
    /// How many log entries it lacks; `None` if that is unknown.
    pub(crate) lag_entries: Option<u64>,
    /// Whether it has reported a disk and data with which it could lead.
    pub(crate) is_fit: bool,
    /// Whether frontends have recently failed to reach it as the leader.
    pub(crate) is_unreachable: bool,
    /// Whether its disk has hung recently.
    pub(crate) has_hung: bool,
    /// How long it takes to reach a quorum; `None` if that is unknown.
    pub(crate) quorum_round_trip: Option<Duration>,
}

impl Voter {
    fn can_lead(&self) -> bool {
        self.lag_entries.is_some_and(|lag| lag <= LAG_ENTRIES_MAX) && self.is_fit
    }

    /// Whether a transfer that is merely preferred would last.
    fn would_stay(&self) -> bool {
        self.can_lead() && !self.is_unreachable && !self.has_hung
    }
}

/// For a leader with a sick disk: the highest id among the voters that can lead. One that frontends have failed to reach
/// comes last, but is not ruled out, because the network may have recovered long ago.
pub(crate) fn healthy(voters: impl Iterator<Item = Voter>) -> Option<RaftId> {
    voters.filter(Voter::can_lead).max_by_key(|voter| (!voter.is_unreachable, voter.id)).map(|voter| voter.id)
}

/// For a configuration that prefers the highest id: the best voter with a higher id than the `leader`.
pub(crate) fn preferred(voters: impl Iterator<Item = Voter>, leader: RaftId) -> Option<RaftId> {
    healthy(voters.filter(|voter| voter.id.replica > leader.replica && voter.would_stay()))
}

/// For a leader that is far from a quorum: the voter that is closest to one, with its round trip.
pub(crate) fn closest(voters: impl Iterator<Item = Voter>) -> Option<(Duration, RaftId)> {
    voters.filter(Voter::would_stay).filter_map(|voter| Some((voter.quorum_round_trip?, voter.id))).min()
}

/// For a leader that must leave: all voters whose lag is known, the best first. `voters` yields the id of each, whether
/// it is fit, and its lag in entries. Fitness comes first, because a corrupt voter would hand the leadership straight
/// back. Then come the smallest lag and the highest id.
pub(crate) fn ranked(voters: impl Iterator<Item = (RaftId, bool, Option<u64>)>) -> Vec<RaftId> {
    let mut ranks: Vec<_> = voters.filter_map(|(id, is_fit, lag)| Some((is_fit, Reverse(lag?), id))).collect();
    ranks.sort();
    ranks.into_iter().rev().map(|(.., id)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A healthy voter. The higher its id, the closer it is to a quorum.
    fn voter(replica: u64) -> Voter {
        Voter {
            id: RaftId::initial(replica),
            lag_entries: Some(0),
            is_fit: true,
            is_unreachable: false,
            has_hung: false,
            quorum_round_trip: Some(Duration::from_millis(10 - replica)),
        }
    }

    /// Replica 1 leads, and replica 2 is healthy. Replica 3 is the first choice unless something speaks against it.
    #[test]
    fn each_reason_for_a_transfer_passes_over_the_voters_that_would_not_help() {
        let three = voter(3);
        for (situation, three, expected) in [
            ("healthy", three, [3, 3, 3, 3]),
            ("a little behind", Voter { lag_entries: Some(LAG_ENTRIES_MAX), ..three }, [3, 3, 3, 2]),
            ("far behind", Voter { lag_entries: Some(LAG_ENTRIES_MAX + 1), ..three }, [2, 2, 2, 2]),
            ("an unknown lag", Voter { lag_entries: None, ..three }, [2, 2, 2, 2]),
            ("not fit", Voter { is_fit: false, ..three }, [2, 2, 2, 2]),
            ("no frontend reached it", Voter { is_unreachable: true, ..three }, [2, 2, 2, 3]),
            ("its disk has hung", Voter { has_hung: true, ..three }, [3, 2, 2, 3]),
            ("an unknown distance", Voter { quorum_round_trip: None, ..three }, [3, 3, 2, 3]),
        ] {
            let voters = || [voter(2), three].into_iter();
            let chosen = [
                healthy(voters()),
                preferred(voters(), RaftId::initial(1)),
                closest(voters()).map(|(_, id)| id),
                ranked(voters().map(|voter| (voter.id, voter.is_fit, voter.lag_entries))).first().copied(),
            ];
            assert_eq!(chosen.map(|id| id.unwrap().replica), expected, "{situation}");
        }
        assert_eq!(preferred([voter(1), voter(2)].into_iter(), RaftId::initial(3)), None);
    }

    #[test]
    fn only_a_sick_disk_is_a_reason_to_try_a_voter_that_frontends_have_failed_to_reach() {
        let voters = || [2, 3].map(|replica| Voter { is_unreachable: true, ..voter(replica) }).into_iter();
        assert_eq!(healthy(voters()), Some(RaftId::initial(3)));
        assert_eq!(preferred(voters(), RaftId::initial(1)), None);
        assert_eq!(closest(voters()), None);
    }

    #[test]
    fn a_leader_that_must_leave_prefers_a_fit_voter_to_a_longer_log() {
        let voters = [(1, true, Some(500)), (2, false, Some(0)), (3, true, None)];
        let ranked = ranked(voters.map(|(replica, is_fit, lag)| (RaftId::initial(replica), is_fit, lag)).into_iter());
        assert_eq!(ranked, [1, 2].map(RaftId::initial));
    }
}
