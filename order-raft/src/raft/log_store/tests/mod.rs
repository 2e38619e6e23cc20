//! Log store tests against a real database.

mod damage;
mod memory;
mod power;
mod write_order;

use std::sync::atomic::{AtomicUsize, Ordering};

use openraft::{
    RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
    type_config::TypeConfigExt,
};
use tempfile::TempDir;

use super::{
    test_entries::{blank, indexes, log_id, normal},
    *,
};
use crate::raft::types::TypeConfig;

fn path(directory: &TempDir) -> std::path::PathBuf {
    directory.path().join("raft")
}

fn open(directory: &TempDir) -> LogStore {
    LogStore::open(&path(directory), |message| panic!("fatal: {message}")).unwrap()
}

async fn append(log: &mut LogStore, entries: impl IntoIterator<Item = Entry, IntoIter: Send> + Send) {
    let (sender, receiver) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(sender)).await.unwrap();
    receiver.await.unwrap().unwrap();
}

async fn all(log: &mut LogStore) -> Vec<Entry> {
    log.try_get_log_entries(..).await.unwrap()
}

#[tokio::test]
async fn the_log_survives_a_restart() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| normal(1, index, 100))).await;
    let vote = Vote::new(3, RaftId::initial(2));
    log.save_vote(&vote).await.unwrap();
    log.save_committed(Some(log_id(1, 7))).await.unwrap();
    let written = all(&mut log).await;
    let bounds = log.bounds();
    log.close().await.unwrap();

    let mut log = open(&directory);
    assert_eq!(all(&mut log).await, written);
    assert_eq!(log.try_get_log_entries((Bound::Excluded(2), Bound::Included(4))).await.unwrap(), written[3..=4]);
    assert_eq!(log.bounds(), bounds);
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 7)));
}

#[tokio::test]
async fn a_purge_deletes_a_file_only_if_all_its_entries_are_purged() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| normal(1, index, 100))).await;
    log.db.compact();

    log.purge(log_id(1, 8)).await.unwrap();
    log.flushed().await.unwrap();
    assert!(log.db.entry(9).unwrap().is_some(), "the last entry of the file is lost");

    log.purge(log_id(1, 9)).await.unwrap();
    log.flushed().await.unwrap();
    assert_eq!(log.file_bytes().unwrap(), 0);
}

#[tokio::test]
async fn the_committed_log_id_is_written_with_the_next_entries() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, [blank(1, 0)]).await;
    log.save_committed(Some(log_id(1, 0))).await.unwrap();
    let stored = |log: &LogStore| log.db.meta_record::<Option<LogId>>(COMMITTED).unwrap().flatten();
    assert_eq!((stored(&log), log.read_committed().await.unwrap()), (None, Some(log_id(1, 0))));
    append(&mut log, [blank(1, 1)]).await;
    assert_eq!(stored(&log), Some(log_id(1, 0)));
}

#[tokio::test]
async fn truncated_entries_stay_removed_and_can_be_replaced() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| blank(1, index))).await;
    log.truncate_after(Some(log_id(1, 5))).await.unwrap();
    append(&mut log, [blank(2, 6)]).await;
    drop(log);

    let mut log = open(&directory);
    assert_eq!(indexes(&all(&mut log).await), [0, 1, 2, 3, 4, 5, 6]);
    assert_eq!(log.bounds().last, Some(log_id(2, 6)));
    log.truncate_after(None).await.unwrap();
    assert_eq!(all(&mut log).await, []);
    assert_eq!(log.bounds(), LogBounds::default());
}

#[tokio::test]
async fn purged_entries_stay_removed() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| blank(1, index))).await;
    log.purge(log_id(1, 5)).await.unwrap();
    assert_eq!(indexes(&all(&mut log).await), [6, 7, 8, 9]);
    drop(log);

    let mut log = open(&directory);
    assert_eq!(indexes(&all(&mut log).await), [6, 7, 8, 9]);
    let expected = LogBounds { first: Some(6), last: Some(log_id(1, 9)), purged: Some(log_id(1, 5)) };
    assert_eq!(log.bounds(), expected);
}

