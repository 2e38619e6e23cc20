//! The data directory of a local cluster: its data, logs, pid files and lock.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bazaar_server::storage::data_dir::{BOOTSTRAPPED_FILE, CLUSTER_ID_FILE, LOCK, MARKER};
use tokio::time::{Instant, sleep};

use super::{names::Name, process::Running};
use crate::{
    location::{CONFIG_NOTE, resolved},
    output::{
        exit::{CliError, Exit},
        terminal::print_note,
    },
};

/// How long to wait for another command that holds the lock. Longer than a process may take to stop.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_PAUSE: Duration = Duration::from_millis(20);
/// The token of a dashboard that may kill and restart processes. The frontends read it.
const TOKEN_FILE: &str = "playground-token";
/// The number of frontends at the last start.
const FRONTENDS_FILE: &str = "frontends";
/// The file in which a replica says that its data is damaged.
const DAMAGE_NOTE: &str = "DAMAGED";
/// The certificates and the token of `--secure`.
const CREDENTIALS_FOLDER: &str = "cluster-credentials";

/// The data directory of a local cluster.
#[derive(Debug, Clone)]
pub(crate) struct Folder {
    /// The canonical path, so that the same directory always compares equal.
    pub(crate) path: PathBuf,
}

impl Folder {
    /// The directory need not exist: its processes can outlive it.
    pub(crate) fn at(path: &Path) -> Self {
        Self { path: resolved(path) }
    }

    /// Creates the directory if it does not exist. Only its owner can read it.
    pub(crate) fn make(&self) -> Result<()> {
        for name in ["run", "log"] {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(self.path.join(name));
            created.with_context(|| format!("cannot create data directory {}", self.path.display()))?;
        }
        Ok(())
    }

    /// Whether `start` has used this directory.
    pub(crate) fn exists(&self) -> Result<bool> {
        match fs::metadata(self.path.join("run/lock")) {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
            Err(error) => Err(not_owner(&self.path, "read", &error)),
        }
    }

    /// The data directories that replicas and the catalog have written to. A name alone is no proof: after `--data .` in a
    /// checkout, the folder `catalog` has source code.
    pub(crate) fn data_directories(&self) -> Result<Vec<PathBuf>> {
        let mut folders = Vec::new();
        for (path, _, extension) in named_after_processes(&self.path)? {
            let is_replaced = extension.strip_prefix("replaced-").is_some_and(|number| number.parse::<u32>().is_ok());
            let is_ours = [MARKER, DAMAGE_NOTE].iter().any(|file| path.join(file).is_file());
            if is_ours && (extension.is_empty() || is_replaced) {
                folders.push(path);
            }
        }
        Ok(folders)
    }

    /// A replica that notices `rm -r` at work writes a note about the damage, which `rm` then misses. This removes such
    /// notes from directories that have nothing else.
    pub(crate) fn remove_stray_notes(&self) -> Result<()> {
        for folder in self.data_directories()? {
            if fs::read_dir(&folder).is_ok_and(|entries| entries.count() == 1) {
                let _ = fs::remove_file(folder.join(DAMAGE_NOTE));
            }
        }
        Ok(())
    }

    /// Deletes all that the cluster has stored. Other files stay, such as a user's backups. The caller must hold the lock,
    /// and no process may run. Returns the number of deleted files and folders.
    pub(crate) fn clear(&self) -> Result<usize> {
        let mut folders = self.data_directories()?;
        for path in &folders {
            let is_used = File::open(path.join(LOCK)).is_ok_and(|lock| lock.try_lock().is_err());
            ensure!(
                !is_used,
                "cannot delete {}: a program that was started by hand uses it; stop that first",
                path.display()
            );
        }
        folders.extend(Some(self.credentials()).filter(|folder| folder.is_dir()));
        let mut files = Vec::from(
            [CLUSTER_ID_FILE, BOOTSTRAPPED_FILE, FRONTENDS_FILE, TOKEN_FILE, CONFIG_NOTE]
                .map(|file| self.path.join(file)),
        );
        for (folder, wanted) in [("log", "log"), ("run", "pid"), ("run", "leader")] {
            let found = named_after_processes(&self.path.join(folder))?.into_iter();
            files.extend(found.filter(|(_, _, extension)| extension == wanted).map(|(path, ..)| path));
        }
        files.retain(|file| file.is_file());
        // The data first. While the other files exist, `start` does not put new replicas beside what is left of the old.
        for folder in &folders {
            delete_directory(folder).with_context(|| format!("cannot delete {}", folder.display()))?;
        }
        for file in &files {
            fs::remove_file(file).with_context(|| format!("cannot delete {}", file.display()))?;
        }
        Ok(folders.len() + files.len())
    }

