//! `bazaar cluster`: runs all processes of the configuration on this machine.

mod replace;
mod start;

use std::{
    collections::BTreeSet,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use serde::Serialize;
use tokio::{net::TcpStream, time::timeout};

use self::start::StartArgs;
use crate::{
    commands::operations::{status, status::StatusReport},
    context::{Context, reachable},
    local_cluster::{DATA_DEFAULT, Folder, LocalCluster, Name, TARGETS, Target, Verb, processes},
    output::{
        Report,
        exit::{CliError, Exit},
        terminal::print_hint,
    },
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  bazaar cluster start
  bazaar cluster kill leader
  bazaar cluster restart 3
  bazaar cluster stop";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ClusterArgs {
    /// Directory for the data and logs of all processes.
    #[arg(long, global = true, value_name = "DIR", default_value = DATA_DEFAULT)]
    data: PathBuf,
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Start all processes that are not running, and wait until they are ready.
    Start(StartArgs),
    /// Stop all processes, or one (SIGTERM).
    #[command(after_help = "Examples:\n  bazaar cluster stop\n  bazaar cluster stop catalog")]
    Stop {
        #[arg(help = format!("The process: {TARGETS} [default: all]"))]
        name: Option<Target>,
    },
    /// Show all processes and the state of the cluster.
    #[command(after_help = "Examples:\n  bazaar cluster status")]
    Status,
    /// Kill a process (SIGKILL).
    #[command(after_help = "Examples:\n  bazaar cluster kill leader\n  bazaar cluster kill 2")]
    Kill {
        #[arg(help = format!("The process: {TARGETS}"))]
        name: Target,
    },
    /// Pause a process (SIGSTOP).
    #[command(after_help = "Examples:\n  bazaar cluster pause leader")]
    Pause {
        #[arg(help = format!("The process: {TARGETS}"))]
        name: Target,
    },
    /// Resume a paused process (SIGCONT).
    #[command(after_help = "Examples:\n  bazaar cluster resume 3")]
    Resume {
        #[arg(help = format!("The process: {TARGETS}"))]
        name: Target,
    },
    /// Restart a process, and wait until it is ready.
    #[command(
        after_help = "Examples:\n  bazaar cluster restart 3\n  bazaar cluster restart leader     after 'kill leader': \
                            the killed replica"
    )]
    Restart {
        #[arg(help = format!("The process: {TARGETS}"))]
        name: Target,
    },
    /// Replace a replica whose data is damaged or lost, and keep its old data directory.
    #[command(after_help = "Examples:\n  bazaar cluster replace 3")]
    Replace {
        /// Number of the replica, or leader.
        name: Target,
    },
    /// Print the log of a process.
    #[command(after_help = "Examples:\n  bazaar cluster logs catalog\n  bazaar cluster logs 3 -f")]
    Logs {
        #[arg(help = format!("The process: {TARGETS}"))]
        name: Target,
        /// Keep printing new lines.
        #[arg(long, short)]
        follow: bool,
    },
}

impl ClusterArgs {
    /// Whether the command connects to a running process. The others also work with an invalid configuration.
    pub(crate) fn needs_connection(&self) -> bool {
        match &self.command {
            ClusterCommand::Stop { name } => *name == Some(Target::Leader),
            ClusterCommand::Kill { name }
            | ClusterCommand::Pause { name }
            | ClusterCommand::Resume { name }
            | ClusterCommand::Logs { name, .. } => *name == Target::Leader,
            _ => true,
        }
    }
}

#[derive(Debug, Serialize)]
struct Done {
    done: String,
}

impl Report for Done {
    fn to_text(&self, _colour: bool) -> String {
        self.done.clone()
    }
}

pub async fn run(context: &Context, args: ClusterArgs) -> Result<()> {
    context.must_be_local()?;
    let ClusterArgs { data, command } = args;
    let (verb, target) = match command {
        ClusterCommand::Start(args) => {
            context.printer.print(&start::start(context, &data, &args).await?);
            return Ok(());
        }
        ClusterCommand::Stop { name: None } => {
            context.printer.print(&Done { done: stop_all(context, &data).await? });
            return Ok(());
        }
        ClusterCommand::Status => return status(&LocalCluster::open(context, &data)?).await,
        ClusterCommand::Replace { name } => {
            let cluster = LocalCluster::open(context, &data)?;
            let Name::Replica(id) = cluster.resolve(name).await? else {
                bail!(CliError::new(Exit::Usage, "only a replica can be replaced"))
            };
            return replace::replace(&cluster, id).await;
        }
        ClusterCommand::Logs { name, follow } => {
            let cluster = LocalCluster::open(context, &data)?;
            return logs(&cluster, cluster.resolve(name).await?, follow);
        }
        ClusterCommand::Stop { name: Some(name) } => (Verb::Stop, name),
        ClusterCommand::Kill { name } => (Verb::Kill, name),
        ClusterCommand::Pause { name } => (Verb::Pause, name),
        ClusterCommand::Resume { name } => (Verb::Resume, name),
        ClusterCommand::Restart { name } => (Verb::Restart, name),
    };
    let cluster = LocalCluster::open(context, &data)?;
    let name = match verb {
        Verb::Restart => cluster.resolve_restart(target).await?,
        _ => cluster.resolve(target).await?,
    };
    let done = context.printer.wait_for(&format!("{name} to {verb}"), cluster.act(verb, name)).await?;
    context.printer.print(&Done { done });
    if verb == Verb::Kill {
        print_hint(&format!("restart it with: bazaar cluster restart {name}"));
    }
    Ok(())
}

