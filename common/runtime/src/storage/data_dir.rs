//! The data directory of a process: created on the first start and locked while in use.

use std::{
    ffi::OsStr,
    fs::{self, DirBuilder, File, Permissions, TryLockError},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

use super::anchor::Shown;

/// `bazaar cluster` stores the cluster's id in this file, beside the data directories of the processes.
pub const CLUSTER_ID_FILE: &str = "cluster-id";
/// If this file exists beside the data directories, `bazaar cluster` has had a cluster there, and creates no other.
pub const BOOTSTRAPPED_FILE: &str = "bootstrapped";
/// The file that records the process kind and data format, such as `catalog format 1`. Its second line is a checksum,
/// without which a flipped bit in the number would look like data from another version.
pub const MARKER: &str = "BAZAAR";
/// The file that a running process locks.
pub const LOCK: &str = "LOCK";
/// Only the owner can read the data.
const PRIVATE: u32 = 0o700;

/// Names the process that has locked the data directory `path`.
pub fn user_of(path: &Path) -> String {
    crate::process::occupant::name(crate::process::occupant::of_lock(&path.join(LOCK)))
}

/// The data directory of a process. It stays locked until this value is dropped, so that no other server can start with
/// it.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: Option<File>,
}

impl DataDir {
    /// Opens and locks the data directory of a process, and creates it if necessary. `kind` is `order-replica` or
    /// `catalog`, and `format` is the version of its data. Fails if the directory is in use, or has data of another
    /// kind or format.
    pub fn open(path: &Path, kind: &str, format: u32) -> Result<Self> {
        let shown = path.shown();
        make_private(path).with_context(|| format!("cannot create the data directory {shown}"))?;
        let marker = path.join(MARKER);
        reject_foreign(path, &marker)?;
        let lock =
            File::create(path.join(LOCK)).with_context(|| format!("cannot write to the data directory {shown}"))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!("the data directory {shown} is in use by {}", user_of(path)),
            Err(TryLockError::Error(error)) => return Err(error).with_context(|| format!("cannot lock {shown}")),
        }
        if marker.exists() {
            check_marker(path, &marker, kind, format)?;
        } else {
            Self::write_marker(path, kind, format)?;
        }
        restrict_permissions(path);
        Ok(Self { path: path.to_owned(), _lock: Some(lock) })
    }

    /// Durably marks a directory as the data directory of this kind of process.
    pub fn write_marker(path: &Path, kind: &str, format: u32) -> Result<()> {
        let label = format!("{kind} format {format}");
        write_durably(&path.join(MARKER), format!("{label}\n{}", checksum_line(&label)).as_bytes())
            .with_context(|| format!("cannot write to the data directory {}", path.shown()))
    }

    /// Checks whether [`Self::open`] would accept the directory. Changes nothing and ignores the lock.
    pub fn check(path: &Path, kind: &str, format: u32) -> Result<()> {
        let marker = path.join(MARKER);
        if path.exists() {
            reject_foreign(path, &marker)?;
        }
        if marker.exists() { check_marker(path, &marker, kind, format) } else { Ok(()) }
    }

    /// Opens the data directory of a stopped process for reading. No process can start with it until this is dropped.
    pub fn open_stopped(path: &Path, kind: &str, format: u32) -> Result<Self> {
        let shown = path.shown();
        if !path.is_dir() {
            bail!("directory {shown} not found");
        }
        let marker = path.join(MARKER);
        // Use `try_exists`, because `exists` would also return false if this user cannot read the directory.
        if !marker.try_exists().with_context(|| format!("cannot read {}", marker.shown()))? {
            bail!("{shown} is not a data directory{}", contained_replicas(path));
        }
        check_marker(path, &marker, kind, format)?;
        Self::lock_stopped(path)
    }

    /// Locks the data directory of a stopped process like [`Self::open_stopped`], but does not check the marker file,
    /// which may be corrupt.
    pub fn lock_stopped(path: &Path) -> Result<Self> {
        let shown = path.shown();
        let lock = match File::open(path.join(LOCK)) {
            // A copy of a data directory may be missing the lock file. A running process would have created that file,
            // so no process uses the directory, and we continue without a lock.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { path: path.to_owned(), _lock: None });
            }
            lock => lock.with_context(|| format!("cannot read the lock file in {shown}"))?,
        };
        match lock.try_lock_shared() {
            Ok(()) => Ok(Self { path: path.to_owned(), _lock: Some(lock) }),
            Err(TryLockError::WouldBlock) => {
                bail!("the data directory {shown} is in use by {}; stop it first", user_of(path))
            }
            Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock {shown}")),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Whether the directory has an intact marker of this kind of process, with any format.
pub fn has_marker(path: &Path, kind: &str) -> bool {
    let content = fs::read(path.join(MARKER)).unwrap_or_default();
    parse_marker(&content).is_some_and(|(found_kind, _)| found_kind == kind)
}

/// The second line of a marker whose first line is `label`.
fn checksum_line(label: &str) -> String {
    format!("crc32 {:08x}\n", crc32fast::hash(label.as_bytes()))
}

/// Returns the process kind and data format in a marker, or `None` if it is corrupt.
fn parse_marker(content: &[u8]) -> Option<(&str, u32)> {
    let (label, checksum) = str::from_utf8(content).ok()?.split_once('\n')?;
    // A complete label counts unless a checksum contradicts it. A replica overwrites a corrupt marker with its own
    // format, and must not do that to another version's data merely because the second line is missing.
    if !checksum.is_empty() && checksum != checksum_line(label) {
        return None;
    }
    let (kind, digits) = label.rsplit_once(" format ")?;
    let format = digits.parse::<u32>().ok().filter(|format| format.to_string() == digits)?;
    Some((kind, format))
}

/// Creates a directory that only its owner can use, regardless of the umask.
pub fn make_private(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    DirBuilder::new().mode(PRIVATE).create(path)
}

/// Tries to revoke other users' access to a data directory. One created by an operator may be too permissive.
fn restrict_permissions(path: &Path) {
    if fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o777 & !PRIVATE != 0) {
        // This fails if the directory belongs to another user. We ignore the error, because this process may then
        // depend on the wider permissions itself.
        let _ = fs::set_permissions(path, Permissions::from_mode(PRIVATE));
    }
}

