//! Aligns the newest log entries of all replicas by index.

use bazaar_domain::ReplicaId;

use super::model::{EntrySummary, ReplicaState};

/// Number of entries shown per replica.
pub(crate) const LANE_ENTRIES: u64 = 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cell {
    pub(crate) entry: EntrySummary,
    /// Whether the replica knows that a majority has stored the entry.
    pub(crate) is_committed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Lane {
    pub(crate) replica: ReplicaId,
    /// False if the replica does not answer. The lane then shows its last known log.
    pub(crate) is_current: bool,
    /// The same indexes for all replicas. `None` if the replica does not have the entry.
    pub(crate) cells: Vec<Option<Cell>>,
}

/// The lanes end with the last entry of any replica.
pub(crate) fn align(replicas: &[ReplicaState]) -> Vec<Lane> {
    let last = replicas.iter().filter_map(|replica| replica.entries.keys().next_back()).max().copied().unwrap_or(0);
    let first = (last + 1).saturating_sub(LANE_ENTRIES);
    replicas.iter().map(|replica| lane(replica, first, last)).collect()
}

fn lane(replica: &ReplicaState, first: u64, last: u64) -> Lane {
    let committed = replica.raft.as_ref().and_then(|raft| Some(raft.log.committed?.index));
    let cell = |index: u64| {
        let entry = replica.entries.get(&index)?.clone();
        Some(Cell { entry, is_committed: committed.is_some_and(|committed| index <= committed) })
    };
    Lane { replica: replica.id, is_current: replica.is_reachable(), cells: (first..=last).map(cell).collect() }
}

#[cfg(test)]
mod tests {
    use bazaar_domain::status::raft_view::LogPosition;

    use super::*;
    use crate::dashboard::fixtures::{entries, replica};

    #[test]
    fn lanes_are_aligned_by_index() {
        let mut behind = replica(1);
        behind.entries = entries(1..=38, 7);
        let mut ahead = replica(3);
        ahead.entries = entries(1..=40, 7);
        let lanes = align(&[behind, ahead]);
        assert!(lanes.iter().all(|lane| lane.cells.len() == 20));
        let indexes = |lane: usize| lanes[lane].cells.iter().flatten().map(|cell| cell.entry.index);
        assert_eq!((indexes(0).next(), indexes(0).next_back()), (Some(21), Some(38)));
        assert_eq!((indexes(1).next(), indexes(1).next_back()), (Some(21), Some(40)));
    }

    #[test]
    fn entries_are_committed_up_to_the_replicas_commit_index() {
        let mut replica = replica(3);
        replica.entries = entries(1..=8, 7);
        replica.raft.as_mut().unwrap().log.committed = Some(LogPosition { term: 7, index: 6 });
        let lane = align(&[replica]).remove(0);
        let committed: Vec<u64> =
            lane.cells.iter().flatten().filter(|cell| cell.is_committed).map(|cell| cell.entry.index).collect();
        assert_eq!(committed, [1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn without_replicas_there_are_no_lanes() {
        assert_eq!(align(&[]), []);
    }
}
