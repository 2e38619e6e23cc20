//! Checks and starts the programs of the processes.

use std::{
    ffi::OsString,
    fs::File,
    io::{self, ErrorKind, Read, Seek, SeekFrom},
    net::TcpListener,
    os::unix::fs::OpenOptionsExt,
    path::Path,
    process::Stdio,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bazaar_domain::config::ClusterConfig;
use futures::future::try_join_all;
use tokio::process::Command;

use super::{
    folder::Folder,
    names::{Listener, Name, conflict},
    process::{DATA_VARIABLE, Record, Running},
};
use crate::local_cluster::programs::{BOOTSTRAP_VARIABLE, first_error, other_version, path_of, run};

/// How much of the end of a log is searched for the last error.
const LOG_END_BYTES: u64 = 8_192;

/// A process that passed its check and can be started.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) name: Name,
    /// The program and its arguments.
    command: Vec<OsString>,
    pub(crate) listeners: Vec<Listener>,
}

impl Server {
    /// Runs the programs of these processes with `--check`, so that each reads the configuration and its environment as it
    /// would at its start. Without `folder`, the environment defines the data directories.
    pub(crate) async fn check_all(
        names: &[Name],
        config: &ClusterConfig,
        file: &Path,
        folder: Option<&Folder>,
    ) -> Result<Vec<Self>> {
        let servers = try_join_all(names.iter().map(|name| Self::check(*name, file, folder))).await?;
        let listeners: Vec<Listener> = servers.iter().flat_map(|server| server.listeners.clone()).collect();
        match conflict(&listeners, config) {
            Some(why) => bail!("{why}; check {} and the BAZAAR_ environment variables", file.display()),
            None => Ok(servers),
        }
    }

    async fn check(name: Name, file: &Path, folder: Option<&Folder>) -> Result<Self> {
        let (program, own) = match name {
            Name::Replica(id) => ("bazaar-order-raft", vec!["--id".into(), id.to_string().into()]),
            Name::Catalog => ("bazaar-catalog", Vec::new()),
            Name::Frontend(number) => ("bazaar-frontend", vec!["--instance".into(), number.to_string().into()]),
        };
        let program = path_of(program)?;
        let of_folder = folder.map_or(Ok(Vec::new()), |folder| folder.arguments(name))?;
        let config = ["--config".into(), std::path::absolute(file)?.into()];
        let command: Vec<OsString> =
            [program.clone().into()].into_iter().chain(own).chain(config).chain(of_folder).collect();
        let checked = run(&program, &[&command[1..], &["--check".into()]].concat()).await?;
        ensure!(checked.status.success(), "{name} cannot start: {}", first_error(&checked));
        let listeners = Listener::parse_all(name, String::from_utf8_lossy(&checked.stdout).lines());
        let listeners = listeners.filter(|listeners| !listeners.is_empty());
        Ok(Self { name, command, listeners: listeners.with_context(|| other_version(&program))? })
    }

    /// Fails if another process uses one of its ports.
    pub(crate) fn must_have_ports(&self, folder: &Folder, file: &Path) -> Result<()> {
        let mut own = Vec::new();
        if folder.running(self.name)?.is_some() {
            own = folder.record(self.name)?.map(|record| record.listeners).unwrap_or_default();
        }
        let is_own = |listener: &&Listener| own.iter().any(|own| own.address.port() == listener.address.port());
        for listener in self.listeners.iter().filter(|listener| !is_own(listener)) {
            let Listener { process, name, address } = listener;
            match TcpListener::bind((address.host(), address.port())) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::AddrInUse => bail!(
                    "port {} is already in use, but {process} needs it for its {name} listener; stop the other \
                     program or cluster, or change the port in {}",
                    address.port(),
                    file.display()
                ),
                Err(error) => {
                    bail!("{listener} cannot use {address}: {error}; change the address in {}", file.display())
                }
            }
        }
        Ok(())
    }

    /// Starts the process in a new session, so that it survives the end of this program and its terminal.
    pub(crate) fn launch(&self, folder: &Folder) -> Result<Running> {
        let name = self.name;
        let log = folder.log_file(name);
        let opened = File::options().create(true).append(true).mode(0o600).open(&log);
        let log = opened.with_context(|| format!("cannot write the log {}", log.display()))?;
        let mut command = Command::new("setsid");
        command.args(&self.command).env(DATA_VARIABLE, &folder.path).env_remove(BOOTSTRAP_VARIABLE);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut child =
            command.spawn().map_err(|error| anyhow!("cannot run setsid: {error}; install the package util-linux"))?;
        let pid = child.id().context("a running child has a pid")?;
        let Ok(record) = Record::new(pid, self.listeners.clone()) else { bail!(did_not_start(name, folder)) };
        if let Err(error) = folder.keep(name, &record) {
            // Without its record, no command could stop it.
            let _ = child.start_kill();
            return Err(error);
        }
        Running::find(&record)?.with_context(|| did_not_start(name, folder))
    }
}

/// The error for a process that exited at its start, with the last line of its log.
pub(crate) fn did_not_start(name: Name, folder: &Folder) -> String {
    let log = folder.log_file(name);
    let last = last_line(&log).ok().filter(|line| !line.is_empty());
    last.map_or_else(
        || format!("{name} did not start; see {}", log.display()),
        |last| format!("{name} did not start: {last}; see {}", log.display()),
    )
}

/// The last line of a log that is neither empty nor a note, without `error: `.
fn last_line(log: &Path) -> io::Result<String> {
    let mut log = File::open(log)?;
    let mut end = Vec::new();
    let length = log.metadata()?.len();
    log.seek(SeekFrom::Start(length.saturating_sub(LOG_END_BYTES)))?;
    log.take(LOG_END_BYTES).read_to_end(&mut end)?;
    let text = String::from_utf8_lossy(&end).into_owned();
    let mut lines = text.lines().rev().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("note: "));
    let line = lines.next().unwrap_or_default();
    Ok(line.strip_prefix("error: ").unwrap_or(line).to_owned())
}
