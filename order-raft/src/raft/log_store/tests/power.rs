//! Power failures: the real RocksDB opens logs in which any subset of the unsynced blocks has reached the disk.
//!
//! A test copies the directory of a log, continues to write, and then mixes the old and the new content of the
//! write-ahead files. The log must come back exactly as it was after the last write that is complete, together with all
//! before it. That rules out gaps, and the return of an old vote or of truncated entries.

use std::{fs, path::PathBuf};

use super::*;
use crate::{
    node::tests::wait_until,
    raft::log_store::padding::{AHEAD_BYTES, PADDING, pad, seal, write_ahead_files},
};

/// The unit that reaches the disk or does not. It is larger than a real block, so that all subsets can be tried.
const UNIT_BYTES: usize = 16 * 1024;
/// How many units the unsynced writes fill in the older file and in the newer one. RocksDB's blocks have two units.
const UNITS: [usize; 2] = [4, 2];
const RECORD_HEADER_BYTES: usize = 7;
/// The bytes of the older file that are synced.
const SYNCED_BYTES: usize = 2 * UNIT_BYTES;

/// All that a log must remember.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Content {
    entries: Vec<LogId>,
    vote: Option<Vote>,
    purged: Option<LogId>,
}

impl Content {
    fn of(db: &Database) -> Self {
        Self {
            entries: db.entries(0, u64::MAX).map(|found| found.unwrap().1.log_id).collect(),
            vote: db.meta_record(VOTE).unwrap(),
            purged: db.meta_record(PURGED).unwrap(),
        }
    }
}

/// What a unit holds if its write is lost.
#[derive(Debug, Clone, Copy)]
enum Lost {
    /// The write was an overwrite.
    Padding,
    /// The write extended the file, and the new size is durable.
    Zeros,
    /// The same, but the file ends after its last unit that has arrived.
    ZerosOrEnd,
}

/// The writes to a log, from which [`Self::cut_power`] builds what a disk may hold.
struct History {
    /// A copy of the data directory from before the unsynced writes.
    synced: TempDir,
    /// The names and the records of the write-ahead files.
    files: Vec<(PathBuf, Vec<u8>)>,
    /// The content after each write, with the index in `files` and the offset at which that write ends.
    writes: Vec<((usize, usize), Content)>,
}

impl History {
    /// Writes entries, a truncation, votes and a purge, and moves to the next file in between. Each entry ends `shift`
    /// bytes after the end of a unit. RocksDB can resume after a lost block only where a record starts, so 0 is the
    /// dangerous case.
    async fn record(shift: usize) -> Self {
        let directory = TempDir::new().unwrap();
        let mut log = open(&directory);
        log.save_vote(&Vote::new(1, RaftId::initial(1))).await.unwrap();
        append_until(&mut log, 1, UNIT_BYTES).await;
        append_until(&mut log, 1, SYNCED_BYTES).await;
        pad(&write_ahead_log(&directory), AHEAD_BYTES).unwrap();
        let mut history = Self { synced: copy(directory.path()), files: Vec::new(), writes: Vec::new() };
        history.note(&log);
        let end = |units| SYNCED_BYTES + units * UNIT_BYTES + shift;

        append_until(&mut log, 1, end(1)).await;
        history.note(&log);
        log.save_vote(&Vote::new(2, RaftId::initial(2))).await.unwrap();
        history.note(&log);
        log.truncate_after(Some(log_id(1, 1))).await.unwrap();
        history.note(&log);
        for units in [2, 3, 4] {
            append_until(&mut log, 2, end(units) - if units == UNITS[0] { shift + 100 } else { 0 }).await;
            history.note(&log);
        }

        // RocksDB deletes the older file once its content is in table files. A power failure can come before that.
        let kept = directory.path().join("kept");
        fs::hard_link(write_ahead_log(&directory), &kept).unwrap();
        log.db.save_memory().unwrap();
        history.files[0].1 = records_in(&kept);
        history.writes.push(((0, history.files[0].1.len()), Content::of(&log.db)));

        log.save_vote(&Vote::new(3, RaftId::initial(3))).await.unwrap();
        history.note(&log);
        append_until(&mut log, 3, UNIT_BYTES + shift).await;
        history.note(&log);
        log.purge(log_id(1, 0)).await.unwrap();
        log.flushed().await.unwrap();
        history.note(&log);
        append_until(&mut log, 3, UNITS[1] * UNIT_BYTES).await;
        history.note(&log);
        history
    }

