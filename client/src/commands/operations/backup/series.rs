//! A directory with the newest backups, for `bazaar backup --keep`.

use std::{
    fs,
    io::{self, Read},
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use bazaar_server::{
    backup::{Manifest, read_manifest},
    storage::disk::has_room_for_replica,
};
use time::OffsetDateTime;

use crate::api::admin::Replica;

/// The names of the backups, with 0 for each digit. They sort by time.
const PATTERN: &str = "orders-0000-00-00T000000.000Z.backup";
/// All backups are first written under this name, so that interrupted ones do not pile up.
pub(super) const PARTIAL: &str = "orders.backup.partial";

pub(super) fn name_at(utc: OffsetDateTime) -> String {
    let (hour, minute, second, milli) = utc.to_hms_milli();
    format!("orders-{}T{hour:02}{minute:02}{second:02}.{milli:03}Z.backup", utc.date())
}

/// Reads a backup that is being written to `folder`, and fails before that fills the disk. A timer makes these backups,
/// often on the disk of a replica, and must not stop its trades.
pub(super) struct WhileRoom<R> {
    input: R,
    folder: PathBuf,
    /// The replica has at least as much data as its backup.
    bytes: u64,
}

impl<R> WhileRoom<R> {
    pub(super) fn new(input: R, folder: PathBuf) -> Self {
        Self { input, folder, bytes: 0 }
    }
}

impl<R: Read> Read for WhileRoom<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !has_room_for_replica(&self.folder, self.bytes) {
            let text = format!(
                "the disk of {} is nearly full; delete old backups, or choose another directory",
                self.folder.display()
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        let count = self.input.read(buffer)?;
        self.bytes += count as u64;
        Ok(count)
    }
}

/// The backups in a directory besides `new`, the newest first.
fn others(folder: &Path, new: &Path) -> Result<Vec<PathBuf>> {
    let mut others = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))? {
        let entry = entry?;
        let pattern = entry.file_name().to_string_lossy().replace(|letter: char| letter.is_ascii_digit(), "0");
        if pattern == PATTERN && entry.path() != new {
            others.push(entry.path());
        }
    }
    others.sort();
    others.reverse();
    Ok(others)
}

/// Deletes the oldest backups until `keep` are left. `new` always stays, even if the clock was set back. Only backups
/// that it `supersedes` count; returns how many others there are.
pub(super) async fn prune(
    folder: &Path,
    new: &Path,
    keep: NonZeroUsize,
    supersedes: impl AsyncFn(&Path) -> bool,
) -> Result<usize> {
    let mut kept = 1;
    let mut unrelated = 0;
    for old in others(folder, new)? {
        if !supersedes(&old).await {
            unrelated += 1;
        } else if kept < keep.get() {
            kept += 1;
        } else {
            fs::remove_file(&old).with_context(|| format!("cannot delete the old backup {}", old.display()))?;
        }
    }
    Ok(unrelated)
}

/// Whether a new backup from `source` has all that is in the file `old`. A backup of another cluster, or of one that has
/// since been set back, may be the only copy of its orders. So may one that this program cannot read.
pub(super) async fn supersedes(new: &Manifest, source: &Replica, old: &Path) -> bool {
    let Some(old) = fs::File::open(old).ok().and_then(|file| read_manifest(file).ok()) else { return false };
    old.cluster_id == new.cluster_id
        && old.index <= new.index
        && source.digest(old.orders).await.is_ok_and(|found| found.digest == old.digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_new_backup_the_newest_others_and_foreign_files_stay() {
        let folder = tempfile::tempdir().unwrap();
        let names = [1, 9, 10, 100_000].map(|unix_s| name_at(OffsetDateTime::from_unix_timestamp(unix_s).unwrap()));
        let names = names.iter().map(String::as_str).chain(["orders-1.backup"]);
        let files: Vec<PathBuf> = names.map(|name| folder.path().join(name)).collect();
        files.iter().for_each(|file| fs::write(file, "").unwrap());
        prune(folder.path(), &files[0], NonZeroUsize::new(3).unwrap(), async |_| true).await.unwrap();
        assert_eq!(files.iter().map(|file| file.exists()).collect::<Vec<_>>(), [true, false, true, true, true]);
    }
}
