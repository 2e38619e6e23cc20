//! The sync mark: a small file beside the log that records how far the log was synced.
//!
//! A log that ends in an unreadable record looks the same in two cases. After a power failure, the record was never
//! acknowledged and can be dropped. After corruption, it may have been acknowledged, and the replica must not vote.
//! Only information outside the log tells them apart ("Protocol-Aware Recovery for Consensus-Based Storage", FAST
//! 2018).
//!
//! The mark is written after each sync of the log and before the acknowledgement. So it is never ahead of an intact
//! log, and it is exact after a process crash. It is synced in the background, because a second fsync would slow down
//! every trade. After a power failure, it can therefore miss the last [`SYNC_EVERY`] (ADR 0014).

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use bazaar_runtime::{Shown, storage::data_dir::write_durably};
use bazaar_shop::codec;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{database::corrupt, file_watch::FileWatch, flusher::Fatal};
use crate::raft::{
    data_dir::SYNC_MARK_FILE,
    fault::{Fault, FaultKind},
    formats,
    types::LogId,
};

/// The file is overwritten in place. It is smaller than a sector, so that a power failure cannot tear it.
const FILE_BYTES: usize = 64;
const CHECKSUM_BYTES: usize = 4;
/// How often a changed mark is synced.
const SYNC_EVERY: Duration = Duration::from_millis(100);
/// How often an unchanged mark is written and synced. This detects a disk that hangs while the cluster is idle.
pub(crate) const IDLE_SYNC_EVERY: Duration = Duration::from_secs(1);

/// How far the log has been synced. A replica whose log is missing this vote or this entry must not vote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SyncMark {
    /// The term of the newest vote.
    pub(super) term: u64,
    /// The last entry of the log, or the last purged one if the log is empty.
    #[serde(with = "formats")]
    pub(super) last: Option<LogId>,
}

impl SyncMark {
    /// Reads the mark of the log in the directory `log`; `None` if there is no file.
    pub(super) fn read(log: &Path) -> io::Result<Option<Self>> {
        let path = log.with_file_name(SYNC_MARK_FILE);
        match fs::read(&path) {
            Ok(bytes) => match Self::decode(&bytes) {
                Some(mark) => Ok(Some(mark)),
                None if bytes.len() == FILE_BYTES && bytes.starts_with(&checksum_of(&bytes)) => {
                    let why = format_args!("{} has an unknown format", path.shown());
                    Err(Fault::new(FaultKind::Incompatible, why).into())
                }
                None => Err(corrupt(log, &format!("{} has an invalid checksum", path.shown()))),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Fault::of_read(&path, error).into()),
        }
    }

    /// Compares this mark with `found`, the actual end of a log. Returns a description of what is missing, or `None` if
    /// it has everything up to this mark.
    pub(super) fn missing_from(&self, found: &Self) -> Option<String> {
        // Log ids are ordered by term first, so a shorter log can have the greater id. Compare the indexes as well.
        let index = |mark: &Self| mark.last.map(|id| id.index);
        if found.last < self.last || index(found) < index(self) {
            let name = |mark: &Self| match mark.last {
                Some(id) => format!("entry {} of term {}", id.index, id.leader_id.term),
                None => "no entry".to_owned(),
            };
            Some(format!("it ends with {}, but was synced up to {}", name(found), name(self)))
        } else if found.term < self.term {
            // With an older vote, the replica could vote a second time in a term (Raft paper, section 5.2).
            Some(format!("its vote is for term {}, but a vote for term {} was synced", found.term, self.term))
        } else {
            None
        }
    }

    /// The content of the file: a CRC-32 of all later bytes, one byte for the length of the encoded mark, that mark,
    /// and zeros as padding.
    fn encode(&self) -> [u8; FILE_BYTES] {
        let record = codec::encode(self);
        let mut bytes = [0; FILE_BYTES];
        let rest = &mut bytes[CHECKSUM_BYTES..];
        rest[0] = u8::try_from(record.len()).expect("three integers are short");
        rest[1..=record.len()].copy_from_slice(&record);
        let checksum = checksum_of(&bytes);
        bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum);
        bytes
    }

    /// The inverse of [`Self::encode`]; `None` if the bytes are corrupt.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (length, record) = bytes.get(CHECKSUM_BYTES..)?.split_first()?;
        let mark: Self = codec::decode(record.get(..usize::from(*length))?).ok()?;
        // Re-encoding verifies the checksum, length and padding in one step.
        if mark.encode() == bytes { Some(mark) } else { None }
    }
}

