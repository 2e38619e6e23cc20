//! Replica identity and cluster bootstrap.
//!
//! Raft relies on each member to remember its votes and its entries. But a replica that starts with an empty data
//! directory cannot know whether it is new, or whether its disk was replaced. If it simply took its old place, it could
//! vote twice in one term, or help to elect a leader that is missing an acknowledged order.
//!
//! So a Raft id has two parts: the replica's number from the configuration, and an *incarnation* that belongs to the
//! data directory. A new directory gets a random incarnation. To Raft it is an unknown node, with no vote until a
//! cluster makes it a member.
//!
//! # The parts
//!
//! - [`identity`] stores the number, the incarnation and the cluster in the data directory.
//! - [`bootstrap`] forms a new cluster, in the two steps that `bazaar init` sends.
//! - `claims.rs` records whether the catalog or a frontend remembers an earlier cluster at this address.
//! - `joining.rs` has the requests for joining an existing cluster. The leader's side of a membership change is in
//!   [`crate::node`].
//!
//! # Example
//!
//! Three replicas start with empty directories, and wait. `bazaar init` asks each one for its incarnation, and sends
//! all of them a *plan* that names the new cluster and these three members. When all have stored the plan, it tells
//! them to start. Each writes the same first log entry, the list of members, and they elect a leader.
//!
//! Later, replica 2 loses its disk. It starts with a new incarnation, which is not in the membership, and waits again.
//! `bazaar members replace 2` adds the new incarnation and removes the old one.
//!
//! # Invariants
//!
//! - A new data directory never votes under the Raft id of an earlier one.
//! - A replica agrees to at most one plan, so two runs of `bazaar init` cannot both create a cluster.
//! - An identity that has joined a cluster never changes to another one. A restore replaces the identity.
//!
//! Start with [`identity::Identity::establish`], then read [`bootstrap::check_step`].

pub mod bootstrap;
pub(crate) mod claims;
pub mod identity;
pub(crate) mod joining;

use std::collections::BTreeSet;

use crate::raft::types::{RaftId, StoredMembership};

/// Whether `replicas` could elect a leader and commit entries. During a membership change, that requires a majority of
/// the old voters and a majority of the new ones (Raft paper, section 6).
pub(crate) fn is_quorum(membership: &StoredMembership, replicas: &BTreeSet<RaftId>) -> bool {
    let sets = membership.membership().get_joint_config();
    !sets.is_empty() && sets.iter().all(|voters| voters.intersection(replicas).count() > voters.len() / 2)
}

/// The lowest value that a whole quorum stays at or below. For example, if three voters have round trips of 0, 5 and 80
/// ms, the result is 5 ms. Returns `None` if the voters that have a value do not form a quorum.
pub(crate) fn quorum_value<T: Ord + Copy>(
    membership: &StoredMembership,
    value: impl Fn(RaftId) -> Option<T>,
) -> Option<T> {
    let mut result = None;
    for voters in membership.membership().get_joint_config() {
        let mut values: Vec<T> = voters.iter().filter_map(|id| value(*id)).collect();
        values.sort_unstable();
        // The value at `len / 2` completes a majority of this set of voters. During a membership change there are two
        // sets, and both need a majority, so keep the higher value.
        result = result.max(Some(*values.get(voters.len() / 2)?));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_of_all_voters_is_not_enough_during_a_membership_change() {
        let ids = |replicas: &[u64]| replicas.iter().copied().map(RaftId::initial).collect::<BTreeSet<_>>();
        let joint = openraft::Membership::new_with_defaults(vec![ids(&[1, 2, 3]), ids(&[1, 2])], []);
        let joint = StoredMembership::new(None, joint);
        assert!(is_quorum(&joint, &ids(&[1, 2])));
        assert!(!is_quorum(&joint, &ids(&[2, 3])));
        assert!(!is_quorum(&joint, &ids(&[2, 3, 4])), "a replica without a vote does not count");
        assert_eq!(quorum_value(&joint, |id| [Some(30), Some(20), Some(10)][id.replica as usize - 1]), Some(30));
        assert_eq!(quorum_value(&joint, |id| [Some(10), Some(20), None][id.replica as usize - 1]), Some(20));
        assert_eq!(quorum_value(&joint, |id| [None, Some(20), Some(10)][id.replica as usize - 1]), None);
        assert!(!is_quorum(&StoredMembership::default(), &ids(&[1])));
    }
}
