//! The data directory of a local cluster: process records, logs and the lock.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bazaar_service::storage::data_dir::{BOOTSTRAPPED_FILE, CLUSTER_ID_FILE};
use tokio::time::{Instant, sleep};

use super::{
    names::Name,
    process::{Record, Running},
};
use crate::output::{
    exit::{CliError, Exit},
    terminal::print_note,
};

/// How long to wait for another command that holds the lock. Longer than a process may take to stop.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_PAUSE: Duration = Duration::from_millis(20);
/// The token of a dashboard that may kill and restart processes. The frontends read it.
const TOKEN_FILE: &str = "playground-token";
/// The number of frontends at the last start.
const FRONTENDS_FILE: &str = "frontends";

/// The data directory of a local cluster.
#[derive(Debug, Clone)]
pub(crate) struct Folder {
    /// The canonical path, so that the same directory always compares equal.
    pub(crate) path: PathBuf,
}

impl Folder {
    /// Creates the directory if it does not exist. Only its owner can read it.
    pub(crate) fn make(path: &Path) -> Result<Self> {
        for name in ["run", "log"] {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(path.join(name));
            created.with_context(|| format!("cannot create data directory {}", path.display()))?;
        }
        Ok(Self { path: path.canonicalize()? })
    }

    /// Returns `None` if no cluster was started in `path`.
    pub(crate) fn find(path: &Path) -> Result<Option<Self>> {
        match fs::read_dir(path.join("run")) {
            Ok(_) => Ok(Some(Self { path: path.canonicalize()? })),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(not_owner(path, "read", &error)),
        }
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

    /// What identifies a process and its listeners.
    fn record_file(&self, name: Name) -> PathBuf {
        self.path.join(format!("run/{name}.process"))
    }

    /// The pid alone, for scripts.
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

    /// The record of a process, which may have ended since.
    pub(crate) fn record(&self, name: Name) -> Result<Option<Record>> {
        let file = self.record_file(name);
        match fs::read_to_string(&file) {
            Ok(text) => Ok(Record::parse(name, &text)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(not_owner(&file, "read", &error)),
        }
    }

    /// The process of this name, if it runs.
    pub(crate) fn running(&self, name: Name) -> Result<Option<Running>> {
        let Some(record) = self.record(name)? else { return Ok(None) };
        Running::find(&record)
    }

    /// All processes that run, also those that are no longer in the configuration.
    pub(crate) fn all_running(&self) -> Result<BTreeMap<Name, Running>> {
        let mut running = BTreeMap::new();
        let entries = fs::read_dir(self.path.join("run")).map_err(|error| not_owner(&self.path, "read", &error))?;
        for entry in entries {
            let file = entry?.file_name();
            let name = file.to_str().and_then(|file| {
                let name = file.strip_suffix(".process").or_else(|| file.strip_suffix(".pid"))?;
                name.parse::<Name>().ok()
            });
            if let Some(name) = name
                && let Some(process) = self.running(name)?
            {
                running.insert(name, process);
            }
        }
        Ok(running)
    }

    pub(crate) fn keep(&self, name: Name, record: &Record) -> Result<()> {
        self.write(&self.record_file(name), &record.to_string())?;
        self.write(&self.pid_file(name), &format!("{}\n", record.pid))
    }

    /// Stops a process and removes its record. The caller must hold the lock.
    pub(crate) async fn stop(&self, name: Name, process: &Running) -> Result<()> {
        process.stop(name).await?;
        // Another command may have started a new one since this one was found.
        if self.running(name)?.is_none() {
            let _ = fs::remove_file(self.record_file(name));
            let _ = fs::remove_file(self.pid_file(name));
        }
        Ok(())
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
    pub(crate) fn add_cluster_header(&self) -> Result<()> {
        let file = self.path.join(CLUSTER_ID_FILE);
        if self.is_bootstrapped() || file.exists() {
            return Ok(());
        }
        self.write(&file, &format!("bazaar-{:016x}\n", rand::random::<u64>()))
    }

    /// The token of the dashboard, if the cluster was started with `--playground`.
    pub(crate) fn token(&self) -> Option<String> {
        fs::read_to_string(self.path.join(TOKEN_FILE)).ok()
    }

    /// Applies `--playground`, or its absence. That cannot change a frontend that runs.
    pub(crate) fn set_playground(&self, is_wanted: bool, has_frontend: bool) -> Result<()> {
        let file = self.path.join(TOKEN_FILE);
        if is_wanted && !file.exists() {
            ensure!(!has_frontend, "the frontend already runs without --playground; stop it first");
            let token = [(); 3].map(|()| format!("{:016x}", rand::random::<u64>()));
            return self.write(&file, &token.concat());
        }
        if !is_wanted && !has_frontend && file.exists() {
            fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
        }
        Ok(())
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
        // Only the very first start creates a cluster. Later, a replica with an empty directory must not vote.
        if matches!(name, Name::Replica(_)) && !self.is_bootstrapped() {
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
