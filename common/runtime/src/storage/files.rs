//! Renames and deletions, with errors that name the path. All of them block.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::anchor::Shown;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The [`Scratch`] directories whose deletion has failed. While there are any, a thread keeps trying.
static LEFTOVERS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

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

/// A directory that is deleted when this value is dropped. It remains after a crash. A failed deletion is repeated
/// in the background, so this process must not use the name again.
#[derive(Debug)]
pub struct Scratch(pub PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let Err(error) = remove_directory(&self.0) else { return };
        tracing::warn!("{error:#}");
        let mut leftovers = LEFTOVERS.lock();
        if !leftovers.is_empty() || thread::Builder::new().spawn(remove_leftovers).is_ok() {
            leftovers.push(self.0.clone());
        }
    }
}

/// Returns when all [`LEFTOVERS`] are gone.
fn remove_leftovers() {
    loop {
        thread::sleep(RETRY_PAUSE);
        // The disk may hang, so the lock is not held meanwhile.
        let mut removed = LEFTOVERS.lock().clone();
        removed.retain(|directory| remove_directory(directory).is_ok());
        let mut leftovers = LEFTOVERS.lock();
        leftovers.retain(|directory| !removed.contains(directory));
        if leftovers.is_empty() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scratch_directory_is_deleted_once_that_is_possible() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("scratch");
        // A file cannot be deleted as a directory.
        fs::write(&path, "").unwrap();
        drop(Scratch(path.clone()));
        // The lock keeps the thread from finding the name unused.
        let leftovers = LEFTOVERS.lock();
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        drop(leftovers);
        let is_deleted = (0..6_000).any(|_| {
            thread::sleep(Duration::from_millis(10));
            !path.exists()
        });
        assert!(is_deleted);
        let is_forgotten = (0..6_000).any(|_| {
            thread::sleep(Duration::from_millis(10));
            LEFTOVERS.lock().is_empty()
        });
        assert!(is_forgotten, "otherwise the thread would never end");
    }

    #[test]
    fn a_failed_rename_names_its_source_and_then_its_target() {
        let root = tempfile::tempdir().unwrap();
        let [from, to] = ["missing", "new"].map(|name| root.path().join(name));
        let error = rename_durably(&from, &to).unwrap_err().to_string();
        assert_eq!(error, format!("cannot durably rename {} to {}", from.display(), to.display()));
    }
}
