//! Controls a cluster that `bazaar cluster` started on this machine.

pub mod fault_guard;
mod folder;
mod names;
mod process;
pub(crate) mod programs;
mod servers;

use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use bazaar_domain::{
    ReplicaId,
    api::{Health, Role},
    config::ClusterConfig,
    values::escape::shell_word,
};
use clap::Args;
use futures::future::{join_all, select_ok, try_join_all};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

pub use self::names::{Name, Target};
use self::process::Running;
pub(crate) use self::{
    folder::Folder,
    names::{FRONTENDS_MAX, Listener, TARGETS, processes},
    servers::{Server, did_not_start},
};
use crate::{
    api::{
        admin::{Replica, configured, ready},
        frontend::untrusted,
    },
    context::{CONFIG_DEFAULT, Context, reachable},
    output::{
        counted,
        exit::{CliError, Exit, Failure},
        terminal::print_note,
    },
};

/// The default of `--data`.
pub(crate) const DATA_DEFAULT: &str = "data";
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to look for a leader. After a failure there is none for a moment.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// A damaged replica that has not begun its repair after this time needs the operator.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

/// A subcommand of `bazaar cluster` that acts on one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Kill,
    Pause,
    Resume,
    Stop,
    Restart,
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Stop => "stop",
            Self::Restart => "restart",
        })
    }
}

/// Selects a cluster on this machine.
#[derive(Debug, Clone, Args)]
pub struct LocalArgs {
    /// Data directory of the cluster, as given to 'bazaar cluster start'.
    #[arg(long, value_name = "DIR", default_value = DATA_DEFAULT)]
    data: PathBuf,
}

impl LocalArgs {
    pub fn open(&self, context: &Context) -> Result<LocalCluster> {
        context.must_be_local()?;
        LocalCluster::open(context, &self.data)
    }
}

#[derive(Debug, Clone)]
pub struct LocalCluster {
    pub(crate) context: Context,
    pub(crate) folder: Folder,
}

impl LocalCluster {
    pub fn open(context: &Context, data: &Path) -> Result<Self> {
        let Some(folder) = Folder::find(data)? else {
            let start = command_line(context, data, "start");
            let why = format!("no cluster in {}; check --data, or start a cluster with: {start}", data.display());
            bail!(CliError::new(Exit::Unavailable, why));
        };
        Ok(Self::new(context, folder))
    }

    pub(crate) fn new(context: &Context, folder: Folder) -> Self {
        Self { context: context.clone(), folder }
    }

    /// The data directory.
    pub fn data(&self) -> &Path {
        &self.folder.path
    }

    /// The command line that does this.
    pub fn command_line(&self, verb: Verb, name: Name) -> String {
        command_line(&self.context, self.data(), &format!("{verb} {}", short(name)))
    }

    /// The command line that starts the cluster.
    pub fn command_line_start(&self) -> String {
        command_line(&self.context, self.data(), "start")
    }

    /// Whether a process is running and not paused.
    pub fn runs(&self, name: Name) -> Result<bool> {
        Ok(self.folder.running(name)?.is_some_and(|process| process.is_paused().is_ok_and(|paused| !paused)))
    }

    /// Says which of these replicas are paused or stopped, and how to run them. The paused ones come first, because `start`
    /// fails until they are resumed.
    fn not_running(&self, replicas: impl Iterator<Item = ReplicaId>) -> Result<Vec<String>> {
        let mut paused = Vec::new();
        let mut stopped = Vec::new();
        for name in replicas.map(Name::Replica) {
            match self.folder.running(name)? {
                None => {
                    let data = self.data().display();
                    let start = self.command_line_start();
                    stopped.push(format!("{name} is not running in {data} (--data); start it with: {start}"));
                }
                Some(process) if process.is_paused().unwrap_or_default() => paused.push(self.paused(name)),
                Some(_) => {}
            }
        }
        paused.append(&mut stopped);
        Ok(paused)
    }

    fn paused(&self, name: Name) -> String {
        format!("{name} is paused; resume it with: {}", self.command_line(Verb::Resume, name))
    }

    /// Fails if one of these replicas is stopped or paused, or belongs to a cluster with other data.
    pub fn must_run_all(&self, replicas: &[Replica]) -> Result<()> {
        match self.not_running(replicas.iter().map(|replica| replica.id))?.into_iter().next() {
            Some(reason) => bail!(CliError::new(Exit::Unavailable, reason)),
            None => Ok(()),
        }
    }

    pub(crate) async fn resolve(&self, target: Target) -> Result<Name> {
        match target {
            Target::Process(name) => Ok(name),
            Target::Leader => Ok(Name::Replica(leader(&self.context).await?)),
        }
    }