/// The checksum with which a `file` with this content must start.
fn checksum_of(file: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32fast::hash(&file[CHECKSUM_BYTES..]).to_le_bytes()
}

/// The open sync mark file, with a thread that syncs it in the background. Dropping it stops that thread.
pub(super) struct SyncMarkFile {
    shared: Arc<MarkFile>,
    _keeps_syncing: mpsc::Sender<()>,
}

/// What the flusher, which writes the mark, shares with the thread that syncs it.
struct MarkFile {
    file: File,
    log: PathBuf,
    /// The content of the file. Locked during a write.
    written: Mutex<SyncMark>,
    /// When the last sync ended. Never locked during I/O.
    synced_at: Mutex<Instant>,
    /// How long the last two syncs took.
    sync_times: Mutex<[Duration; 2]>,
}

impl SyncMarkFile {
    /// Durably creates the file with `mark`, up to which the log must already be durable. Starts the thread that keeps
    /// the file synced. That thread also runs the checks of `files`, and reports failures to `fatal`.
    pub(super) fn create(mark: SyncMark, fatal: Arc<Fatal>, files: FileWatch) -> io::Result<Self> {
        let log = files.path();
        let path = log.with_file_name(SYNC_MARK_FILE);
        let file = write_durably(&path, &mark.encode()).and_then(|()| File::options().write(true).open(&path));
        let file = file.map_err(|error| Fault::from(error).during(format_args!("cannot write {}", path.shown())))?;
        let written = Mutex::new(mark);
        let synced_at = Mutex::new(Instant::now());
        let shared = Arc::new(MarkFile { file, log: log.to_owned(), written, synced_at, sync_times: Mutex::default() });
        let (keeps_syncing, dropped) = mpsc::channel();
        let in_thread = Arc::clone(&shared);
        thread::Builder::new().name("sync-mark".into()).spawn(move || {
            if let Err(error) = in_thread.keep_synced(mark, files, &dropped) {
                fatal.report(error);
            }
        })?;
        Ok(Self { shared, _keeps_syncing: keeps_syncing })
    }

    /// The current fsync latency. This is the shorter of the last two, because a single slow one means little.
    pub(super) fn sync_time(&self) -> Duration {
        let [before, last] = *self.shared.sync_times.lock();
        before.min(last)
    }

    /// Records that the log is durable up to `mark`. The file is synced immediately only if the mark decreases, or if
    /// `is_last` says that the log is being closed. Otherwise the background thread syncs it.
    pub(super) fn write(&self, mark: SyncMark, is_last: bool) -> io::Result<()> {
        let mut written = self.shared.written.lock();
        self.shared.overwrite(mark)?;
        let before = std::mem::replace(&mut *written, mark);
        drop(written);
        // A lower mark precedes a truncation, so it must be durable first. If only the truncation survived a power
        // failure, the log would end before its mark and look corrupt.
        if is_last || before.missing_from(&mark).is_some() {
            self.shared.file.sync_data()?;
        }
        Ok(())
    }

    /// The time since the disk last completed a sync of the mark.
    pub(super) fn unsynced_for(&self) -> Duration {
        self.shared.synced_at.lock().elapsed()
    }
}

impl MarkFile {
    /// Writes `mark` without syncing it.
    fn overwrite(&self, mark: SyncMark) -> io::Result<()> {
        let written = self.file.write_all_at(&mark.encode(), 0);
        Ok(written.map_err(|error| Fault::of_access(&self.log.with_file_name(SYNC_MARK_FILE), error))?)
    }