/// Whether file systems create this entry on an empty disk.
pub fn is_from_file_system(name: &OsStr) -> bool {
    name == "lost+found" || name == ".snapshot"
}

/// Returns an error message suffix that lists the replicas' directories in `path`, or an empty string. It helps users
/// who passed the parent of the data directories by mistake.
fn contained_replicas(path: &Path) -> String {
    let names = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let names = names.filter_map(|name| name.into_string().ok()).filter(|name| name.starts_with("replica-"));
    let mut names: Vec<String> = names.collect();
    names.sort_unstable();
    if names.is_empty() { String::new() } else { format!("; pass one of its subdirectories: {}", names.join(", ")) }
}

/// Fails if the directory `path` has no `marker` file but has other files, which then belong to another application.
fn reject_foreign(path: &Path, marker: &Path) -> Result<()> {
    let shown = path.shown();
    // These files are allowed, because the first start leaves them behind if interrupted before writing the marker.
    let leftovers = [Path::new(LOCK).to_owned(), draft_of(Path::new(MARKER))];
    let foreign = fs::read_dir(path)
        .with_context(|| format!("cannot read the data directory {shown}"))?
        .filter_map(Result::ok)
        .find(|entry| {
            let name = entry.file_name();
            !is_from_file_system(&name) && !leftovers.iter().any(|leftover| name == *leftover.as_os_str())
        });
    match foreign {
        Some(entry) if !marker.exists() => {
            bail!(
                "{shown} is not a data directory, but contains {:?}; choose an empty or new directory",
                entry.file_name()
            )
        }
        _ => Ok(()),
    }
}

/// Rejects the data directory of another kind of process or with another format.
fn check_marker(path: &Path, marker: &Path, kind: &str, format: u32) -> Result<()> {
    let content = fs::read(marker).with_context(|| format!("cannot read {}", marker.shown()))?;
    let Some((found_kind, found_format)) = parse_marker(&content) else {
        bail!("{} is corrupt, so the other files may be too; move the directory away and start again", marker.shown())
    };
    let found = format!("{found_kind} format {found_format}");
    let shown = path.shown();
    if found_kind != kind {
        bail!("{shown} is the data directory of another process ({found}, expected {kind} format {format})");
    }
    if found_format != format {
        let version = if found_format > format { "a newer version" } else { "an older version" };
        bail!(
            "{shown} contains data from {version} ({found}, expected format {format}); run that version or choose \
             another directory"
        );
    }
    Ok(())
}

/// The temporary file to which new content is written before it is renamed to `path`.
fn draft_of(path: &Path) -> PathBuf {
    path.with_extension("new")
}

/// Replaces the content of a file atomically: after a crash or an error, it has either the old or the new content.
pub fn write_durably(path: &Path, content: &[u8]) -> std::io::Result<()> {
    write_with_sync(path, content, File::sync_all)
}

