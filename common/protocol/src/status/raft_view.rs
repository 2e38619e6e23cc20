//! The Raft state and the log of a replica as JSON.

use std::collections::BTreeMap;

use bazaar_shop::values::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::{
    ClusterId, LogPosition, ReplicaId,
    api::{MemberView, Role},
};

/// A replica's local view of its Raft state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RaftView {
    pub role: Role,
    pub term: u64,
    #[schema(value_type = Option<u64>, required, minimum = 1)]
    pub leader: Option<ReplicaId>,
    /// On a leader that has lost its majority, and on a follower or candidate without a leader: why nothing is
    /// committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    #[schema(value_type = u64, minimum = 1)]
    pub id: ReplicaId,
    #[schema(value_type = String)]
    pub cluster_id: ClusterId,
    pub vote: VoteView,
    pub log: LogView,
    /// The last log entry that the newest snapshot covers.
    #[schema(required)]
    pub snapshot: Option<LogPosition>,
    /// Why the replica cannot take snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_problem: Option<String>,
    pub membership: MembershipView,
    /// On the leader: the replication progress of the other members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub followers: Vec<FollowerView>,
    /// On the leader: milliseconds since the newest message that a quorum has acknowledged was sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum_ack_age_ms: Option<u64>,
    /// On the leader: trades up to this log index may be acknowledged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released: Option<u64>,
    /// On the leader: the catalog shows the stocks as of this log index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog_exposed: Option<u64>,
    pub disk: DiskView,
    pub digest: StateDigest,
    /// The few newest events, oldest first. `GET /admin/events` has all of them, with their details.
    pub events: Vec<BriefEvent>,
}

/// The digest over all orders of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StateDigest {
    /// The number of the last order.
    pub number: u64,
    /// The digest in hexadecimal.
    pub digest: String,
}

/// An event that fits on one line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BriefEvent {
    /// Milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// The replica's term at that time.
    pub term: u64,
    /// The description. It ends with `...` if it was shortened.
    pub what: String,
}

/// The replica's vote in its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VoteView {
    #[serde(rename = "for")]
    #[schema(value_type = u64)]
    pub candidate: ReplicaId,
    /// Whether a quorum voted the same way.
    pub committed: bool,
}

/// The extent of a replica's log, and the terms of its entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogView {
    /// Index of the first retained entry.
    #[schema(required)]
    pub first: Option<u64>,
    /// Index of the last entry.
    #[schema(required)]
    pub last: Option<u64>,
    /// The last entry that this replica knows to be committed. A follower learns that later than the leader.
    #[schema(required)]
    pub committed: Option<LogPosition>,
    #[schema(required)]
    pub applied: Option<LogPosition>,
    #[schema(required)]
    pub purged: Option<LogPosition>,
    /// The first retained entry of each of the newest terms, oldest first.
    pub terms: Vec<LogPosition>,
}

impl LogView {
    /// The entry at an index; `None` if it is older than `terms`, or if the log ends before it.
    pub fn entry(&self, index: u64) -> Option<LogPosition> {
        let term = self.terms.iter().rfind(|first| first.index <= index)?.term;
        if Some(index) <= self.last { Some(LogPosition { term, index }) } else { None }
    }

    /// Compares an entry from any replica's log with the committed part of this log. Returns `None` if the entry may
    /// still be either committed or overwritten. A committed entry never changes, so a result stays true however old
    /// this view is.
    fn judge(&self, entry: LogPosition) -> Option<EntryState> {
        let committed = self.committed?;
        if entry.index > committed.index {
            // The entry lies beyond the committed part. Terms never decrease within a log, so an entry with an older
            // term than the last committed one can never be committed there. Otherwise it is still undecided.
            return if entry.term < committed.term { Some(EntryState::Conflicting) } else { None };
        }
        // Index and term identify an entry (Log Matching, Raft paper, section 5.3).
        match (self.entry(entry.index), self.purged.filter(|purged| entry.index <= purged.index)) {
            (Some(own), _) if own.term == entry.term => Some(EntryState::Committed),
            (Some(_), _) => Some(EntryState::Conflicting),
            // This log has purged the index, so only the last purged entry can decide. If it has the same term, one
            // leader wrote both entries, and the earlier one is committed too. If it has an older term, the entry
            // conflicts, because terms never decrease within a log.
            (None, Some(purged)) if purged.term == entry.term => Some(EntryState::Committed),
            (None, Some(purged)) if purged.term < entry.term => Some(EntryState::Conflicting),
            (None, _) => Some(EntryState::Unknown),
        }
    }
}

