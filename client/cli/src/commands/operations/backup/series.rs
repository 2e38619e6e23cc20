//! Backup retention for `bazaar backup --keep`.

use std::{
    fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use bazaar_runtime::backup::{Manifest, Reader};
use time::OffsetDateTime;

use crate::api::admin::Replica;

/// The backup file name pattern, with 0 in place of each digit. Sorting such names sorts the backups by time.
const PATTERN: &str = "orders-0000-00-00T000000.000Z.backup";
/// The name of a backup while it is being written. It is always the same, so the next run overwrites an interrupted
/// run's leftovers.
pub(super) const PARTIAL: &str = "orders.backup.partial";

/// The file name for a backup that is taken at this time.
pub(super) fn name_at(utc: OffsetDateTime) -> String {
    let (hour, minute, second, milli) = utc.to_hms_milli();
    format!("orders-{}T{hour:02}{minute:02}{second:02}.{milli:03}Z.backup", utc.date())
}

/// Lists the backups in `directory` other than `new`, the newest first.
fn others(directory: &Path, new: &Path) -> Result<Vec<PathBuf>> {
    let mut others = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let entry = entry?;
        // Replace each digit with 0, so that the name of every backup becomes equal to `PATTERN`.
        let pattern = entry.file_name().to_string_lossy().replace(|letter: char| letter.is_ascii_digit(), "0");
        if pattern == PATTERN && entry.path() != new {
            others.push(entry.path());
        }
    }
    others.sort();
    others.reverse();
    Ok(others)
}

/// The old files that [`prune`] has neither counted nor deleted.
#[derive(Debug, Default)]
pub(super) struct Skipped {
    /// The number of files that may have orders which the new backup lacks.
    pub(super) unrelated: usize,
    /// The files that failed verification, each with the reason.
    pub(super) corrupt: Vec<(PathBuf, anyhow::Error)>,
}

/// Deletes the oldest backups in `directory` until `keep` intact ones are left. The backup `new` always stays, even if
/// clock skew makes it look old.
///
/// `supersedes` says whether `new` contains everything in an older file. `verify` reads a whole file, so it is called
/// only if there are more than `keep` backups. A file that fails either check is skipped.
pub(super) async fn prune(
    directory: &Path,
    new: &Path,
    keep: NonZeroUsize,
    supersedes: impl AsyncFn(&Path) -> bool,
    verify: impl AsyncFn(&Path) -> Result<()>,
) -> Result<Skipped> {
    let mut skipped = Skipped::default();
    let mut superseded = Vec::new();
    for old in others(directory, new)? {
        if supersedes(&old).await {
            superseded.push(old);
        } else {
            skipped.unrelated += 1;
        }
    }
    // The new backup counts as the first one that is kept.
    let mut kept = 1;
    if kept + superseded.len() <= keep.get() {
        return Ok(skipped);
    }
    for old in superseded {
        if let Err(error) = verify(&old).await {
            skipped.corrupt.push((old, error));
        } else if kept < keep.get() {
            kept += 1;
        } else {
            fs::remove_file(&old).with_context(|| format!("cannot delete the old backup {}", old.display()))?;
        }
    }
    Ok(skipped)
}

/// Whether the new backup, which came from the replica `source`, contains all orders of the backup file `old`.
///
/// False if `old` belongs to another cluster, has orders that this cluster has lost, or cannot be read. Such
/// a file may be the only copy of its orders.
pub(super) async fn supersedes(new: &Manifest, source: &Replica, old: &Path) -> bool {
    let Some(old) = fs::File::open(old).ok().and_then(|file| Reader::open(file).ok()) else { return false };
    let old = old.manifest();
    old.cluster_id == new.cluster_id
        && old.index <= new.index
        && source.digest(old.orders).await.is_ok_and(|found| found.digest == old.digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_new_backup_the_newest_others_and_foreign_files_stay() {
        let directory = tempfile::tempdir().unwrap();
        let names = [1, 9, 10, 100_000].map(|unix_s| name_at(OffsetDateTime::from_unix_timestamp(unix_s).unwrap()));
        let set_aside = [format!("{}.keep", names[1]), format!("keep-{}", names[1])];
        let names = names.iter().chain(&set_aside).map(String::as_str).chain(["orders-1.backup"]);
        let files: Vec<PathBuf> = names.map(|name| directory.path().join(name)).collect();
        files.iter().for_each(|file| fs::write(file, "").unwrap());
        let keep = NonZeroUsize::new(3).unwrap();
        prune(directory.path(), &files[0], keep, async |_| true, async |_| Ok(())).await.unwrap();
        assert_eq!(Vec::from_iter(files.iter().filter(|file| !file.exists())), [&files[1]]);
    }

    #[tokio::test]
    async fn a_backup_that_is_not_superseded_takes_the_place_of_no_other() {
        let directory = tempfile::tempdir().unwrap();
        let path = |unix_s| directory.path().join(name_at(OffsetDateTime::from_unix_timestamp(unix_s).unwrap()));
        let files = [1, 2, 3, 4, 5, 6].map(path);
        files.iter().for_each(|file| fs::write(file, "").unwrap());
        let keep = NonZeroUsize::new(3).unwrap();
        let supersedes = async |old: &Path| old != files[3] && old != files[4];
        prune(directory.path(), &files[5], keep, supersedes, async |_| Ok(())).await.unwrap();
        assert_eq!(files.map(|file| file.exists()), [false, true, true, true, true, true]);
    }
}