    /// The process to restart. After 'kill leader', 'restart leader' means the killed replica: the new leader is needed for
    /// the majority until that one is back.
    pub(crate) async fn resolve_restart(&self, target: Target) -> Result<Name> {
        if target == Target::Leader {
            for name in self.context.cluster()?.replicas.iter().map(|replica| Name::Replica(replica.id)) {
                // 'stop' removes the record.
                if self.folder.record(name)?.is_some() && self.folder.running(name)?.is_none() {
                    return Ok(name);
                }
            }
        }
        self.resolve(target).await
    }

    /// Acts on a process. Returns a message for the user.
    pub async fn act(&self, verb: Verb, name: Name) -> Result<String> {
        let (done, process) = match verb {
            Verb::Restart => {
                self.restart(name).await?;
                return Ok(format!("restarted {name}"));
            }
            Verb::Stop => {
                let _lock = self.folder.lock().await?;
                self.folder.stop(name, &self.must_run(name)?).await?;
                return Ok(format!("stopped {name}"));
            }
            // The rest needs no lock, so that it also works while another command waits for the cluster to start.
            Verb::Kill => {
                let process = self.must_run(name)?;
                process.kill().await?;
                ("killed", process)
            }
            Verb::Pause => ("paused", self.signal(name, Signal::STOP)?),
            Verb::Resume => ("resumed", self.signal(name, Signal::CONT)?),
        };
        Ok(format!("{done} {name} (pid {})", process.pid))
    }

    fn must_run(&self, name: Name) -> Result<Running> {
        self.folder.running(name)?.with_context(|| format!("{name} is not running in {}", self.data().display()))
    }

    fn signal(&self, name: Name, signal: Signal) -> Result<Running> {
        let process = self.must_run(name)?;
        process.signal(signal)?;
        Ok(process)
    }

    async fn restart(&self, name: Name) -> Result<()> {
        let config = self.context.cluster()?;
        must_be_configured(name, &config, self.folder.frontends())?;
        let lock = self.folder.lock().await?;
        let server = self.check(&[name], &config).await?.remove(0);
        server.must_have_ports(&self.folder, &self.context.config_path())?;
        if let Some(process) = self.folder.running(name)? {
            self.folder.stop(name, &process).await?;
        }
        server.launch(&self.folder)?;
        drop(lock);
        self.wait_ready(&[name], &config).await
    }

    /// Checks whether these processes can start.
    pub(crate) async fn check(&self, names: &[Name], config: &ClusterConfig) -> Result<Vec<Server>> {
        Server::check_all(names, config, &self.context.config_path(), Some(&self.folder)).await
    }

    /// Waits until all of these are ready. The caller must not hold the lock: some processes become ready only after another
    /// command has started others.
    pub(crate) async fn wait_ready(&self, names: &[Name], config: &ClusterConfig) -> Result<()> {
        let started = Instant::now();
        let mut waiting = names.to_vec();
        loop {
            let reasons = try_join_all(waiting.iter().map(|name| self.why_not_ready(*name, config, started))).await?;
            let not_ready: Vec<(Name, String)> =
                waiting.into_iter().zip(reasons).filter_map(|(name, why)| Some((name, why?))).collect();
            let Some((name, why)) = not_ready.first() else { return Ok(()) };
            if started.elapsed() >= READY_TIMEOUT {
                let limit = READY_TIMEOUT.as_secs();
                let log = self.folder.log_file(*name);
                let why = format!("{name} is not ready after {limit} s ({why}); see {}", log.display());
                bail!(CliError::new(Exit::Unavailable, why));
            }
            waiting = not_ready.into_iter().map(|(name, _)| name).collect();
            sleep(PAUSE).await;
        }
    }

