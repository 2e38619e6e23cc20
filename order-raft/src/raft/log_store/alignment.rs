//! Makes a log continue where a state ends, when the two do not come from the same run. That happens after a restore
//! from a backup, and after a repair has replaced one of them.

use std::io;

use openraft::{RaftLogReader, storage::RaftLogStorage};

use super::LogStore;
use crate::raft::{
    fault::{Fault, FaultKind},
    types::{LogId, RaftId, Vote},
};

impl LogStore {
    /// Makes the log of replica `own` continue after `last`, the last entry of a durable state. Changes nothing if the log
    /// has that entry or has purged it. Otherwise it does what a follower does with a snapshot (Raft paper, figure 13).
    ///
    /// # Errors
    /// [`FaultKind::Diverged`] if the log has committed a different entry at that index. Either may be the wrong one.
    pub(crate) async fn continue_after(&mut self, last: LogId, own: RaftId) -> io::Result<()> {
        if self.bounds().purged.is_some_and(|purged| purged.index >= last.index) {
            return Ok(());
        }
        let found = self.log_id_at(last.index)?;
        if found == Some(last) {
            return Ok(());
        }
        let committed = self.read_committed().await?;
        if committed.is_some_and(|committed| committed.index >= last.index) {
            let message = format!("its state contradicts entry {} of its log, which is committed", last.index);
            return Err(Fault::new(FaultKind::Diverged, message).into());
        }
        // Log ids must increase, so the next leader needs a later term than `last`. If the stored vote is older, store
        // one in the term of `last`; the next election then has a later term.
        let term = last.leader_id.term;
        let vote = self.read_vote().await?;
        if vote.is_none_or(|vote| vote.leader_id.term < term) {
            self.save_vote(&Vote::new(term, own)).await?;
        }
        if found.is_some() {
            // The log has a different entry at the index of `last`. Because `last` is committed, that different entry
            // and all after it never will be. Remove them.
            let before = last.index.checked_sub(1).map_or(Ok(None), |index| self.log_id_at(index))?;
            self.truncate_after(before.or(self.bounds().purged)).await?;
        }
        self.purge(last).await?;
        self.flushed().await
    }

    /// The log id of the entry at `index`; `None` if the log has no such entry. Blocks, which is harmless before Raft
    /// has started.
    fn log_id_at(&self, index: u64) -> io::Result<Option<LogId>> {
        // A limit of 0 bytes is enough, because `read_disk` always returns the first entry of the range.
        Ok(self.read_disk(&(index..=index), 0)?.first().map(|entry| entry.log_id))
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use openraft::storage::IOFlushed;

    use super::*;
    use crate::raft::log_store::test_entries::{blank, log_id};

    /// Returns the purged entry, the last entry and the term after a restart. The log has entries 0 to 5 of term 2,
    /// and its commit index is 2.
    fn after_alignment(last: LogId) -> io::Result<(Option<LogId>, Option<LogId>, u64)> {
        let directory = tempfile::tempdir().unwrap();
        let open = || LogStore::open(&directory.path().join("raft"), |fault| panic!("{fault}")).unwrap();
        let own = RaftId::initial(1);
        let mut log = open();
        block_on(async {
            log.save_vote(&Vote::new(2, own)).await?;
            log.save_committed(Some(log_id(2, 2))).await?;
            log.append((0..=5).map(|index| blank(2, index)), IOFlushed::noop()).await?;
            log.continue_after(last, own).await
        })?;
        drop(log);
        let mut log = open();
        Ok((log.bounds().purged, log.bounds().last, block_on(log.read_vote())?.unwrap().leader_id.term))
    }

    #[test]
    fn a_log_that_has_the_last_entry_of_the_state_keeps_all_its_entries() {
        assert_eq!(after_alignment(log_id(2, 4)).unwrap(), (None, Some(log_id(2, 5)), 2));
    }

    #[test]
    fn a_log_that_is_shorter_or_ends_in_uncommitted_entries_begins_after_the_state() {
        for last in [log_id(2, 9), log_id(3, 9), log_id(3, 4), log_id(3, 3)] {
            assert_eq!(after_alignment(last).unwrap(), (Some(last), None, last.leader_id.term));
        }
    }

    #[test]
    fn a_state_of_another_history_takes_no_committed_entry() {
        let expected = Fault::new(FaultKind::Diverged, "its state contradicts entry 2 of its log, which is committed");
        assert_eq!(Fault::from(after_alignment(log_id(3, 2)).unwrap_err()), expected);
    }

    #[test]
    fn a_log_keeps_its_vote_and_is_left_alone_if_it_has_purged_the_last_entry_of_the_state() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = LogStore::open(&directory.path().join("raft"), |fault| panic!("{fault}")).unwrap();
        let vote = Vote::new(3, RaftId::initial(2));
        block_on(log.save_vote(&vote)).unwrap();
        for last in [log_id(2, 4), log_id(3, 9)] {
            block_on(log.continue_after(last, RaftId::initial(1))).unwrap();
            assert_eq!((log.bounds().purged, log.vote()), (Some(last), Some(vote)));
        }
        block_on(log.append([blank(3, 10)], IOFlushed::noop())).unwrap();
        block_on(log.save_committed(Some(log_id(3, 10)))).unwrap();
        let bounds = log.bounds();
        for last in [log_id(2, 4), log_id(3, 9)] {
            block_on(log.continue_after(last, RaftId::initial(1))).unwrap();
            assert_eq!(log.bounds(), bounds);
        }
    }
}