/// Like [`write_durably`]. Tests pass their own `sync`, to inspect the files between the steps.
fn write_with_sync(
    path: &Path,
    content: &[u8],
    mut sync: impl FnMut(&File) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    let draft = draft_of(path);
    let mut file = File::create(&draft)?;
    // If the write or the sync fails, the temporary file's content is unknown. Delete it, so that the next attempt
    // starts with a new file.
    file.write_all(content).and_then(|()| sync(&file)).inspect_err(|_| drop(fs::remove_file(&draft)))?;
    fs::rename(&draft, path)?;
    // Sync the directory too, so that the rename survives a crash.
    sync(&File::open(directory)?)
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, Permissions},
        os::unix::fs::{PermissionsExt as _, symlink},
        path::Path,
    };

    use super::{DataDir, MARKER, draft_of, has_marker, write_with_sync};
    use crate::testing::alone;

    #[test]
    fn new_content_is_synced_before_it_replaces_the_old_and_the_directory_afterwards() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, "old").unwrap();
        let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
        let mut syncs = Vec::new();
        write_with_sync(&path, b"new", |synced| {
            let kind = if synced.metadata()?.is_dir() { "directory" } else { "draft" };
            syncs.push([kind.to_owned(), read(&draft_of(&path)), read(&path)]);
            Ok(())
        })
        .unwrap();
        assert_eq!(syncs, [["draft", "new", "old"], ["directory", "", "new"]]);
    }

    #[test]
    fn a_write_fails_if_its_content_or_its_directory_cannot_be_synced() {
        for (is_directory, content) in [(false, "old"), (true, "new")] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("file");
            fs::write(&path, "old").unwrap();
            let result = write_with_sync(&path, b"new", |synced| {
                if synced.metadata()?.is_dir() == is_directory { Err(std::io::Error::other("EIO")) } else { Ok(()) }
            });
            assert_eq!(result.unwrap_err().to_string(), "EIO");
            assert_eq!((&*fs::read_to_string(&path).unwrap(), draft_of(&path).exists()), (content, false));
        }
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn only_the_owner_can_use_a_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let new = directory.path().join("parent/new");
        let old = directory.path().join("old");
        drop(DataDir::open(&new, "catalog", 1).unwrap());
        assert_eq!(mode(&new), 0o700);
        fs::create_dir(&old).unwrap();
        fs::set_permissions(&old, Permissions::from_mode(0o755)).unwrap();
        drop(DataDir::open(&old, "catalog", 1).unwrap());
        assert_eq!(mode(&old), 0o700);
    }

    #[test]
    fn empty_disks_and_links_are_accepted_and_foreign_directories_stay_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let disk = directory.path().join("disk");
        let link = directory.path().join("link");
        fs::create_dir_all(disk.join("lost+found")).unwrap();
        fs::create_dir(disk.join(".snapshot")).unwrap();
        symlink(&disk, &link).unwrap();
        drop(DataDir::open(&link, "catalog", 1).unwrap());
        assert!(disk.join("BAZAAR").exists());

        let foreign = directory.path().join("foreign");
        fs::create_dir(&foreign).unwrap();
        fs::set_permissions(&foreign, Permissions::from_mode(0o755)).unwrap();
        fs::write(foreign.join("letters.txt"), "private").unwrap();
        let error = DataDir::open(&foreign, "catalog", 1).unwrap_err().to_string();
        let reason = format!("{} is not a data directory, but contains \"letters.txt\"", foreign.display());
        assert!(error.starts_with(&reason), "{error}");
        assert_eq!(DataDir::check(&foreign, "catalog", 1).unwrap_err().to_string(), error);
        assert_eq!((mode(&foreign), fs::read_dir(&foreign).unwrap().count()), (0o755, 1));
    }

    #[test]
    fn an_interrupted_first_start_can_be_repeated() {
        alone(async || {
            let directory = tempfile::tempdir().unwrap();
            fs::write(directory.path().join("BAZAAR.new"), "cat").unwrap();
            fs::write(directory.path().join("LOCK"), "").unwrap();
            drop(DataDir::open(directory.path(), "catalog", 1).unwrap());
            DataDir::open(directory.path(), "catalog", 1).unwrap();
        });
    }

    #[test]
    fn a_marker_that_cannot_be_read_is_not_a_missing_one() {
        let directory = tempfile::tempdir().unwrap();
        // A symlink loop, because root can read any file.
        symlink("BAZAAR", directory.path().join("BAZAAR")).unwrap();
        let error = DataDir::open_stopped(directory.path(), "catalog", 1).unwrap_err().to_string();
        assert_eq!(error, format!("cannot read {}", directory.path().join(MARKER).display()));
    }

    #[test]
    fn every_flipped_bit_in_a_marker_is_detected_as_corruption() {
        let directory = tempfile::tempdir().unwrap();
        DataDir::write_marker(directory.path(), "order-replica", 10).unwrap();
        assert!(has_marker(directory.path(), "order-replica"));
        let marker = directory.path().join(MARKER);
        let intact = fs::read(&marker).unwrap();
        for bit in 0..intact.len() * 8 {
            let mut flipped = intact.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&marker, flipped).unwrap();
            assert!(!has_marker(directory.path(), "order-replica"), "bit {bit}");
            let error = DataDir::check(directory.path(), "order-replica", 10).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{} is corrupt", marker.display())), "bit {bit}: {error}");
        }
    }

    #[test]
    fn directories_in_use_or_of_another_kind_or_format_are_rejected() {
        alone(async || {
            let directory = tempfile::tempdir().unwrap();
            let running = DataDir::open(directory.path(), "catalog", 1).unwrap();
            DataDir::check(directory.path(), "catalog", 1).unwrap();
            DataDir::check(&directory.path().join("missing"), "catalog", 1).unwrap();
            assert!(DataDir::check(directory.path(), "catalog", 2).unwrap_err().to_string().contains("older version"));
            let refused = |kind, format| DataDir::open(directory.path(), kind, format).unwrap_err().to_string();
            let shown = directory.path().display();
            let in_use = format!("the data directory {shown} is in use by another process");
            assert!(refused("catalog", 1).starts_with(&in_use));
            let error = DataDir::open_stopped(directory.path(), "catalog", 1).unwrap_err().to_string();
            assert!(error.starts_with(&in_use) && error.ends_with("; stop it first"), "{error}");
            drop(running);
            assert!(refused("order-replica", 1).starts_with(&format!("{shown} is the data directory of another")));
            assert!(refused("catalog", 2).starts_with(&format!("{shown} contains data from")));
            assert!(refused("order-replica", 1).contains("(catalog format 1, expected order-replica format 1)"));
            assert!(refused("catalog", 2).contains("older version (catalog format 1, expected format 2)"));
            fs::write(directory.path().join("BAZAAR"), "catalog format 7\n").unwrap();
            assert!(refused("catalog", 2).contains("newer version (catalog format 7, expected format 2)"));
            fs::write(directory.path().join("BAZAAR"), "cathlog formau 1\n").unwrap();
            assert!(refused("catalog", 1).contains("is corrupt"));
        });
    }

    #[test]
    fn a_marker_counts_only_for_its_own_kind_and_with_a_plain_number() {
        let directory = tempfile::tempdir().unwrap();
        for (label, counts) in [("catalog format 1", true), ("catalog format 01", false), ("other format 1", false)] {
            fs::write(directory.path().join(MARKER), format!("{label}\n")).unwrap();
            assert_eq!(has_marker(directory.path(), "catalog"), counts, "{label}");
        }
    }

    #[test]
    fn a_lock_file_may_be_missing_but_not_unreadable() {
        let directory = tempfile::tempdir().unwrap();
        DataDir::lock_stopped(directory.path()).unwrap();
        symlink("LOCK", directory.path().join("LOCK")).unwrap();
        let error = DataDir::lock_stopped(directory.path()).unwrap_err().to_string();
        assert_eq!(error, format!("cannot read the lock file in {}", directory.path().display()));
    }

    #[test]
    fn no_server_can_lock_a_directory_while_a_tool_reads_it() {
        let directory = tempfile::tempdir().unwrap();
        let lock = fs::File::create(directory.path().join("LOCK")).unwrap();
        let _reading = DataDir::lock_stopped(directory.path()).unwrap();
        assert!(matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)));
    }

    #[test]
    fn the_parent_of_data_directories_is_refused_with_their_names() {
        let directory = tempfile::tempdir().unwrap();
        let refusal_with = |names: &[&str]| {
            names.iter().for_each(|name| fs::create_dir(directory.path().join(name)).unwrap());
            DataDir::open_stopped(directory.path(), "order-replica", 1).unwrap_err().to_string()
        };
        assert_eq!(refusal_with(&["catalog"]), format!("{} is not a data directory", directory.path().display()));
        let error = refusal_with(&["replica-2", "replica-1", "replica-3"]);
        assert!(error.ends_with("; pass one of its subdirectories: replica-1, replica-2, replica-3"), "{error}");
    }

    #[test]
    fn a_directory_that_is_missing_or_cannot_be_written_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let error = DataDir::open_stopped(&path, "catalog", 1).unwrap_err().to_string();
        assert_eq!(error, format!("directory {} not found", path.display()));
        fs::create_dir_all(path.join("LOCK")).unwrap();
        let error = DataDir::open(&path, "catalog", 1).unwrap_err().to_string();
        assert_eq!(error, format!("cannot write to the data directory {}", path.display()));
    }
}
