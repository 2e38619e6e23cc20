//! Starts, finds and signals the processes of a cluster on this machine.
//!
//! `bazaar cluster start` exits while the servers keep running, and no daemon watches them. So every later command must
//! find the processes again. It must never signal the wrong one, even if a pid was reused, the data directory was
//! deleted, or several clusters run side by side.
//!
//! # The parts
//!
//! - [`LocalCluster`] has the operations, such as killing a process. `readiness` waits until one is ready.
//! - `servers` checks that a server can start and launches it with a *label* in its environment. The label has the
//!   process's name, its data directory and its configuration.
//! - `process` finds the processes by their labels, and sends them signals (ADR 0026).
//! - `directory` manages the data directory, with its logs, pid files and lock.
//! - `names` defines the processes, their listeners and the actions, and `binaries` runs the server binaries.
//! - `isolation` cuts a replica off from the others, and `credentials` finds the files of `--secure`.
//! - [`fault_guard`] undoes the faults of an experiment, however the experiment ends.
//!
//! # Invariants
//!
//! - A process that responds is running, whoever started it. But only one with our label gets a signal, and the label
//!   is read again just before each signal.
//! - A command holds the directory's lock while it starts or stops processes, but not while it waits for them to become
//!   ready. Killing and pausing need no lock.
//! - A start runs `bazaar init` only until the directory has had a cluster. Later, empty replicas have lost their data,
//!   and a new cluster would sell the same stocks again.
//!
//! # An example
//!
//! `bazaar cluster kill leader` asks the replicas for the leader. Say that is replica 3. The command finds the process
//! with that label, sends SIGKILL, and waits until it has exited. The other replicas elect a new leader. `bazaar cluster
//! restart leader` then sees that replica 3 is down, and so starts it and leaves the new leader alone.
//!
//! Start at [`LocalCluster::act`].

pub(crate) mod binaries;
pub(crate) mod credentials;
mod directory;
pub mod fault_guard;
mod isolation;
mod names;
mod process;
mod readiness;
mod servers;
#[cfg(test)]
mod tests;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::{
    ReplicaId,
    api::Role,
    config::ClusterConfig,
    status::{
        failover::UnixMs,
        health::{Absence, Overview},
    },
};
use bazaar_runtime::process::location::{config_of, implied_data, resolved};
use clap::Args;
use futures::future::join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::credentials::Credentials;
pub use self::names::{Name, Target, Verb};
pub(crate) use self::{
    directory::ClusterDirectory,
    names::{FRONTENDS_MAX, Listener, TARGETS, processes},
    process::Running,
    servers::{Server, did_not_start},
};
use crate::{
    api::{
        access::{AccessArgs, tls_of},
        admin::{Replica, configured},
        election,
        health::{first_leader, overview},
    },
    context::{Context, reachable},
    output::{
        counted,
        exit::{CliError, Exit},
        hint,
        terminal::print_note,
    },
    system::is_suspended,
};

/// Timeout for a newly started process to become ready.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a leader. There is briefly none after a failure.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stop of all processes looks for the leader.
const LAST_LOOK_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between polls of a process.
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

/// Selects a cluster on this machine.
#[derive(Debug, Clone, Args)]
pub struct LocalArgs {
    /// Directory for the data and logs of all processes [default: 'data' beside the configuration file, or beside its
    /// 'config' directory; ./data for /etc/bazaar/cluster.toml].
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
}

impl LocalArgs {
    /// Returns the cluster that the flags select, which need not exist yet. Fails if the configuration belongs to other
    /// machines, or if the default data directory was started with another configuration.
    pub(crate) fn select(&self, context: &Context) -> Result<LocalCluster> {
        context.must_be_local()?;
        let config = context.config_path();
        let data = self.data.clone().unwrap_or_else(|| implied_data(&config));
        // Two configuration files in one directory imply the same data directory. Fail if the other file's cluster is
        // there.
        if self.data.is_none()
            && let Some(other) = config_of(&data).filter(|other| resolved(other) != resolved(&config))
        {
            let why = format!(
                "the cluster in {} was started with {}, not with {}; select a directory with --data",
                data.display(),
                other.display(),
                config.display()
            );
            bail!(CliError::new(Exit::Usage, why));
        }
        Ok(LocalCluster { context: context.clone(), directory: ClusterDirectory::at(&data) })
    }

