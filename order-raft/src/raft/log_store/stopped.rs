//! Reads the log of a stopped replica for `bazaar log --data`, without modifying any files. An entry that cannot be
//! read is listed with its error.

use std::{io, path::Path};

use anyhow::Result;
use bazaar_protocol::status::raft_view::{StoppedEntry, StoppedLog, StoppedVote};
use bazaar_runtime::storage::data_dir::DataDir;

use super::{
    LogOwner, check_complete,
    database::{COMMITTED, Database, OWNER, PURGED, VOTE},
    view::{entry_view, position},
};
use crate::raft::{
    data_dir::{DATA_FORMAT, DATA_KIND, LOG_DIRECTORY},
    types::{Entry, LogId, Vote},
};

/// Reads at most `limit` entries after the index `after` (`None`: the last ones) from a replica's data directory. Fails
/// if a process uses the directory. `applied` reads the position of the state, while the directory is locked.
pub fn read(
    data: &Path,
    after: Option<u64>,
    limit: u64,
    applied: fn(&Path) -> Result<Option<LogId>>,
) -> Result<StoppedLog> {
    let directory = DataDir::open_stopped(data, DATA_KIND, DATA_FORMAT)?;
    let db = Database::open_read_only(&directory.path().join(LOG_DIRECTORY))?;
    let owner: Option<LogOwner> = db.meta_record(OWNER)?;
    let vote: Option<Vote> = db.meta_record(VOTE)?;
    let purged: Option<LogId> = db.meta_record(PURGED)?;
    let start = purged.map_or(0, |id| id.index + 1);
    let bounds = db.bounds(start)?;
    let indexes = bounds.map_or(0..0, |(_, last)| shown(start, last, after, limit));
    let (applied, state_error) = match applied(data) {
        Ok(applied) => (applied, None),
        Err(error) => (None, Some(format!("cannot read the state: {error:#}"))),
    };
    // The stored commit index can lag. Only committed entries are applied, so use the applied position if it is later.
    let committed = db.meta_record::<Option<LogId>>(COMMITTED)?.flatten().max(applied);
    Ok(StoppedLog {
        cluster_id: owner.as_ref().map(|owner| owner.cluster_id.clone()),
        replica: owner.as_ref().map(|owner| owner.id.replica),
        incarnation: owner.map(|owner| owner.id.incarnation),
        vote: vote.map(|vote| StoppedVote {
            term: vote.leader_id.term,
            voted_for: vote.leader_id.voted_for.replica,
            committed: vote.committed,
        }),
        first: bounds.map(|(first, _)| first),
        last: bounds.map(|(_, last)| last),
        committed: committed.map(position),
        purged: purged.map(position),
        applied: applied.map(position),
        entries: indexes.map(|index| stopped_entry(index, db.entry(index), committed)).collect(),
        corruption: check_complete(&db).err().map(|error| error.to_string()).or(state_error),
    })
}

/// Chooses at most `limit` indexes to show of a log that has the entries `start` to `last`. They are the first ones
/// after the index `after`, or the newest ones if `after` is `None`.
fn shown(start: u64, last: u64, after: Option<u64>, limit: u64) -> std::ops::Range<u64> {
    let after = after.map_or_else(|| (last + 1).saturating_sub(limit), |after| after.saturating_add(1));
    let from = after.max(start);
    let end = (last + 1).min(from.saturating_add(limit));
    from..end
}