#[tokio::test]
async fn after_a_purge_past_the_end_the_log_continues_there() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| blank(1, index))).await;
    log.purge(log_id(2, 20)).await.unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(log_id(2, 20)));
    log.flushed().await.unwrap();
    assert_eq!(salvaged::synced_end(&path(&directory)), Some(log_id(2, 20)));
    append(&mut log, [blank(2, 21)]).await;
    drop(log);

    let mut log = open(&directory);
    assert_eq!(indexes(&all(&mut log).await), [21]);
    assert_eq!(log.bounds().purged, Some(log_id(2, 20)));
}

#[tokio::test]
async fn a_repeated_older_purge_changes_nothing() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| blank(1, index))).await;
    log.purge(log_id(1, 5)).await.unwrap();
    let bounds = log.bounds();
    log.purge(log_id(1, 3)).await.unwrap();
    assert_eq!(log.bounds(), bounds);
}

#[tokio::test]
async fn reads_stop_at_the_byte_limit_in_memory_and_on_disk() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| normal(1, index, 300_000))).await;
    append(&mut log, [normal(1, 10, 2 * MESSAGE_ENTRIES_BYTES_MAX)]).await;
    for _ in ["from memory", "from disk"] {
        assert_eq!(indexes(&log.limited_get_log_entries(0, 11).await.unwrap()), [0, 1, 2]);
        assert_eq!(indexes(&log.limited_get_log_entries(8, 10).await.unwrap()), [8, 9]);
        assert_eq!(indexes(&log.limited_get_log_entries(10, 11).await.unwrap()), [10]);
        assert_eq!(all(&mut log).await.len(), 11);
        drop(log);
        log = open(&directory);
    }
}

#[tokio::test]
async fn pages_and_scrubs_continue_where_the_byte_limit_has_cut_them() {
    let directory = TempDir::new().unwrap();
    // Three of these fit into one step.
    let entries = Vec::from_iter((0..11).map(|index| normal(1, index, MESSAGE_ENTRIES_BYTES_MAX / 4)));
    append(&mut open(&directory), entries[..5].to_vec()).await;
    // Only entries 5 and later are cached.
    let mut log = open(&directory);
    append(&mut log, entries[5..].to_vec()).await;
    let pages = [None, Some(2), Some(5), Some(8), Some(10)].map(|after| indexes(&log.entries(after, 100).unwrap()));
    assert_eq!(pages, [vec![0, 1, 2], vec![3, 4, 5], vec![6, 7, 8], vec![9, 10], vec![]]);
    let steps = std::iter::successors(Some(0), |start| log.scrub(*start).unwrap());
    assert_eq!(Vec::from_iter(steps.take(9)), [0, 3, 6, 9, 11]);
}

#[tokio::test]
async fn entries_are_listed_from_the_first_unpurged_one() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| blank(1, index))).await;
    assert_eq!(indexes(&log.entries(Some(3), 2).unwrap()), [4, 5]);
    log.purge(log_id(1, 5)).await.unwrap();
    assert_eq!(indexes(&log.entries(None, 2).unwrap()), [6, 7]);
    assert_eq!(log.entries(Some(9), 2).unwrap(), []);
}

#[tokio::test]
async fn an_entry_that_would_leave_a_gap_is_rejected() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..3).map(|index| blank(1, index))).await;
    let error = log.append([blank(1, 4)], IOFlushed::noop()).await.unwrap_err();
    assert!(error.to_string().contains("entry 3 must be appended next, not entry 4"), "{error}");
    let error = log.append([blank(1, 3), blank(1, 3)], IOFlushed::noop()).await.unwrap_err();
    assert!(error.to_string().contains("entry 4 must be appended next, not entry 3"), "{error}");
    assert_eq!(indexes(&all(&mut log).await), [0, 1, 2]);
}