    /// Returns the cluster that the flags select. Fails if it has never been started.
    pub fn open(&self, context: &Context) -> Result<LocalCluster> {
        let cluster = self.select(context)?;
        if !cluster.directory.exists()? {
            cluster.must_have_its_data()?;
            let data = cluster.data().display();
            let why = match running_data(context) {
                Some(other) => {
                    format!("no cluster in {data}; for the running cluster, add --data {}", hint::path_word(&other))
                }
                None if !hint::is_local() => format!(
                    "no cluster in {data}; this command is for a local cluster, so control an installed one {}",
                    hint::BY_THE_GUIDE
                ),
                None => format!(
                    "no cluster in {data}; check --data, or start a cluster with: {}",
                    hint::command("cluster start")
                ),
            };
            bail!(CliError::new(Exit::Unavailable, why));
        }
        Ok(cluster)
    }
}

/// The result of [`LocalCluster::act`].
#[derive(Debug)]
pub struct Outcome {
    /// A user-facing message.
    pub message: String,
    /// When the process was signalled.
    pub at: UnixMs,
    /// The replicas that rejoined and are now catching up.
    pub returned: Vec<ReplicaId>,
}

/// A process of a local cluster that exists, even if it is paused.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LocalProcess {
    pub name: Name,
    pub pid: u32,
    pub paused: bool,
    /// Whether the user has started it, so that `bazaar cluster` does not signal it.
    pub by_hand: bool,
}

/// A cluster on this machine, identified by its data directory. Its processes may or may not be running.
#[derive(Debug, Clone)]
pub struct LocalCluster {
    pub(crate) context: Context,
    pub(crate) directory: ClusterDirectory,
}

impl LocalCluster {
    /// Returns a copy of this cluster with its credentials loaded, so that it can send requests. This is a separate
    /// step because it needs a valid configuration, and sending a signal should work without one.
    pub(crate) fn connected(&self) -> Result<Self> {
        let access = match Credentials::of(&self.directory) {
            Some(credentials) => Some(credentials.access()?),
            // This cluster has no TLS. Ignore any credentials of another cluster in the shell, which would turn TLS on.
            None if tls_of(&self.context.config_path(), "operator").is_none() => Some(AccessArgs::default()),
            None => None,
        };
        Ok(Self { context: self.context.connected(access)?, directory: self.directory.clone() })
    }

    /// Fails if processes are still running after their data directory was deleted or moved. A start would otherwise
    /// mix these processes with a new cluster.
    pub(crate) fn must_have_its_data(&self) -> Result<()> {
        let mut left = self.directory.all_running()?;
        left.retain(|name, process| {
            process.label.data != self.directory.path || self.directory.last_pid(*name) != Some(process.pid)
        });
        if left.is_empty() {
            return Ok(());
        }
        let left: Vec<String> = left.iter().map(|(name, process)| format!("{name} (pid {})", process.pid)).collect();
        bail!(
            "{} was deleted or moved, but its processes are still running: {}; stop them with: {}",
            self.data().display(),
            left.join(", "),
            hint::command("cluster stop")
        )
    }

    /// The data directory.
    pub fn data(&self) -> &Path {
        &self.directory.path
    }

    /// Finds the local cluster that runs with this command's configuration, for a command without `--data`. From then
    /// on, hints name its data directory if necessary.
    pub(crate) fn find(context: &Context) -> Option<Self> {
        let implied = resolved(&implied_data(&context.config_path()));
        let directory = ClusterDirectory::at(&running_data(context).unwrap_or_else(|| implied.clone()));
        if directory.path != implied {
            hint::name_data(&directory.path);
        }
        directory.is_in_use().ok()?.then(|| Self { context: context.clone(), directory })
    }

