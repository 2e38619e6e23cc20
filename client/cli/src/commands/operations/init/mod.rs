//! `bazaar init`: creates a cluster from replicas with empty data directories (ADR 0010).
//!
//! An empty replica cannot tell whether it is new or has lost its disk, so it waits until it is told to form a cluster.
//! This command asks all replicas for their state, lets `action::choose` decide, and then takes two steps. In
//! *prepare*, every replica stores the plan: the cluster's id and its members. In *begin*, the replicas start Raft with
//! that plan.
//!
//! The command is idempotent and never changes an existing cluster. It also refuses to create one while
//! the catalog or a frontend remembers an earlier cluster, whose stocks would be sold a second time (ADR 0027).
//!
//! For example, the command is interrupted after replica 1 has begun. The next run finds that a cluster exists, and
//! that replicas 2 and 3 have stored its plan. So it only tells these two to begin.
//!
//! Start at `choose` in `action.rs`, which does no I/O.

mod action;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bazaar_protocol::{ClusterId, ReplicaId, api::BootstrapStep, config::ClusterConfig};
use clap::Args;
use futures::future::join_all;
use serde::Serialize;

use crate::{
    api::{
        admin::{Replica, must_be_permitted},
        health::overview,
    },
    commands::{
        WAIT_S_MAX,
        operations::{
            init::action::{InitAction, Unfinished, choose},
            ready, status,
        },
    },
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit, Failure},
        hint, terminal,
    },
};

const PAUSE: Duration = Duration::from_millis(50);
/// How long the replicas must have been responding before `init` trusts what they say about an earlier cluster. Within
/// this time, a replica hears from the catalog and running frontends, and forgets those that have stopped.
const OBSERVER_TIME: Duration = Duration::from_secs(4);

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  bazaar init\n  bazaar --config /etc/bazaar/cluster.toml init --wait-s 120")]
pub struct InitArgs {
    /// Seconds to wait until all replicas respond and, with the operator's bundle, until a frontend is ready.
    #[arg(long, value_name = "SECONDS", default_value_t = 30,
          value_parser = clap::value_parser!(u64).range(..=WAIT_S_MAX))]
    wait_s: u64,
    /// For scripts that run at every start: create a cluster only if the catalog is running and has never seen one.
    #[arg(long)]
    unattended: bool,
}

/// Which processes must have had the chance to report an earlier cluster, before a new one is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Witnesses {
    /// The catalog, if it is running.
    Any,
    /// The catalog, which must be running.
    Catalog,
    /// The catalog, which must be running, and the frontends. A frontend can remember a cluster that the catalog has
    /// lost with its disk.
    All,
}

#[derive(Debug, Serialize)]
pub(super) struct InitReport {
    pub(super) cluster_id: ClusterId,
    /// Whether this call created the cluster, or finished an interrupted one.
    created: bool,
    /// Replicas that do not have the data of this cluster.
    outsiders: Vec<ReplicaId>,
}

impl Report for InitReport {
    fn to_text(&self, _colour: bool) -> String {
        let id = &self.cluster_id;
        if self.created { format!("created cluster {id}") } else { format!("cluster {id} already exists") }
    }
}

/// Runs `bazaar init`.
pub async fn run(context: &Context, args: InitArgs) -> Result<()> {
    context.must_match_url().await?;
    let timeout = Duration::from_secs(args.wait_s);
    let witnesses = if args.unattended { Witnesses::All } else { Witnesses::Any };
    let note = |why: &str| terminal::print_note(&format!("waiting: {why}"));
    let report = create(context, &context.cluster()?, witnesses, timeout, note).await?;
    context.printer.print(&report);
    if !report.outsiders.is_empty() {
        status::explain_outage(context).await;
    }
    // Bundles start the frontends together with the replicas, so wait until a frontend is ready. In other setups, the
    // frontends may start only after this command.
    if report.created && context.has_bundle {
        let ready = ready::wait(context, &context.frontend, ready::Goal::Ready, timeout).await;
        ready.with_context(|| {
            format!("the cluster exists but cannot accept trades yet (see {})", hint::quoted("status"))
        })?;
    }
    Ok(())
}

