//! Who a replica is, and how the first members form a cluster.

pub mod bootstrap;
pub mod identity;
pub(crate) mod joining;
pub(crate) mod witnesses;

use std::collections::BTreeSet;

use crate::raft::types::{RaftId, StoredMembership};

/// Whether `replicas` could elect a leader and commit entries. During a membership change, that takes a majority of the
/// old voters and a majority of the new ones (Raft paper, section 6).
pub(crate) fn is_quorum(membership: &StoredMembership, replicas: &BTreeSet<RaftId>) -> bool {
    let sets = membership.membership().get_joint_config();
    !sets.is_empty() && sets.iter().all(|voters| voters.intersection(replicas).count() > voters.len() / 2)
}

/// The smallest value that all members of some quorum stay at or below; `None` if those with a value are no quorum.
pub(crate) fn quorum_value<T: Ord + Copy>(
    membership: &StoredMembership,
    value: impl Fn(RaftId) -> Option<T>,
) -> Option<T> {
    let mut result = None;
    for voters in membership.membership().get_joint_config() {
        let mut values: Vec<T> = voters.iter().filter_map(|id| value(*id)).collect();
        values.sort_unstable();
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
        assert_eq!(quorum_value(&joint, |id| [Some(30), Some(20), Some(10)][id.replica as usize - 1]), Some(30));
        assert_eq!(quorum_value(&joint, |id| [Some(10), Some(20), None][id.replica as usize - 1]), Some(20));
        assert_eq!(quorum_value(&joint, |id| [None, Some(20), Some(10)][id.replica as usize - 1]), None);
        assert!(!is_quorum(&StoredMembership::default(), &ids(&[1])));
    }
}