    /// Records the write that `log` has just finished.
    fn note(&mut self, log: &LogStore) {
        let (_, file) = write_ahead_files(log.db.path()).unwrap().pop().unwrap();
        let name = PathBuf::from(file.file_name().unwrap());
        let records = records_in(&file);
        self.files.pop_if(|(last, _)| *last == name);
        self.writes.push(((self.files.len(), records.len()), Content::of(&log.db)));
        self.files.push((name, records));
    }

    /// Builds the data directory after a power failure, and returns it with the content that its log must have. Bit N of
    /// `arrived` says whether the unsynced unit N has reached the disk.
    fn cut_power(&self, arrived: u32, lost: Lost) -> (TempDir, &Content) {
        let directory = copy(self.synced.path());
        let mut units = 0..;
        // Where the first byte is that differs from what was written.
        let mut first_loss = (self.files.len(), 0);
        for (number, (name, records)) in self.files.iter().enumerate() {
            let mut bytes = records.clone();
            let synced = if number == 0 { SYNCED_BYTES } else { 0 };
            let mut end = synced;
            for (start, unit) in (synced..bytes.len()).step_by(UNIT_BYTES).zip(&mut units) {
                let range = start..(start + UNIT_BYTES).min(bytes.len());
                if arrived & (1 << unit) != 0 {
                    end = range.end;
                } else {
                    bytes[range].fill(if matches!(lost, Lost::Padding) { PADDING } else { 0 });
                    first_loss = first_loss.min((number, start));
                }
            }
            match lost {
                Lost::Padding => bytes.extend_from_slice(&[PADDING; AHEAD_BYTES]),
                Lost::Zeros => {}
                Lost::ZerosOrEnd => bytes.truncate(end),
            }
            fs::write(path(&directory).join(name), bytes).unwrap();
        }
        (directory, &self.writes.iter().rfind(|(end, _)| *end <= first_loss).unwrap().1)
    }
}

fn subsets() -> std::ops::Range<u32> {
    0..1 << UNITS.iter().sum::<usize>()
}

/// Appends an entry of this term whose record ends at the offset `end` of the write-ahead file, or a header's size later
/// if it crosses the end of one of RocksDB's blocks.
async fn append_until(log: &mut LogStore, term: u64, end: usize) {
    let (_, file) = write_ahead_files(log.db.path()).unwrap().pop().unwrap();
    let room = end - records_in(&file).len();
    let index = log.bounds().next().unwrap_or(0);
    let mut changes = LogBatch::default();
    log.db.put_entry(&mut changes, &normal(term, index, room / 2));
    let overhead = RECORD_HEADER_BYTES + changes.bytes() - room / 2;
    append(log, [normal(term, index, room - overhead)]).await;
}

/// Copies the log and the sync mark of a data directory.
fn copy(data: &Path) -> TempDir {
    let copy = TempDir::new().unwrap();
    fs::copy(data.join(SYNC_MARK_FILE), copy.path().join(SYNC_MARK_FILE)).unwrap();
    fs::create_dir(path(&copy)).unwrap();
    for file in fs::read_dir(data.join("raft")).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), path(&copy).join(file.file_name())).unwrap();
    }
    copy
}

