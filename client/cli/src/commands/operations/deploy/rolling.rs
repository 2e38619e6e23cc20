//! The rolling restart: one process at a time, and never a replica that the quorum needs.
//!
//! A script passes the command that restarts a process to [`step`], which applies three rules around it. [`Condition`]
//! gives the order, `can_restart` in the protocol crate says whether the quorum can spare a replica, and
//! [`Condition::is_back`] says when the script may go on to the next one.

use std::{process::Command, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::api::Role;
use bazaar_runtime::process::output;
use clap::Args;
use tokio::time::{Instant, sleep};

use crate::{
    commands::operations::status::{self, Frontends, StatusReport},
    context::Context,
    local_cluster::Name,
    output::{
        exit::{CliError, Exit},
        terminal::print_note,
    },
};

/// How long to wait until the quorum can spare a replica. The one before it may still be catching up.
const SPARE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a process may take to come back.
const RETURN_TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(super) struct StepArgs {
    /// The process: replica-N, catalog or frontend.
    process: Name,
    /// Do not ask the quorum, because the process is not running, or the command leaves it running.
    // The script must say so, because from here a firewall can look like a stopped process.
    #[arg(long)]
    stops_nothing: bool,
    /// The command and its arguments. Without one, only ask the quorum, or with --stops-nothing only wait.
    #[arg(last = true)]
    command: Vec<String>,
}

/// The state of a process. Replicas restart in this order, because after a failed upgrade the healthy ones can be spared
/// only when the others are back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Silent,
    Unready,
    /// A replica without usable data. It stays so until it is replaced or repaired.
    Joining,
    Ready,
}

impl Condition {
    /// The condition of `process` according to the status.
    fn of(process: Name, report: &StatusReport) -> Self {
        let is_ready = match process {
            Name::Replica(id) => {
                match report.replicas.iter().find(|row| row.id == id).and_then(|it| it.health.as_ref()) {
                    None => return Self::Silent,
                    Some(health) if health.role == Role::Joining => return Self::Joining,
                    Some(health) => health.ready,
                }
            }
            _ if report.silent.contains(&process) => return Self::Silent,
            Name::Catalog => report.catalog.is_none(),
            Name::Frontend(_) => report.frontends.iter().any(|row| row.name == process && row.report.accepts_trades),
        };
        if is_ready { Self::Ready } else { Self::Unready }
    }

    /// Whether a process that had the condition `before` has come back from its restart. If the cluster had no leader,
    /// responding is enough, because no process may become ready until all of them have the change.
    fn is_back(self, before: Self, had_leader: bool) -> bool {
        match self {
            Self::Silent => false,
            Self::Unready => !had_leader,
            Self::Joining => before != Self::Ready,
            Self::Ready => true,
        }
    }
}

/// Sorts the replicas for a restart, and adds the processes that depend on them. Among equals, the highest id comes
/// last, because it usually leads.
fn order(mut replicas: Vec<(Condition, Name)>) -> Vec<Name> {
    replicas.sort();
    replicas.into_iter().map(|(_, name)| name).chain([Name::Catalog, Name::Frontend(1)]).collect()
}

/// Prints the processes of a cluster on one machine, one on each line, in the order in which to restart them.
pub(super) async fn print_order(context: &Context) -> Result<()> {
    let report = look(context).await?;
    let names = report.replicas.iter().map(|row| Name::Replica(row.id));
    for name in order(names.map(|name| (Condition::of(name, &report), name)).collect()) {
        output::print_line(name);
    }
    Ok(())
}

/// Warns about each process that does not respond. That is no error, because a rollout may leave out a host that is down.
pub(super) async fn warn_of_silence(context: &Context) -> Result<()> {
    look(context).await?.silences().for_each(|silence| print_note(&format!("warning: {silence}")));
    Ok(())
}

