//! Aligns the logs of all replicas by index, and finds the state of each entry.
//!
//! A replica describes its whole log by the first entry of each term ([`LogView`]). So any part of it can be drawn without
//! reading an entry.

use std::ops::RangeInclusive;

use bazaar_protocol::status::raft_view::{EntryState, LogView};

use super::model::ReplicaState;

/// The number of consecutive log indexes that the dashboard shows side by side. We call such a range a window.
pub(crate) const WINDOW_ENTRIES: u64 = 10;
/// In the window around the start of the newest term, this many indexes come before the term's first entry.
const BEFORE_TERM_ENTRIES: u64 = 4;

/// One index in the log of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cell {
    /// The log ends before this index.
    Missing,
    /// A snapshot has replaced the entry.
    Purged,
    Entry {
        term: u64,
        state: EntryState,
        /// Whether the replica itself knows that the entry is committed.
        is_known: bool,
    },
}

/// One row of the picture: a replica and its log. For an unreachable replica, this is the last log that it reported.
#[derive(Debug)]
pub(crate) struct Lane<'a> {
    pub(crate) replica: &'a ReplicaState,
    pub(crate) log: Option<LogView>,
}

/// The logs of all replicas.
#[derive(Debug)]
pub(crate) struct Lanes<'a>(pub(crate) Vec<Lane<'a>>);

impl<'a> Lanes<'a> {
    /// Creates one lane for each replica, with the newest known state of its log.
    pub(crate) fn of(replicas: &'a [ReplicaState]) -> Self {
        Self(replicas.iter().map(|replica| Lane { replica, log: newest_log(replica, replicas) }).collect())
    }

    /// Iterates over the logs of all replicas that have reported one.
    fn logs(&self) -> impl Iterator<Item = &LogView> {
        self.0.iter().filter_map(|lane| lane.log.as_ref())
    }

    /// The highest index that any replica knows to be committed.
    pub(crate) fn committed(&self) -> Option<u64> {
        self.logs().filter_map(|log| log.committed).map(|entry| entry.index).max()
    }

    /// The highest term in any log, and the indexes around its first entry.
    pub(crate) fn around_newest_term(&self) -> Option<(u64, RangeInclusive<u64>)> {
        // A log that has purged the first entries of the term reports a later start. So among the logs with the highest
        // term, take the lowest index.
        let starts = self.logs().filter_map(|log| log.terms.last());
        let first = starts.max_by_key(|first| (first.term, std::cmp::Reverse(first.index)))?;
        Some((first.term, window(first.index.saturating_sub(BEFORE_TERM_ENTRIES))))
    }

    /// Whether every log with entries of this term has purged the first of them.
    pub(crate) fn has_purged_start_of(&self, term: u64) -> bool {
        let mut logs = self.logs().filter(|log| log.terms.iter().any(|first| first.term == term));
        logs.all(|log| log.purged.is_some_and(|purged| purged.term == term))
    }

    /// Returns the window of indexes that ends at the last entry of the longest log.
    pub(crate) fn newest(&self) -> RangeInclusive<u64> {
        let last = self.logs().filter_map(|log| log.last).max().unwrap_or(0);
        window(last.saturating_sub(WINDOW_ENTRIES - 1))
    }

    /// Returns what the log of `lane` has at `index`. The state of an entry is judged against the logs of all replicas.
    pub(crate) fn cell(&self, lane: &Lane<'_>, index: u64) -> Cell {
        let Some(log) = &lane.log else { return Cell::Missing };
        match log.entry(index) {
            Some(entry) => {
                let state = EntryState::of(entry, self.logs());
                Cell::Entry { term: entry.term, state, is_known: log.is_committed(index) }
            }
            None if log.purged.is_some_and(|purged| index <= purged.index) => Cell::Purged,
            None => Cell::Missing,
        }
    }
}

/// Returns the range of `WINDOW_ENTRIES` log indexes that begins at `first`.
fn window(first: u64) -> RangeInclusive<u64> {
    first..=first + WINDOW_ENTRIES - 1
}

/// Returns the log that a replica has reported, extended by the entries that it has since acknowledged to its leader.
/// Without them, a follower of a busy leader would seem to lack the newest entries, only because it was asked a moment
/// earlier.
fn newest_log(replica: &ReplicaState, all: &[ReplicaState]) -> Option<LogView> {
    let own = replica.raft.as_ref()?;
    let mut log = own.log.clone();
    for leader in all.iter().filter_map(|other| other.raft.as_ref()).filter(|other| other.term == own.term) {
        // `matched` is the last index that the leader knows this replica to have stored.
        let matched = leader.followers.iter().rfind(|follower| follower.id == own.id).and_then(|it| it.matched);
        let end = log.last.and_then(|last| log.entry(last));
        // Only a log that already continues with the leader's term can be extended without knowing what was truncated.
        if matched > log.last && end.is_some_and(|end| end.term == leader.term) {
            log.last = matched;
        }
    }
    Some(log)
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::status::raft_view::{FollowerView, LogPosition};

    use super::*;
    use crate::dashboard::fixtures::replica;

    fn log(replica: &mut ReplicaState) -> &mut LogView {
        &mut replica.raft.as_mut().unwrap().log
    }

    #[test]
    fn one_window_has_the_last_change_of_term_and_one_the_newest_entries() {
        let replicas = [replica(1), replica(3)];
        let lanes = Lanes::of(&replicas);
        assert_eq!(lanes.around_newest_term(), Some((7, 7..=16)));
        assert_eq!(lanes.newest(), 31..=40);
        assert_eq!(Lanes::of(&[]).around_newest_term(), None);
    }

    #[test]
    fn an_entry_is_committed_before_a_follower_knows_it() {
        let mut replicas = [replica(1), replica(3)];
        log(&mut replicas[0]).committed = Some(LogPosition { term: 7, index: 35 });
        let lanes = Lanes::of(&replicas);
        let committed = |is_known| Cell::Entry { term: 7, state: EntryState::Committed, is_known };
        assert_eq!(
            [35, 36, 41].map(|index| lanes.cell(&lanes.0[0], index)),
            [committed(true), committed(false), Cell::Missing]
        );
    }

    #[test]
    fn the_last_entry_of_a_deposed_leader_is_conflicting() {
        let mut replicas = [replica(1), replica(3)];
        let old = log(&mut replicas[0]);
        old.terms.pop();
        old.last = Some(11);
        old.committed = Some(LogPosition { term: 6, index: 10 });
        let lanes = Lanes::of(&replicas);
        assert_eq!(
            lanes.cell(&lanes.0[0], 11),
            Cell::Entry { term: 6, state: EntryState::Conflicting, is_known: false }
        );
    }

    #[test]
    fn a_follower_has_what_it_has_acknowledged_to_the_leader() {
        let mut replicas = [replica(1), replica(3)];
        log(&mut replicas[0]).last = Some(20);
        let follower =
            FollowerView { id: 1, incarnation: 0, matched: Some(38), lag: None, lag_ms: None, problem: None };
        replicas[1].raft.as_mut().unwrap().followers.push(follower);
        assert_eq!(Lanes::of(&replicas).0[0].log.as_ref().unwrap().last, Some(38));
    }
}
