//! Renames and deletions, with errors that name the path. All of them block.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::{self, Path, PathBuf},
};

use anyhow::{Context, Result};

/// Renames a file or a directory, and syncs its new parent, so that the new name survives a power failure.
pub fn rename_durably(from: &Path, to: &Path) -> Result<()> {
    let rename = || {
        fs::rename(from, to)?;
        File::open(path::absolute(to)?.parent().expect("nothing can replace the root"))?.sync_all()
    };
    rename().with_context(|| format!("cannot durably rename {} to {}", from.display(), to.display()))
}

/// Deletes a directory recursively, if it exists.
pub fn remove_directory(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot delete {}", directory.display())),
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