    /// Whether `bazaar cluster` has started this process, and so may signal it.
    pub fn controls(&self, name: Name) -> bool {
        self.directory.running(name).is_ok_and(|process| process.is_some())
    }

    /// Whether this is one of our processes, and is paused.
    pub(crate) fn is_paused(&self, name: Name) -> bool {
        self.directory.running(name).ok().flatten().is_some_and(|process| process.is_paused().unwrap_or(false))
    }

    /// Finds the processes that `bazaar cluster` has started, and the configured ones that were started by hand.
    pub(crate) async fn processes(&self, config: &ClusterConfig) -> Vec<LocalProcess> {
        let process = |name, pid, by_hand| LocalProcess { name, pid, paused: is_suspended(pid), by_hand };
        let names = processes(config, self.directory.frontends());
        let by_hand = names.iter().map(async |name| Some(process(*name, self.pid_by_hand(*name).await?, true)));
        let own =
            self.directory.all_running().unwrap_or_default().into_iter().map(|(name, it)| process(name, it.pid, false));
        own.chain(join_all(by_hand).await.into_iter().flatten()).collect()
    }

    /// Fails if the user has started this process by hand, so that we must not signal it.
    pub(crate) async fn must_not_run_by_hand(&self, name: Name) -> Result<()> {
        if let Some(pid) = self.pid_by_hand(name).await {
            let state = if is_suspended(pid) { "suspended" } else { "running" };
            bail!(
                "{name} is {state} (pid {pid}), but 'bazaar cluster' did not start it and will not signal it; use \
                 its terminal, or kill"
            );
        }
        Ok(())
    }

    /// Stops all processes and returns the count. The caller must hold the lock.
    pub(crate) async fn stop_all(&self) -> Result<usize> {
        let stopping = async {
            // This must also work if the configuration is invalid or a replica hangs. It then costs an election.
            let replicas = self.connected().and_then(|cluster| cluster.replicas()).unwrap_or_default();
            let leader = tokio::time::timeout(LAST_LOOK_TIMEOUT, first_leader(&replicas)).await;
            self.directory.stop_all(leader.ok().and_then(Result::ok).map(|leader| Name::Replica(leader.id))).await
        };
        self.context.printer.wait_for("the processes to stop", stopping).await
    }

    /// The message that a process is paused, with the command that resumes it.
    fn paused(&self, name: Name) -> String {
        format!("{name} is paused; resume it with: {}", command_line(Verb::Resume, name))
    }

    /// Fails unless each of these replicas is one of our processes, and is not paused.
    pub async fn must_run_all(&self, replicas: &[Replica]) -> Result<()> {
        for name in replicas.iter().map(|replica| Name::Replica(replica.id)) {
            self.must_not_run_by_hand(name).await?;
            ensure!(!self.is_paused(name), CliError::new(Exit::Unavailable, self.paused(name)));
            let why = format!("{name} is not running in {} (--data)", self.data().display());
            ensure!(self.controls(name), CliError::new(Exit::Unavailable, why));
        }
        Ok(())
    }

    /// Resolves a target to a process name. For `leader`, queries the replicas.
    pub(crate) async fn resolve(&self, target: Target) -> Result<Name> {
        match target {
            Target::Process(name) => Ok(name),
            Target::Leader => Ok(Name::Replica(self.connected()?.leader().await?)),
        }
    }

