//! Checks the order of the log's writes and syncs. Each sync blocks until the test resumes it, and reports what a
//! crash at that moment could leave on disk.

use std::{pin::pin, sync::mpsc};

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;

/// What has been written when a sync starts.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Written {
    entries: Vec<u64>,
    term: u64,
    purged: Option<LogId>,
    has_owner: bool,
    /// The contents of the sync mark file.
    mark: SyncMark,
}

impl Written {
    fn to(db: &Database) -> Self {
        Self {
            entries: db.entries(0, u64::MAX).map(|found| found.unwrap().1.log_id.index).collect(),
            term: db.meta_record::<Vote>(VOTE).unwrap().map_or(0, |vote| vote.leader_id.term),
            purged: db.meta_record(PURGED).unwrap(),
            has_owner: db.meta_record::<LogOwner>(OWNER).unwrap().is_some(),
            mark: SyncMark::read(db.path()).unwrap().unwrap(),
        }
    }
}

/// Lets the syncs of a log run one at a time.
struct Disk {
    begun: UnboundedReceiver<Written>,
    finish: mpsc::Sender<()>,
}

impl Disk {
    async fn next_sync(&mut self) -> Written {
        tokio::time::timeout(Duration::from_secs(60), self.begun.recv()).await.expect("a sync begins").unwrap()
    }

    fn finish_sync(&self) {
        self.finish.send(()).unwrap();
    }

    /// Runs `operation` and returns the syncs it waited for.
    async fn syncs_of(&mut self, operation: impl Future<Output = io::Result<()>>) -> Vec<Written> {
        let mut operation = pin!(operation);
        let mut syncs = Vec::new();
        loop {
            tokio::select! {
                biased;
                result = &mut operation => break result.unwrap(),
                sync = self.next_sync() => syncs.push(sync),
            }
            self.finish_sync();
        }
        syncs
    }
}

/// The fields are dropped in this order, so that closing the log does not wait for the disk.
struct SlowLog {
    disk: Disk,
    log: LogStore,
    /// The log's state when [`Self::open`] returned.
    before: Written,
    _directory: TempDir,
}

impl SlowLog {
    /// Opens a log with a vote for term 2 and entries 0 to 5 of that term, all durable.
    async fn open() -> Self {
        let directory = TempDir::new().unwrap();
        let (begin, begun) = unbounded_channel();
        let (finish, finished) = mpsc::channel();
        let sync = move |db: &Database| {
            // Both calls fail once the test has ended.
            let _ = begin.send(Written::to(db));
            let _ = finished.recv();
            db.sync()
        };
        let mut log =
            LogStore::open_with_sync(&directory.path().join("raft"), |fault| panic!("{fault}"), sync).unwrap();
        let mut disk = Disk { begun, finish };
        disk.syncs_of(log.save_vote(&vote(2))).await;
        disk.syncs_of(async { append(&mut log, 0..=5).await.await.unwrap() }).await;
        let before = Written::to(&log.db);
        assert_eq!(before.mark, mark(2, 5));
        Self { disk, log, before, _directory: directory }
    }
}

fn vote(term: u64) -> Vote {
    Vote::new(term, RaftId::initial(1))
}

/// The sync mark of a log whose last entry is from term 2.
fn mark(term: u64, index: u64) -> SyncMark {
    SyncMark { term, last: Some(log_id(2, index)) }
}

/// Appends entries of term 2 and returns a receiver for their acknowledgement.
async fn append(log: &mut LogStore, indexes: std::ops::RangeInclusive<u64>) -> oneshot::Receiver<io::Result<()>> {
    let (sender, receiver) = TypeConfig::oneshot();
    log.append(indexes.map(|index| blank(2, index)), IOFlushed::signal(sender)).await.unwrap();
    receiver
}

/// A mark that is ahead of the log would make an intact log look corrupt after a power failure.
#[tokio::test]
async fn the_mark_never_covers_what_is_written_while_a_sync_runs() {
    let SlowLog { disk, log, .. } = &mut SlowLog::open().await;
    let mut first = append(log, 6..=6).await;
    assert_eq!(disk.next_sync().await.mark, mark(2, 5), "the mark is written after the sync");
    let mut second = append(log, 7..=7).await;
    let mut voter = log.clone();
    let vote = vote(3);
    let mut voting = pin!(voter.save_vote(&vote));
    assert!(futures::poll!(voting.as_mut()).is_pending());
    assert!(futures::poll!(&mut first).is_pending());

    disk.finish_sync();
    assert_eq!(disk.next_sync().await.mark, mark(2, 6));
    first.await.unwrap().unwrap();
    assert!(futures::poll!(&mut second).is_pending() && futures::poll!(voting.as_mut()).is_pending());

    disk.finish_sync();
    voting.await.unwrap();
    second.await.unwrap().unwrap();
    assert_eq!(Written::to(&log.db).mark, mark(3, 7));
}

