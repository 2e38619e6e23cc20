//! `bazaar cluster`: runs all configured processes on this machine.
//!
//! This module contains the subcommands and their output. The mechanics of finding, starting and signalling processes
//! are in [`crate::local_cluster`]. Start at [`run`], which dispatches every subcommand. The longer ones have
//! their own files: `start`, `secure` for `start --secure`, and `replace`.
//!
//! A subcommand that restarts a process validates what it can before it stops anything. For example, if the
//! configuration has a typo, `bazaar cluster restart` reports the error and leaves the cluster running. If `start`
//! fails, it stops only the processes it started.

mod replace;
mod secure;
mod start;

use std::os::unix::process::CommandExt;

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::ReplicaId;
use clap::{Args, Subcommand};
use serde::Serialize;

use self::start::{Scope, StartArgs};
use crate::{
    api::{
        catch_up,
        election::{self, FaultOutcome},
    },
    commands::operations::{status, status::StatusReport},
    context::Context,
    local_cluster::{
        LocalArgs, LocalCluster, LocalProcess, Name, Outcome, TARGETS, Target, Verb, command_line,
        credentials::Credentials, processes, running_data,
    },
    output::{
        Report,
        exit::{CliError, Exit},
        hint,
        terminal::{Format, confirm, is_interactive, print_hint, print_note},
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
    /// Start all processes that are not running, and wait until they are ready. Succeeds if the cluster can trade.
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
    /// Resume a paused process (SIGCONT). For a replica, show how it catches up.
    #[command(
        after_help = "Examples:\n  bazaar cluster resume 3\n  bazaar cluster resume leader   after 'pause leader': the paused replica"
    )]
    Resume {
        #[arg(help = format!("The process: {TARGETS}"))]
        name: Target,
    },
    /// Partition a replica from the other replicas. It keeps running, and clients can still reach it.
    #[command(after_help = "Examples:\n  bazaar cluster isolate leader\n  bazaar cluster isolate 2")]
    Isolate {
        /// Replica ID, or leader.
        name: Target,
    },
    /// Reconnect all isolated replicas and show how they catch up.
    #[command(after_help = "Examples:\n  bazaar cluster heal")]
    Heal,
    /// Replace the log of each running replica with a snapshot. A replica that is down and has missed entries then
    /// catches up by snapshot. No order is deleted.
    #[command(after_help = "Examples:\n  bazaar cluster compact")]
    Compact,
    /// Restart all processes, or one, and wait until they are ready. For one replica, show how it catches up.
    #[command(
        after_help = "Examples:\n  bazaar cluster restart 3\n  bazaar cluster restart leader   a replica that is down, paused or isolated, if any"
    )]
    Restart {
        #[arg(help = format!("The process: {TARGETS} [default: all]"))]
        name: Option<Target>,
    },
    /// Stop all processes and delete all orders, stocks and logs. Asks for confirmation.
    #[command(after_help = "Examples:\n  bazaar cluster reset\n  bazaar cluster reset --yes")]
    Reset {
        /// Skip the confirmation prompt.
        #[arg(long, short)]
        yes: bool,
    },
    /// Replace a replica whose data is corrupt or lost, and keep its old data directory.
    #[command(after_help = "Examples:\n  bazaar cluster replace 3")]
    Replace {
        /// Replica ID, or leader.
        name: Target,
    },
    /// Print a process's log file.
    #[command(after_help = "Examples:\n  bazaar cluster logs catalog\n  bazaar cluster logs 3 -f")]
    Logs {
        #[arg(help = format!("The process: {TARGETS}"))]
        name: Target,
        /// Keep printing new lines.
        #[arg(long, short)]
        follow: bool,
    },
}