#[tokio::test]
async fn the_error_for_a_missing_entry_names_the_log_and_the_index() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| blank(1, index))).await;
    drop(log);
    remove_entry(&directory, 4);
    let (mut log, fatal) = open_collecting_errors(&directory);
    assert_eq!(indexes(&log.try_get_log_entries(5..8).await.unwrap()), [5, 6, 7]);
    let error = log.try_get_log_entries(2..8).await.unwrap_err().to_string();
    assert!(error.contains("entry 4 is missing"), "{error}");
    assert!(error.contains(path(&directory).to_str().unwrap()), "{error}");
    assert_eq!(*fatal.lock(), [Fault::corrupt(error)]);
}

/// Opens a log and collects its fatal errors.
fn open_collecting_errors(directory: &TempDir) -> (LogStore, Arc<Mutex<Vec<Fault>>>) {
    let fatal = Arc::new(Mutex::new(Vec::new()));
    let errors = Arc::clone(&fatal);
    let log = LogStore::open(&path(directory), move |message| errors.lock().push(message)).unwrap();
    (log, fatal)
}

#[tokio::test]
async fn reading_a_corrupt_file_is_fatal_and_the_error_says_what_to_do() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..200).map(|index| normal(1, index, 1_000))).await;
    drop(log);
    // Reopening the log moves the entries from the write-ahead log to an SST file.
    drop(open(&directory));
    let file = largest_sst(&path(&directory));
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let (mut log, fatal) = open_collecting_errors(&directory);
    let error = log.try_get_log_entries(0..200).await.unwrap_err().to_string();
    assert!(error.contains("Corruption") && fatal.lock()[0].is_untrusted(), "{error}");
    assert!(error.starts_with(&format!("cannot read the Raft log in {}: ", path(&directory).display())), "{error}");
    assert_eq!(fatal.lock().len(), 1);
    assert_eq!(log.append([blank(1, 200)], IOFlushed::noop()).await.unwrap_err().to_string(), error);
}

#[tokio::test]
async fn a_read_of_old_entries_is_watched() {
    let directory = TempDir::new().unwrap();
    let waits = Arc::new(std::sync::OnceLock::<Arc<DiskWaits>>::new());
    let (watched, is_watched) = std::sync::mpsc::channel();
    let of_log = Arc::clone(&waits);
    // This runs in the middle of the read.
    let on_fatal = move |_| watched.send(!of_log.get().unwrap().longest().is_zero()).unwrap();
    let mut log = LogStore::open(&path(&directory), on_fatal).unwrap();
    waits.set(Arc::clone(&log.waits)).unwrap();
    append(&mut log, [blank(1, 0)]).await;
    log.corrupt(0);
    log.entries(None, 1).unwrap_err();
    assert_eq!(is_watched.try_recv(), Ok(true));
}

fn largest_sst(directory: &Path) -> std::path::PathBuf {
    let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let tables = files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap()
}

#[tokio::test]
async fn a_log_without_its_first_entry_does_not_open() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..10).map(|index| blank(1, index))).await;
    drop(log);
    remove_entry(&directory, 0);
    let error = LogStore::open(&path(&directory), |_| {}).unwrap_err().to_string();
    assert!(error.contains("it starts at entry 1 instead of 0"), "{error}");
}

fn remove_entry(directory: &TempDir, index: u64) {
    let db = database::Database::open(&path(directory)).unwrap();
    let mut changes = database::LogBatch::default();
    db.delete_entries(&mut changes, index, index + 1);
    db.write(changes).unwrap();
    db.sync().unwrap();
}

