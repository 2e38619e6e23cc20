//! Ties a server to the data directory that it has opened.
//!
//! A path can lead to another directory at any time: a disk is mounted late or unmounted, or a directory is renamed. A
//! server that kept writing by that path would overwrite files that it has never read or locked. A check before each
//! write cannot prevent that, because RocksDB creates and deletes files on its own threads.
//!
//! So a server [enters](enter) its data directory, as PostgreSQL does, and uses only relative paths such as `./raft`.
//! The kernel resolves those in the directory itself, whatever has happened to its name. The server also watches the
//! name, and exits once that leads elsewhere, so that its restart uses what is there.
//!
//! This has two consequences for other code:
//!
//! - A path from the user, such as that of a certificate, must go through [`from_start`].
//! - A message names a data file with [`Shown::shown`], which puts the directory's name back.

use std::{
    env, fs,
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        LazyLock, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, anyhow};

use super::data_dir::{LOCK, MARKER, make_private};
use crate::process::{clock::ticks, start::exit_now};

/// The environment variable in which a server that restarts itself passes on [`START`].
const START_VARIABLE: &str = "STOCK_BAZAAR_START_DIRECTORY";
const WATCH_EVERY: Duration = Duration::from_millis(200);

/// The directory in which the user started this process. Empty if it has been deleted.
static START: LazyLock<PathBuf> =
    LazyLock::new(|| env::var_os(START_VARIABLE).map_or_else(|| env::current_dir().unwrap_or_default(), PathBuf::from));
/// The path of the data directory as the user gave it, once this process has entered it.
static ENTERED: OnceLock<PathBuf> = OnceLock::new();

/// Makes the data directory `path` the current directory of this process, and creates it if necessary. Returns the path
/// to use for it from now on. The process exits with code 1 as soon as `path` no longer leads there.
pub fn enter(path: &Path) -> Result<PathBuf> {
    let absolute = from_start(path);
    make_private(&absolute).with_context(|| format!("cannot create the data directory {}", path.display()))?;
    env::set_current_dir(&absolute).with_context(|| format!("cannot open the data directory {}", path.display()))?;
    ENTERED.set(path.to_owned()).expect("a process has one data directory");
    tokio::spawn(async {
        let mut ticks = ticks(WATCH_EVERY);
        loop {
            ticks.tick().await;
            // The check waits if the disk hangs. This fails only while the runtime shuts down.
            let _ = tokio::task::spawn_blocking(exit_if_displaced).await;
        }
    });
    Ok(".".into())
}

/// Exits with code 1 if the path of the data directory no longer leads to the one that this process has entered, or if
/// that was emptied. Blocks.
pub fn exit_if_displaced() {
    let Some(path) = ENTERED.get() else { return };
    let identity = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    let what = match (identity(&from_start(path)), identity(Path::new("."))) {
        (Ok(found), Ok(own)) if found != own => "was replaced by another directory",
        (Ok(_), Ok(_)) if was_emptied() => "was emptied",
        (Err(error), _) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => "disappeared",
        // A disk that was mounted over a parent directory may belong to another user.
        (Err(error), _) if error.kind() == ErrorKind::PermissionDenied => "became inaccessible",
        // Any other error means that the disk is failing. That may pass, and the databases deal with it.
        _ => return,
    };
    let error = anyhow!(
        "the data directory {} {what} while in use; check that the right disk is mounted, and start this process again",
        path.display()
    );
    exit_now(&error, 1)
}

/// Whether the marker and the lock file have both vanished. Any new file would then make the directory look foreign.
fn was_emptied() -> bool {
    static HAD_FILES: AtomicBool = AtomicBool::new(false);
    let had_files = HAD_FILES.load(Ordering::SeqCst);
    let is_empty = [LOCK, MARKER].iter().all(|name| matches!(fs::exists(name), Ok(false)));
    HAD_FILES.fetch_or(!is_empty, Ordering::SeqCst);
    had_files && is_empty
}

/// Resolves a path from the user against the directory in which the process was started.
pub fn from_start(path: impl AsRef<Path>) -> PathBuf {
    START.join(path)
}

/// The path of `name` in the parent of the data directory `data`.
pub fn beside(data: &Path, name: &str) -> PathBuf {
    from_start(as_given(data)).with_file_name(name)
}

/// The environment variable that a restart must set for [`leave_after_restart`], if this process has changed its
/// directory. It cannot simply go back before the restart, because its other threads are still writing.
pub(crate) fn restart_variable() -> Option<(&'static str, &'static Path)> {
    ENTERED.get().map(|_| (START_VARIABLE, START.as_path()))
}

/// Returns to the directory of the first start, if this process has restarted itself. Call it before the arguments are
/// parsed, because their defaults depend on the current directory.
pub fn leave_after_restart() {
    if let Some(start) = env::var_os(START_VARIABLE) {
        // A process that was given only absolute paths does not need that directory, and may have no access to it.
        let _ = env::set_current_dir(start);
    }
}

/// Replaces the leading `.` of a path in the data directory with the path that the user gave.
fn as_given(path: &Path) -> PathBuf {
    match (ENTERED.get(), path.strip_prefix(".")) {
        (Some(data), Ok(rest)) => data.iter().chain(rest).collect(),
        _ => path.to_owned(),
    }
}

/// Formats the path of a data file for an operator.
pub trait Shown {
    /// Like [`Path::display`], but `./raft` becomes `/var/lib/bazaar/replica-1/raft`, for example.
    fn shown(&self) -> String;
}

impl Shown for Path {
    fn shown(&self) -> String {
        as_given(self).display().to_string()
    }
}
