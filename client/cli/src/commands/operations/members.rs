//! `bazaar members` lists and changes the cluster membership.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bazaar_protocol::{
    ClusterId, ErrorKind, ReplicaId,
    api::{Health, MemberChange, MemberView, Members, Role, restore::SwitchRequest},
    config::{ClusterConfig, ReplicaConfig},
};
use clap::{Args, Subcommand};
use futures::future::join_all;
use serde::Serialize;

use crate::{
    api::{
        OUTAGE_TIMEOUT,
        admin::{Replica, configured, must_be_permitted},
        catch_up, election,
        health::first_leader,
    },
    context::Context,
    output::{
        Printer, Report,
        exit::{CliError, Exit, Failure},
        hint, or_dash, table, terminal, verdict_cell,
    },
};
use stock_bazaar::retry::retrying;

/// How long to retry a change while the leader is busy with another one.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a new member may take to copy the leader's data.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The command gives up if a new member cannot make progress for this long, for example because it is down.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a process that the operator has just started may take to respond.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const PAUSE: Duration = Duration::from_millis(100);
/// Interval between progress messages.
const NOTE_PERIOD: Duration = Duration::from_secs(2);
/// The command requests a learner's promotion once it lags by at most this many log entries. The leader
/// checks the lag too, with a higher limit.
const LAG_ENTRIES_MAX: u64 = 500;

const EXAMPLES: &str = "\
Examples:
  bazaar members list
  bazaar members add 4
  bazaar members replace 3
  bazaar members transfer 2";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct MembersArgs {
    #[command(subcommand)]
    command: MembersCommand,
}

#[derive(Debug, Subcommand)]
enum MembersCommand {
    /// List the members.
    #[command(after_help = "Examples:\n  bazaar members list\n  bazaar members list --output json")]
    List,
    /// Add a new replica. It becomes a voter once it has caught up.
    #[command(
        after_help = "Examples:\n  bazaar members add 4\n\nFirst add the replica to the configuration and start \
                            it with an empty data directory."
    )]
    Add {
        /// The replica's ID.
        id: ReplicaId,
    },
    /// Remove a replica. Stop it afterwards.
    #[command(after_help = "Examples:\n  bazaar members remove 4")]
    Remove {
        /// The replica's ID.
        id: ReplicaId,
    },
    /// Replace a member that lost its data or missed a restore.
    #[command(after_help = "Examples:\n  bazaar members replace 3\n\nFirst start the replica with an empty data \
                            directory. 'bazaar cluster replace' does both.")]
    Replace {
        /// The replica's ID.
        id: ReplicaId,
        /// If the replica has the data of this other cluster, let it set that aside first.
        #[arg(long, value_name = "CLUSTER")]
        discard_orders: Option<ClusterId>,
    },
    /// Transfer leadership to a replica.
    #[command(after_help = "Examples:\n  bazaar members transfer 2")]
    Transfer {
        /// The replica's ID.
        id: ReplicaId,
    },
}

impl Report for Members {
    fn to_text(&self, colour: bool) -> String {
        let mut members = table(&["ID", "INCARNATION", "ROLE", "LAG", "SERVICE", "PEERS", "ADMIN"], colour);
        for member in &self.members {
            let role = match (self.leader == Some(member.id), member.voter) {
                (true, _) => "leader",
                (false, true) => "voter",
                (false, false) => "learner",
            };
            members.add_row([
                member.id.to_string().into(),
                format!("{:x}", member.incarnation).into(),
                verdict_cell(role, member.voter),
                or_dash(member.lag).into(),
                member.service.clone().into(),
                member.peers.clone().into(),
                comfy_table::Cell::new(&member.admin),
            ]);
        }
        let problems = self.members.iter().filter_map(|member| member.problem.as_ref());
        problems.fold(members.trim_fmt(), |text, problem| format!("{text}\n{problem}"))
    }
}

/// The report of a membership change: a one-sentence summary and the resulting members.
#[derive(Debug, Serialize)]
struct Changed {
    done: String,
    /// How a new member caught up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<election::TimedStep>,
    #[serde(flatten)]
    members: Members,
}

impl Report for Changed {
    fn to_text(&self, colour: bool) -> String {
        let story = format!("{}\n{}", self.done, election::text(&self.steps));
        format!("{}\n\n{}", story.trim_end(), self.members.to_text(colour))
    }
}

