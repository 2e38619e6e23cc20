//! Creates and verifies checkpoints: frozen copies of the state database. `snapshot.rs` decides where they are kept.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::Once,
};

use anyhow::{Context, Result};
use bazaar_runtime::{Shown, telemetry::process::require_space};
use rocksdb::{IteratorMode, WriteBatch, checkpoint::Checkpoint, properties::CUR_SIZE_ALL_MEM_TABLES};

use super::{
    families::FAMILIES,
    options::{open_to_verify, open_writable},
    store::{STEP_BYTES, StateDb},
};
use crate::raft::fault::{Fault, FaultKind};

impl StateDb {
    /// Creates a checkpoint, with hard links where possible, at `path`, which must not exist.
    pub fn checkpoint(&self, path: &Path) -> Result<()> {
        // Creating a checkpoint first writes RocksDB's memory to files. If that filled the disk, RocksDB would reject
        // all later writes, and the replica would have to stop.
        let in_memory = |name| self.db().property_int_value_cf(self.family(name), CUR_SIZE_ALL_MEM_TABLES).ok()?;
        require_space(&self.path, FAMILIES.into_iter().filter_map(in_memory).sum::<u64>())?;
        let link = || Checkpoint::new(self.db()).and_then(|checkpoint| checkpoint.create_checkpoint(path));
        // RocksDB lists its write-ahead files, and then copies them. Those of the state are empty, so it is not
        // corruption if one is deleted in between, and the next listing omits it. Real corruption fails again.
        let linked = link().or_else(|first| link().map_err(|_| first));
        let created = match linked {
            // File systems report missing hard link support in several ways, and RocksDB copies only after some of
            // them.
            Err(error)
                if error.as_ref().contains("while link file") && Fault::from(&error).kind != FaultKind::Corrupt =>
            {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| {
                    let directory = self.path.shown();
                    tracing::warn!(
                        "the file system of {directory} has no hard links; snapshots will be copies: {error}"
                    );
                });
                // If the copy filled the disk, the replica could not write its log and would stop.
                require_space(&self.path, self.file_bytes()?)
                    .with_context(|| format!("cannot create the checkpoint {}", path.shown()))?;
                self.copy_rows(path).inspect_err(|_| drop(fs::remove_dir_all(path)))
            }
            other => other.map_err(Fault::from),
        };
        Ok(created.map_err(|fault| fault.during(format_args!("cannot create the checkpoint {}", path.shown())))?)
    }

    /// Copies the database row by row, because its files cannot be copied while it is in use.
    pub(crate) fn copy_rows(&self, path: &Path) -> Result<(), Fault> {
        let snapshot = self.db().snapshot();
        let copy = open_writable(path)?;
        for name in FAMILIES {
            let family = copy.cf_handle(name).expect("opening the database creates all families");
            let mut batch = WriteBatch::default();
            for row in snapshot.iterator_cf(self.family(name), IteratorMode::Start) {
                let (key, value) = row?;
                batch.put_cf(family, key, value);
                if batch.size_in_bytes() > STEP_BYTES {
                    copy.write_without_wal(std::mem::take(&mut batch))?;
                }
            }
            copy.write_without_wal(batch)?;
            copy.flush_cf(family)?;
        }
        Ok(())
    }

    /// Like [`Self::verify`], for a checkpoint that is about to be sent. That reads every byte of its files, including
    /// those that RocksDB never needs. A failed read must be found here, because only this one leads to a repair.
    pub fn verify_for_sending(path: &Path) -> Result<(), Fault> {
        Self::verify(path)?;
        // The sender reports all other errors, such as a checkpoint that was deleted.
        for file in fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let read = File::open(&file).and_then(|mut opened| io::copy(&mut opened, &mut io::sink()));
            if let Some(fault) = read.err().map(|error| Fault::of_read(&file, error)).filter(Fault::is_unreadable) {
                return Err(fault);
            }
        }
        Ok(())
    }

    /// Reads all of a checkpoint to verify its checksums. A checkpoint that was deleted as a whole counts as success.
    pub fn verify(path: &Path) -> Result<(), Fault> {
        let read_all = || -> Result<(), Fault> {
            let db = open_to_verify(path)?;
            for family in FAMILIES.into_iter().filter_map(|name| db.cf_handle(name)) {
                // The iterator must fill the cache, or RocksDB skips the filters of the files that it opens.
                for row in db.iterator_cf(family, IteratorMode::Start) {
                    row?;
                }
            }
            Ok(())
        };
        // An old checkpoint can be deleted at any time. Its directory is then gone, or empty because opening has
        // created it again.
        let is_deleted = || matches!(path.try_exists(), Ok(false)) || fs::remove_dir(path).is_ok();
        match read_all() {
            Err(fault) if !is_deleted() => {
                let verdict =
                    if fault.is_untrusted() && !fault.is_unreadable() { "is corrupt" } else { "cannot be verified" };
                Err(fault.during(format_args!("the checkpoint {} {verdict}", path.shown())))
            }
            _ => Ok(()),
        }
    }
}