/// Polls the replicas until the cluster exists, it must not be created, or `timeout` expires. `on_wait` gets each new
/// reason for waiting.
pub(super) async fn create(
    context: &Context,
    config: &ClusterConfig,
    witnesses: Witnesses,
    timeout: Duration,
    on_wait: impl Fn(&str),
) -> Result<InitReport> {
    let replicas = Replica::all(config, context.frontend.caller());
    let deadline = Instant::now() + timeout;
    let mut last_note = String::new();
    let mut all_respond_since = None;
    loop {
        let (views, overview) =
            tokio::join!(join_all(replicas.iter().map(Replica::bootstrap_state)), overview(&replicas));
        must_be_permitted(&views)?;
        if views.iter().all(Result::is_ok) {
            all_respond_since.get_or_insert_with(Instant::now);
        } else {
            all_respond_since = None;
        }
        let has_waited = all_respond_since.is_some_and(|since| since.elapsed() > OBSERVER_TIME);
        let hears_catalog = views.iter().flatten().any(|view| view.hears_catalog);
        let action = choose(&config.replicas, &views, overview.cluster_id().filter(|_| !overview.lacks_quorum()));
        // A decision that depends on whether a cluster has run here is uncertain until the replicas have had time to
        // hear from the catalog and the frontends.
        let is_uncertain = match action {
            InitAction::Refuse(_) => true,
            InitAction::Create(_) => witnesses == Witnesses::All || !hears_catalog,
            _ => false,
        };
        if is_uncertain && !has_waited {
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        let why = match action {
            InitAction::Create(_) if witnesses != Witnesses::Any && !hears_catalog => {
                "the catalog cannot reach the replicas, and only it knows whether a cluster has run here".to_owned()
            }
            InitAction::Refuse(why) => bail!(CliError::new(Exit::Refused, why)),
            InitAction::Fail(why) => bail!("{why}"),
            action => match run_action(&replicas, action).await {
                Ok(report) => return Ok(report),
                Err(error) if error.downcast_ref().is_some_and(Failure::is_denied) => {
                    return Err(error.context("cannot create the cluster"));
                }
                Err(error) => format!("{error:#}"),
            },
        };
        if Instant::now() >= deadline {
            if overview.cluster_id().is_some() {
                status::explain_outage(context).await;
            }
            let next = "start all processes, check that no firewall blocks this machine, then run this command again";
            let message = format!("cannot create the cluster: {why}; {next}");
            bail!(CliError::new(Exit::Unavailable, message));
        }
        if why != last_note {
            on_wait(&why);
            last_note = why;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Executes an action by sending its steps to the replicas. An error says why that is not possible yet.
async fn run_action(replicas: &[Replica], action: InitAction) -> Result<InitReport> {
    match action {
        InitAction::Create(plan) => {
            // Every replica stores the plan before the first one begins. If this is interrupted, the next call finishes it.
            send_to_all(replicas, &BootstrapStep::Prepare(plan.clone())).await?;
            send_to_all(replicas, &BootstrapStep::Begin(plan.clone())).await?;
            Ok(InitReport { cluster_id: plan.cluster_id, created: true, outsiders: vec![] })
        }
        InitAction::Finish { cluster_id, unfinished, outsiders } => {
            let created = unfinished.is_some();
            if let Some(Unfinished { plan, ids }) = unfinished {
                let rest: Vec<Replica> = replicas.iter().filter(|replica| ids.contains(&replica.id)).cloned().collect();
                send_to_all(&rest, &BootstrapStep::Begin(plan)).await?;
            }
            Ok(InitReport { cluster_id, created, outsiders })
        }
        InitAction::Wait(why) | InitAction::Refuse(why) | InitAction::Fail(why) => bail!(why),
    }
}

/// Sends one bootstrap step to these replicas in parallel. Fails if any of them does.
async fn send_to_all(replicas: &[Replica], step: &BootstrapStep) -> Result<()> {
    let responses = join_all(replicas.iter().map(|replica| replica.bootstrap_step(step))).await;
    let failed = replicas.iter().zip(responses).find_map(|(replica, response)| Some((replica.id, response.err()?)));
    match failed {
        Some((id, failure)) => Err(failure).context(format!("replica {id}")),
        None => Ok(()),
    }
}