/// Runs a subcommand of `bazaar members`.
pub async fn run(context: &Context, args: MembersArgs) -> Result<()> {
    let cluster = Cluster::new(context)?;
    // List the members even before a change. This fails immediately if no replica responds or access is denied, whereas
    // the change would first wait for a leader.
    let listed = context.printer.wait_for("the replicas to respond", cluster.list()).await?;
    if !matches!(args.command, MembersCommand::List) {
        context.must_match_url().await?;
    }
    let print = |changed: Changed| context.printer.print(&changed);
    let (done, members) = match args.command {
        MembersCommand::List => {
            context.printer.print(&listed);
            return Ok(());
        }
        // The commands are idempotent, so the user can retry after a lost response.
        MembersCommand::Add { id } | MembersCommand::Replace { id, .. } if cluster.votes_with_its_data(id).await? => {
            (format!("replica {id} already votes with its current data directory; nothing changed"), listed)
        }
        MembersCommand::Add { id } => {
            if cluster.current().await?.iter().any(|member| member.id == id && member.voter) {
                bail!(
                    "replica {id} is already a member; if it lost its data, run: {}",
                    hint::command(format!("members replace {id}"))
                );
            }
            return cluster.add(id, "added").await.map(print);
        }
        MembersCommand::Replace { id, discard_orders } => {
            cluster.must_be_joining(id, discard_orders).await?;
            return cluster.add(id, "replaced").await.map(print);
        }
        MembersCommand::Transfer { id } => {
            let (_, successor) = cluster.configured(id)?;
            let transfer = async |leader: &Replica| {
                leader.transfer(id).await?;
                successor.members().await
            };
            let members = cluster.ask_leader(transfer).await;
            if members.as_ref().is_err_and(|error| Exit::of(error) == Exit::Refused)
                && let Err(failure) = successor.health().await
            {
                let why = format!("replica {id} is not responding ({failure}); see {}", hint::quoted("status"));
                bail!(CliError::caused_by(&failure, why));
            }
            (format!("replica {id} is the leader"), members?)
        }
        MembersCommand::Remove { id } if !cluster.current().await?.iter().any(|member| member.id == id) => {
            (format!("replica {id} is not a member; nothing changed"), listed)
        }
        MembersCommand::Remove { id } => {
            let members = cluster.change(&MemberChange::Remove { id }).await?;
            (format!("removed replica {id}; stop it, and delete it from the configuration"), members)
        }
    };
    print(Changed { done, steps: Vec::new(), members });
    Ok(())
}

/// Does the same as `bazaar members replace ID`. The replica must already be running with an empty data directory.
pub async fn replace(context: &Context, id: ReplicaId) -> Result<()> {
    run(context, MembersArgs { command: MembersCommand::Replace { id, discard_orders: None } }).await
}

/// Checks that the replica `id` can be stopped and replaced. Fails unless it is a member, the other replicas have a
/// majority without it, and the user may change the members.
pub async fn must_be_expendable(context: &Context, id: ReplicaId) -> Result<()> {
    let cluster = Cluster::new(context)?;
    // List the members only to fail fast if no replica is responding or access is denied. The next request would first
    // wait for a leader.
    cluster.list().await?;
    if !cluster.current().await?.iter().any(|member| member.id == id) {
        bail!(CliError::new(
            Exit::Refused,
            format!("replica {id} is not a member; see {}", hint::quoted("members list"))
        ));
    }
    let checked = cluster.change(&MemberChange::CheckStop { id }).await;
    checked.map(drop).with_context(|| format!("cannot stop replica {id}"))
}

/// The configured replicas, with the requests that read and change their membership.
pub(super) struct Cluster {
    config: ClusterConfig,
    replicas: Vec<Replica>,
    printer: Printer,
    timeouts: Timeouts,
}

/// How long to wait for a replica that is to become a member.
struct Timeouts {
    restart: Duration,
    blocked: Duration,
    catch_up: Duration,
}

impl Cluster {
    /// Reads the configuration, and creates a client for each of its replicas.
    pub(super) fn new(context: &Context) -> Result<Self> {
        let config = context.cluster()?;
        let replicas = Replica::all(&config, context.frontend.caller());
        let timeouts = Timeouts { restart: CHANGE_TIMEOUT, blocked: BLOCKED_TIMEOUT, catch_up: CATCH_UP_TIMEOUT };
        Ok(Self { config, replicas, printer: context.printer, timeouts })
    }