    /// Returns `None` if the process is ready, and an error if waiting does not help.
    async fn why_not_ready(&self, name: Name, config: &ClusterConfig, started: Instant) -> Result<Option<String>> {
        let Some(process) = self.folder.running(name)? else {
            // Another command may be restarting it.
            if self.folder.is_locked()? || self.folder.running(name)?.is_some() {
                return Ok(Some("another command is using the cluster".into()));
            }
            bail!(did_not_start(name, &self.folder));
        };
        // Not the public listener of a frontend, which may have a certificate of another authority.
        let listener = if matches!(name, Name::Frontend(_)) { "admin" } else { "service" };
        let url = self.url_of(name, listener, config).await?;
        let Err(failure) = ready(self.context.frontend.caller(), &url).await else { return Ok(None) };
        // A wrong certificate and a paused process both need the user, so waiting would only delay the error.
        if let Failure::Untrusted(why) = &failure {
            bail!("{name}: {}", untrusted(&url, why));
        }
        if process.is_paused()? {
            bail!(self.paused(name));
        }
        // An empty replica becomes ready only as a member, and the user cannot add it while this command waits.
        if let Name::Replica(id) = name
            && is_joining(&self.context, config, id).await
        {
            print_note(&format!(
                "{name} has a new data directory and does not vote; run 'bazaar members add {id}', or 'bazaar members \
                 replace {id}' if it was a member before"
            ));
            return Ok(None);
        }
        // A damaged replica that does not repair itself counts as started. An error would stop the other processes, and
        // the operator needs them to replace it.
        if let Name::Replica(id) = name
            && started.elapsed() >= REPAIR_TIMEOUT
            && health(&self.context, config, id).await.is_some_and(|health| health.is_damaged())
        {
            print_note(&format!("{name} does not vote: {failure}"));
            let all = join_all(config.replicas.iter().map(|replica| health(&self.context, config, replica.id))).await;
            if all.iter().flatten().filter(|health| health.role == Role::Joining).count() * 2 >= all.len() {
                let why = "most replicas have no usable data, so the cluster cannot start; see: bazaar recover --help";
                bail!(CliError::new(Exit::Unavailable, why));
            }
            return Ok(None);
        }
        // Only a process that answers has started. Without a majority of the replicas, it cannot become ready.
        if matches!(failure, Failure::Api(_)) {
            let missing = self.not_running(config.replicas.iter().map(|replica| replica.id))?;
            if missing.len() * 2 >= config.replicas.len() {
                print_note(&format!("{name} is running, but most replicas are not: {}", missing[0]));
                return Ok(None);
            }
        }
        Ok(Some(failure.to_string()))
    }

    /// The URL of a listener, which may differ from the configuration if that was changed after the start.
    pub(crate) async fn url_of(&self, name: Name, listener: &str, config: &ClusterConfig) -> Result<String> {
        let mut listeners = self.folder.record(name)?.map(|record| record.listeners).unwrap_or_default();
        if listeners.is_empty() {
            listeners = self.check(&[name], config).await?.remove(0).listeners;
        }
        let found = listeners.into_iter().find(|found| found.name == listener);
        let address = found.with_context(|| format!("{name} has no {listener} listener"))?.address;
        // Host names are used as they are.
        let address = address.to_string().parse().map_or(address, |ip| reachable(ip).into());
        Ok(self.context.frontend.caller().url(address, ""))
    }
}

fn must_be_configured(name: Name, config: &ClusterConfig, frontends: u16) -> Result<()> {
    match name {
        Name::Replica(id) => {
            configured(config, id)?;
        }
        Name::Frontend(number) if number > frontends => {
            let count = counted(frontends, "frontend");
            let why = format!("unknown {name}; the cluster has {count}, see 'bazaar cluster start --frontends'");
            bail!(CliError::new(Exit::Usage, why));
        }
        Name::Frontend(_) | Name::Catalog => {}
    }
    Ok(())
}

/// Whether a replica has an empty data directory and waits to become a member.
pub(crate) async fn is_joining(context: &Context, config: &ClusterConfig, id: ReplicaId) -> bool {
    health(context, config, id).await.is_some_and(|health| health.has_no_data())
}

async fn health(context: &Context, config: &ClusterConfig, id: ReplicaId) -> Option<Health> {
    Replica::new(config.replica(id).ok()?, context.frontend.caller()).health().await.ok()
}

/// Waits for a leader and returns it.
pub(crate) async fn leader(context: &Context) -> Result<ReplicaId> {
    let config = context.cluster()?;
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        // All at once, because a paused replica answers only with a timeout.
        let requests = config.replicas.iter().map(|replica| {
            Box::pin(async move {
                let health = Replica::new(replica, context.frontend.caller()).health().await;
                health.ok().filter(|health| health.role == Role::Leader && health.ready).ok_or(())
            })
        });
        if let Ok((leader, _)) = select_ok(requests).await {
            return Ok(leader.id);
        }
        if Instant::now() >= deadline {
            bail!(CliError::new(Exit::Unavailable, "there is no leader; see 'bazaar status'"));
        }
        sleep(PAUSE).await;
    }
}

/// The shortest name of a process on the command line.
fn short(name: Name) -> String {
    if let Name::Replica(id) = name { id.to_string() } else { name.to_string() }
}

/// A command line, with `--data` and `--config` unless they have their default values.
fn command_line(context: &Context, data: &Path, words: &str) -> String {
    let mut typed = format!("bazaar cluster {words}");
    let config = context.config_path();
    for (flag, path, default) in [("--data", data, DATA_DEFAULT), ("--config", &config, CONFIG_DEFAULT)] {
        if std::path::absolute(path).ok() != std::path::absolute(default).ok() {
            typed += &format!(" {flag} {}", shell_word(&path.to_string_lossy()));
        }
    }
    typed
}