#[tokio::test]
async fn a_failed_write_is_fatal_and_adds_no_entry() {
    let directory = TempDir::new().unwrap();
    let (mut log, errors) = open_collecting_errors(&directory);
    append(&mut log, [blank(1, 0)]).await;
    // RocksDB refuses all writes once it has failed to create a table file, which gets one of these names.
    for number in 1..100 {
        std::fs::create_dir(path(&directory).join(format!("{number:06}.sst"))).ok();
    }
    log.db.save_memory().unwrap_err();
    let fault = Fault::from(log.append([blank(1, 1)], IOFlushed::noop()).await.unwrap_err());
    let what = format!("cannot write the Raft log in {}: ", path(&directory).display());
    assert!(fault.kind == crate::raft::fault::FaultKind::Io && fault.message.starts_with(&what), "{fault}");
    assert_eq!((errors.lock().clone(), log.bounds().last), (vec![fault], Some(log_id(1, 0))));
}

#[tokio::test]
async fn nothing_is_acknowledged_after_a_failed_sync() {
    let directory = TempDir::new().unwrap();
    let calls = Arc::new(AtomicUsize::new(0));
    let message = Arc::new(Mutex::new(String::new()));
    let call_count = Arc::clone(&calls);
    let fatal = Arc::clone(&message);
    let on_fatal = move |fault: Fault| {
        call_count.fetch_add(1, Ordering::SeqCst);
        *fatal.lock() = fault.message;
    };
    let failing = || Err(io::Error::other("no space left on device").into());
    let mut log = LogStore::open_with_sync(&path(&directory), on_fatal, move |_| failing()).unwrap();

    let (sender, receiver) = TypeConfig::oneshot();
    log.append([blank(1, 0)], IOFlushed::signal(sender)).await.unwrap();
    for result in [
        receiver.await.unwrap(),
        log.save_vote(&Vote::new(1, RaftId::initial(1))).await,
        log.append([blank(1, 1)], IOFlushed::noop()).await,
        log.save_committed(None).await,
    ] {
        let error = result.unwrap_err().to_string();
        let expected = format!("cannot sync the Raft log in {}: no space left on device", path(&directory).display());
        assert!(error.contains(&expected), "{error}");
    }
    assert_eq!(SyncMark::read(&path(&directory)).unwrap(), Some(SyncMark::default()));
    assert_eq!(calls.load(Ordering::SeqCst), 1);
    assert!(message.lock().contains("no space left on device"));
}

fn write_ahead_log(directory: &TempDir) -> std::path::PathBuf {
    padding::write_ahead_files(&path(directory)).unwrap().pop().unwrap().1
}

/// The content of a write-ahead file, without its padding.
fn records_in(file: &Path) -> Vec<u8> {
    let mut bytes = std::fs::read(file).unwrap();
    bytes.truncate(bytes.iter().rposition(|byte| *byte != padding::PADDING).map_or(0, |last| last + 1));
    bytes
}

#[tokio::test]
async fn corruption_at_any_synced_byte_is_detected_and_leaves_the_file_as_it_is() {
    for ends_with_vote in [false, true] {
        let directory = TempDir::new().unwrap();
        let mut log = open(&directory);
        append(&mut log, [blank(1, 0)]).await;
        append(&mut log, [blank(1, 1)]).await;
        if ends_with_vote {
            log.save_vote(&Vote::new(2, RaftId::initial(2))).await.unwrap();
        }
        let file = write_ahead_log(&directory);
        let intact = records_in(&file);
        drop(log);
        for position in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[position] ^= 0x10;
            let padded = |bytes: &[u8]| [bytes, &[padding::PADDING; 100]].concat();
            for bytes in [&flipped, &intact[..position], &padded(&flipped), &padded(&intact[..position])] {
                std::fs::write(&file, bytes).unwrap();
                let error = LogStore::open(&path(&directory), |_| {}).unwrap_err();
                let Fault { kind, message, .. } = Fault::within(&error).unwrap();
                let reasons = ["was synced", "Corruption", "has a record of an invalid type"];
                let has_reason = reasons.iter().any(|reason| message.contains(reason));
                assert!(kind == crate::raft::fault::FaultKind::Corrupt && has_reason, "byte {position}: {error}");
                assert_eq!(std::fs::read(&file).unwrap(), bytes);
            }
        }
    }
}