    /// Asks the leader for the members, or any replica if there is no leader.
    pub(super) async fn list(&self) -> Result<Members> {
        if let Ok(leader) = first_leader(&self.replicas).await
            && let Ok(members) = leader.members().await
        {
            return Ok(members);
        }
        let responses = join_all(self.replicas.iter().map(Replica::members)).await;
        must_be_permitted(&responses)?;
        if let Some(members) = responses.into_iter().flatten().next() {
            // This replica reports its last known leader, but no leader responded. So show no leader.
            return Ok(Members { leader: None, ..members });
        }
        bail!(CliError::new(Exit::Unavailable, format!("no replica is responding; see {}", hint::quoted("status"))))
    }

    /// Reads the members from the leader, and waits for an election if necessary. Decisions must use this list, because
    /// a follower may not know the latest change.
    async fn current(&self) -> Result<Vec<MemberView>> {
        Ok(self.ask_leader(Replica::members).await?.members)
    }

    /// Returns the configuration of the replica `id`, and the client for it.
    fn configured(&self, id: ReplicaId) -> Result<(&ReplicaConfig, &Replica)> {
        let config = configured(&self.config, id)?;
        let replica = self.replicas.iter().find(|replica| replica.id == id).context("every replica has a client")?;
        Ok((config, replica))
    }

    /// Whether the running replica `id` is a voter with its current data directory. A replica that has lost its
    /// disk keeps its number, but is a new incarnation, which the cluster does not know as a voter.
    async fn votes_with_its_data(&self, id: ReplicaId) -> Result<bool> {
        let (_, replica) = self.configured(id)?;
        let members = self.current().await?;
        let Ok(leader) = first_leader(&self.replicas).await else { return Ok(false) };
        let (Ok(own), Ok(leader)) = tokio::join!(replica.bootstrap_state(), leader.bootstrap_state()) else {
            return Ok(false);
        };
        let is_voter = |member: &MemberView| member.id == id && member.incarnation == own.incarnation && member.voter;
        Ok(own.cluster_id == leader.cluster_id && members.iter().any(is_voter))
    }

    /// Fails unless the member `id` is ready to be replaced: it must run with an empty data directory, or be a learner
    /// already. A replica that still had its data would be the old and the new member at once. One of another cluster
    /// sets its data aside first, if `discard_orders` names that cluster.
    async fn must_be_joining(&self, id: ReplicaId, discard_orders: Option<ClusterId>) -> Result<()> {
        let (_, replica) = self.configured(id)?;
        if !self.current().await?.iter().any(|member| member.id == id) {
            bail!("replica {id} is not a member; add it with: {}", hint::command(format!("members add {id}")));
        }
        // The operator has usually just started it.
        let health = retrying(START_TIMEOUT, || replica.health());
        let health =
            self.printer.wait_for(&format!("replica {id} to start"), health).await.result.map_err(|failure| {
                let why =
                    format!("replica {id} is not responding ({failure}); start it with an empty data directory first");
                CliError::caused_by(&failure, why)
            })?;
        // The health of a corrupt replica names no cluster, even if it has the data of one.
        if let Some(own) = &replica.restore_state().await?.cluster_id
            && Some(own) != self.ask_leader(Replica::health).await?.cluster_id.as_ref()
        {
            let switched = replica.switch(&SwitchRequest { plan: None, discard_orders }).await;
            switched.with_context(|| format!("cannot replace replica {id}"))?;
            let is_empty = async {
                while !replica.health().await.is_ok_and(|health| health.has_no_data()) {
                    tokio::time::sleep(PAUSE).await;
                }
            };
            let restarted = tokio::time::timeout(self.timeouts.restart, is_empty);
            return self.printer.wait_for(&format!("replica {id} to restart"), restarted).await.map_err(|_| {
                CliError::new(Exit::Unavailable, format!("replica {id} has not restarted; start it and try again"))
                    .into()
            });
        }
        // If the replica is a learner, an earlier replacement was interrupted, and this one resumes it.
        if health.has_no_data() || health.role == Role::Learner {
            return Ok(());
        }
        bail!("replica {id} still has its data; to replace it anyway, stop it and empty its data directory first")
    }

