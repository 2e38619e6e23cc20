//! Damaged logs: what is noticed, what is kept, and what can still be read.

use std::{fs, sync::atomic::AtomicBool};

use super::{salvaged::SalvagedLog, *};
use crate::node::tests::wait_until;

#[tokio::test]
async fn a_log_whose_files_are_deleted_stops_the_replica_without_another_write() {
    let directory = TempDir::new().unwrap();
    let (_log, fatal) = open_collecting_errors(&directory);
    fs::remove_file(path(&directory).join("CURRENT")).unwrap();
    wait_until("the log fails", || !fatal.lock().is_empty()).await;
    let expected = corrupt(&path(&directory), "its files were deleted while it was in use");
    assert_eq!(*fatal.lock(), [Fault::from(expected)]);
}

#[tokio::test]
async fn a_purge_that_cannot_be_synced_deletes_no_file() {
    let directory = TempDir::new().unwrap();
    let has_failed = Arc::new(AtomicBool::new(false));
    let fails = Arc::clone(&has_failed);
    let sync = move |db: &Database| if fails.load(Ordering::SeqCst) { Err(Fault::corrupt("a bit")) } else { db.sync() };
    let mut log = LogStore::open_with_sync(&path(&directory), |_| {}, sync).unwrap();
    append(&mut log, [blank(1, 0)]).await;
    log.db.compact();
    has_failed.store(true, Ordering::SeqCst);
    log.purge(log_id(1, 0)).await.unwrap();
    assert!(log.flushed().await.unwrap_err().to_string().ends_with("a bit"));
    assert_ne!(log.file_bytes().unwrap(), 0);
}

#[tokio::test]
async fn a_stopped_log_is_complete_until_it_loses_a_synced_entry() {
    let directory = TempDir::new().unwrap();
    assert!(!LogStore::is_complete(&path(&directory)));
    append(&mut open(&directory), [blank(1, 0), blank(1, 1)]).await;
    assert!(LogStore::is_complete(&path(&directory)));
    remove_entry(&directory, 1);
    assert!(!LogStore::is_complete(&path(&directory)));
}

/// Otherwise their loss would go unnoticed.
#[tokio::test]
async fn the_sync_mark_covers_the_entries_from_before_a_restart_and_the_term_of_a_leader() {
    let directory = TempDir::new().unwrap();
    append(&mut open(&directory), [blank(1, 0)]).await;
    let mut log = open(&directory);
    log.save_vote(&Vote::new_committed(3, RaftId::initial(2))).await.unwrap();
    assert_eq!(SyncMark::read(&path(&directory)).unwrap(), Some(SyncMark { term: 3, last: Some(log_id(1, 0)) }));
}

#[tokio::test]
async fn a_crash_at_any_byte_of_a_purge_leaves_a_complete_log() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..3).map(|index| blank(1, index))).await;
    let file = write_ahead_log(&directory);
    let synced = records_in(&file).len();
    log.purge(log_id(1, 1)).await.unwrap();
    log.close().await.unwrap();
    let records = records_in(&file);
    assert!(records.len() > synced);
    for end in synced..=records.len() {
        fs::write(&file, &records[..end]).unwrap();
        assert!(LogStore::is_complete(&path(&directory)), "after {} bytes", end - synced);
    }
}

#[tokio::test]
async fn a_log_that_has_purged_all_its_entries_still_ends_with_the_last_one() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, [blank(1, 0)]).await;
    let salvaged = SalvagedLog::open(&path(&directory)).unwrap();
    assert_eq!(salvaged.end, Some(log_id(1, 0)));
    log.save_vote(&Vote::new(3, RaftId::initial(2))).await.unwrap();
    log.purge(log_id(1, 4)).await.unwrap();
    log.flushed().await.unwrap();
    assert_eq!(log.bounds().next(), Some(5));
    assert_eq!(check_complete(&log.db).unwrap(), SyncMark { term: 3, last: Some(log_id(1, 4)) });
}

#[tokio::test]
async fn a_salvaged_log_has_its_readable_entries_and_none_that_it_has_purged() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..6).map(|index| blank(1, index))).await;
    // Only the record says that these entries are purged.
    log.put_meta(PURGED, &log_id(1, 1)).unwrap();
    [3, 5].into_iter().for_each(|index| log.corrupt(index));
    log.flushed().await.unwrap();
    let salvaged = SalvagedLog::open(&path(&directory)).unwrap();
    assert_eq!(salvaged.end, Some(log_id(1, 4)));
    assert_eq!([0, 1, 2, 6].map(|index| salvaged.entry(index).unwrap()), [None, None, Some(blank(1, 2)), None]);
    let ids = [log_id(1, 0), log_id(1, 1), log_id(1, 2), log_id(2, 2), log_id(1, 3)];
    assert_eq!(ids.map(|id| salvaged.has(id)), [false, true, true, false, false]);
    assert!(salvaged.error.unwrap().to_string().ends_with("entry 6 is stored under index 5"));

    log.put_meta(OWNER, &()).unwrap();
    log.flushed().await.unwrap();
    let salvaged = SalvagedLog::open(&path(&directory)).unwrap();
    assert_eq!(salvaged.end, Some(log_id(1, 4)));
    assert!(salvaged.error.unwrap().to_string().starts_with("cannot read the record 'owner'"));
}

#[test]
fn write_ahead_files_are_listed_by_number_and_any_of_them_may_have_records() {
    let directory = TempDir::new().unwrap();
    for name in ["000012.log", "1000000.log", "000004.log", "999999.log", "000007.log", "000013.sst", "other.log"] {
        fs::write(directory.path().join(name), "").unwrap();
    }
    let files = padding::write_ahead_files(directory.path()).unwrap();
    assert_eq!(Vec::from_iter(files.iter().map(|(number, _)| *number)), [4, 7, 12, 999_999, 1_000_000]);
    assert!(!padding::has_records(directory.path()).unwrap());
    fs::write(&files[1].1, "a").unwrap();
    assert!(padding::has_records(directory.path()).unwrap());
    assert_eq!(padding::has_records(&files[1].1).unwrap_err().kind(), io::ErrorKind::NotADirectory);
}

#[test]
fn a_seal_changes_only_a_header_of_zeros_in_whichever_block_it_is() {
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("000004.log");
    let block = vec![padding::PADDING; 32 * 1024];
    // The length and the type of a record.
    for (header, sealed) in [([0, 0, 0], [0xff, 0xff, 0]), ([0, 0, 1], [0, 0, 1]), ([1, 0, 0], [1, 0, 0])] {
        let content = |header: [u8; 3]| [&block[..], &[0; 4], &header].concat();
        fs::write(&file, content(header)).unwrap();
        padding::seal(directory.path()).unwrap();
        assert!(fs::read(&file).unwrap() == content(sealed), "{header:?}");
    }
}

#[test]
fn a_log_that_cannot_be_listed_or_opened_is_named_in_the_error() {
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("CURRENT");
    fs::write(&file, "nonsense").unwrap();
    let broken = path(&directory);
    fs::create_dir(&broken).unwrap();
    fs::copy(&file, broken.join("CURRENT")).unwrap();
    for log in [file, broken] {
        let error = LogStore::open(&log, |_| {}).unwrap_err().to_string();
        assert!(error.starts_with(&format!("cannot open the Raft log in {}: ", log.display())), "{error}");
    }
}
