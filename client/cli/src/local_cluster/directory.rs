//! The data directory of a local cluster: its data, logs, pid files and lock.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bazaar_protocol::ClusterId;
use bazaar_runtime::{
    process::location::{CONFIG_NOTE, config_of, resolved},
    storage::data_dir::{BOOTSTRAPPED_FILE, CLUSTER_ID_FILE, LOCK, MARKER, user_of},
};
use tokio::time::{Instant, sleep};

use super::{names::Name, process::Running};
use crate::output::{
    exit::{CliError, Exit},
    terminal::print_note,
};

/// How long to wait for another command that holds the lock. Longer than a process may take to stop.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_PAUSE: Duration = Duration::from_millis(20);
/// The file with the secret that lets the dashboard kill and restart processes. The frontends read it.
const TOKEN_FILE: &str = "playground-token";
/// The file that records the number of frontends at the last start.
const FRONTENDS_FILE: &str = "frontends";
/// The marker file that a replica writes when its data is corrupt.
const CORRUPTION_NOTE: &str = "CORRUPT";
/// The directory with the certificates and the token that `--secure` creates.
const CREDENTIALS_DIRECTORY: &str = "cluster-credentials";

/// The data directory of a local cluster.
#[derive(Debug, Clone)]
pub(crate) struct ClusterDirectory {
    /// The canonical path, so that the same directory always compares equal.
    pub(crate) path: PathBuf,
}

impl ClusterDirectory {
    /// Refers to the data directory at `path`. It need not exist, because processes may outlive their directory.
    pub(crate) fn at(path: &Path) -> Self {
        Self { path: resolved(path) }
    }

    /// Creates the directory if it does not exist. Only its owner can read it.
    fn make(&self) -> Result<()> {
        for name in ["run", "log"] {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(self.path.join(name));
            created.with_context(|| format!("cannot create data directory {}", self.path.display()))?;
        }
        Ok(())
    }

    /// Creates the directory if necessary, and acquires its lock.
    pub(crate) async fn make_and_lock(&self) -> Result<File> {
        loop {
            self.make()?;
            let lock = self.lock().await?;
            // The command that held the lock may have called `unmake`.
            if lock.metadata()?.nlink() > 0 {
                return Ok(lock);
            }
        }
    }

    /// Removes a directory in which no process was ever launched, with what a start has prepared in it. The caller must
    /// hold the lock.
    pub(crate) fn unmake(&self) -> Result<()> {
        if config_of(&self.path).is_some() || !self.data_directories()?.is_empty() {
            return Ok(());
        }
        self.clear()?;
        fs::remove_file(self.path.join("run/lock"))?;
        for directory in [self.path.join("run"), self.path.join("log"), self.path.clone()] {
            // This fails if somebody else has put a file there, which must stay.
            let _ = fs::remove_dir(directory);
        }
        Ok(())
    }

    /// Whether `bazaar cluster start` has ever used this directory.
    pub(crate) fn exists(&self) -> Result<bool> {
        match fs::metadata(self.path.join("run/lock")) {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
            Err(error) => Err(not_owner(&self.path, "read", &error)),
        }
    }

    /// Lists the subdirectories in which replicas and the catalog have stored data, including those of replaced
    /// replicas.
    ///
    /// A directory counts only if it has a file that our servers write. Its name is not enough: after `--data .` in a
    /// checkout, the `catalog` directory contains source code.
    pub(crate) fn data_directories(&self) -> Result<Vec<PathBuf>> {
        let mut directories = Vec::new();
        for (path, _, extension) in named_after_processes(&self.path)? {
            let is_replaced = extension.strip_prefix("replaced-").is_some_and(|number| number.parse::<u32>().is_ok());
            let is_ours = [MARKER, CORRUPTION_NOTE].iter().any(|file| path.join(file).is_file());
            if is_ours && (extension.is_empty() || is_replaced) {
                directories.push(path);
            }
        }
        Ok(directories)
    }

    /// Deletes the `CORRUPT` file from each data directory that contains nothing else.
    ///
    /// If a user deletes the data of a running cluster with `rm -r`, a replica may notice and write that file after
    /// `rm` has passed. The file would then make a new replica look corrupt.
    pub(crate) fn remove_stray_notes(&self) -> Result<()> {
        for directory in self.data_directories()? {
            if fs::read_dir(&directory).is_ok_and(|entries| entries.count() == 1) {
                let _ = fs::remove_file(directory.join(CORRUPTION_NOTE));
            }
        }
        Ok(())
    }

