//! Checks that a server can start with the current configuration, and launches it.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, ErrorKind, Read, Seek, SeekFrom},
    net::TcpListener,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::process::{
    occupant,
    start::{LABEL_VARIABLE, read_config_file},
};
use futures::future::try_join_all;
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

use super::{
    PAUSE, READY_TIMEOUT,
    credentials::Credentials,
    directory::ClusterDirectory,
    names::{Listener, Name, conflict},
    process::{Label, Running},
};
use crate::{
    local_cluster::binaries::{first_error, other_version, path_of, run},
    output::hint,
    system::shares_namespace,
};

/// The environment variable that holds the data directory. Scripts use it to find a cluster's processes.
const DATA_VARIABLE: &str = "BAZAAR_CLUSTER";
/// How much of a log's tail is searched for the last error.
const LOG_END_BYTES: u64 = 8_192;

/// A process that passed its check and can be started.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) name: Name,
    /// The binary and its arguments.
    command: Vec<OsString>,
    config: PathBuf,
    pub(crate) listeners: Vec<Listener>,
}

impl Server {
    /// Runs each server with `--check`, so that it validates the configuration and its environment as it would at
    /// startup. Also fails if any listeners conflict.
    ///
    /// `directory` is the data directory of the local cluster. Without it, each server finds its own.
    pub(crate) async fn check_all(
        names: &[Name],
        config: &ClusterConfig,
        file: &Path,
        directory: Option<&ClusterDirectory>,
    ) -> Result<Vec<Self>> {
        let servers = try_join_all(names.iter().map(|name| Self::check(*name, file, directory))).await?;
        let listeners: Vec<Listener> = servers.iter().flat_map(|server| server.listeners.clone()).collect();
        match conflict(&listeners, config) {
            Some(why) => bail!("{why}; check {} and the BAZAAR_ environment variables", file.display()),
            None => Ok(servers),
        }
    }

    /// Builds the command line of one process, and runs it with `--check` to learn its listeners.
    async fn check(name: Name, file: &Path, directory: Option<&ClusterDirectory>) -> Result<Self> {
        let (program, own) = match name {
            Name::Replica(id) => ("bazaar-order-raft", vec!["--id".into(), id.to_string().into()]),
            Name::Catalog => ("bazaar-catalog", Vec::new()),
            Name::Frontend(number) => ("bazaar-frontend", vec!["--instance".into(), number.to_string().into()]),
        };
        let program = path_of(program)?;
        let config = std::path::absolute(file)?;
        let mut command: Vec<OsString> = vec![program.clone().into()];
        command.extend(own.into_iter().chain(["--config".into(), config.clone().into()]));
        if let Some(directory) = directory {
            command.extend(directory.arguments(name)?);
            command.extend(Credentials::of(directory).iter().flat_map(Credentials::server_arguments));
        }
        let checked = run(&program, &[&command[1..], &["--check".into()]].concat()).await?;
        ensure!(checked.status.success(), "{name} cannot start: {}", first_error(&checked));
        let listeners = Listener::parse_all(name, String::from_utf8_lossy(&checked.stdout).lines());
        let listeners = listeners.filter(|listeners| !listeners.is_empty());
        Ok(Self { name, command, config, listeners: listeners.with_context(|| other_version(&program))? })
    }

    /// Fails if a port that this server needs is in use, unless it is held by the process that this server will
    /// replace.
    pub(crate) fn must_have_ports(&self, directory: &ClusterDirectory) -> Result<()> {
        let file = self.config.display();
        for listener in &self.listeners {
            let Listener { process, name, address } = listener;
            let port = address.port();
            let Err(error) = TcpListener::bind((address.host(), port)) else { continue };
            if error.kind() != ErrorKind::AddrInUse {
                bail!("{listener} cannot use {address}: {error}; change the address in {file}");
            }
            let users = users_of(listener)?;
            // The port may be used by the running process that this server replaces. A restart stops that process
            // first.
            if users.iter().any(|user| user.label.data == directory.path && user.label.name == self.name) {
                continue;
            }
            let stop = match users.first() {
                None => format!("stop {}", occupant::name(occupant::of_address(address))),
                Some(Running { pid, label }) => format!(
                    "stop the cluster whose {} has it (pid {pid}) with: {}",
                    label.name,
                    hint::command("cluster stop").data(&label.data).config(&label.config)
                ),
            };
            bail!(
                "port {port} is already in use, but {process} needs it for its {name} listener; change the port in {file}, \
                 or {stop}"
            );
        }
        Ok(())
    }

