//! `RaftLogStorage`: keeps the log and the vote in the [`LogStore`].
//!
//! A write to the store can be read at once, but is durable only after a *flush*, which many writes share. This module
//! decides which calls must wait for that. The store also keeps a *sync mark*, a note of how far the log was durable,
//! by which the next start detects a disk that has lost entries. So a call that shortens the log lowers the mark first.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
};

use openraft::{
    RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};

use crate::raft::{
    log_store::{LogBounds, LogStore, MESSAGE_ENTRIES_BYTES_MAX},
    types::{Entry, LogId, TypeConfig, Vote},
};

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    /// Adds `entries` to the end of the log, and returns before they are durable.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        self.write_entries(entries.into_iter().inspect(|Entry { log_id, .. }| {
            tracing::debug!(index = log_id.index, term = log_id.leader_id.term, "appending an entry");
        }))?;
        // Raft counts the entries as stored only at the callback. They are readable already, so a leader sends them to
        // its followers while its own disk syncs (Raft dissertation, section 10.2.1).
        self.after_flush(move |result| callback.io_completed(result));
        Ok(())
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // The vote must be durable before Raft replies (Raft paper, figure 2). A replica that forgot it could vote
        // twice in one term, and so elect two leaders.
        self.write_vote(vote)?;
        self.flushed().await
    }

    /// Removes the entries after `last_kept`; `None` removes all. They conflict with the leader's log, so they were
    /// never committed (Raft paper, section 5.3).
    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> Result<(), io::Error> {
        let start = last_kept.map_or(0, |id| id.index + 1);
        let LogBounds { first: Some(first), last: Some(last), purged } = self.bounds() else { return Ok(()) };
        if start > last.index {
            return Ok(());
        }
        self.lower_mark(last_kept.max(purged)).await?;
        self.delete_tail(start.max(first), last.index, last_kept)?;
        // Make the truncation durable now, because a snapshot may be installed next. If a crash brought the old entries
        // back, they would contradict that snapshot, and Raft would not start.
        self.flushed().await
    }

    /// Removes the entries up to and including `purged`, which may be after the end of the log if a snapshot was
    /// installed.
    async fn purge(&mut self, purged: LogId) -> Result<(), io::Error> {
        let bounds = self.bounds();
        if bounds.purged.is_some_and(|before| before.index >= purged.index) {
            return Ok(());
        }
        if bounds.last.is_some_and(|last| last.index <= purged.index && last > purged) {
            // A snapshot replaces uncommitted entries of a later term, so the log's last id decreases. Lower the sync
            // mark first, or a crash after the purge would leave a log that ends before its mark.
            self.lower_mark(bounds.purged).await?;
        }
        // There is no need to wait for a flush. If a crash brings the entries back, they are purged again.
        self.delete_through(purged)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        tracing::debug!(index = committed.map(|id| id.index), "committed the entries up to");
        // This needs no separate write: the commit index may be lost, because the leader resends it (figure 2). Storing
        // it only lets a restarted replica apply entries before it hears from a leader.
        self.note_committed(committed)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        self.committed()
    }

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let bounds = self.bounds();
        Ok(LogState { last_purged_log_id: bounds.purged, last_log_id: bounds.last.or(bounds.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        self.read(owned(&range), usize::MAX).await
    }

    /// Reads the first entries of `[start, end)`: as many as fit into one message to a follower, but at least one.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, MESSAGE_ENTRIES_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote())
    }
}

/// Copies the bounds of `range`, so that they can be moved to another thread.
fn owned<R: RangeBounds<u64>>(range: &R) -> (Bound<u64>, Bound<u64>) {
    (range.start_bound().cloned(), range.end_bound().cloned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_store::test_entries::{blank, log_id};

    #[tokio::test]
    async fn a_truncation_removes_exactly_the_later_entries_for_good() {
        let directory = tempfile::tempdir().unwrap();
        let open = || LogStore::open(&directory.path().join("raft"), |fault| panic!("{fault}")).unwrap();
        let mut log = open();
        log.write_entries((0..=5).map(|index| blank(1, index))).unwrap();
        let purged = Some(log_id(1, 1));
        log.purge(log_id(1, 1)).await.unwrap();
        log.purge(log_id(1, 0)).await.unwrap();
        for (kept, last) in [(Some(7), Some(5)), (Some(5), Some(5)), (Some(4), Some(4)), (None, None)] {
            log.truncate_after(kept.map(|index| log_id(1, index))).await.unwrap();
            let expected = LogBounds { first: last.and(Some(2)), last: last.map(|index| log_id(1, index)), purged };
            assert_eq!(log.bounds(), expected, "after {kept:?}");
            if kept < Some(5) {
                log.close().await.unwrap();
                log = open();
                assert_eq!(log.bounds(), expected, "after {kept:?} and a restart");
            }
        }
    }
}