    /// Deletes everything that the cluster has stored, and returns the number of deleted files and directories. Other
    /// files stay, such as a user's backups. The caller must hold the lock, and must have stopped all processes.
    pub(crate) fn clear(&self) -> Result<usize> {
        let mut directories = self.data_directories()?;
        for path in &directories {
            // A lock that cannot be tested may be held.
            if let Err(error) = File::open(path.join(LOCK))
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(not_owner(path, "delete", &error));
            }
            ensure!(!is_used(path), "cannot delete {}: {} uses it; stop that first", path.display(), user_of(path));
        }
        directories.extend(Some(self.credentials()).filter(|directory| directory.is_dir()));
        let mut files = Vec::from(
            [CLUSTER_ID_FILE, BOOTSTRAPPED_FILE, FRONTENDS_FILE, TOKEN_FILE, CONFIG_NOTE]
                .map(|file| self.path.join(file)),
        );
        for (directory, wanted) in [("log", "log"), ("run", "pid")] {
            let found = named_after_processes(&self.path.join(directory))?.into_iter();
            files.extend(found.filter(|(_, _, extension)| extension == wanted).map(|(path, ..)| path));
        }
        files.retain(|file| file.is_file());
        // Delete the data first. If this is interrupted, the remaining files keep `start` from creating a new cluster
        // beside the rest of the old one.
        for directory in &directories {
            delete_directory(directory).with_context(|| format!("cannot delete {}", directory.display()))?;
        }
        for file in &files {
            fs::remove_file(file).with_context(|| format!("cannot delete {}", file.display()))?;
        }
        Ok(directories.len() + files.len())
    }

    /// The directory with the certificates and the token. It exists if the cluster was ever started with `--secure`.
    pub(crate) fn credentials(&self) -> PathBuf {
        self.path.join(CREDENTIALS_DIRECTORY)
    }

    /// Opens the cluster's lock file, creating it if needed. Does not acquire the lock.
    fn lock_file(&self) -> Result<File> {
        let path = self.path.join("run/lock");
        let file = File::options().create(true).write(true).truncate(false).mode(0o600).open(path);
        file.map_err(|error| not_owner(&self.path, "write", &error))
    }

    /// Whether another command holds the lock.
    pub(crate) fn is_locked(&self) -> Result<bool> {
        Ok(matches!(self.lock_file()?.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Acquires the lock that keeps other commands from changing the cluster, waiting up to a minute for it. Dropping
    /// the returned file releases the lock. Child processes do not inherit it.
    pub(crate) async fn lock(&self) -> Result<File> {
        self.lock_within(LOCK_TIMEOUT).await
    }

    pub(super) async fn lock_within(&self, limit: Duration) -> Result<File> {
        let file = self.lock_file()?;
        let deadline = Instant::now() + limit;
        let mut has_waited = false;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::Error(error)) => return Err(error).context("cannot lock the cluster"),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {}
                Err(TryLockError::WouldBlock) => {
                    let why =
                        format!("another command is using the cluster in {}; try again later", self.path.display());
                    bail!(CliError::new(Exit::Unavailable, why));
                }
            }
            if !has_waited {
                print_note(&format!("waiting for another command on the cluster in {}", self.path.display()));
                has_waited = true;
            }
            sleep(LOCK_PAUSE).await;
        }
    }

    /// A process's pid file. Scripts read it, and it avoids a scan of all processes.
    fn pid_file(&self, name: Name) -> PathBuf {
        self.path.join(format!("run/{name}.pid"))
    }

    /// The file that receives a process's stdout and stderr.
    pub(crate) fn log_file(&self, name: Name) -> PathBuf {
        self.path.join(format!("log/{name}.log"))
    }

    /// The data directory of a replica or the catalog.
    pub(crate) fn data_of(&self, name: Name) -> PathBuf {
        self.path.join(name.to_string())
    }

    /// A process's last recorded pid, which may have been reused since.
    pub(crate) fn last_pid(&self, name: Name) -> Option<u32> {
        fs::read_to_string(self.pid_file(name)).ok()?.trim().parse().ok()
    }

    /// Whether `process` belongs to this data directory: either it was started with this path (even if the directory
    /// has since been deleted), or its original directory was renamed to this path.
    fn owns(&self, process: &Running) -> bool {
        let Running { pid, label } = process;
        // A renamed directory keeps its inode number, whereas a copy gets a new one. So a copy does not own the
        // processes of the original. The pid file must also match the process, because inode numbers are reused.
        let is_same_directory = || fs::metadata(&self.path).is_ok_and(|own| own.ino() == label.data_inode);
        label.data == self.path || (is_same_directory() && self.last_pid(label.name) == Some(*pid))
    }

    /// Finds a process by name, even if paused. Returns `None` if there is none.
    pub(crate) fn running(&self, name: Name) -> Result<Option<Running>> {
        // Fast path: try the pid file. If it is missing or stale, scan all processes.
        if let Some(pid) = self.last_pid(name)
            && let Some(process) = Running::find(pid)?
            && self.owns(&process)
            && process.label.name == name
        {
            return Ok(Some(process));
        }
        Ok(self.all_running()?.remove(&name))
    }

    /// Finds all processes of this cluster, including paused ones and those that the configuration no longer lists.
    pub(crate) fn all_running(&self) -> Result<BTreeMap<Name, Running>> {
        let own = Running::all()?.into_iter().filter(|process| self.owns(process));
        Ok(own.map(|process| (process.label.name, process)).collect())
    }

    /// Whether any server runs on this directory, whoever started it. If none does, whatever responds at the configured
    /// addresses belongs to another cluster.
    pub(crate) fn is_in_use(&self) -> Result<bool> {
        Ok(!self.all_running()?.is_empty() || self.data_directories()?.iter().any(|path| is_used(path)))
    }

    /// Writes a new process's pid file and records which configuration file it uses.
    pub(crate) fn note_started(&self, name: Name, pid: u32, config: &Path) -> Result<()> {
        self.write(&self.pid_file(name), &format!("{pid}\n"))?;
        // Store the configuration path relative to the data directory's parent if possible, so that it stays valid when
        // both are moved together.
        let relative = self.path.parent().and_then(|parent| config.strip_prefix(parent).ok());
        self.write(&self.path.join(CONFIG_NOTE), &relative.unwrap_or(config).to_string_lossy())
    }

    /// Stops a process and removes its pid file. The caller must hold the lock.
    pub(crate) async fn stop(&self, process: &Running) -> Result<()> {
        process.stop().await?;
        // Another command may have started a new process with this name meanwhile. Remove the pid file only if it still
        // refers to the stopped process.
        if self.last_pid(process.label.name) == Some(process.pid) {
            let _ = fs::remove_file(self.pid_file(process.label.name));
        }
        Ok(())
    }

    /// Stops all processes and returns the count. The `leader` goes last, so that no election takes place.
    pub(crate) async fn stop_all(&self, leader: Option<Name>) -> Result<usize> {
        let mut running: Vec<_> = self.all_running()?.into_values().rev().collect();
        running.sort_by_key(|process| Some(process.label.name) == leader);
        for (stopped, process) in running.iter().enumerate() {
            let progress = || format!("stopped only {stopped} of {} processes", running.len());
            self.stop(process).await.with_context(progress)?;
        }
        Ok(running.len())
    }

    /// Replaces a file atomically.
    fn write(&self, file: &Path, text: &str) -> Result<()> {
        let draft = file.with_extension("new");
        let written = File::options().create(true).write(true).truncate(true).mode(0o600).open(&draft);
        let written = written.and_then(|mut draft| draft.write_all(text.as_bytes()));
        let written = written.and_then(|()| fs::rename(&draft, file));
        written.with_context(|| format!("cannot write {}", file.display()))
    }

    /// The number of frontends at the last start.
    pub(crate) fn frontends(&self) -> u16 {
        let kept = fs::read_to_string(self.path.join(FRONTENDS_FILE)).ok();
        kept.and_then(|text| text.trim().parse().ok()).unwrap_or(1)
    }

    /// Whether this directory has had a cluster, even if its replicas have since lost their data.
    pub(crate) fn is_bootstrapped(&self) -> bool {
        self.path.join(BOOTSTRAPPED_FILE).exists()
    }

    /// Whether any replica has a Raft log. Unless [`Self::is_bootstrapped`], the servers were then started by hand, or
    /// the first start was interrupted.
    pub(crate) fn has_logs(&self) -> Result<bool> {
        Ok(self.data_directories()?.iter().any(|directory| directory.join("raft").exists()))
    }

    /// Records the first cluster of this directory. The caller must hold the lock.
    pub(crate) fn note_cluster(&self, id: &ClusterId) -> Result<()> {
        self.write(
            &self.path.join(CLUSTER_ID_FILE),
            &format!(
                "{id}
"
            ),
        )?;
        self.write(&self.path.join(BOOTSTRAPPED_FILE), "")
    }

    /// Records the number of frontends of a start that has succeeded.
    pub(crate) fn note_frontends(&self, frontends: u16) -> Result<()> {
        self.write(
            &self.path.join(FRONTENDS_FILE),
            &format!(
                "{frontends}
"
            ),
        )
    }

    /// The secret that unlocks the dashboard controls.
    pub(crate) fn token(&self) -> Option<String> {
        fs::read_to_string(self.path.join(TOKEN_FILE)).ok()
    }

    /// Creates the secret that unlocks the dashboard controls, unless it exists. The secret is part of the
    /// dashboard's URL, which should stay the same across restarts.
    pub(crate) fn choose_token(&self) -> Result<()> {
        if self.token().is_some() {
            return Ok(());
        }
        // The secret is 128 random bits, written as two groups of 16 hexadecimal digits.
        let token = [(); 2].map(|()| format!("{:016x}", rand::random::<u64>()));
        self.write(&self.path.join(TOKEN_FILE), &token.concat())
    }

    /// The command-line arguments of a process that depend on this directory, such as `--data`.
    pub(crate) fn arguments(&self, name: Name) -> Result<Vec<OsString>> {
        if let Name::Frontend(_) = name {
            if self.token().is_none() {
                return Ok(Vec::new());
            }
            let program = std::env::current_exe().context("cannot find the path of this binary")?;
            return Ok(vec![
                "--playground".into(),
                self.path.clone().into(),
                "--playground-script".into(),
                program.into(),
            ]);
        }
        let mut arguments = vec!["--data".into(), self.data_of(name).into()];
        if name == Name::Catalog {
            return Ok(arguments);
        }
        arguments.push("--allow-isolation".into());
        Ok(arguments)
    }
}