/// Runs the command of `args` when the quorum can spare the process, and waits until the process is back.
///
/// # Errors
///
/// [`Exit::Refused`] means that the quorum needs the process and that the command was not run. Any other error means
/// that the command failed, or that the process did not come back.
pub(super) async fn step(context: &Context, StepArgs { process, stops_nothing, command }: &StepArgs) -> Result<()> {
    if let Some(id) = process.replica().filter(|_| !stops_nothing) {
        let can_restart = |report: &StatusReport| report.replicas.iter().any(|row| row.id == id && row.can_restart);
        if !comes_true(context, SPARE_TIMEOUT, can_restart).await? {
            let why = format!("the quorum needs replica {id}; first repair what 'bazaar status' reports");
            bail!(CliError::new(Exit::Refused, why));
        }
        if command.is_empty() {
            return Ok(());
        }
    }
    let before = look(context).await?;
    if let [program, arguments @ ..] = &command[..] {
        let status = Command::new(program).args(arguments).status().with_context(|| format!("cannot run {program}"))?;
        ensure!(status.success(), "{program} failed for {process} ({status})");
    }
    ensure!(
        comes_true(context, RETURN_TIMEOUT, |now| has_returned(*process, &before, now)).await?,
        "{process} is not ready; see 'bazaar status', and \"journalctl --unit 'bazaar-*'\" on its machine"
    );
    Ok(())
}

/// Whether `process` has come back, judged by the status from `before` its restart and the status `now`.
fn has_returned(process: Name, before: &StatusReport, now: &StatusReport) -> bool {
    Condition::of(process, now).is_back(Condition::of(process, before), before.leader.is_some())
}

async fn look(context: &Context) -> Result<StatusReport> {
    let config = context.cluster()?;
    // Every machine that the scripts install has a frontend.
    let frontends = Frontends { is_first_guessed: false, ..Frontends::of(context, &config, None, &[]).await? };
    Ok(status::collect(context, &config, None, &frontends).await)
}

/// Whether the status meets the `condition` within the `timeout`.
async fn comes_true(context: &Context, timeout: Duration, condition: impl Fn(&StatusReport) -> bool) -> Result<bool> {
    let deadline = Instant::now() + timeout;
    while !condition(&look(context).await?) {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(PAUSE).await;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::{Condition::*, *};

    #[test]
    fn broken_replicas_restart_first_and_the_frontend_last() {
        for (conditions, expected) in [
            ([Ready, Ready, Ready], "replica-1 replica-2 replica-3"),
            ([Ready, Unready, Silent], "replica-3 replica-2 replica-1"),
            ([Ready, Joining, Unready], "replica-3 replica-2 replica-1"),
            ([Silent, Ready, Silent], "replica-1 replica-3 replica-2"),
        ] {
            let names = ["1", "2", "3"].map(|id| id.parse().unwrap());
            let found: Vec<_> =
                order(conditions.into_iter().zip(names).collect()).iter().map(Name::to_string).collect();
            assert_eq!(found.join(" "), format!("{expected} catalog frontend"));
        }
    }

    #[test]
    fn a_rollout_goes_on_past_no_silent_process_and_past_an_unready_one_only_without_a_leader() {
        let mut now = status::tests::degraded();
        now.replicas[0].health.as_mut().unwrap().ready = false;
        for leader in [None, Some(1)] {
            let mut before = status::tests::degraded();
            before.leader = leader;
            for (silent, process, expected) in [
                (vec![], Name::Replica(1), leader.is_none()),
                (vec![], Name::Replica(2), false),
                (vec![], Name::Replica(7), false),
                (vec![], Name::Catalog, leader.is_none()),
                (vec![Name::Catalog], Name::Catalog, false),
                (vec![], Name::Frontend(1), leader.is_none()),
                (vec![Name::Frontend(1)], Name::Frontend(1), false),
            ] {
                now.silent = silent;
                assert_eq!(has_returned(process, &before, &now), expected, "{process}, leader {leader:?}");
            }
        }
    }

    #[test]
    fn a_process_must_become_ready_only_if_it_can() {
        for (before, had_leader, accepted) in [
            (Ready, true, &[Ready][..]),
            (Unready, true, &[Joining, Ready]),
            (Silent, true, &[Joining, Ready]),
            (Joining, true, &[Joining, Ready]),
            (Unready, false, &[Unready, Joining, Ready]),
            (Silent, false, &[Unready, Joining, Ready]),
        ] {
            for now in [Silent, Unready, Joining, Ready] {
                assert_eq!(now.is_back(before, had_leader), accepted.contains(&now), "{before:?} {had_leader} {now:?}");
            }
        }
    }

    #[test]
    fn each_process_is_judged_by_its_own_row() {
        let mut report = status::tests::degraded();
        (report.silent, report.catalog) = (Vec::new(), None);
        report.replicas[0].health.as_mut().unwrap().role = Role::Joining;
        assert_eq!([Name::Replica(1), Name::Catalog].map(|name| Condition::of(name, &report)), [Joining, Ready]);
    }
}
