//! Writes keys and certificates safely. New keys are readable only by their owner. A running process never sees a
//! half-written replacement, and a failed write leaves the existing files unchanged.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

/// A file that is yet to be written, with its content and its permissions.
#[derive(Debug)]
pub(crate) struct NewFile {
    path: PathBuf,
    text: String,
    mode: u32,
}

impl NewFile {
    /// A file that only its owner may read, such as a private key.
    pub(crate) fn secret(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o600 }
    }

    /// A world-readable file, such as a certificate.
    pub(crate) fn public(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o644 }
    }

    /// A file that is world-readable and executable.
    pub(crate) fn script(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o755 }
    }

    /// Writes the content to `path`, which must not exist yet. Deletes the incomplete file if writing fails.
    fn write_to(&self, path: &Path) -> Result<()> {
        let shown = path.display();
        let file = OpenOptions::new().write(true).create_new(true).mode(self.mode).open(path);
        let mut file = file.with_context(|| format!("cannot create {shown}"))?;
        // Some file systems report a full disk only on fsync.
        let written = file.write_all(self.text.as_bytes()).and_then(|()| file.sync_all());
        written.with_context(|| format!("cannot write {shown}")).inspect_err(|_| remove([path]))
    }
}

/// Keeps other commands from writing to a directory, until it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Lock(Option<File>);

impl Lock {
    /// Locks `dir`, or fails if another command has. Take the lock before reading the files that will be replaced.
    ///
    /// A directory that cannot be locked is no error, because some network file systems have no locks. If `dir` is
    /// missing, there is nothing to replace, and [`create`] never overwrites a file.
    pub(crate) fn take(dir: &Path) -> Result<Self> {
        let file = File::open(dir).ok();
        if matches!(file.as_ref().map(File::try_lock), Some(Err(TryLockError::WouldBlock))) {
            bail!("another command is writing to {}; try again when it has finished", dir.display());
        }
        Ok(Self(file))
    }
}

impl Drop for Lock {
    /// Closing the file is not enough while another thread is starting a process, which briefly has a copy of it.
    fn drop(&mut self) {
        if let Some(file) = &self.0 {
            let _ = file.unlock();
        }
    }
}

/// Deletes files that a failed or interrupted write left behind. Ignores errors, so that they do not hide the
/// original failure.
fn remove<'a>(paths: impl IntoIterator<Item = &'a Path>) {
    for path in paths {
        let _ = fs::remove_file(path);
    }
}

/// Creates a directory and its missing parents, for their owner only.
pub(crate) fn create_private_dir(dir: &Path) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.with_context(|| format!("cannot create directory {}", dir.display()))
}

/// Creates `dir` if necessary, and then all the files or none of them. Fails if one of the files already exists.
pub(crate) fn create(dir: &Path, files: &[NewFile]) -> Result<()> {
    if let Some(file) = files.iter().find(|file| file.path.symlink_metadata().is_ok()) {
        bail!("{} already exists; choose another directory with --dir", file.path.display());
    }
    let is_new = !dir.exists();
    let created = DirBuilder::new().recursive(true).mode(0o755).create(dir);
    created.with_context(|| format!("cannot create directory {}", dir.display()))?;
    for (written, file) in files.iter().enumerate() {
        if let Err(error) = file.write_to(&file.path) {
            remove(files[..written].iter().map(|file| file.path.as_path()));
            if is_new {
                let _ = fs::remove_dir(dir);
            }
            return Err(error);
        }
    }
    sync_directories(files.iter().map(|file| file.path.as_path()).chain(is_new.then_some(dir)))
}

/// Makes the names of these files survive a power failure.
fn sync_directories<'a>(files: impl Iterator<Item = &'a Path>) -> Result<()> {
    let directories: BTreeSet<&Path> = files.filter_map(Path::parent).collect();
    directories.into_iter().try_for_each(|directory| {
        // The `.` names the directory of a bare file name.
        match File::open(Path::new(".").join(directory)).and_then(|opened| opened.sync_all()) {
            // Some network file systems cannot sync a directory.
            Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
            synced => synced.with_context(|| format!("the files are written, but cannot sync {}", directory.display())),
        }
    })
}

/// Creates or replaces files. Writes all of them to temporary files before it replaces the first. Those have fixed
/// names, so the caller must keep other commands out, for example with a [`Lock`].
pub(crate) fn replace(files: &[NewFile]) -> Result<()> {
    // Resolve symbolic links, so that a link stays and the file that it points to is replaced.
    let targets: Vec<PathBuf> =
        files.iter().map(|file| file.path.canonicalize().unwrap_or_else(|_| file.path.clone())).collect();
    if let Some(target) = targets.iter().find(|target| target.is_dir()) {
        bail!("{} is a directory", target.display());
    }
    let drafts: Vec<PathBuf> = targets.iter().map(|target| target.with_added_extension("new")).collect();
    // An interrupted run may have left temporary files. Delete them, because `write_to` refuses an existing file.
    remove(drafts.iter().map(PathBuf::as_path));
    let written = files.iter().zip(&drafts).try_for_each(|(file, draft)| {
        file.write_to(draft)?;
        keep_readers(file, draft)
    });
    let replaced = written.and_then(|()| {
        drafts.iter().zip(&targets).try_for_each(|(draft, target)| {
            fs::rename(draft, target).with_context(|| format!("cannot write {}", target.display()))
        })
    });
    replaced.inspect_err(|_| remove(drafts.iter().map(PathBuf::as_path)))?;
    sync_directories(targets.iter().map(PathBuf::as_path))
}

/// Gives the temporary file `draft` the owner, group and permissions of the file that it will replace. Otherwise, after
/// a renewal by root, the services could no longer read their keys.
fn keep_readers(file: &NewFile, draft: &Path) -> Result<()> {
    let Ok(old) = file.path.metadata() else { return Ok(()) };
    // Only root can change a file's owner. If that fails, keep the draft's own permissions, because the old ones could
    // give access to the wrong owner or group.
    if chown(draft, Some(old.uid()), Some(old.gid())).is_err() {
        return Ok(());
    }
    // Keep the old permissions, but allow no more than the file's default mode plus group read access (0o040). So a
    // new key does not inherit world-readable permissions.
    let permissions = fs::Permissions::from_mode(old.mode() & (file.mode | 0o040));
    fs::set_permissions(draft, permissions).with_context(|| format!("cannot write {}", draft.display()))
}