/// Converts the result of reading the entry at `index` for display. A missing or corrupt entry is shown as unreadable.
fn stopped_entry(index: u64, entry: io::Result<Option<Entry>>, committed: Option<LogId>) -> StoppedEntry {
    let unreadable = |error: String| StoppedEntry::Unreadable { index, error };
    match entry {
        Ok(Some(entry)) => {
            entry_view(&entry, committed).map_or_else(|error| unreadable(error.to_string()), StoppedEntry::Entry)
        }
        Ok(None) => unreadable("missing".to_owned()),
        Err(error) => unreadable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs};

    use bazaar_protocol::LogPosition;
    use bazaar_shop::{Command, IdempotencyKey, Quantity, Side, StockName, operation::Trade};
    use openraft::EntryPayload;
    use serde_json::json;
    use tempfile::TempDir;

    use super::*;
    use crate::raft::{
        log_store::{
            database::LogBatch,
            test_entries::{blank, log_id},
        },
        types::{LogCommand, RaftId},
    };

    fn trade(index: u64) -> Entry {
        let trade = Trade::new(
            IdempotencyKey::new(&format!("k{index}")).unwrap(),
            StockName::new("BoarCo").unwrap(),
            Side::Buy,
            Quantity::new(3).unwrap(),
        );
        let payload = EntryPayload::Normal(LogCommand::encode(&Command::new(vec![trade])));
        Entry { log_id: log_id(2, index), payload }
    }

    /// A replica's data directory with entries 0 to 9, of which 0 to 3 are purged.
    fn replica() -> TempDir {
        let directory = TempDir::new().unwrap();
        drop(DataDir::open(directory.path(), DATA_KIND, DATA_FORMAT).unwrap());
        let db = Database::open(&directory.path().join(LOG_DIRECTORY)).unwrap();
        let mut changes = LogBatch::default();
        for entry in (0..9).map(trade).chain([blank(3, 9)]) {
            db.put_entry(&mut changes, &entry);
        }
        db.delete_entries(&mut changes, 0, 4);
        db.put_meta(&mut changes, PURGED, &log_id(2, 3));
        db.put_meta(&mut changes, COMMITTED, &Some(log_id(2, 8)));
        db.put_meta(&mut changes, VOTE, &Vote::new_committed(3, RaftId::initial(1)));
        db.put_meta(&mut changes, OWNER, &LogOwner { cluster_id: "c".parse().unwrap(), id: RaftId::initial(1) });
        db.write(changes).unwrap();
        db.sync().unwrap();
        directory
    }

    fn content(directory: &Path) -> BTreeMap<std::path::PathBuf, Vec<u8>> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                files.extend(content(&path));
            } else {
                files.insert(path.clone(), fs::read(path).unwrap());
            }
        }
        files
    }

    fn read(data: &Path, after: Option<u64>, limit: u64) -> Result<StoppedLog> {
        super::read(data, after, limit, |_| Ok(None))
    }

    fn indexes(log: &StoppedLog) -> Vec<u64> {
        let index = |found: &StoppedEntry| match found {
            StoppedEntry::Entry(entry) => entry.index,
            StoppedEntry::Unreadable { index, .. } => *index,
        };
        log.entries.iter().map(index).collect()
    }

    #[test]
    fn reading_a_stopped_log_changes_no_file() {
        let directory = replica();
        let before = content(directory.path());
        let log = read(directory.path(), None, 3).unwrap();
        assert_eq!(indexes(&log), [7, 8, 9]);
        assert_eq!((log.first, log.last, log.unreadable()), (Some(4), Some(9), 0));
        assert_eq!(log.purged, Some(LogPosition { term: 2, index: 3 }));
        assert_eq!(log.committed, Some(LogPosition { term: 2, index: 8 }));
        assert_eq!(log.vote, Some(StoppedVote { term: 3, voted_for: 1, committed: true }));
        assert_eq!((log.cluster_id.as_deref(), log.replica, log.incarnation), (Some("c"), Some(1), Some(0)));
        let StoppedEntry::Entry(entry) = &log.entries[0] else { panic!("{log:?}") };
        assert_eq!(entry.kind, "trades");
        assert_eq!(
            entry.items,
            [json!({ "key": "k7", "name": "BoarCo", "side": "buy", "quantity": 3, "text": "buy 3 BoarCo" })]
        );
        assert_eq!(indexes(&read(directory.path(), Some(0), 2).unwrap()), [4, 5], "the log begins after the purge");
        assert_eq!(indexes(&read(directory.path(), Some(9), 2).unwrap()), [0_u64; 0]);
        assert!(before == content(directory.path()), "a file was changed");
    }

    #[test]
    fn corrupt_and_missing_entries_do_not_hide_later_ones() {
        let directory = replica();
        let db = Database::open(&directory.path().join(LOG_DIRECTORY)).unwrap();
        let mut changes = LogBatch::default();
        db.delete_entries(&mut changes, 5, 6);
        db.write(changes).unwrap();
        db.put_raw(7, b"\x01nonsense");
        db.sync().unwrap();
        drop(db);
        let log = read(directory.path(), Some(4), 5).unwrap();
        assert_eq!((indexes(&log), log.unreadable()), (vec![5, 6, 7, 8, 9], 2));
        let error = |at: usize| match &log.entries[at] {
            StoppedEntry::Unreadable { error, .. } => error.clone(),
            StoppedEntry::Entry(entry) => panic!("{entry:?}"),
        };
        assert_eq!(error(0), "missing");
        assert!(error(2).contains("cannot read entry 7"), "{}", error(2));
    }

    #[test]
    fn only_the_data_directory_of_a_stopped_replica_is_read() {
        let refused = |directory: &Path| format!("{:#}", read(directory, None, 1).unwrap_err());
        let directory = replica();
        let held = DataDir::open(directory.path(), DATA_KIND, DATA_FORMAT).unwrap();
        assert!(refused(directory.path()).contains("is in use by another process"));
        drop(held);
        let other = TempDir::new().unwrap();
        assert!(refused(other.path()).contains("is not a data directory"));
        assert!(refused(&other.path().join("nowhere")).contains("not found"));
        fs::create_dir(other.path().join("replica-2")).unwrap();
        assert!(refused(other.path()).contains("replica-2"));
        fs::remove_dir(other.path().join("replica-2")).unwrap();
        drop(DataDir::open(other.path(), "catalog", 1).unwrap());
        assert!(refused(other.path()).contains("catalog format 1"));
    }

    #[test]
    fn what_the_state_has_applied_is_committed_and_its_error_is_shown() {
        let directory = replica();
        let read = |applied: fn(&Path) -> Result<Option<LogId>>| {
            let log = super::read(directory.path(), None, 1, applied).unwrap();
            (log.applied.map(|last| last.index), log.committed.map(|last| last.index), log.corruption)
        };
        assert_eq!(read(|_| Ok(Some(log_id(2, 5)))), (Some(5), Some(8), None));
        assert_eq!(read(|_| Ok(Some(log_id(3, 9)))), (Some(9), Some(9), None));
        assert_eq!(read(|_| anyhow::bail!("a bit")), (None, Some(8), Some("cannot read the state: a bit".into())));
    }
}