#[tokio::test]
async fn a_power_failure_may_leave_anything_after_the_last_sync() {
    let tears: [fn(&mut Vec<u8>, usize); 4] = [
        |bytes, synced| bytes.truncate(synced + 20),
        |bytes, synced| bytes[synced..].fill(0),
        |bytes, synced| bytes[synced + 512..synced + 1_024].fill(0),
        |bytes, synced| bytes[synced..].fill(0x5a),
    ];
    for tear in tears {
        let directory = TempDir::new().unwrap();
        let mut log = open(&directory);
        append(&mut log, [blank(1, 0)]).await;
        let file = write_ahead_log(&directory);
        let mark = directory.path().join(SYNC_MARK_FILE);
        let synced = records_in(&file).len();
        let old_mark = std::fs::read(&mark).unwrap();
        append(&mut log, [normal(1, 1, 40_000)]).await;
        append(&mut log, [blank(1, 2)]).await;
        drop(log);
        let mut bytes = records_in(&file);
        tear(&mut bytes, synced);
        std::fs::write(file, bytes).unwrap();
        std::fs::write(mark, old_mark).unwrap();
        assert_eq!(indexes(&all(&mut open(&directory)).await), [0]);
    }
}

#[tokio::test]
async fn the_sync_mark_fits_the_log_before_and_after_entries_are_removed() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, [blank(1, 0), blank(5, 1), blank(5, 2)]).await;
    log.lower_mark(Some(log_id(5, 9))).await.unwrap();
    check_complete(&log.db).unwrap();
    log.truncate_after(Some(log_id(5, 1))).await.unwrap();
    check_complete(&log.db).unwrap();
    log.purge(log_id(3, 7)).await.unwrap();
    check_complete(&log.db).unwrap();
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn a_write_ahead_file_or_a_sync_mark_that_cannot_be_read_is_corruption() {
    for file in [write_ahead_log, |directory: &TempDir| directory.path().join(SYNC_MARK_FILE)] {
        let directory = TempDir::new().unwrap();
        append(&mut open(&directory), [blank(1, 0)]).await;
        crate::raft::fault::tests::make_unreadable(&file(&directory));
        let fault = Fault::within(&LogStore::open(&path(&directory), |_| {}).unwrap_err()).unwrap();
        assert!(fault.is_untrusted() && fault.message.contains("Input/output error"), "{fault}");
    }
}

#[test]
fn only_a_log_that_never_had_a_sync_mark_opens_without_one() {
    let directory = TempDir::new().unwrap();
    drop(database::Database::open(&path(&directory)).unwrap());
    drop(open(&directory));
    std::fs::remove_file(directory.path().join(SYNC_MARK_FILE)).unwrap();
    let refusal = || Fault::within(&LogStore::open(&path(&directory), |_| {}).unwrap_err());
    let expected = Some(corrupt(&path(&directory), "its 'synced' file is missing").into());
    // With its first record corrupt as well, the log would look new.
    let file = write_ahead_log(&directory);
    let intact = records_in(&file);
    std::fs::write(&file, &intact[1..]).unwrap();
    assert_eq!((refusal(), records_in(&file)), (expected.clone(), intact[1..].to_vec()));
    // This moves the records to table files.
    std::fs::write(&file, intact).unwrap();
    drop(database::Database::open(&path(&directory)).unwrap());
    assert_eq!(refusal(), expected);
}

impl LogStore {
    /// Makes the stored entry with this index unreadable.
    pub(crate) fn corrupt(&self, index: u64) {
        self.db.put_raw(index, &bazaar_shop::codec::encode(&crate::raft::formats::Plain(blank(1, index + 1))));
    }
}
