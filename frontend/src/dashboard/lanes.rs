//! Aligns the logs of all replicas by index, and finds the state of each entry.
//!
//! A replica describes its whole log by the first entry of each term ([`LogView`]). So any part of it can be drawn without
//! reading an entry.

use std::collections::BTreeMap;

use bazaar_protocol::{
    LogPosition, ReplicaId,
    status::raft_view::{EntryState, LogView},
};

use super::{history::history, model::ReplicaState};

/// The number of columns of the picture. If it has two ranges of indexes, the one in the middle is the gap between them.
pub(crate) const COLUMNS: u64 = 21;
/// The range around the start of a term has this many indexes before the term's first entry.
const BEFORE_TERM_ENTRIES: u64 = 4;

/// One index in the log of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cell {
    /// The log ends before this index.
    Missing,
    /// The log may have an entry here, but the replica has not reported that.
    Unknown,
    /// A snapshot has replaced the entry.
    Purged,
    Entry {
        term: u64,
        state: EntryState,
    },
}

/// One row of the picture: a replica and what is known of its log.
#[derive(Debug, Clone)]
pub(crate) struct Lane {
    pub(crate) replica: ReplicaId,
    pub(crate) log: Option<LogView>,
    /// Whether the log is known to end where `log` does. Otherwise it may have grown since.
    pub(crate) is_complete: bool,
}

/// The logs of all replicas at one moment: now, or at a step of a replay.
#[derive(Debug, Clone)]
pub(crate) struct Lanes {
    pub(crate) rows: Vec<Lane>,
    /// The leader of each term, where known from the events.
    pub(crate) leaders: BTreeMap<u64, ReplicaId>,
}

/// The index of each of the [`COLUMNS`], or `None` for a gap. They show the entries up to `last`, and also those around
/// the index `pinned`. No index appears twice.
pub(crate) fn columns(pinned: Option<u64>, last: u64) -> Vec<Option<u64>> {
    let end = (last + 1).max(COLUMNS);
    let half = COLUMNS / 2;
    match pinned.map(|index| index.saturating_sub(BEFORE_TERM_ENTRIES)).filter(|first| first + COLUMNS < end) {
        Some(first) => (first..first + half).map(Some).chain([None]).chain((end - half..end).map(Some)).collect(),
        None => (end - COLUMNS..end).map(Some).collect(),
    }
}

impl Lanes {
    /// Creates one lane for each replica, with the newest known state of its log.
    pub(crate) fn of(replicas: &[ReplicaState]) -> Self {
        let lane = |replica: &ReplicaState| Lane {
            replica: replica.id,
            log: newest_log(replica, replicas),
            is_complete: replica.is_current || replica.is_empty(),
        };
        Self { rows: replicas.iter().map(lane).collect(), leaders: history(replicas).leaders() }
    }

    /// Iterates over the logs of all replicas that have reported one.
    fn logs(&self) -> impl Iterator<Item = &LogView> {
        self.rows.iter().filter_map(|lane| lane.log.as_ref())
    }

    /// The highest index that any replica knows to be committed.
    pub(crate) fn committed(&self) -> Option<u64> {
        self.logs().filter_map(|log| log.committed).map(|entry| entry.index).max()
    }

    /// The last index of the longest log.
    pub(crate) fn last(&self) -> u64 {
        self.logs().filter_map(|log| log.last).max().unwrap_or(0)
    }

    /// The index of the first entry of `term`. `None` if no log has that entry, or all have purged it.
    pub(crate) fn start_of(&self, term: u64) -> Option<u64> {
        let has_start = |log: &&LogView| log.purged.is_none_or(|purged| purged.term < term);
        let mut starts = self.logs().filter(has_start).flat_map(|log| &log.terms);
        starts.find(|first| first.term == term).map(|first| first.index)
    }

    /// Returns what the log of `lane` has at `index`. The state of an entry is judged against the logs of all replicas.
    pub(crate) fn cell(&self, lane: &Lane, index: u64) -> Cell {
        let judged = |entry: LogPosition| Cell::Entry { term: entry.term, state: EntryState::of(entry, self.logs()) };
        let log = lane.log.as_ref();
        if log.and_then(|log| log.purged).is_some_and(|purged| index <= purged.index) {
            return Cell::Purged;
        }
        if let Some(entry) = log.and_then(|log| log.entry(index)) {
            return judged(entry);
        }
        let is_past_end = Some(index) > log.and_then(|log| log.last);
        if is_past_end && (lane.is_complete || index > self.last()) {
            return Cell::Missing;
        }
        // The replica has not reported this part of its log. It is sure to have the committed entries that it added
        // itself, as their leader.
        let is_own = |entry: &LogPosition| self.leaders.get(&entry.term) == Some(&lane.replica);
        let mut copies = self.logs().filter_map(|log| log.entry(index)).filter(is_own).map(judged);
        copies.find(|cell| matches!(cell, Cell::Entry { state: EntryState::Committed, .. })).unwrap_or(Cell::Unknown)
    }
}