/// A one-sentence report of what the command did.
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
    let names_next_steps =
        matches!(command, ClusterCommand::Start(_) | ClusterCommand::Restart { name: None } | ClusterCommand::Status);
    match dispatch(context, &cluster, command).await {
        Err(error) if Exit::of(&error) == Exit::Unavailable && !names_next_steps => {
            let Ok(cluster) = cluster.open(context) else { return Err(error) };
            let parts = [vec![format!("{error:#}")], next_steps(&cluster).await].concat();
            bail!(CliError::new(Exit::Unavailable, parts.join("; ")))
        }
        result => result,
    }
}

/// What the status advises for the processes that are missing. It is empty if the status cannot be read.
async fn next_steps(cluster: &LocalCluster) -> Vec<String> {
    let Ok(cluster) = cluster.connected() else { return Vec::new() };
    status::of_local(&cluster).await.map(|report| report.steps_for_missing()).unwrap_or_default()
}

async fn dispatch(context: &Context, cluster: &LocalArgs, command: ClusterCommand) -> Result<()> {
    let print = |done| context.printer.print(&Done { done });
    match command {
        ClusterCommand::Start(args) => start::start(&cluster.select(context)?, &args, Scope::Stopped).await,
        ClusterCommand::Restart { name: None } => {
            start::start(&cluster.open(context)?, &StartArgs::default(), Scope::All).await
        }
        ClusterCommand::Status => status(&cluster.open(context)?.connected()?).await,
        ClusterCommand::Replace { name } => {
            let cluster = cluster.open(context)?.connected()?;
            let Name::Replica(id) = cluster.resolve(name).await? else {
                bail!(CliError::new(Exit::Usage, "only a replica can be replaced"))
            };
            secure::follow_configuration(&cluster).await?;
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
        ClusterCommand::Heal => {
            let cluster = cluster.open(context)?.connected()?;
            context.printer.print(&report_catch_ups(&cluster, &cluster.heal().await?).await);
            Ok(())
        }
        ClusterCommand::Compact => {
            let cluster = cluster.open(context)?.connected()?;
            context.printer.wait_for("the snapshots", cluster.compact()).await.map(print)
        }
        ClusterCommand::Restart { name: Some(name) } => {
            let cluster = cluster.open(context)?;
            secure::follow_configuration(&cluster).await?;
            act(&cluster, Verb::Restart, name).await
        }
        ClusterCommand::Stop { name: None } => stop(&cluster.select(context)?).await.map(print),
        ClusterCommand::Reset { yes } => reset(&cluster.select(context)?, yes).await.map(print),
    }
}

/// The report of a command that acted on one process.
#[derive(Debug, Serialize)]
struct ActionReport {
    done: String,
    /// The steps of the election or the catch-up that the command caused.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<election::TimedStep>,
    /// Why the cluster accepts no trades now, or why a replica has not caught up.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

impl Report for ActionReport {
    fn to_text(&self, _colour: bool) -> String {
        let steps = Some(election::text(&self.steps)).filter(|steps| !steps.is_empty());
        [Some(self.done.clone()), steps, self.problem.clone()].into_iter().flatten().collect::<Vec<_>>().join("\n")
    }
}

/// Kills, pauses or otherwise acts on one process, and prints the result. After a replica fault, also prints how the
/// others reacted and how to undo it. When a replica rejoins, prints its catch-up.
async fn act(cluster: &LocalCluster, verb: Verb, target: Target) -> Result<()> {
    let printer = cluster.context.printer;
    let name = cluster.resolve_for(verb, target).await?;
    // A restart waits until the replica is ready, which includes most of its catch-up.
    let restarting = name.replica().filter(|_| verb == Verb::Restart);
    let acting = with_progress(cluster, restarting, cluster.act(verb, name));
    let outcome = printer.wait_for(&format!("{name} to {verb}"), acting).await?;
    let mut report = report_catch_ups(cluster, &outcome).await;
    // A signal also works without a valid configuration. The command then cannot ask the other replicas.
    if let (Verb::Kill | Verb::Pause | Verb::Isolate, Name::Replica(_)) = (verb, name)
        && let Ok(replicas) = cluster.connected().and_then(|cluster| cluster.replicas())
        && !replicas.is_empty()
    {
        match printer.wait_for("an election", election::aftermath(&replicas, outcome.at)).await {
            FaultOutcome::SameLeader => {}
            FaultOutcome::Failover(failover) => report.steps = election::lines(&failover.steps, outcome.at),
            FaultOutcome::NoMajority(overview) => {
                report.problem = Some(format!(
                    "no majority is left: {} of {} replicas, but {} are needed to elect or commit",
                    overview.votes(),
                    overview.voters().len(),
                    overview.quorum()
                ));
            }
            FaultOutcome::NoLeader => {
                report.problem = Some(format!("no leader was elected; see: {}", hint::command("cluster status")));
            }
        }
    }
    printer.print(&report);
    match verb {
        Verb::Kill => print_hint(&format!("restart it with: {}", command_line(Verb::Restart, name))),
        Verb::Pause => print_hint(&format!("resume it with: {}", command_line(Verb::Resume, name))),
        Verb::Isolate => print_hint(&format!("reconnect it with: {}", command_line(Verb::Heal, name))),
        Verb::Restart => next_steps(cluster).await.iter().for_each(|step| print_note(&format!("hint: {step}"))),
        Verb::Resume | Verb::Stop | Verb::Heal => {}
    }
    Ok(())
}

/// Waits for the replicas that a command has brought back, and returns the command's report with their catch-ups. The
/// command has succeeded even if they cannot catch up, or cannot be asked because the configuration is invalid.
async fn report_catch_ups(cluster: &LocalCluster, outcome: &Outcome) -> ActionReport {
    let mut problems = Vec::new();
    let mut steps = Vec::new();
    for &id in &outcome.returned {
        let Ok(replicas) = cluster.connected().and_then(|cluster| cluster.replicas()) else { break };
        let waiting = with_progress(cluster, Some(id), catch_up::wait(id, &replicas, outcome.at));
        match cluster.context.printer.wait_for(&format!("replica-{id} to catch up"), waiting).await {
            Ok(mut new) => {
                // Two replicas can return for the same election.
                new.retain(|step| !steps.contains(step));
                steps.append(&mut new);
            }
            Err(problem) => problems.push(problem),
        }
    }
    steps.sort_by_key(|step| step.at as u64);
    let problem = (!problems.is_empty()).then(|| problems.join("\n"));
    ActionReport { done: outcome.message.clone(), steps: election::lines(&steps, outcome.at), problem }
}

/// Runs `work`. Meanwhile it shows how far `replica` has caught up, unless the output is JSON.
async fn with_progress<T>(cluster: &LocalCluster, replica: Option<ReplicaId>, work: impl Future<Output = T>) -> T {
    let progress = async {
        let id = replica.filter(|_| cluster.context.printer.format == Format::Table)?;
        catch_up::show_progress(id, &cluster.connected().ok()?.replicas().ok()?).await;
        None
    };
    tokio::select! {
        done = work => done,
        Some(done) = progress => done,
    }
}

/// Stops all processes of the cluster, and returns a message for the user. This works even if the configuration is
/// invalid or the data directory has been deleted. Fails afterwards if some were started by hand, and so keep running.
async fn stop(cluster: &LocalCluster) -> Result<String> {
    let directory = &cluster.directory;
    let _lock = if directory.exists()? { Some(directory.lock().await?) } else { None };
    let mut by_hand = Vec::new();
    for name in configured(cluster) {
        by_hand.extend(cluster.must_not_run_by_hand(name).await.err().map(|why| why.to_string()));
    }
    let stopped = cluster.stop_all().await?;
    // A script may copy the data next.
    let done = format!("stopped only the processes that 'bazaar cluster' has started ({stopped})");
    ensure!(by_hand.is_empty(), "{done}; {}", by_hand.join("; "));
    Ok(if stopped > 0 { "stopped".into() } else { not_running(cluster) })
}

/// The configured processes; none if the configuration is invalid.
fn configured(cluster: &LocalCluster) -> Vec<Name> {
    cluster.context.cluster().map(|config| processes(&config, cluster.directory.frontends())).unwrap_or_default()
}

/// Stops the cluster and deletes its data. Unless `is_confirmed` is set, it asks the user first. Returns a message for
/// the user.
async fn reset(cluster: &LocalCluster, is_confirmed: bool) -> Result<String> {
    let directory = &cluster.directory;
    let data = cluster.data().display();
    if !directory.exists()? && directory.data_directories()?.is_empty() {
        return Ok(format!("{}; there is no data to delete", stop(cluster).await?));
    }
    if !is_confirmed {
        let what = format!("stops the cluster in {data}, and deletes all its orders, stocks, logs and credentials");
        ensure!(is_interactive(), CliError::new(Exit::Usage, format!("this {what}; confirm it with --yes")));
        let agrees = confirm(&format!("This {what}. Continue?")).await?;
        ensure!(agrees, CliError::new(Exit::Usage, "not confirmed; nothing changed"));
    }
    // A restored cluster that was never started has no directory for the lock file yet, so create the directory.
    let _lock = directory.make_and_lock().await?;
    for name in configured(cluster) {
        match cluster.must_not_run_by_hand(name).await {
            // It has no data, but it is in the way of the next cluster.
            Err(why) if matches!(name, Name::Frontend(_)) => print_note(&why.to_string()),
            checked => checked.context("nothing was stopped or deleted")?,
        }
    }
    cluster.stop_all().await?;
    let was_secure = Credentials::of(directory).is_some();
    if directory.clear()? == 0 {
        return Ok(format!("there is no data to delete in {data}; nothing changed"));
    }
    if was_secure {
        print_note(&format!("in shells that have loaded its certificates and its token, run: {}", secure::UNSET));
    }
    let start = hint::command("cluster start").arguments(if was_secure { "--secure" } else { "" });
    Ok(format!("deleted the cluster in {data}; start a new one with: {start}"))
}

/// Says that the selected cluster is not running. If a cluster with the same configuration runs in another data
/// directory, the message mentions that directory, because the user probably means it.
fn not_running(cluster: &LocalCluster) -> String {
    let message = format!("no cluster is running in {}", cluster.data().display());
    match running_data(&cluster.context) {
        Some(other) => {
            format!("{message}; for the one running with this configuration, add --data {}", hint::path_word(&other))
        }
        None => message,
    }
}

/// The report of `bazaar cluster status`.
#[derive(Debug, Serialize)]
struct ClusterStatus {
    /// The processes that exist.
    processes: Vec<LocalProcess>,
    cluster: StatusReport,
}

impl Report for ClusterStatus {
    fn to_text(&self, colour: bool) -> String {
        self.cluster.to_text(colour)
    }
}

/// Prints the report of `bazaar status` for the cluster in this data directory.
async fn status(cluster: &LocalCluster) -> Result<()> {
    if !cluster.directory.is_in_use()? {
        let start = hint::command("cluster start");
        bail!(CliError::new(Exit::Unavailable, format!("{}; start one with: {start}", not_running(cluster))));
    }
    // The addresses come from the configuration, and the pids from the data directory.
    cluster.must_run_with_its_config()?;
    let printer = cluster.context.printer;
    let report = printer.wait_for("all processes to respond", status::of_local(cluster)).await?;
    let verdict = report.verdict();
    printer.print(&ClusterStatus { processes: report.processes.clone(), cluster: report });
    verdict
}

/// Prints the log of a process by executing `tail` in place of this process. It returns only if that fails.
fn logs(cluster: &LocalCluster, name: Name, follow: bool) -> Result<()> {
    let log = cluster.directory.log_file(name);
    ensure!(log.exists(), "{name} was never started in {}", cluster.data().display());
    let mut tail = std::process::Command::new("tail");
    if follow {
        tail.arg("-f");
    }
    tail.args(["-n", "+1", "--"]).arg(log);
    Err(tail.exec()).context("cannot run tail")
}
