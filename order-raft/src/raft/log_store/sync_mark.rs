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
    use crate::raft::log_store::test_entries::log_id;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_write_that_cannot_read_its_page_is_a_failed_read() {
        // Any access to address 0 fails with EIO.
        let file = File::options().write(true).open("/proc/self/mem").unwrap();
        let synced_at = Mutex::new(Instant::now());
        let mark = MarkFile {
            file,
            log: "data/raft".into(),
            written: Mutex::default(),
            synced_at,
            sync_times: Mutex::default(),
        };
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
}