/// A replica's log at the time of an event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecordedLog {
    /// Index of the last entry; absent if the log was empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<u64>,
    /// The last entry that the replica knew to be committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed: Option<LogPosition>,
    /// The last purged entry. Absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purged: Option<LogPosition>,
    /// The first retained entry of each of the newest terms, oldest first.
    pub terms: Vec<LogPosition>,
    /// On a leader: the last index that each other replica had acknowledged, by its id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u64>)]
    pub matched: BTreeMap<ReplicaId, u64>,
}

impl RecordedLog {
    /// Records the end of `log`, and how much of it the followers have.
    pub fn new(log: LogView, matched: BTreeMap<ReplicaId, u64>) -> Self {
        let LogView { last, committed, purged, terms, .. } = log;
        Self { last, committed, purged, terms, matched }
    }

    /// The recorded part of the log.
    pub fn view(&self) -> LogView {
        let Self { last, committed, purged, .. } = *self;
        let first = self.terms.first().map(|first| first.index);
        LogView { first, last, committed, applied: None, purged, terms: self.terms.clone() }
    }
}

/// The fate of a log entry, according to all reachable replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryState {
    /// The entry can never be lost. The replica that holds this copy may not know that yet.
    Committed,
    /// No replica knows the entry to be committed. It will be either committed or overwritten.
    Uncommitted,
    /// The entry conflicts with the committed log and will be overwritten.
    Conflicting,
    /// The entry was either committed or overwritten long ago. The replicas that could tell have purged that part of
    /// their logs.
    Unknown,
}

impl EntryState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Committed => "committed",
            Self::Uncommitted => "uncommitted",
            Self::Conflicting => "conflicting",
            Self::Unknown => "unknown",
        }
    }

    /// Compares an entry with the committed part of each log. A log that gives a definite result takes precedence over
    /// a log that has purged the index.
    pub fn of<'a>(entry: LogPosition, logs: impl IntoIterator<Item = &'a LogView>) -> Self {
        let mut state = Self::Uncommitted;
        for finding in logs.into_iter().filter_map(|log| log.judge(entry)) {
            if finding != Self::Unknown {
                return finding;
            }
            state = finding;
        }
        state
    }
}

/// The membership, and the log entry that established it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MembershipView {
    #[schema(required)]
    pub set_at: Option<LogPosition>,
    pub members: Vec<MemberView>,
}

/// Another member, as the replica sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FollowerView {
    #[schema(value_type = u64, minimum = 1)]
    pub id: ReplicaId,
    /// Index of the last log entry that the follower is known to have.
    #[schema(required)]
    pub matched: Option<u64>,
    /// Log entries that the follower is missing.
    #[schema(required)]
    pub lag: Option<u64>,
    /// The age of the first of them, in milliseconds.
    #[schema(required)]
    pub lag_ms: Option<u64>,
    /// Why the follower does not respond or catch up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The response to `POST /admin/snapshot`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotStart {
    pub started: bool,
    /// After a compaction: the index of the last entry that was purged from the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purged: Option<u64>,
}

/// Disk space that a replica uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskView {
    /// The size of the log files.
    pub log_bytes: u64,
    /// The size of the state files. The newest orders are only in the log and in memory.
    pub state_bytes: u64,
    /// That size, divided by the number of orders in those files. `null` while they have none.
    #[schema(required)]
    pub state_bytes_per_order: Option<u64>,
}

/// An entry in the response to `GET /admin/log`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EntryView {
    pub index: u64,
    pub term: u64,
    /// Whether this replica knows that the entry is committed. If not, a new leader may still overwrite it.
    pub committed: bool,
    /// `blank`, `membership`, `expiry` (of holds), the kind of its operations (`trades`, `listings`,
    /// `baskets`, `returns`), or `mixed`.
    pub kind: String,
    /// When the leader received the items.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    /// The cluster version that the leader wrote into the entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u8>,
    #[serde(default)]
    #[schema(value_type = Vec<Object>, required)]
    pub items: Vec<Value>,
}