    /// Resolves the target of a command such as `kill leader`.
    ///
    /// Usually `leader` is the current leader. But while a voter is down, paused or isolated, `resume` and `restart`
    /// mean that one: it may have been the leader, and restarting its successor could cost the cluster its majority.
    pub(crate) async fn resolve_for(&self, verb: Verb, target: Target) -> Result<Name> {
        if target == Target::Leader && matches!(verb, Verb::Resume | Verb::Restart) {
            let overview = self.connected()?.overview().await?;
            let absent = overview.voters().iter().filter_map(|&id| Some((id, overview.absence(id)?)));
            let absent = absent.filter(|(_, why)| !matches!(why, Absence::Denied { .. }));
            // Among several, prefer one that needs this verb, and then the highest id.
            let needs_verb = |why: &Absence| (*why == Absence::Paused) == (verb == Verb::Resume);
            if let Some((id, _)) = absent.max_by_key(|&(id, why)| (needs_verb(why), id)) {
                return Ok(Name::Replica(id));
            }
            if let Some(isolated) = overview.healths().find(|health| health.isolated) {
                return Ok(Name::Replica(isolated.id));
            }
        }
        self.resolve(target).await
    }

    /// Returns the id of the leader among this cluster's replicas. Waits up to [`LEADER_TIMEOUT`] for an election.
    pub(crate) async fn leader(&self) -> Result<ReplicaId> {
        let replicas = self.replicas()?;
        let polling = async {
            let deadline = Instant::now() + LEADER_TIMEOUT;
            loop {
                match first_leader(&replicas).await {
                    Ok(leader) => return Ok(leader.id),
                    Err(_) if !replicas.is_empty() && Instant::now() < deadline => sleep(PAUSE).await,
                    Err(why) => bail!(CliError::new(Exit::Unavailable, why)),
                }
            }
        };
        self.context.printer.wait_for("a leader", polling).await
    }

    /// Clients for all replicas, running or not. There are none while the whole cluster is stopped, because another
    /// cluster may then use its addresses.
    pub(crate) fn replicas(&self) -> Result<Vec<Replica>> {
        let running = self.directory.all_running()?;
        if running.is_empty() && !self.directory.is_in_use()? {
            return Ok(Vec::new());
        }
        let mut replicas: Vec<_> = running.values().filter_map(|it| self.client_of(it)).collect();
        replicas.extend(Replica::all(&self.context.cluster()?, self.context.frontend.caller()));
        // The sort is stable, so a running process takes precedence over its entry in the configuration.
        replicas.sort_by_key(|replica| replica.id);
        replicas.dedup_by_key(|replica| replica.id);
        Ok(replicas)
    }

    /// Asks the replicas who leads and who votes.
    pub(crate) async fn overview(&self) -> Result<Overview> {
        Ok(overview(&self.replicas()?).await)
    }

    /// Makes every responsive replica replace its log with a snapshot, so that it does not matter which one leads
    /// later. Returns a message for the user.
    pub(crate) async fn compact(&self) -> Result<String> {
        let mut replicas = self.replicas()?;
        let overview = overview(&replicas).await;
        replicas.retain(|replica| !matches!(overview.absence(replica.id), Some(Absence::Down(_) | Absence::Paused)));
        let compactions = replicas.iter().map(async |replica| {
            let name = Name::Replica(replica.id);
            if overview.health(replica.id).is_some_and(|health| health.role == Role::Joining) {
                return Ok(format!("{name} has no log; nothing changed"));
            }
            match replica.compact().await {
                Ok(index) => Ok(format!("{name} replaced its log up to entry {index} with a snapshot")),
                Err(failure) => Err(CliError::caused_by(&failure, format!("{name}: {failure}"))),
            }
        });
        let results = join_all(compactions).await;
        if results.iter().any(Result::is_err) {
            results.iter().flatten().for_each(|line| print_note(line));
        }
        let lines = results.into_iter().collect::<Result<Vec<_>, _>>()?;
        if lines.is_empty() {
            bail!(CliError::new(Exit::Unavailable, "all replicas are stopped or paused"));
        }
        Ok(lines.join("\n"))
    }