/// Stops all processes, also those that are no longer in the configuration.
async fn stop_all(context: &Context, data: &Path) -> Result<String> {
    let Some(folder) = Folder::find(data)? else { return Ok(not_running(context, data).await) };
    let _lock = folder.lock().await?;
    let running = folder.all_running()?;
    if running.is_empty() {
        return Ok(not_running(context, &folder.path).await);
    }
    for (name, process) in running.iter().rev() {
        folder.stop(*name, process).await?;
    }
    Ok("stopped".into())
}

/// The message for a cluster that is not running. Mentions another program at the frontend's address, which may be the
/// cluster that the user means.
async fn not_running(context: &Context, data: &Path) -> String {
    let data = std::path::absolute(data).unwrap_or_else(|_| data.to_owned());
    let message = format!("no cluster is running in {}", data.display());
    let frontend = context.cluster().map(|config| config.frontend).unwrap_or_default();
    let public = reachable(frontend.public);
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(public)).await {
        Ok(Ok(_)) => format!(
            "{message}, but another program uses {public}; if it is your cluster, add the --data with which you started it"
        ),
        _ => message,
    }
}

#[derive(Debug, Serialize)]
struct Process {
    name: Name,
    state: &'static str,
    pid: Option<i32>,
}

#[derive(Debug, Serialize)]
struct ClusterStatus {
    processes: Vec<Process>,
    /// `None` if nothing is running.
    cluster: Option<StatusReport>,
}

impl Report for ClusterStatus {
    fn to_text(&self, colour: bool) -> String {
        let lines = self.processes.iter().map(|Process { name, state, pid }| match pid {
            Some(pid) => format!("{name:<12} {state:<8} pid {pid}"),
            None => format!("{name:<12} {state}"),
        });
        let processes = lines.collect::<Vec<_>>().join("\n");
        self.cluster.iter().fold(processes, |text, cluster| format!("{text}\n\n{}", cluster.to_text(colour)))
    }
}

async fn status(cluster: &LocalCluster) -> Result<()> {
    let LocalCluster { context, folder, .. } = cluster;
    let config = context.cluster()?;
    let running = folder.all_running()?;
    let configured = processes(&config, folder.frontends());
    let names: BTreeSet<Name> = configured.into_iter().chain(running.keys().copied()).collect();
    let mut processes = Vec::new();
    for name in &names {
        let process = running.get(name);
        let state = match process {
            None => "stopped",
            Some(process) if process.is_paused()? => "paused",
            Some(_) => "running",
        };
        processes.push(Process { name: *name, state, pid: process.map(|process| process.pid) });
    }
    if running.is_empty() {
        context.printer.print(&ClusterStatus { processes, cluster: None });
        bail!(CliError::new(Exit::Unavailable, not_running(context, &folder.path).await));
    }
    let mut frontends = Vec::new();
    for name in names.into_iter().filter(|name| matches!(name, Name::Frontend(_))) {
        frontends.push(cluster.url_of(name, "public", &config).await?);
    }
    let report =
        status::collect(&context.at(&frontends[0])?, &config, status::FirstFrontend::Expected, &frontends[1..]).await;
    let verdict = report.verdict();
    context.printer.print(&ClusterStatus { processes, cluster: Some(report) });
    verdict
}

/// Replaces this process with `tail`.
fn logs(cluster: &LocalCluster, name: Name, follow: bool) -> Result<()> {
    let log = cluster.folder.log_file(name);
    ensure!(log.exists(), "{name} was never started in {}", cluster.data().display());
    let mut tail = std::process::Command::new("tail");
    if follow {
        tail.arg("-f");
    }
    tail.args(["-n", "+1", "--"]).arg(log);
    Err(tail.exec()).context("cannot run tail")
}