/// The log of a stopped replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedLog {
    /// `None`, like `replica` and `incarnation`, if the log has no owner yet.
    pub cluster_id: Option<ClusterId>,
    pub replica: Option<ReplicaId>,
    pub incarnation: Option<u64>,
    pub vote: Option<StoppedVote>,
    /// `None`, like `last`, if the log is empty.
    pub first: Option<u64>,
    pub last: Option<u64>,
    /// The last entry that this replica knew to be committed.
    pub committed: Option<LogPosition>,
    pub purged: Option<LogPosition>,
    pub applied: Option<LogPosition>,
    pub entries: Vec<StoppedEntry>,
    /// Why the log is missing entries or a vote that it once had, or why the state cannot be read.
    pub corruption: Option<String>,
}

/// The vote in a stopped replica's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedVote {
    pub term: u64,
    pub voted_for: ReplicaId,
    /// Whether this replica knows that `voted_for` became the leader.
    pub committed: bool,
}

/// An entry, or the reason why it cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum StoppedEntry {
    Entry(EntryView),
    Unreadable { index: u64, error: String },
}

impl StoppedLog {
    /// How many of `entries` cannot be read.
    pub fn unreadable(&self) -> usize {
        self.entries.iter().filter(|entry| matches!(entry, StoppedEntry::Unreadable { .. })).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> LogPosition {
        LogPosition { term, index }
    }

    /// Term 1 is purged up to index 4, term 3 starts at index 8, and 10 of the 12 entries are committed.
    fn leader() -> LogView {
        LogView {
            first: Some(5),
            last: Some(12),
            committed: Some(at(3, 10)),
            applied: None,
            purged: Some(at(1, 4)),
            terms: vec![at(1, 5), at(3, 8)],
        }
    }

    #[test]
    fn an_entry_has_the_term_that_began_last_before_it() {
        let terms = [4, 5, 7, 8, 12, 13].map(|index| leader().entry(index).map(|entry| entry.term));
        assert_eq!(terms, [None, Some(1), Some(1), Some(3), Some(3), None]);
    }

    #[test]
    fn the_state_of_an_entry_depends_on_its_term_and_not_only_on_its_index() {
        for (entry, state) in [
            (at(1, 7), EntryState::Committed),
            (at(3, 10), EntryState::Committed),
            (at(3, 11), EntryState::Uncommitted),
            (at(4, 11), EntryState::Uncommitted),
            (at(1, 8), EntryState::Conflicting),
            (at(2, 20), EntryState::Conflicting),
            (at(1, 2), EntryState::Committed),
            (at(1, 4), EntryState::Committed),
            (at(2, 3), EntryState::Conflicting),
            (at(0, 3), EntryState::Unknown),
        ] {
            assert_eq!(EntryState::of(entry, [&leader()]), state, "{entry:?}");
        }
    }

    #[test]
    fn one_replica_that_knows_is_enough() {
        let follower = LogView { committed: Some(at(1, 6)), ..leader() };
        assert_eq!(EntryState::of(at(3, 9), [&follower]), EntryState::Uncommitted);
        assert_eq!(EntryState::of(at(3, 9), [&follower, &leader()]), EntryState::Committed);
        let compacted = LogView { first: Some(10), purged: Some(at(3, 9)), terms: vec![at(3, 10)], ..leader() };
        for logs in [[&compacted, &leader()], [&leader(), &compacted]] {
            assert_eq!(EntryState::of(at(1, 7), logs), EntryState::Committed);
        }
    }

    #[test]
    fn a_record_of_many_terms_claims_nothing_about_the_oldest() {
        assert_eq!(RecordedLog::new(leader(), BTreeMap::new()).view(), leader());
        let log = LogView { terms: (7..=12).map(|at| LogPosition { term: at, index: at }).collect(), ..leader() };
        let recorded = RecordedLog::new(log, BTreeMap::new()).view();
        assert_eq!(
            [5, 7].map(|it| EntryState::of(at(it, it), [&recorded])),
            [EntryState::Unknown, EntryState::Committed]
        );
    }
}