    /// Returns an HTTP client for a process, or `None` if it is not a replica. The client uses the addresses with which
    /// the process was started, because the configuration file may have been edited since.
    fn client_of(&self, process: &Running) -> Option<Replica> {
        let Name::Replica(id) = process.label.name else { return None };
        let config = ClusterConfig::parse(&process.label.config_text).ok()?;
        let mut client = Replica::new(config.replica(id).ok()?, self.context.frontend.caller());
        client.is_paused = process.is_paused().unwrap_or(false);
        Some(client)
    }

    /// Kills, pauses, resumes, stops, restarts or isolates the process `name`, or heals all replicas. Waits until that
    /// has taken effect.
    pub async fn act(&self, verb: Verb, name: Name) -> Result<Outcome> {
        // A signal needs no lock, so that it also works while another command waits for the cluster to start.
        let _lock = if verb == Verb::Stop { Some(self.directory.lock().await?) } else { None };
        let process = self.directory.running(name)?;
        if process.is_none() {
            must_be_configured(name, &self.context.cluster()?, self.directory.frontends())?;
            self.must_not_run_by_hand(name).await?;
        }
        let at = election::now();
        let mut has_returned = verb == Verb::Restart;
        let message: Result<String> = match (verb, process) {
            (Verb::Isolate, _) if !matches!(name, Name::Replica(_)) => {
                bail!(CliError::new(Exit::Usage, "only a replica can be isolated; specify its number, or leader"))
            }
            (Verb::Isolate, Some(process)) => return self.connected()?.isolate(&process).await,
            (Verb::Heal, _) => return self.connected()?.heal().await,
            (Verb::Restart, _) => {
                self.connected()?.restart(name).await?;
                Ok(format!("restarted {name}"))
            }
            (Verb::Stop, None) => Ok(format!("{name} is not running; nothing changed")),
            // This is an error, because a user or script that meant to inject or clear a fault must know that nothing
            // happened.
            (Verb::Kill | Verb::Pause | Verb::Resume | Verb::Isolate, None) => {
                let restart = command_line(Verb::Restart, name);
                bail!("{name} is not running in {}; start it with: {restart}", self.data().display())
            }
            (Verb::Stop, Some(process)) => {
                self.directory.stop(&process).await?;
                Ok(format!("stopped {name}"))
            }
            (Verb::Kill, Some(process)) => {
                process.kill().await?;
                Ok(format!("killed {name} (pid {})", process.pid))
            }
            (Verb::Pause, Some(process)) if process.is_paused()? => {
                Ok(format!("{name} is already paused; nothing changed"))
            }
            (Verb::Pause, Some(process)) => {
                process.pause().await?;
                Ok(format!("paused {name} (pid {})", process.pid))
            }
            (Verb::Resume, Some(process)) if process.is_paused()? => {
                process.resume().await?;
                has_returned = true;
                Ok(format!("resumed {name} (pid {})", process.pid))
            }
            // Send no SIGCONT, or the replica would record a pause that never happened.
            (Verb::Resume, Some(_)) => Ok(format!("{name} is not paused; nothing changed")),
        };
        let returned = Vec::from_iter(name.replica().filter(|_| has_returned));
        Ok(Outcome { message: message?, at, returned })
    }

    /// Stops a process if it is running, starts it and waits until it is ready. Validation comes first so that a
    /// configuration error does not take down a running process.
    async fn restart(&self, name: Name) -> Result<()> {
        let config = self.context.cluster()?;
        must_be_configured(name, &config, self.directory.frontends())?;
        let lock = self.directory.lock().await?;
        self.must_have_its_data()?;
        let server = self.check(&[name], &config).await?.remove(0);
        server.must_have_ports(&self.directory)?;
        let mut others = self.directory.all_running()?;
        let process = others.remove(&name);
        others.values().try_for_each(|other| server.must_be_reachable_from(other))?;
        if let Some(process) = process {
            self.directory.stop(&process).await?;
        }
        server.launch(&self.directory).await?;
        drop(lock);
        self.wait_ready(name, &config, false).await
    }

