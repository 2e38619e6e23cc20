//! Reads what is left of a stopped replica's log, for a recovery. Modifies no files.

use std::{io, path::Path};

use anyhow::Result;

use super::{
    LogOwner, check_complete,
    database::{COMMITTED, Database, OWNER, PURGED},
    sync_mark::SyncMark,
};
use crate::raft::types::{Entry, LogId};

/// The last entry that the log in the directory `path` once had, according to its sync mark.
pub(crate) fn synced_end(path: &Path) -> Option<LogId> {
    SyncMark::read(path).ok()??.last
}

/// The log of a stopped replica, opened read-only so that as much as possible can be read despite corruption.
pub(crate) struct SalvagedLog {
    db: Database,
    purged: Option<LogId>,
    pub owner: Option<LogOwner>,
    /// The last entry that the replica knew to be committed.
    pub committed: Option<LogId>,
    /// The last entry that can be read, or else the last purged one.
    pub end: Option<LogId>,
    /// The corruption that was found, if any. The log may then have had more entries after `end`.
    pub error: Option<anyhow::Error>,
}

impl SalvagedLog {
    /// Opens the log in the directory `path`. Fails if no part of it can be read.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let db = Database::open_read_only(path)?;
        let mut error = None;
        let meta = || -> io::Result<(Option<LogOwner>, Option<LogId>, Option<LogId>)> {
            Ok((db.meta_record(OWNER)?, db.meta_record(PURGED)?, db.meta_record(COMMITTED)?.flatten()))
        };
        // If these three records are unreadable, record the error and continue. The entries are in other files, and may
        // still be intact.
        let (owner, purged, committed) = meta().unwrap_or_else(|unreadable| {
            error.get_or_insert(unreadable.into());
            (None, None, None)
        });
        let start = purged.map_or(0, |id| id.index + 1);
        let last = db.last_entry(start).unwrap_or_else(|unreadable| {
            error.get_or_insert(unreadable.into());
            // The end cannot be read. Read entry by entry, past corrupt ones, until the first that does not exist.
            (start..).map_while(|index| db.entry(index).transpose()).flatten().last()
        });
        // A log that reads without errors can still have lost its tail. Only the sync mark shows that.
        let error = error.or_else(|| check_complete(&db).err().map(Into::into));
        Ok(Self { db, purged, owner, committed, end: last.map(|entry| entry.log_id).or(purged), error })
    }

    /// Reads the entry at `index`; `None` if it is purged or after the end of the log.
    pub(crate) fn entry(&self, index: u64) -> io::Result<Option<Entry>> {
        if self.purged.is_some_and(|purged| index <= purged.index) {
            return Ok(None);
        }
        self.db.entry(index)
    }

    /// Whether this entry is in the log, or is the last purged one.
    pub(crate) fn has(&self, id: LogId) -> bool {
        self.purged == Some(id) || matches!(self.entry(id.index), Ok(Some(entry)) if entry.log_id == id)
    }
}
