//! The cluster version, which enables rolling upgrades (ADR 0012).
//!
//! Every log entry carries a version, and the highest one applied so far is the cluster version. It decides which
//! operations the leader accepts, and by which rules they are applied. So all replicas change their behaviour at the
//! same log entry, whichever release each of them runs.
//!
//! | version | what it added |
//! |---|---|
//! | 1 | everything in the first release |

/// Identifies the operations and rules that all replicas of a cluster support.
pub type ClusterVersion = u8;

/// Every cluster has at least this version.
pub const FIRST: ClusterVersion = 1;
/// The newest version that this binary can apply.
pub const NEWEST: ClusterVersion = 1;

/// Returns the version to which the cluster can be raised from `current`, or `None` if it must stay.
///
/// `members` has the newest version that each member supports, or `None` for a member that does not respond. Such a
/// member blocks the upgrade, because it may run an old release that cannot apply newer entries.
pub fn next(current: ClusterVersion, members: &[Option<ClusterVersion>]) -> Option<ClusterVersion> {
    // `None` sorts before every version, so one unresponsive member makes this return `None`.
    let common = members.iter().copied().min()??;
    if common > current { Some(common) } else { None }
}

#[cfg(test)]
mod tests {
    use super::next;

    #[test]
    fn the_version_rises_only_to_what_all_members_are_known_to_support() {
        assert_eq!(next(4, &[Some(6), Some(5), Some(7)]), Some(5));
        assert_eq!(next(4, &[Some(5), Some(4), Some(5)]), None);
        assert_eq!(next(4, &[Some(5), None, Some(5)]), None);
        assert_eq!(next(5, &[Some(4)]), None);
        assert_eq!(next(4, &[]), None);
    }
}