/// Otherwise the loss of an acknowledged entry could go unnoticed after a crash.
#[tokio::test]
async fn the_mark_is_written_before_an_entry_is_acknowledged() {
    let SlowLog { disk, log, .. } = &mut SlowLog::open().await;
    // While this sync runs, the entry and the check below are queued for the same later one.
    log.flusher.submit(Box::new(drop));
    disk.next_sync().await;
    let _acknowledged = append(log, 6..=6).await;
    let (sender, seen) = oneshot::channel();
    let path = log.db.path().to_owned();
    log.flusher.submit(Box::new(move |_| sender.send(SyncMark::read(&path).unwrap()).unwrap()));
    disk.finish_sync();
    disk.finish_sync();
    assert_eq!(seen.await.unwrap(), Some(mark(2, 6)));
}

#[tokio::test]
async fn a_vote_and_an_owner_are_written_and_then_synced_before_the_call_returns() {
    let SlowLog { disk, log, before, .. } = &mut SlowLog::open().await;
    assert_eq!(disk.syncs_of(log.save_vote(&vote(3))).await, [Written { term: 3, ..before.clone() }]);
    let owner = LogOwner { cluster_id: "c".parse().unwrap(), id: RaftId::initial(1) };
    let claimed = Written { term: 3, has_owner: true, mark: mark(3, 5), ..before.clone() };
    assert_eq!(disk.syncs_of(log.claim(&owner)).await, [claimed]);
}

#[tokio::test]
async fn a_truncation_lowers_the_mark_first_and_is_synced_before_it_returns() {
    let SlowLog { disk, log, before, .. } = &mut SlowLog::open().await;
    let truncated = Written { entries: vec![0, 1, 2], mark: mark(2, 2), ..before.clone() };
    assert_eq!(disk.syncs_of(log.truncate_after(Some(log_id(2, 2)))).await, [before.clone(), truncated]);
}

#[tokio::test]
async fn a_snapshot_that_replaces_entries_of_a_later_term_lowers_the_mark_first() {
    let SlowLog { disk, log, before, .. } = &mut SlowLog::open().await;
    let snapshot = log_id(1, 9);
    assert_eq!(disk.syncs_of(log.purge(snapshot)).await, std::slice::from_ref(before));
    let lowered = SyncMark { term: 2, last: None };
    let purged = Written { entries: Vec::new(), purged: Some(snapshot), mark: lowered, ..before.clone() };
    assert_eq!(disk.next_sync().await, purged);
}

#[tokio::test]
async fn the_files_of_purged_entries_are_deleted_only_after_the_purge_is_synced() {
    let SlowLog { disk, log, .. } = &mut SlowLog::open().await;
    log.db.compact();
    let bytes = log.file_bytes().unwrap();
    log.purge(log_id(2, 5)).await.unwrap();
    assert_eq!(disk.next_sync().await.purged, Some(log_id(2, 5)));
    assert!(bytes > 0 && log.file_bytes().unwrap() == bytes);
    disk.finish_sync();
    disk.syncs_of(log.flushed()).await;
    assert_eq!(log.file_bytes().unwrap(), 0);
}

/// A log starting with an entry from a later term than its vote could elect a leader whose log ids go backwards.
#[tokio::test]
async fn a_log_that_meets_a_newer_state_syncs_the_vote_then_the_truncation_then_the_purge() {
    let SlowLog { disk, log, before, .. } = &mut SlowLog::open().await;
    let last = log_id(3, 4);
    let syncs = disk.syncs_of(log.continue_after(last, RaftId::initial(1))).await;
    let voted = Written { term: 3, ..before.clone() };
    let lowering = Written { mark: mark(3, 5), ..voted.clone() };
    let truncated = Written { entries: vec![0, 1, 2, 3], mark: mark(3, 3), ..voted.clone() };
    let purged = Written { entries: Vec::new(), purged: Some(last), ..truncated.clone() };
    // Deleting the purged files may trigger a separate sync.
    assert_eq!(syncs[..syncs.len().min(4)], [voted, lowering, truncated, purged]);
}