/// Whether a server has locked this data directory.
fn is_used(directory: &Path) -> bool {
    File::open(directory.join(LOCK)).is_ok_and(|lock| lock.try_lock_shared().is_err())
}

/// The error for a cluster file that cannot be read or written. The usual cause is that another user started the
/// cluster.
fn not_owner(path: &Path, action: &str, error: &io::Error) -> anyhow::Error {
    anyhow!("cannot {action} {}: {error}; run this as the user who started the cluster", path.display())
}

/// Lists the entries of `directory` that are named after a process, such as `replica-2` or `frontend.log`. Returns the
/// path, the process and the file extension of each.
fn named_after_processes(directory: &Path) -> Result<Vec<(PathBuf, Name, String)>> {
    let mut found = Vec::new();
    if !directory.is_dir() {
        return Ok(found);
    }
    for entry in fs::read_dir(directory).map_err(|error| not_owner(directory, "read", &error))? {
        let file = entry?.file_name().to_string_lossy().into_owned();
        let (stem, extension) = file.split_once('.').unwrap_or((&file, ""));
        // Accept only a process's full name. A number such as `2` also parses as a replica, but is not one of our
        // files.
        if let Some(name) = stem.parse::<Name>().ok().filter(|name| name.to_string() == stem) {
            found.push((directory.join(&file), name, extension.to_owned()));
        }
    }
    Ok(found)
}

/// Deletes a data directory. If it is a mount point or a symbolic link, it is only emptied, so that new data goes to
/// the same disk.
fn delete_directory(directory: &Path) -> io::Result<()> {
    let mut entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| entry.file_name() != "lost+found");
    // Delete the marker file last. It identifies the directory as ours, so an interrupted reset can be rerun.
    entries.sort_by_key(|entry| entry.file_name() == MARKER);
    for entry in entries {
        if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path())? } else { fs::remove_file(entry.path())? }
    }
    // Removing the directory itself fails for a mount point or a symbolic link, which should stay anyway.
    let _ = fs::remove_dir(directory);
    Ok(())
}
