//! Detects when Raft log files are deleted while the replica runs, for example by a job that cleans up `*.log`.
//!
//! Writes and syncs of a deleted file still succeed, so the replica would keep acknowledging entries that are gone
//! after a restart. The loss can be repaired, because RocksDB also has the content of its write-ahead files in memory.
//! The watch makes RocksDB write that content to table files.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use super::database::{Database, corrupt};
use crate::raft::fault::Fault;

/// Watches the write-ahead files of the log's database.
pub(super) struct FileWatch {
    path: PathBuf,
    db: Weak<Database>,
    /// The numbers of the write-ahead files that may hold the only durable copy of a write.
    needed: BTreeSet<u64>,
}

impl FileWatch {
    /// Starts watching `db`, which has just been opened. At that point, only its newest write-ahead file is needed.
    pub(super) fn new(db: &Arc<Database>) -> Self {
        let path = db.path().to_owned();
        let needed = write_ahead_files(&path).and_then(|found| found.last().copied()).into_iter().collect();
        Self { path, db: Arc::downgrade(db), needed }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that the needed write-ahead files still exist. If one is missing, saves its content again from memory.
    /// RocksDB itself deletes a file about every 256 MiB; that false alarm costs only one small table file. Blocks.
    ///
    /// # Errors
    /// If the database itself is gone, or cannot be written.
    pub(super) fn check(&mut self) -> Result<(), Fault> {
        // Every RocksDB database has a file `CURRENT`. Only `Ok(false)` proves that the file is gone; an error, such as
        // too many open files, does not.
        if matches!(self.path.join("CURRENT").try_exists(), Ok(false)) {
            return Err(corrupt(&self.path, "its files were deleted while it was in use").into());
        }
        let Some(found) = write_ahead_files(&self.path) else { return Ok(()) };
        let newest = self.needed.last().copied().unwrap_or(0);
        if !found.is_empty() && self.needed.is_subset(&found) {
            // Nothing is missing. From now on, also watch the files that RocksDB has created since the last check.
            self.needed.extend(found.range(newest..));
            return Ok(());
        }
        let Some(db) = self.db.upgrade() else { return Ok(()) };
        db.save_memory()
            .map_err(|fault| fault.during(format_args!("cannot write the Raft log in {}", self.path.display())))?;
        if found.is_empty() {
            tracing::warn!("the *.log files in {} held orders but were deleted; saved them again", self.path.display());
        }
        // Saving started a new write-ahead file, and only that one is needed now. If it has been deleted as well, the
        // next check finds no file and saves again.
        if let Some(found) = write_ahead_files(&self.path) {
            self.needed = found.last().copied().into_iter().collect();
        }
        Ok(())
    }
}

/// The numbers of the files `NUMBER.log` in `directory`; `None` if the directory cannot be listed.
fn write_ahead_files(directory: &Path) -> Option<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    for file in fs::read_dir(directory).ok()? {
        let name = file.ok()?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_suffix(".log")?.parse::<u64>().ok()));
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_store::{database::LogBatch, test_entries::blank};

    #[test]
    fn entries_survive_the_deletion_of_the_write_ahead_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("raft");
        let db = Arc::new(Database::open(&path).unwrap());
        let mut watch = FileWatch::new(&db);
        for index in 0..4 {
            let mut changes = LogBatch::default();
            db.put_entry(&mut changes, &blank(1, index));
            db.write(changes).unwrap();
            db.sync().unwrap();
            if index < 3 {
                for number in write_ahead_files(&path).unwrap() {
                    // RocksDB may be deleting an old one.
                    let _ = fs::remove_file(path.join(format!("{number:06}.log")));
                }
            }
            watch.check().unwrap();
        }
        // Closing the database could flush buffered data, so read the files while it is open.
        assert_eq!(Database::open_read_only(&path).unwrap().entries(0, 9).count(), 4);
        fs::remove_file(path.join("CURRENT")).unwrap();
        assert_eq!(watch.check(), Err(corrupt(&path, "its files were deleted while it was in use").into()));
    }
}
