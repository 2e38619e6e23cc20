//! A directory with the newest backups, for `bazaar backup --keep`.

use std::{
    fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use time::OffsetDateTime;

/// The names of the backups, with 0 for each digit. They sort by time.
const PATTERN: &str = "orders-0000-00-00T000000.000Z.backup";
/// All backups are first written under this name, so that interrupted ones do not pile up.
pub(super) const PARTIAL: &str = "orders.backup.partial";

pub(super) fn name_at(utc: OffsetDateTime) -> String {
    let (hour, minute, second, milli) = utc.to_hms_milli();
    format!("orders-{}T{hour:02}{minute:02}{second:02}.{milli:03}Z.backup", utc.date())
}

/// Deletes the oldest backups until `keep` are left. `new` always stays, even if the clock was set back.
pub(super) fn prune(folder: &Path, new: &Path, keep: NonZeroUsize) -> Result<()> {
    let mut others: Vec<PathBuf> = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))? {
        let entry = entry?;
        let pattern = entry.file_name().to_string_lossy().replace(|letter: char| letter.is_ascii_digit(), "0");
        if pattern == PATTERN && entry.path() != new {
            others.push(entry.path());
        }
    }
    others.sort();
    for old in others.iter().rev().skip(keep.get() - 1) {
        fs::remove_file(old).with_context(|| format!("cannot delete the old backup {}", old.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_backup_the_newest_others_and_foreign_files_stay() {
        let folder = tempfile::tempdir().unwrap();
        let names = [1, 9, 10, 100_000].map(|unix_s| name_at(OffsetDateTime::from_unix_timestamp(unix_s).unwrap()));
        let names = names.iter().map(String::as_str).chain(["orders-1.backup"]);
        let files: Vec<PathBuf> = names.map(|name| folder.path().join(name)).collect();
        files.iter().for_each(|file| fs::write(file, "").unwrap());
        prune(folder.path(), &files[0], NonZeroUsize::new(3).unwrap()).unwrap();
        assert_eq!(files.iter().map(|file| file.exists()).collect::<Vec<_>>(), [true, false, true, true, true]);
    }
}