    /// Fails if this server's address has changed since the process `other` was started, because `other` would keep
    /// connecting to the old address.
    pub(crate) fn must_be_reachable_from(&self, other: &Running) -> Result<()> {
        let Ok(earlier) = ClusterConfig::parse(&other.label.config_text) else { return Ok(()) };
        for listener in &self.listeners {
            if let Some(old) = listener.configured_address(&earlier).filter(|old| !listener.is_reached_at(old)) {
                bail!(
                    "{listener} has moved to {}, but {} still uses {old}; restart all processes with: {}",
                    listener.address,
                    other.label.name,
                    hint::command("cluster restart")
                );
            }
        }
        Ok(())
    }

    /// The label that the process would get if it started now.
    pub(crate) fn label(&self, directory: &ClusterDirectory) -> Result<Label> {
        Ok(Label {
            name: self.name,
            data: directory.path.clone(),
            data_inode: fs::metadata(&directory.path)?.ino(),
            config: self.config.clone(),
            config_text: read_config_file(&self.config)?,
            binary_modified: fs::metadata(&self.command[0])?.modified()?,
            listeners: self.listeners.clone(),
        })
    }

    /// Starts the process in its own process group, so that Ctrl-C and a terminal hangup do not reach it.
    pub(crate) async fn launch(&self, directory: &ClusterDirectory) -> Result<Running> {
        let name = self.name;
        let log = directory.log_file(name);
        let opened = File::options().create(true).append(true).mode(0o600).open(&log);
        let log = opened.with_context(|| format!("cannot write the log {}", log.display()))?;
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).process_group(0);
        command
            .env(DATA_VARIABLE, &directory.path)
            .env(LABEL_VARIABLE, serde_json::to_string(&self.label(directory)?)?);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        let pid = child.id().context("a running child has a pid")?;
        let found = async {
            directory.note_started(name, pid, &self.config)?;
            // The label is visible only after exec, so poll until the process can be found.
            let deadline = Instant::now() + READY_TIMEOUT;
            loop {
                if let Some(process) = Running::find(pid)? {
                    return Ok(process);
                }
                ensure!(child.try_wait()?.is_none(), did_not_start(name, directory));
                ensure!(Instant::now() < deadline, "cannot read the environment of {name} (pid {pid})");
                sleep(PAUSE).await;
            }
        }
        .await;
        // Kill a child that could not be recorded or found, because later commands might not be able to stop it.
        if found.is_err() {
            let _ = child.start_kill();
        }
        found
    }
}

/// The processes of all local clusters that listen at the address of `listener`.
pub(super) fn users_of(listener: &Listener) -> Result<Vec<Running>> {
    let mut users = Running::all()?;
    let overlaps = |used: &Listener| used.is_reached_at(&listener.address) || listener.is_reached_at(&used.address);
    users.retain(|user| shares_namespace(user.pid, "net") && user.label.listeners.iter().any(overlaps));
    Ok(users)
}