    /// Checks that these processes could start with the current configuration, and returns them ready to be launched.
    /// Fails if the cluster is already running with a different configuration file.
    pub(crate) async fn check(&self, names: &[Name], config: &ClusterConfig) -> Result<Vec<Server>> {
        self.must_run_with_its_config()?;
        Server::check_all(names, config, &self.context.config_path(), Some(&self.directory)).await
    }

    /// Fails if a process of the data directory runs with another configuration file than the selected one.
    pub(crate) fn must_run_with_its_config(&self) -> Result<()> {
        let file = self.context.config_path();
        if let Some(other) =
            self.directory.all_running()?.values().find(|other| resolved(&other.label.config) != resolved(&file))
        {
            let why = format!(
                "the cluster in {} runs with {}, not with {}; correct --config or --data, or stop that cluster first",
                self.data().display(),
                other.label.config.display(),
                file.display()
            );
            bail!(CliError::new(Exit::Usage, why));
        }
        Ok(())
    }

    /// Finds a process's listener, such as `public` or `admin`. A running process has the address with which it was
    /// started, even if the configuration has changed since.
    async fn listener_of(&self, name: Name, listener: &str, config: &ClusterConfig) -> Result<Listener> {
        let listeners = match self.directory.running(name)? {
            Some(process) => process.label.listeners,
            None => self.check(&[name], config).await?.remove(0).listeners,
        };
        let found = listeners.into_iter().find(|found| found.name == listener);
        found.with_context(|| format!("{name} has no {listener} listener"))
    }

    /// The URL at which this machine reaches a listener.
    fn url_of(&self, Listener { address, .. }: &Listener) -> String {
        // Replace a wildcard IP address with loopback. A host name does not parse as an IP address, and stays as it is.
        let address = address.to_string().parse().map_or(address.clone(), |ip| reachable(ip).into());
        self.context.frontend.caller().url(address, "")
    }

    /// The public URLs of all frontends, running or not.
    pub(crate) async fn frontend_urls(&self, config: &ClusterConfig) -> Result<Vec<String>> {
        let mut urls = Vec::new();
        for number in 1..=self.directory.frontends() {
            urls.push(self.url_of(&self.listener_of(Name::Frontend(number), "public", config).await?));
        }
        Ok(urls)
    }
}

/// Fails with a usage error if the cluster has no process with this name.
fn must_be_configured(name: Name, config: &ClusterConfig, frontends: u16) -> Result<()> {
    match name {
        Name::Replica(id) => {
            configured(config, id)?;
        }
        Name::Frontend(number) if number > frontends => {
            let count = counted(frontends, "frontend");
            let why = format!(
                "unknown {name}; the cluster has {count}, see {}",
                hint::command("cluster start").arguments("--frontends").quoted()
            );
            bail!(CliError::new(Exit::Usage, why));
        }
        Name::Frontend(_) | Name::Catalog => {}
    }
    Ok(())
}

/// The command that applies `verb` to a process, such as `bazaar cluster restart 3`, for use in hints.
pub fn command_line(verb: Verb, name: Name) -> String {
    match name {
        _ if verb == Verb::Heal => hint::command("cluster heal").to_string(),
        Name::Replica(id) => hint::command(format!("cluster {verb} {id}")).to_string(),
        _ => hint::command(format!("cluster {verb} {name}")).to_string(),
    }
}

/// Searches for a running local cluster that uses this command's configuration file, and returns its data directory.
pub(crate) fn running_data(context: &Context) -> Option<PathBuf> {
    let config = resolved(&context.config_path());
    let mut labels = Running::all().ok()?.into_iter().map(|process| process.label);
    Some(labels.find(|label| resolved(&label.config) == config)?.data)
}

/// Finds the credentials of the local cluster, if it was started with `--secure`. This is for commands that have no
/// `--data` to select a cluster.
pub(crate) fn local_credentials(context: &Context) -> Option<Credentials> {
    Credentials::of(&ClusterDirectory::at(
        &running_data(context).unwrap_or_else(|| implied_data(&context.config_path())),
    ))
}