    /// Adds a replica as a learner, waits until it has caught up, and promotes it to voter. `verb` is for the report.
    async fn add(&self, id: ReplicaId, verb: &str) -> Result<Changed> {
        let (config, replica) = self.configured(id)?;
        let learner = MemberChange::Add {
            id,
            service: config.service.to_string(),
            peers: config.peers.to_string(),
            admin: config.admin.to_string(),
        };
        self.change(&learner).await?;
        self.wait_caught_up(id).await?;
        let members = self.change(&MemberChange::Promote { id }).await?;
        let steps = catch_up::of_new_member(replica).await;
        // The replica may run on another machine, so the times count from its first step, by its own clock.
        let steps = election::lines(&steps, steps.first().map_or(0.0, |first| first.at));
        Ok(Changed { done: format!("{verb} replica {id}"), steps, members })
    }

    /// Waits until the learner `id` has nearly the whole log, and prints its progress. Fails if the learner is blocked
    /// for too long, or needs more than an hour.
    async fn wait_caught_up(&self, id: ReplicaId) -> Result<()> {
        let (_, replica) = self.configured(id)?;
        let began = Instant::now();
        let mut last_note = began;
        let mut blocked_since = None;
        loop {
            let members = self.current().await?;
            // During a replacement, the old voter has the same id, so look only for the learner. The wait is over if
            // there is no learner any more, or if its lag is known and small.
            let newest = members.iter().rfind(|member| member.id == id && !member.voter);
            let Some(learner) = newest.filter(|learner| learner.lag.is_none_or(|lag| lag > LAG_ENTRIES_MAX)) else {
                return Ok(());
            };
            match (why_blocked(learner, &replica.health().await), blocked_since) {
                (None, _) => blocked_since = None,
                (Some(problem), None) => {
                    terminal::print_note(&format!("waiting: {problem}"));
                    blocked_since = Some(Instant::now());
                }
                (Some(problem), Some(since)) if since.elapsed() > self.timeouts.blocked => {
                    let why = format!("{problem}; fix this, then run the command again to continue");
                    bail!(CliError::new(Exit::Unavailable, why));
                }
                (Some(_), Some(_)) => {}
            }
            if began.elapsed() > self.timeouts.catch_up {
                let why = "did not catch up within an hour and has no vote yet; run the command again to continue";
                bail!(CliError::new(Exit::Unavailable, format!("replica {id} {why}")));
            }
            if let Some(lag) = learner.lag
                && last_note.elapsed() > NOTE_PERIOD
            {
                terminal::print_note(&format!("replica {id} is catching up, {lag} log entries left"));
                last_note = Instant::now();
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Asks the leader to make one membership change and returns the new members.
    async fn change(&self, change: &MemberChange) -> Result<Members> {
        self.ask_leader(async |leader| leader.change_members(change).await).await
    }

    /// Sends a request to the leader. It retries for up to [`OUTAGE_TIMEOUT`] while there is no leader, and for up to
    /// [`CHANGE_TIMEOUT`] while another membership change is in progress.
    pub(super) async fn ask_leader<T>(&self, request: impl AsyncFn(&Replica) -> Result<T, Failure>) -> Result<T> {
        let began = Instant::now();
        let mut had_leader_at = began;
        let mut has_noted = false;
        loop {
            let why = match first_leader(&self.replicas).await {
                Err(why) => why,
                Ok(leader) => match request(leader).await {
                    Ok(response) => return Ok(response),
                    Err(failure) if !is_retryable(&failure) => bail!(failure),
                    Err(failure) => {
                        had_leader_at = Instant::now();
                        failure.to_string()
                    }
                },
            };
            if began.elapsed() > CHANGE_TIMEOUT || had_leader_at.elapsed() > OUTAGE_TIMEOUT {
                let message = format!("no leader has carried out the request: {why}; see {}", hint::quoted("status"));
                bail!(CliError::new(Exit::Unavailable, message));
            }
            if !has_noted && began.elapsed() > NOTE_PERIOD {
                terminal::print_note(&format!("retrying: {why}"));
                has_noted = true;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Says why a learner cannot catch up, or returns `None` if nothing is known to block it. This also checks the
/// learner's own `health`, because the leader does not always notice that a learner is down.
fn why_blocked(learner: &MemberView, health: &Result<Health, Failure>) -> Option<String> {
    if learner.problem.is_none() && matches!(health, Err(Failure::Refused(_))) {
        return Some(format!("replica {} at {} refuses connections", learner.id, learner.service));
    }
    learner.problem.clone()
}

/// Whether a membership request may succeed later, for example after an election.
fn is_retryable(failure: &Failure) -> bool {
    match failure {
        Failure::Api(error) => matches!(
            error.kind,
            ErrorKind::NotLeader | ErrorKind::NoLeader | ErrorKind::NoQuorum | ErrorKind::MembershipBusy
        ),
        Failure::Refused(_) | Failure::Timeout | Failure::Broken(_) => true,
        Failure::Foreign { .. } | Failure::Untrusted(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router, routing::get};
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        output::terminal::Format,
        testing::{NEVER, in_time, member, replica, responding},
    };

    const PATIENT: Timeouts = Timeouts { restart: NEVER, blocked: NEVER, catch_up: NEVER };

    /// A route that responds to each GET and POST with this `data`.
    fn accepting(path: &str, data: Value) -> Router {
        let respond = async move || Json(json!({"data": data}));
        Router::new().route(path, get(respond.clone()).post(respond))
    }

    /// A cluster that accepts every change. Replica 2 remains a distant learner with the data of another cluster.
    async fn with_stuck_learner(problem: Option<&str>, timeouts: Timeouts) -> Cluster {
        let learner = json!({
            "id": 2, "incarnation": 7, "voter": false, "service": "", "peers": "", "admin": "",
            "lag": LAG_ENTRIES_MAX + 1, "problem": problem,
        });
        let members = accepting("/admin/members", json!({"leader": 1, "members": [learner]}));
        let restore = accepting("/admin/restore", json!({"id": 2, "cluster_id": "other"}));
        let replicas = vec![
            replica(1, responding("/health", member(1)).merge(members)).await,
            replica(2, responding("/health", member(2)).merge(restore)).await,
        ];
        let unused = "'127.0.0.1:0'";
        let text = format!(
            "[catalog]\nservice = {unused}\n[[replica]]\nid = 2\nservice = {unused}\npeers = {unused}\nadmin = {unused}"
        );
        let config = ClusterConfig::parse(&text).unwrap();
        Cluster { config, replicas, printer: Printer::new(Format::Json, false), timeouts }
    }

    #[tokio::test]
    async fn an_addition_gives_up_on_a_learner_that_is_blocked_or_too_slow() {
        for (problem, timeouts, expected) in [
            (
                Some("its disk is full"),
                Timeouts { blocked: Duration::ZERO, ..PATIENT },
                "its disk is full; fix this, then run the command again to continue",
            ),
            (
                None,
                Timeouts { catch_up: Duration::ZERO, ..PATIENT },
                "replica 2 did not catch up within an hour and has no vote yet; run the command again to continue",
            ),
        ] {
            let error = in_time(with_stuck_learner(problem, timeouts).await.add(2, "added")).await.unwrap_err();
            assert_eq!((error.to_string().as_str(), Exit::of(&error)), (expected, Exit::Unavailable));
        }
    }

    #[tokio::test]
    async fn a_replacement_gives_up_on_a_replica_that_does_not_restart_after_setting_its_data_aside() {
        let cluster = with_stuck_learner(None, Timeouts { restart: Duration::ZERO, ..PATIENT }).await;
        let error = in_time(cluster.must_be_joining(2, "other".parse().ok())).await.unwrap_err();
        let expected = "replica 2 has not restarted; start it and try again";
        assert_eq!((error.to_string().as_str(), Exit::of(&error)), (expected, Exit::Unavailable));
    }

    #[test]
    fn a_lost_request_is_retried_but_not_one_that_reached_another_service() {
        assert!(
            [Failure::Refused(String::new()), Failure::Timeout, Failure::Broken(String::new())]
                .iter()
                .all(is_retryable)
        );
        assert!(!is_retryable(&Failure::Foreign { status: 404, text: String::new() }));
        assert!(!is_retryable(&Failure::Untrusted(rustls::Error::NoCertificatesPresented)));
    }

    #[test]
    fn a_learner_that_is_down_is_blocked_even_if_the_leader_reports_no_problem() {
        let mut learner = MemberView {
            id: 3,
            incarnation: 1,
            voter: false,
            service: "127.0.0.1:16008".into(),
            peers: "127.0.0.1:16018".into(),
            admin: "127.0.0.1:16028".into(),
            lag: None,
            lag_ms: None,
            problem: None,
        };
        let refused = "replica 3 at 127.0.0.1:16008 refuses connections";
        assert_eq!(why_blocked(&learner, &Err(Failure::Refused(String::new()))).as_deref(), Some(refused));
        assert_eq!(why_blocked(&learner, &Err(Failure::Timeout)), None, "it may be busy");
        learner.problem = Some("the snapshot does not fit".into());
        assert_eq!(why_blocked(&learner, &Err(Failure::Refused(String::new()))), learner.problem);
    }
}