async fn check_every_subset(lost: Lost) {
    for shift in [0, 1_000] {
        let history = History::record(shift).await;
        // If the last unit of each file has arrived, no file is shorter, and the case equals one with `Lost::Zeros`.
        let last_units = (1 << (UNITS[0] - 1)) | (1 << (UNITS[0] + UNITS[1] - 1));
        let is_repeated = |arrived: &u32| matches!(lost, Lost::ZerosOrEnd) && arrived & last_units == last_units;
        for arrived in subsets().filter(|arrived| !is_repeated(arrived)) {
            let (directory, expected) = history.cut_power(arrived, lost);
            let mut log = open(&directory);
            assert_eq!(Content::of(&log.db), *expected, "units {arrived:06b}, shifted by {shift}");
            if arrived.is_multiple_of(7) {
                // The power fails again during that start, when RocksDB has just created its next file.
                let (interrupted, _) = history.cut_power(arrived, lost);
                seal(&path(&interrupted)).unwrap();
                let next = write_ahead_log(&directory);
                fs::copy(&next, path(&interrupted).join(next.file_name().unwrap())).unwrap();
                assert_eq!(Content::of(&open(&interrupted).db), *expected, "units {arrived:06b}, shifted by {shift}");
                // Nothing that was left behind comes back once the log has continued.
                append_until(&mut log, 4, UNIT_BYTES).await;
                let continued = Content::of(&log.db);
                drop(log);
                assert_eq!(Content::of(&open(&directory).db), continued, "units {arrived:06b}, shifted by {shift}");
            }
        }
    }
}

#[tokio::test]
async fn the_log_ends_at_the_first_lost_overwrite() {
    check_every_subset(Lost::Padding).await;
}

#[tokio::test]
async fn the_log_ends_at_the_first_lost_append_that_reads_as_zeros() {
    check_every_subset(Lost::Zeros).await;
}

#[tokio::test]
async fn the_log_ends_with_a_file_that_has_lost_its_last_appends() {
    check_every_subset(Lost::ZerosOrEnd).await;
}

#[tokio::test]
async fn a_seal_ends_each_of_several_files_with_padding() {
    let history = History::record(0).await;
    let (directory, _) = history.cut_power(subsets().end - 1, Lost::ZerosOrEnd);
    seal(&path(&directory)).unwrap();
    for (name, records) in &history.files {
        let sealed = fs::read(path(&directory).join(name)).unwrap();
        let padding = sealed.strip_prefix(&records[..]).expect("no record has changed");
        assert!(padding.len() >= RECORD_HEADER_BYTES && padding.iter().all(|byte| *byte == PADDING), "{name:?}");
    }
}

/// The control for the tests above. It also shows that reading a stopped log, which seals nothing, is exact as long as
/// the records have overwritten padding.
#[tokio::test]
async fn without_a_seal_only_lost_appends_leave_a_gap() {
    let history = History::record(0).await;
    let has_gap = |arrived, lost| {
        let (directory, expected) = history.cut_power(arrived, lost);
        Content::of(&Database::open_read_only(&path(&directory)).unwrap()) != *expected
    };
    assert!(has_gap(0b00_1101, Lost::Zeros), "RocksDB skips zeros up to its next block");
    assert!(has_gap(0b11_0001, Lost::ZerosOrEnd), "RocksDB continues after a file that is too short");
    assert!(!subsets().any(|arrived| has_gap(arrived, Lost::Padding)));
}

#[tokio::test]
async fn zeros_in_place_of_synced_records_are_corruption_even_if_later_records_are_intact() {
    let history = History::record(0).await;
    let (directory, _) = history.cut_power(subsets().end - 1, Lost::Padding);
    let file = path(&directory).join(&history.files[0].0);
    let mut bytes = fs::read(&file).unwrap();
    bytes[UNIT_BYTES..SYNCED_BYTES].fill(0);
    fs::write(&file, &bytes).unwrap();
    let fault = Fault::within(&LogStore::open(&path(&directory), |_| {}).unwrap_err()).unwrap();
    assert!(fault.is_untrusted() && fault.message.contains("was synced up to entry 1"), "{fault}");
    let sealed = fs::read(&file).unwrap();
    assert_eq!([&sealed[..UNIT_BYTES], &sealed[SYNCED_BYTES..]], [&bytes[..UNIT_BYTES], &bytes[SYNCED_BYTES..]]);
}