/// The error message for a process that exited right after starting. It quotes the last line of the process's log.
pub(crate) fn did_not_start(name: Name, directory: &ClusterDirectory) -> String {
    let log = directory.log_file(name);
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

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncReadExt, time::timeout};

    use super::*;
    use crate::local_cluster::tests::Stage;

    /// A catalog that runs this shell script.
    fn catalog(stage: &Stage, script: &str, listeners: Vec<Listener>) -> Server {
        let command = ["/bin/sh", "-c", script].map(Into::into).into();
        Server { name: Name::Catalog, command, config: stage.cluster.context.config_path(), listeners }
    }

    fn listener(host: &str, port: u16) -> Listener {
        Listener { process: Name::Catalog, name: "service".into(), address: format!("{host}:{port}").parse().unwrap() }
    }

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
    async fn a_port_may_be_in_use_only_by_the_process_that_is_replaced() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let mut stage = Stage::new().await;
        let directory = stage.cluster.directory.clone();
        let server = catalog(&stage, "", vec![listener("127.0.0.1", port)]);
        let own = Label { listeners: server.listeners.clone(), ..stage.label(Name::Catalog) };
        assert_eq!(Label { binary_modified: own.binary_modified, ..server.label(&directory).unwrap() }, own);
        let at = |host| Label { listeners: vec![listener(host, port)], ..own.clone() };
        for (user, advice) in [
            (own.clone(), None),
            (at("0.0.0.0"), None),
            (at("127.0.0.2"), Some("or stop another process")),
            (Label { name: Name::Replica(1), ..own.clone() }, Some("or stop the cluster whose replica-1 has it")),
            (Label { data: stage.path("other"), ..own.clone() }, Some("or stop the cluster whose catalog has it")),
        ] {
            let user = stage.start(user).await;
            match (server.must_have_ports(&directory), advice) {
                (Ok(()), None) => {}
                (Err(error), Some(advice)) if error.to_string().contains(advice) => {}
                (result, _) => panic!("{result:?} beside {user:?}"),
            }
            user.kill().await.unwrap();
        }
        // The command must stop the other cluster, not the one that the user has selected.
        let label = Label { data: stage.path("other"), config: stage.path("other.toml"), ..own.clone() };
        let Running { pid, label } = &stage.start(label).await;
        let expected = format!(
            "port {port} is already in use, but catalog needs it for its service listener; change the port in {}, or \
             stop the cluster whose catalog has it (pid {pid}) with: {}",
            own.config.display(),
            hint::command("cluster stop").data(&label.data).config(&label.config)
        );
        assert_eq!(server.must_have_ports(&directory).unwrap_err().to_string(), expected);
        let user = stage.start(own).await;
        assert!(users_of(&listener("0.0.0.0", port)).unwrap().contains(&user));
    }

    #[tokio::test]
    async fn a_server_may_not_move_away_from_the_address_that_a_running_process_uses() {
        let stage = Stage::new().await;
        let old = stage.cluster.context.cluster().unwrap().catalog.service;
        let frontend = Running { pid: 0, label: stage.label(Name::Frontend(1)) };
        let at = |port| catalog(&stage, "", vec![listener("127.0.0.1", port)]).must_be_reachable_from(&frontend);
        at(old.port()).unwrap();
        let expected = format!(
            "the service listener of catalog has moved to 127.0.0.1:1, but frontend still uses {old}; restart all \
             processes with: {}",
            hint::command("cluster restart")
        );
        assert_eq!(at(1).unwrap_err().to_string(), expected);
    }

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "waits for the end of a named pipe")]
    async fn a_server_that_cannot_be_recorded_is_not_left_running() {
        let stage = Stage::new().await;
        let directory = &stage.cluster.directory;
        fs::create_dir(directory.path.join("run/catalog.pid")).unwrap();
        // Its log is a pipe, which closes when the server has exited.
        let log = directory.log_file(Name::Catalog);
        assert!(Command::new("mkfifo").arg(&log).status().await.unwrap().success());
        let mut pipe = tokio::net::unix::pipe::OpenOptions::new().open_receiver(&log).unwrap();
        let server = catalog(&stage, "exec sleep 600", Vec::new());
        let error = server.launch(directory).await.unwrap_err().to_string();
        assert!(error.starts_with("cannot write") && error.ends_with("catalog.pid"), "{error}");
        timeout(READY_TIMEOUT, pipe.read_to_end(&mut Vec::new())).await.expect("the server still runs").unwrap();
    }

    #[tokio::test]
    async fn a_failed_start_quotes_the_last_line_of_the_log_that_is_no_note() {
        let stage = Stage::new().await;
        let directory = &stage.cluster.directory;
        let log = directory.log_file(Name::Catalog);
        let long = "an earlier run\n".repeat(LOG_END_BYTES as usize) + "error: the disk is full\nnote: a hint\n \n";
        for (text, reason) in
            [("", ""), ("note: a hint\n", ""), ("panicked", ": panicked"), (&long, ": the disk is full")]
        {
            fs::write(&log, text).unwrap();
            let expected = format!("catalog did not start{reason}; see {}", log.display());
            assert_eq!(did_not_start(Name::Catalog, directory), expected);
        }
    }
}