/// Returns the log that a replica has reported, extended by the entries that it has since acknowledged to its leader.
/// Without them, a follower of a busy leader would seem to lack the newest entries, only because it was asked a moment
/// earlier.
fn newest_log(replica: &ReplicaState, all: &[ReplicaState]) -> Option<LogView> {
    let own = replica.raft.as_ref()?;
    let mut log = own.log.clone();
    for leader in all.iter().filter_map(|other| other.raft.as_ref()).filter(|other| other.term == own.term) {
        // `matched` is the last index that the leader knows this replica to have stored.
        let matched = leader.followers.iter().find(|follower| follower.id == own.id).and_then(|it| it.matched);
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
    use bazaar_protocol::{
        api::{Health, Role},
        status::raft_view::FollowerView,
    };

    use super::*;
    use crate::dashboard::fixtures::{self, replica};

    fn log(replica: &mut ReplicaState) -> &mut LogView {
        &mut replica.raft.as_mut().unwrap().log
    }

    #[test]
    fn the_columns_have_the_newest_entries_and_those_around_the_pinned_one_but_none_twice() {
        let mut replicas = [replica(1)];
        let range = |indexes: std::ops::RangeInclusive<u64>| indexes.map(Some).collect::<Vec<_>>();
        let lanes = Lanes::of(&replicas);
        assert_eq!(columns(lanes.start_of(7), 40), [range(7..=16), vec![None], range(31..=40)].concat());
        assert_eq!(columns(Some(23), 40), [range(19..=28), vec![None], range(31..=40)].concat());
        assert_eq!((columns(Some(24), 40), columns(None, 40)), (range(20..=40), range(20..=40)));
        assert_eq!(columns(Some(1), 2), range(0..=20));
        log(&mut replicas[0]).purged = Some(LogPosition { term: 6, index: 10 });
        assert_eq!(Lanes::of(&replicas).start_of(7), Some(11));
        log(&mut replicas[0]).purged = Some(LogPosition { term: 7, index: 12 });
        assert_eq!(Lanes::of(&replicas).start_of(7), None);
    }

    #[test]
    fn an_entry_is_committed_before_a_follower_knows_it() {
        let mut replicas = [replica(1), replica(3)];
        log(&mut replicas[0]).committed = Some(LogPosition { term: 7, index: 35 });
        let lanes = Lanes::of(&replicas);
        let committed = Cell::Entry { term: 7, state: EntryState::Committed };
        assert_eq!([36, 41].map(|index| lanes.cell(&lanes.rows[0], index)), [committed, Cell::Missing]);
    }

    #[test]
    fn a_dead_leader_has_the_entries_that_it_added_and_the_rest_of_its_log_is_unknown() {
        let mut replicas = fixtures::after_a_crash();
        for survivor in &mut replicas[..2] {
            log(survivor).terms.push(LogPosition { term: 8, index: 39 });
            log(survivor).committed = Some(LogPosition { term: 8, index: 40 });
        }
        log(&mut replicas[2]).last = Some(30);
        log(&mut replicas[2]).committed = Some(LogPosition { term: 7, index: 30 });
        let expected = [Cell::Entry { term: 7, state: EntryState::Committed }, Cell::Unknown, Cell::Missing];
        for last_report in [replicas[2].raft.clone(), None] {
            replicas[2].raft = last_report;
            let lanes = Lanes::of(&replicas);
            assert_eq!([38, 39, 41].map(|index| lanes.cell(&lanes.rows[2], index)), expected);
            assert_eq!(lanes.leaders, [(7, 3), (8, 2)].into());
        }
    }

    #[test]
    fn the_last_entry_of_a_deposed_leader_is_conflicting() {
        let mut replicas = [replica(1), replica(3)];
        let old = log(&mut replicas[0]);
        old.terms.pop();
        old.last = Some(11);
        old.committed = Some(LogPosition { term: 6, index: 10 });
        let lanes = Lanes::of(&replicas);
        assert_eq!(lanes.cell(&lanes.rows[0], 11), Cell::Entry { term: 6, state: EntryState::Conflicting });
    }

    #[test]
    fn a_follower_has_what_it_has_acknowledged_to_the_leader() {
        for (situation, own_last, term, id, expected) in [
            ("it has acknowledged more", 20, 7, 1, 38),
            ("it has reported more", 39, 7, 1, 39),
            ("another follower has acknowledged more", 20, 7, 2, 20),
            ("it has left the term of this leader", 20, 8, 1, 20),
            ("its log ends in an earlier term", 10, 7, 1, 10),
        ] {
            let mut replicas = [replica(1), replica(3)];
            log(&mut replicas[0]).last = Some(own_last);
            replicas[0].raft.as_mut().unwrap().term = term;
            let follower = FollowerView { id, matched: Some(38), lag: None, lag_ms: None, problem: None };
            replicas[1].raft.as_mut().unwrap().followers.push(follower);
            assert_eq!(Lanes::of(&replicas).rows[0].log.as_ref().unwrap().last, Some(expected), "{situation}");
        }
    }

    #[test]
    fn an_empty_replica_lacks_every_entry_but_one_with_an_unreported_term_is_only_unknown() {
        let empty = Ok(Health::new(1, Role::Joining));
        let mut replicas = [ReplicaState { health: empty, raft: None, is_current: false, ..replica(1) }, replica(2)];
        log(&mut replicas[1]).terms.clear();
        let lanes = Lanes::of(&replicas);
        assert_eq!([0, 1].map(|row| lanes.cell(&lanes.rows[row], 40)), [Cell::Missing, Cell::Unknown]);
    }
}
