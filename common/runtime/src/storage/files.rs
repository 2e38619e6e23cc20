//! Renames and deletions, with errors that name the path. All of them block.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use super::anchor::Shown;

/// Renames a file or a directory, and syncs its new parent, so that the new name survives a power failure.
pub fn rename_durably(from: &Path, to: &Path) -> Result<()> {
    let rename = || {
        fs::rename(from, to)?;
        // The `.` gives a bare file name a parent. An absolute path could lead out of the data directory.
        File::open(Path::new(".").join(to).parent().expect("nothing can replace the root"))?.sync_all()
    };
    rename().with_context(|| format!("cannot durably rename {} to {}", from.shown(), to.shown()))
}

/// Deletes a directory recursively, if it exists.
pub fn remove_directory(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot delete {}", directory.shown())),
    }
}

/// A directory that is deleted when this value is dropped. It remains after a crash.
#[derive(Debug)]
pub struct Scratch(pub PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = remove_directory(&self.0) {
            tracing::warn!("{error:#}");
        }
    }
}