    /// The folder with the certificates and the token. It exists if the cluster was ever started with `--secure`.
    pub(crate) fn credentials(&self) -> PathBuf {
        self.path.join(CREDENTIALS_FOLDER)
    }

    fn lock_file(&self) -> Result<File> {
        let path = self.path.join("run/lock");
        let file = File::options().create(true).write(true).truncate(false).mode(0o600).open(path);
        file.map_err(|error| not_owner(&self.path, "write", &error))
    }

    /// Whether another command holds the lock.
    pub(crate) fn is_locked(&self) -> Result<bool> {
        Ok(matches!(self.lock_file()?.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Keeps other commands from changing the cluster until the returned file is dropped. Child processes do not inherit
    /// it.
    pub(crate) async fn lock(&self) -> Result<File> {
        let file = self.lock_file()?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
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

    /// For scripts, and to find a process without a search.
    fn pid_file(&self, name: Name) -> PathBuf {
        self.path.join(format!("run/{name}.pid"))
    }

    pub(crate) fn log_file(&self, name: Name) -> PathBuf {
        self.path.join(format!("log/{name}.log"))
    }

    /// The data directory of a replica or the catalog.
    pub(crate) fn data_of(&self, name: Name) -> PathBuf {
        self.path.join(name.to_string())
    }

    /// The pid with which a process was last started. Another program may have it by now.
    pub(crate) fn last_pid(&self, name: Name) -> Option<u32> {
        fs::read_to_string(self.pid_file(name)).ok()?.trim().parse().ok()
    }

    /// Whether a process was started in this directory, which may have been deleted or moved here since. A copy of the
    /// directory does not own the processes of the original.
    fn owns(&self, process: &Running) -> bool {
        let Running { pid, label } = process;
        let is_same_directory = || fs::metadata(&self.path).is_ok_and(|own| own.ino() == label.data_inode);
        label.data == self.path || (is_same_directory() && self.last_pid(label.name) == Some(*pid))
    }

    /// The process of this name, if it runs.
    pub(crate) fn running(&self, name: Name) -> Result<Option<Running>> {
        if let Some(pid) = self.last_pid(name)
            && let Some(process) = Running::find(pid)?
            && self.owns(&process)
            && process.label.name == name
        {
            return Ok(Some(process));
        }
        Ok(self.all_running()?.remove(&name))
    }

    /// All processes that run, also those that are no longer in the configuration.
    pub(crate) fn all_running(&self) -> Result<BTreeMap<Name, Running>> {
        let own = Running::all()?.into_iter().filter(|process| self.owns(process));
        Ok(own.map(|process| (process.label.name, process)).collect())
    }

    pub(crate) fn note_started(&self, name: Name, pid: u32, config: &Path) -> Result<()> {
        self.forget_leader(name);
        self.write(&self.pid_file(name), &format!("{pid}\n"))?;
        let relative = self.path.parent().and_then(|parent| config.strip_prefix(parent).ok());
        self.write(&self.path.join(CONFIG_NOTE), &relative.unwrap_or(config).to_string_lossy())
    }

    /// Stops a process and removes its pid file. The caller must hold the lock.
    pub(crate) async fn stop(&self, process: &Running) -> Result<()> {
        process.stop().await?;
        // Another command may have started a new one since this one was found.
        if self.last_pid(process.label.name) == Some(process.pid) {
            let _ = fs::remove_file(self.pid_file(process.label.name));
        }
        Ok(())
    }

    /// Stops all processes, and returns their number.
    pub(crate) async fn stop_all(&self) -> Result<usize> {
        let running = self.all_running()?;
        for process in running.values().rev() {
            self.stop(process).await?;
        }
        Ok(running.len())
    }

    fn leader_file(&self, name: Name) -> PathBuf {
        self.path.join(format!("run/{name}.leader"))
    }

    /// Notes that the user kills, stops or pauses this replica under the name `leader`. That must also work on a full
    /// disk, so errors are ignored: without the note, `restart leader` asks for the number of the replica.
    pub(crate) fn note_leader(&self, name: Name) {
        let _ = File::create(self.leader_file(name));
    }

    /// When [`Self::note_leader`] was called, unless the replica has returned since.
    pub(crate) fn left_as_leader(&self, name: Name) -> Option<SystemTime> {
        fs::metadata(self.leader_file(name)).and_then(|file| file.modified()).ok()
    }

    pub(crate) fn forget_leader(&self, name: Name) {
        let _ = fs::remove_file(self.leader_file(name));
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

    /// Whether the cluster has ever been ready.
    pub(crate) fn is_bootstrapped(&self) -> bool {
        self.path.join(BOOTSTRAPPED_FILE).exists()
    }

    /// Records that the cluster is ready, and its number of frontends.
    pub(crate) fn note_ready(&self, frontends: u16) -> Result<()> {
        self.write(&self.path.join(FRONTENDS_FILE), &format!("{frontends}\n"))?;
        if self.is_bootstrapped() { Ok(()) } else { self.write(&self.path.join(BOOTSTRAPPED_FILE), "") }
    }

    /// Chooses the id of a new cluster.
    pub(crate) fn choose_cluster_id(&self) -> Result<()> {
        let file = self.path.join(CLUSTER_ID_FILE);
        if self.is_bootstrapped() || file.exists() {
            return Ok(());
        }
        self.write(&file, &format!("bazaar-{:016x}\n", rand::random::<u64>()))
    }

    /// The secret that unlocks the buttons of the dashboard.
    pub(crate) fn token(&self) -> Option<String> {
        fs::read_to_string(self.path.join(TOKEN_FILE)).ok()
    }

    /// Creates that secret, unless it exists. It stays the same, so that the address of the dashboard does.
    pub(crate) fn choose_token(&self) -> Result<()> {
        if self.token().is_some() {
            return Ok(());
        }
        let token = [(); 2].map(|()| format!("{:016x}", rand::random::<u64>()));
        self.write(&self.path.join(TOKEN_FILE), &token.concat())
    }

    /// The arguments of a process that depend on this directory.
    pub(crate) fn arguments(&self, name: Name) -> Result<Vec<OsString>> {
        if let Name::Frontend(_) = name {
            if self.token().is_none() {
                return Ok(Vec::new());
            }
            let program = std::env::current_exe().context("cannot find the path of this program")?;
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
        // Only the very first start creates a cluster. Later, a replica with an empty directory must not vote.
        if !self.is_bootstrapped() {
            let file = self.path.join(CLUSTER_ID_FILE);
            let id = fs::read_to_string(&file).map_err(|error| not_owner(&file, "read", &error))?;
            arguments.extend(["--bootstrap".into(), id.trim().into()]);
        }
        Ok(arguments)
    }
}

fn not_owner(path: &Path, action: &str, error: &io::Error) -> anyhow::Error {
    anyhow!("cannot {action} {}: {error}; run this as the user who started the cluster", path.display())
}

/// The entries of a folder with names such as `replica-2` or `frontend.log`: their paths, processes and extensions.
fn named_after_processes(folder: &Path) -> Result<Vec<(PathBuf, Name, String)>> {
    let mut found = Vec::new();
    if !folder.is_dir() {
        return Ok(found);
    }
    for entry in fs::read_dir(folder).map_err(|error| not_owner(folder, "read", &error))? {
        let file = entry?.file_name().to_string_lossy().into_owned();
        let (stem, extension) = file.split_once('.').unwrap_or((&file, ""));
        // A number alone names a replica only on the command line.
        if let Some(name) = stem.parse::<Name>().ok().filter(|name| name.to_string() == stem) {
            found.push((folder.join(&file), name, extension.to_owned()));
        }
    }
    Ok(found)
}

/// Deletes a data directory. A mount point or a symbolic link stays, empty, so that new data goes to the same disk.
fn delete_directory(folder: &Path) -> io::Result<()> {
    let mut entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| entry.file_name() != "lost+found");
    // The marker last, so that an interrupted reset can be repeated.
    entries.sort_by_key(|entry| entry.file_name() == MARKER);
    for entry in entries {
        if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path())? } else { fs::remove_file(entry.path())? }
    }
    let _ = fs::remove_dir(folder);
    Ok(())
}