/// An fsync fails, the process restarts and reads the unsynced records from the page cache, and then the power fails.
#[tokio::test]
async fn what_a_start_finds_in_a_write_ahead_file_survives_the_loss_of_that_file() {
    let history = History::record(0).await;
    let (directory, content) = history.cut_power(subsets().end - 1, Lost::Padding);
    let log = open(&directory);
    assert_eq!(&Content::of(&log.db), content);
    let after_power_failure = copy(directory.path());
    for (name, _) in &history.files {
        let _ = fs::remove_file(path(&after_power_failure).join(name));
    }
    assert_eq!(&Content::of(&open(&after_power_failure).db), content);
}

/// The power fails right after RocksDB has filled a file and flushed its entries: the file still exists with its padding,
/// and no record of the next one has reached the disk.
#[tokio::test]
async fn a_full_file_that_still_has_its_padding_does_not_make_the_log_inconsistent() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    let full = write_ahead_log(&directory);
    let kept = directory.path().join("kept");
    fs::hard_link(&full, &kept).unwrap();
    let mut mark = Vec::new();
    let mut last = None;
    for index in 0..100 {
        mark = fs::read(directory.path().join(SYNC_MARK_FILE)).unwrap();
        last = log.bounds().last;
        append(&mut log, [normal(1, index, 1 << 20)]).await;
        if write_ahead_log(&directory) != full {
            break;
        }
    }
    wait_until("RocksDB deletes the full file", || !full.exists()).await;
    drop(log);
    fs::write(write_ahead_log(&directory), []).unwrap();
    fs::write(&full, [records_in(&kept), vec![PADDING; AHEAD_BYTES]].concat()).unwrap();
    fs::write(directory.path().join(SYNC_MARK_FILE), mark).unwrap();
    assert_eq!(salvaged::SalvagedLog::open(&path(&directory)).unwrap().end, last);
    assert_eq!(open(&directory).bounds().last, last);
}

#[tokio::test]
async fn records_overwrite_padding_in_each_new_file_and_as_the_file_grows() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    for index in 0..6 {
        let file = write_ahead_log(&directory);
        let length = || file.metadata().unwrap().len() as usize;
        wait_until("the file is padded", || length() >= records_in(&file).len() + AHEAD_BYTES).await;
        let before = length();
        append(&mut log, [normal(1, index, AHEAD_BYTES * 2 / 3)]).await;
        assert!(records_in(&file).len() < before, "the entry was not written over the padding");
        assert!(length() <= records_in(&file).len() + 2 * AHEAD_BYTES);
        if index % 3 == 2 {
            log.db.save_memory().unwrap();
        }
    }
}

/// At any offset that the writer chose, RocksDB might have written a record meanwhile. A pipe has no offsets, so such a
/// write fails there.
#[test]
fn the_kernel_chooses_where_padding_goes() {
    let directory = TempDir::new().unwrap();
    let pipe = directory.path().join("000004.log");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let mut reader = fs::File::options().read(true).write(true).open(&pipe).unwrap();
    pad(&pipe, 100).unwrap();
    let mut written = [0; 100];
    std::io::Read::read_exact(&mut reader, &mut written).unwrap();
    assert_eq!(written, [PADDING; 100]);
}

#[tokio::test]
async fn padding_that_races_with_records_replaces_none() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    let file = write_ahead_log(&directory);
    let entries = Vec::from_iter((0..1_000).map(|index| normal(1, index, 1 + 37 * index as usize % 5_000)));
    let (writing, written) = std::sync::mpsc::channel::<()>();
    // So little padding at a time that both writers keep extending the file.
    let padder = std::thread::spawn(move || {
        while written.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            pad(&file, 1_000).unwrap();
        }
    });
    for entry in &entries {
        append(&mut log, [entry.clone()]).await;
    }
    drop(writing);
    padder.join().unwrap();
    drop(log);
    assert!(all(&mut open(&directory)).await == entries);
}
