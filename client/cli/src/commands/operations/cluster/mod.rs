//! `bazaar cluster`: runs all processes of the configuration on this machine.
//!
//! This folder has the subcommands and their output. The mechanics of finding, starting and signalling processes are in
//! [`crate::local_cluster`]. Begin reading at [`run`], which leads to every subcommand. The longer ones have their own
//! files: `start`, `secure` for `start --secure`, and `replace`.
//!
//! A subcommand that restarts a process checks all that it can before it stops anything. For example, if the
//! configuration has a typing error, `bazaar cluster restart` reports the error and leaves the cluster running. And if
//! `start` fails, it stops the processes that it has started, and no others.

mod replace;
mod secure;
mod start;

use std::{collections::BTreeSet, os::unix::process::CommandExt};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use serde::Serialize;

use self::start::StartArgs;
use crate::{
    api::election::{self, Aftermath},
    commands::operations::{status, status::StatusReport},
    context::Context,
    local_cluster::{
        LocalArgs, LocalCluster, Name, TARGETS, Target, Verb, command_line, credentials::Credentials, processes,
        running_data,
    },
    output::{
        Report, advice,
        exit::{CliError, Exit},
        terminal::{confirm, is_interactive, print_hint, print_note},
    },
};

const EXAMPLES: &str = "\
Examples:
  bazaar cluster start
  bazaar cluster kill leader
  bazaar cluster restart 3
  bazaar cluster stop";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ClusterArgs {
    #[command(flatten)]
    pub(crate) cluster: LocalArgs,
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
    /// Kill a process (SIGKILL). If it was the leader, show the election that follows.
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
    #[command(
        after_help = "Examples:\n  bazaar cluster resume 3\n  bazaar cluster resume leader     after 'pause leader': the paused replica"
    )]
    Resume {
        #[arg(help = format!("The process: {TARGETS}"))]
        name: Target,
    },
    /// Cut a replica off from the other replicas. It keeps running, and clients can still reach it.
    #[command(after_help = "Examples:\n  bazaar cluster isolate leader\n  bazaar cluster isolate 2")]
    Isolate {
        /// Number of the replica, or leader.
        name: Target,
    },
    /// Reconnect all isolated replicas.
    #[command(after_help = "Examples:\n  bazaar cluster heal")]
    Heal,
    /// Restart all processes, or one, and wait until they are ready.
    #[command(
        after_help = "Examples:\n  bazaar cluster restart 3\n  bazaar cluster restart leader     after 'kill leader': \
                            the killed replica"
    )]
    Restart {
        #[arg(help = format!("The process: {TARGETS} [default: all]"))]
        name: Option<Target>,
    },
    /// Stop all processes, and delete all orders, stocks and logs. Asks first.
    #[command(after_help = "Examples:\n  bazaar cluster reset\n  bazaar cluster reset --yes")]
    Reset {
        /// Delete without asking.
        #[arg(long, short)]
        yes: bool,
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

/// A report that is only one sentence, which says what the command has done.
#[derive(Debug, Serialize)]
struct Done {
    done: String,
}

impl Report for Done {
    fn to_text(&self, _colour: bool) -> String {
        self.done.clone()
    }
}

/// Runs a subcommand of `bazaar cluster`.
pub async fn run(context: &Context, args: ClusterArgs) -> Result<()> {
    let ClusterArgs { cluster, command } = args;
    let print = |done| context.printer.print(&Done { done });
    match command {
        ClusterCommand::Start(args) => start::start(&cluster.select(context)?, &args).await,
        ClusterCommand::Restart { name: None } => start::restart_all(&cluster.open(context)?).await,
        ClusterCommand::Status => status(&cluster.open(context)?.connected()?).await,
        ClusterCommand::Replace { name } => {
            let cluster = cluster.open(context)?.connected()?;
            let Name::Replica(id) = cluster.resolve(name).await? else {
                bail!(CliError::new(Exit::Usage, "only a replica can be replaced"))
            };
            replace::replace(&cluster, id).await
        }
        ClusterCommand::Logs { name, follow } => {
            let cluster = cluster.open(context)?;
            logs(&cluster, cluster.resolve(name).await?, follow)
        }
        ClusterCommand::Stop { name: Some(name) } => act(&cluster.open(context)?, Verb::Stop, name).await,
        ClusterCommand::Kill { name } => act(&cluster.open(context)?, Verb::Kill, name).await,
        ClusterCommand::Pause { name } => act(&cluster.open(context)?, Verb::Pause, name).await,
        ClusterCommand::Resume { name } => act(&cluster.open(context)?, Verb::Resume, name).await,
        ClusterCommand::Isolate { name } => act(&cluster.open(context)?, Verb::Isolate, name).await,
        ClusterCommand::Heal => cluster.open(context)?.connected()?.heal().await.map(print),
        ClusterCommand::Restart { name: Some(name) } => act(&cluster.open(context)?, Verb::Restart, name).await,
        ClusterCommand::Stop { name: None } => stop(&cluster.select(context)?).await.map(print),
        ClusterCommand::Reset { yes } => reset(&cluster.select(context)?, yes).await.map(print),
    }
}

/// The report of a command that has acted on one process.
#[derive(Debug, Default, Serialize)]
struct Acted {
    done: String,
    /// The steps of the election, if the command has taken the leader away.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failover: Vec<election::Line>,
    /// Why the cluster accepts no trades now.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

impl Report for Acted {
    fn to_text(&self, _colour: bool) -> String {
        let steps = Some(election::text(&self.failover)).filter(|steps| !steps.is_empty());
        [Some(self.done.clone()), steps, self.problem.clone()].into_iter().flatten().collect::<Vec<_>>().join("\n")
    }
}

/// Kills, pauses or otherwise acts on one process, and prints the result. After the fault of a replica, it also prints
/// what the others did about it, and how to undo it.
async fn act(cluster: &LocalCluster, verb: Verb, target: Target) -> Result<()> {
    let printer = cluster.context.printer;
    let name = cluster.resolve_for(verb, target).await?;
    // A signal also works without a valid configuration. The command then cannot ask the other replicas.
    let is_fault = matches!(verb, Verb::Kill | Verb::Pause | Verb::Isolate);
    let observer = cluster.connected().ok().filter(|_| is_fault && matches!(name, Name::Replica(_)));
    let outcome = printer.wait_for(&format!("{name} to {verb}"), cluster.act(verb, name)).await?;
    let mut report = Acted { done: outcome.message, ..Acted::default() };
    if let Some(observer) = observer {
        match printer.wait_for("an election", observer.aftermath(name, outcome.at)).await {
            Ok(Aftermath::SameLeader) | Err(_) => {}
            Ok(Aftermath::Failover(failover)) => report.failover = election::lines(&failover, outcome.at),
            Ok(Aftermath::NoMajority { left, voters }) => {
                let needed = voters / 2 + 1;
                report.problem = Some(format!(
                    "no majority is left: {left} of {voters} replicas, but {needed} are needed to elect or commit"
                ));
            }
            Ok(Aftermath::NoLeader) => {
                report.problem = Some(format!("no leader was elected; see: {}", advice::command("cluster status")));
            }
        }
    }
    printer.print(&report);
    match verb {
        Verb::Kill => print_hint(&format!("restart it with: {}", command_line(Verb::Restart, name))),
        Verb::Pause => print_hint(&format!("resume it with: {}", command_line(Verb::Resume, name))),
        Verb::Isolate => print_hint(&format!("reconnect it with: {}", command_line(Verb::Heal, name))),
        Verb::Resume | Verb::Stop | Verb::Restart | Verb::Heal => {}
    }
    Ok(())
}

/// Stops all processes of the cluster, and returns a message for the user. This works even if the configuration is
/// invalid or the data directory has been deleted.
async fn stop(cluster: &LocalCluster) -> Result<String> {
    let folder = &cluster.folder;
    let _lock = if folder.exists()? { Some(folder.lock().await?) } else { None };
    Ok(if folder.stop_all().await? > 0 { "stopped".into() } else { not_running(cluster) })
}

/// Stops the cluster and deletes its data. Unless `is_confirmed` is set, it asks the user first. Returns a message for
/// the user.
async fn reset(cluster: &LocalCluster, is_confirmed: bool) -> Result<String> {
    let folder = &cluster.folder;
    let data = cluster.data().display();
    if !folder.exists()? && folder.data_directories()?.is_empty() {
        return Ok(format!("{}; there is no data to delete", stop(cluster).await?));
    }
    if !is_confirmed {
        let what = format!("stops the cluster in {data}, and deletes all its orders, stocks, logs and credentials");
        ensure!(is_interactive(), CliError::new(Exit::Usage, format!("this {what}; confirm it with --yes")));
        let agrees = confirm(&format!("This {what}. Continue?")).await?;
        ensure!(agrees, CliError::new(Exit::Usage, "not confirmed; nothing changed"));
    }
    // A restored cluster that was never started has no folder for the lock file yet, so create the folder.
    folder.make()?;
    let _lock = folder.lock().await?;
    folder.stop_all().await?;
    let was_secure = Credentials::of(folder).is_some();
    if folder.clear()? == 0 {
        return Ok(format!("there is no data to delete in {data}; nothing changed"));
    }
    if was_secure {
        print_note(&format!("in shells that have loaded its certificates and its token, run: {}", secure::UNSET));
    }
    let start = advice::command("cluster start").arguments(if was_secure { "--secure" } else { "" });
    Ok(format!("deleted the cluster in {data}; start a new one with: {start}"))
}

/// Says that the selected cluster is not running. If a cluster with the same configuration runs in another data
/// directory, the message names that directory, because the user probably means it.
fn not_running(cluster: &LocalCluster) -> String {
    let message = format!("no cluster is running in {}", cluster.data().display());
    match running_data(&cluster.context) {
        Some(other) => format!(
            "{message}; for the one that runs with this configuration, add --data {}",
            advice::path_word(&other)
        ),
        None => message,
    }
}

/// One process of a local cluster in the status. `pid` is `None` if the process is stopped.
#[derive(Debug, Serialize)]
struct Process {
    name: Name,
    state: &'static str,
    pid: Option<u32>,
}

/// The report of `bazaar cluster status`.
#[derive(Debug, Serialize)]
struct ClusterStatus {
    processes: Vec<Process>,
    /// The report of `bazaar status`, or `None` if nothing is running.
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

/// Prints whether each process is running, paused, isolated or stopped, followed by the report of `bazaar status`.
async fn status(cluster: &LocalCluster) -> Result<()> {
    let LocalCluster { context, folder, .. } = cluster;
    let config = context.cluster()?;
    let running = folder.all_running()?;
    let configured = processes(&config, folder.frontends());
    let names: BTreeSet<Name> = configured.into_iter().chain(running.keys().copied()).collect();
    let isolated: Vec<Name> = cluster.isolated().await?.into_iter().map(Name::Replica).collect();
    let mut processes = Vec::new();
    for name in &names {
        let process = running.get(name);
        let state = match process {
            None => "stopped",
            Some(process) if process.is_paused()? => "paused",
            Some(_) if isolated.contains(name) => "isolated",
            Some(_) => "running",
        };
        processes.push(Process { name: *name, state, pid: process.map(|process| process.pid) });
    }
    if running.is_empty() {
        context.printer.print(&ClusterStatus { processes, cluster: None });
        bail!(CliError::new(Exit::Unavailable, not_running(cluster)));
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

/// Prints the log of a process by executing `tail` in place of this program. It returns only if that fails.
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