    /// The background thread's main loop. It lets `files` look after the write-ahead files. It syncs the mark if the mark
    /// differs from `synced`, the last synced one, or if the last sync was a second ago. It exits when the sender of
    /// `dropped` is dropped.
    fn keep_synced(
        &self,
        mut synced: SyncMark,
        mut files: FileWatch,
        dropped: &mpsc::Receiver<()>,
    ) -> Result<(), Fault> {
        let failed = |error: io::Error| {
            Fault::from(error).during(format_args!("cannot sync the Raft log in {}", self.log.shown()))
        };
        while dropped.recv_timeout(SYNC_EVERY) == Err(RecvTimeoutError::Timeout) {
            files.check()?;
            let written = self.written.lock();
            if *written == synced {
                if self.synced_at.lock().elapsed() < IDLE_SYNC_EVERY {
                    continue;
                }
                // The mark is unchanged, and this sync only tests whether the disk works. Write the same bytes again,
                // because otherwise the sync would not reach the disk.
                self.overwrite(*written).map_err(failed)?;
            }
            synced = *written;
            drop(written);
            let started = Instant::now();
            self.file.sync_data().map_err(failed)?;
            let mut times = self.sync_times.lock();
            *times = [times[1], started.elapsed()];
            *self.synced_at.lock() = Instant::now();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_store::{LogStore, test_entries::log_id};

    fn mark(term: u64, last_term: u64, index: u64) -> SyncMark {
        SyncMark { term, last: Some(log_id(last_term, index)) }
    }

    fn mark_file(file: File, written: SyncMark, synced_at: Instant) -> MarkFile {
        let written = Mutex::new(written);
        let synced_at = Mutex::new(synced_at);
        MarkFile { file, log: "data/raft".into(), written, synced_at, sync_times: Mutex::default() }
    }

    /// A file that accepts every write and fails every sync, so that a test can see whether one happens.
    #[cfg(target_os = "linux")]
    fn unsyncable() -> File {
        File::options().write(true).open("/dev/null").unwrap()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_write_that_cannot_read_its_page_is_a_failed_read() {
        // Any access to address 0 fails with EIO.
        let file = File::options().write(true).open("/proc/self/mem").unwrap();
        let mark = mark_file(file, SyncMark::default(), Instant::now());
        let fault = Fault::from(mark.overwrite(SyncMark::default()).unwrap_err());
        assert_eq!(fault.kind, FaultKind::Unreadable(Path::new("data/synced").into()));
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_of_the_file_is_detected() {
        let mark = SyncMark { term: u64::MAX, last: Some(log_id(u64::MAX, u64::MAX)) };
        let bytes = mark.encode();
        assert_eq!(SyncMark::decode(&bytes), Some(mark));
        for bit in 0..8 * FILE_BYTES {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!((SyncMark::decode(&flipped), SyncMark::decode(&bytes[..bit / 8])), (None, None), "bit {bit}");
        }
        assert_eq!(SyncMark::decode(&[0; FILE_BYTES]), None);
    }

    #[test]
    fn a_log_is_incomplete_with_an_older_vote_an_older_last_entry_or_fewer_entries() {
        let lacks = |end: &str| Some(format!("it ends with {end}, but was synced up to entry 7 of term 2"));
        for (found, expected) in [
            (mark(3, 2, 7), None),
            (mark(4, 3, 8), None),
            (mark(3, 2, 6), lacks("entry 6 of term 2")),
            (mark(3, 1, 9), lacks("entry 9 of term 1")),
            (mark(3, 3, 6), lacks("entry 6 of term 3")),
            (SyncMark { term: 3, last: None }, lacks("no entry")),
            (mark(2, 2, 7), Some("its vote is for term 2, but a vote for term 3 was synced".into())),
        ] {
            assert_eq!(mark(3, 2, 7).missing_from(&found), expected);
        }
    }

    #[test]
    fn a_file_is_of_a_newer_release_only_if_its_size_and_checksum_are_right() {
        let directory = tempfile::tempdir().unwrap();
        let unknown = |length: usize| {
            let bytes = vec![0xee; length];
            [&checksum_of(&bytes)[..], &bytes[CHECKSUM_BYTES..]].concat()
        };
        for (bytes, kind, reason) in [
            (unknown(FILE_BYTES), FaultKind::Incompatible, "has an unknown format"),
            (unknown(FILE_BYTES - 1), FaultKind::Corrupt, "has an invalid checksum"),
            (vec![0xee; FILE_BYTES], FaultKind::Corrupt, "has an invalid checksum"),
            (Vec::new(), FaultKind::Corrupt, "has an invalid checksum"),
        ] {
            fs::write(directory.path().join(SYNC_MARK_FILE), bytes).unwrap();
            let fault = Fault::from(SyncMark::read(&directory.path().join("raft")).unwrap_err());
            let reason = format!("{} {reason}", directory.path().join(SYNC_MARK_FILE).display());
            assert!(fault.kind == kind && fault.message.ends_with(&reason), "{fault:?}");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_write_waits_for_the_disk_only_if_it_lowers_the_mark_or_is_the_last() {
        for (index, is_last, is_synced) in [(8, false, false), (7, false, false), (6, false, true), (8, true, true)] {
            let shared = Arc::new(mark_file(unsyncable(), mark(2, 2, 7), Instant::now()));
            let file = SyncMarkFile { shared, _keeps_syncing: mpsc::channel().0 };
            let error = file.write(mark(2, 2, index), is_last).err().map(|error| error.kind());
            assert_eq!(error, is_synced.then_some(io::ErrorKind::InvalidInput), "entry {index}, last: {is_last}");
        }
    }

    #[test]
    fn a_single_slow_sync_does_not_count_as_the_latency() {
        let shared = Arc::new(mark_file(tempfile::tempfile().unwrap(), SyncMark::default(), Instant::now()));
        let file = SyncMarkFile { shared, _keeps_syncing: mpsc::channel().0 };
        for millis in [[3, 900], [900, 3]] {
            *file.shared.sync_times.lock() = millis.map(Duration::from_millis);
            assert_eq!(file.sync_time(), Duration::from_millis(3));
        }
    }

    #[test]
    fn a_log_reports_the_latency_and_the_age_of_the_last_sync_of_its_mark() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = LogStore::open(&directory.path().join("raft"), |fault| panic!("{fault}")).unwrap();
        let age = Duration::from_secs(5);
        // No thread syncs this file, so its times stay as they are.
        let shared = Arc::new(mark_file(tempfile::tempfile().unwrap(), SyncMark::default(), Instant::now() - age));
        *shared.sync_times.lock() = [Duration::from_millis(3); 2];
        log.mark_file = Arc::new(SyncMarkFile { shared, _keeps_syncing: mpsc::channel().0 });
        assert_eq!(log.sync_time(), Duration::from_millis(3));
        assert!(log.unsynced_for() >= age);
    }

    /// Runs the background thread until it has begun a round. `synced` is the mark that it has synced last.
    fn run_a_round(file: &MarkFile, synced: SyncMark) -> Result<(), Fault> {
        use crate::raft::log_store::{database::Database, padding::has_records};

        let directory = tempfile::tempdir().unwrap();
        let db = Arc::new(Database::open(directory.path()).unwrap());
        let files = FileWatch::new(&db);
        let (keeps_syncing, dropped) = mpsc::channel();
        thread::scope(|scope| {
            let syncing = scope.spawn(move || file.keep_synced(synced, files, &dropped));
            // A round begins with padding the write-ahead file.
            let deadline = Instant::now() + Duration::from_secs(60);
            while !has_records(directory.path()).unwrap() && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(1));
            }
            drop(keeps_syncing);
            assert!(has_records(directory.path()).unwrap(), "no round has begun");
            syncing.join().unwrap()
        })
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_background_thread_syncs_a_mark_as_soon_as_it_has_changed() {
        // However slow the machine is, the disk does not count as idle.
        let file = mark_file(unsyncable(), mark(2, 2, 7), Instant::now() + Duration::from_secs(3_600));
        assert_eq!(run_a_round(&file, mark(2, 2, 7)), Ok(()));
        let fault = run_a_round(&file, mark(2, 2, 6)).unwrap_err();
        assert!(fault.message.starts_with("cannot sync the Raft log in data/raft: "), "{fault}");
    }

    #[test]
    fn the_background_thread_tests_an_idle_disk_with_a_write_and_times_its_sync() {
        let stored = tempfile::NamedTempFile::new().unwrap();
        let start = Instant::now();
        let file = mark_file(stored.reopen().unwrap(), mark(2, 2, 7), start - IDLE_SYNC_EVERY);
        *file.sync_times.lock() = [Duration::MAX; 2];
        run_a_round(&file, mark(2, 2, 7)).unwrap();
        assert_eq!(SyncMark::decode(&fs::read(stored.path()).unwrap()), Some(mark(2, 2, 7)));
        assert!(*file.synced_at.lock() > start && file.sync_times.lock()[1] < Duration::MAX);
    }
}
