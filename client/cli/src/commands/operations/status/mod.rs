//! `bazaar status`: reports whether the cluster accepts trades, what is wrong with it, and what to do next.
//!
//! An operator runs this command when something is broken. Any process may be down, hang or reject our credentials, and
//! the command must still give a useful report. `bazaar cluster status` shows the same report.
//!
//! # How the parts work together
//!
//! `collect` builds the report in three stages:
//!
//! 1. `survey.rs` asks the processes. `outage.rs` classifies each failed request, and `frontends.rs` merges the
//!    frontends that were asked with the frontends that the cluster knows.
//! 2. [`assess`], which the dashboard uses too, decides the state of the cluster. `diagnosis.rs` adds per-replica
//!    faults and the operator's next steps, as the enums `Fault` and `Step`.
//! 3. When the report is printed, `wording.rs` turns those enums into sentences. This file lays out the tables.
//!
//! # Invariants
//!
//! - A failed request never fails `collect`. The failure becomes part of the report.
//! - The command succeeds only if the cluster is known to accept trades. A degraded cluster counts as a success.
//! - No decision depends on the wording of a message.
//!
//! # Example: replica 1 was killed
//!
//! ```text
//! survey      replica 1 refuses the connection, which is Outage::Stopped; the other processes respond
//! assess      Degraded: replica 3 leads term 7; cannot lose another replica; replica 1 is down (refused)
//! diagnosis   Step::Start, for replica 1
//! wording     start replica-1, for example with: bazaar cluster start
//! ```
//!
//! Start at `collect`.

mod diagnosis;
mod frontends;
mod outage;
mod survey;
mod wording;

use anyhow::{Result, bail};
use bazaar_protocol::{
    ReplicaId,
    api::{Health, Role, leases::HolderStatus},
    config::ClusterConfig,
    status::health::{
        Absence, ClusterHealth, ClusterState, FindingView, ReplicaReport, assess, can_restart, healths, is_removed,
        main_cluster, newest_leader,
    },
};
use clap::Args;
use comfy_table::Cell;
use futures::future::join_all;
use serde::Serialize;

pub(crate) use self::frontends::FirstFrontend;
use self::{
    diagnosis::{Fault, Step},
    frontends::FrontendRow,
    outage::Outage,
    survey::Survey,
};
use crate::{
    context::Context,
    local_cluster::{Name, hint_at_running_cluster, is_paused},
    output::{
        Report,
        exit::{CliError, Exit},
        or_dash, table, table_text,
        terminal::{Format, print_note},
        verdict_cell, wrapped,
    },
};

/// How many digits of a digest the table shows. That is enough to compare the replicas by eye.
const DIGEST_CHARS_SHOWN: usize = 12;

/// The width in characters at which sentences are wrapped, unless the user passes `--wide`.
const WIDTH: usize = 80;

const COLUMNS: [&str; 5] = ["PROCESS", "STATE", "ORDERS", "LAG MS", "ADDRESS"];
/// The columns that `--wide` adds, without the digest.
const RAFT_COLUMNS: [&str; 7] = ["TERM", "LEADER", "LAST", "COMMITTED", "APPLIED", "LAG", "ACK AGE MS"];

/// What the status shows about one replica.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ReplicaRow {
    pub id: ReplicaId,
    /// The address of the replica's service listener.
    pub address: String,
    /// The replica's own report. `None` if the request failed; `unreachable` then has the reason.
    pub health: Option<Health>,
    pub unreachable: Option<String>,
    #[serde(skip)]
    absence: Option<Absence>,
    /// Whether the replica was removed from the cluster but still believes that it votes.
    pub removed: bool,
    /// Whether the quorum can do without the replica. A rolling restart waits for this.
    pub can_restart: bool,
    /// The number of entries in the leader's log that the replica has not applied.
    pub lag_entries: Option<u64>,
    /// For how many milliseconds the replica has been missing an entry, according to the leader.
    pub lag_ms: Option<u64>,
    problem: Option<Fault>,
    /// The digest over the orders up to [`StatusReport::digest_number`].
    pub digest: Option<String>,
}

const EXAMPLES: &str = "\
Examples:
  bazaar status
  bazaar status --wide
  bazaar status --output json
  bazaar status --frontend http://127.0.0.1:8180";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct StatusArgs {
    /// URL of a frontend that must respond, in addition to those that the cluster knows. Can be repeated, or a
    /// comma-separated list.
    #[arg(long = "frontend", value_name = "URL", value_delimiter = ',')]
    pub frontends: Vec<String>,
    /// Also show each replica's term, log indexes and order digest, and the round trips of a healthy cluster.
    #[arg(long)]
    pub wide: bool,
}

/// The result of `bazaar status`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct StatusReport {
    pub replicas: Vec<ReplicaRow>,
    /// The number of the last order that the digests of the replicas cover.
    pub digest_number: u64,
    pub catalog_address: String,
    /// Why the catalog is not ready, or `None` if it is ready.
    pub catalog: Option<String>,
    /// The catalog as the leader sees it.
    pub catalog_link: Option<HolderStatus>,
    pub frontends: Vec<FrontendRow>,
    pub state: ClusterState,
    /// The state with its reasons.
    pub summary: String,
    /// The reasons one by one, each with the processes that may be its cause.
    pub findings: Vec<FindingView>,
    /// The processes that do not respond, as `bazaar cluster` names them.
    pub silent: Vec<Name>,
    /// What the operator should do.
    next_steps: Vec<Step>,
    /// Warnings, for example about a disk that is almost full. Each starts with the processes that report it.
    pub warnings: Vec<String>,
    /// The processes that do not accept our credentials.
    #[serde(skip)]
    denied: Vec<Name>,
    #[serde(skip)]
    leader: Option<ReplicaId>,
    #[serde(skip)]
    wide: bool,
}

impl StatusReport {
    /// Whether a replica reports that it is a ready leader.
    pub(crate) fn has_leader(&self) -> bool {
        let mut healths = self.replicas.iter().filter_map(|row| row.health.as_ref());
        healths.any(|health| health.role == Role::Leader && health.ready)
    }

    /// Fails unless the cluster is known to accept trades.
    pub(crate) fn verdict(&self) -> Result<()> {
        let (exit, what) = match self.state {
            ClusterState::Healthy | ClusterState::Degraded => return Ok(()),
            ClusterState::Unavailable => (Exit::Unavailable, "the cluster accepts no trades"),
            ClusterState::Unknown => (Exit::Failed, "not permitted to read the status of the replicas"),
        };
        bail!(CliError::new(exit, format!("{what}; {}", self.step_sentences().join("; "))))
    }

    /// The operator's next steps, as one sentence each.
    fn step_sentences(&self) -> Vec<String> {
        self.next_steps.iter().map(Step::to_string).collect()
    }

    /// Returns the first cells of the row for the catalog or a frontend. `works` says whether the process is functional
    /// despite its `problem`.
    fn process_cells(&self, name: Name, address: &str, problem: Option<&String>, works: bool) -> Vec<Cell> {
        let state = match problem {
            None => "ready",
            Some(_) if self.denied.contains(&name) => outage::NOT_PERMITTED,
            Some(_) if self.silent.contains(&name) => "down",
            Some(_) if works => "degraded",
            Some(_) => "not ready",
        };
        vec![Cell::new(name), verdict_cell(state, problem.is_none()), "-".into(), "-".into(), address.into()]
    }

    /// Returns a table of the round trips that the processes have measured, or `None` if they have measured none.
    fn round_trips(&self, colour: bool) -> Option<String> {
        let to_catalog = self.catalog_link.as_ref().and_then(HolderStatus::round_trip_ms);
        let replicas = self.replicas.iter().filter_map(|row| row.health.as_ref()).map(|health| {
            let to_catalog = to_catalog.filter(|_| self.leader == Some(health.id));
            (format!("replica-{}", health.id), &health.round_trips_ms, to_catalog)
        });
        let frontends = self
            .frontends
            .iter()
            .map(|row| (row.name.to_string(), &row.report.round_trips_ms, row.report.catalog_round_trip_ms));
        let targets: Vec<String> = self.replicas.iter().map(|row| format!("TO {}", row.id)).collect();
        let header = ["ROUND TRIP MS"].into_iter().chain(targets.iter().map(String::as_str)).chain(["TO CATALOG"]);
        let mut times = table(&header.collect::<Vec<_>>(), colour);
        for (name, to_replicas, to_catalog) in replicas.chain(frontends) {
            if !to_replicas.is_empty() || to_catalog.is_some() {
                let values = self.replicas.iter().map(|row| to_replicas.get(&row.id).copied()).chain([to_catalog]);
                let cells = values.map(|ms| or_dash(ms.map(|ms| format!("{ms:.1}"))));
                times.add_row([format!("from {name}")].into_iter().chain(cells));
            }
        }
        if times.is_empty() { None } else { Some(table_text(&times)) }
    }
}

impl Report for StatusReport {
    /// Lays out the report: the table of processes, the table of round trips, and then the sentences on the cluster's
    /// state, faults, next steps and warnings.
    fn to_text(&self, colour: bool) -> String {
        let digest = format!("DIGEST@{}", self.digest_number);
        let mut header = COLUMNS.to_vec();
        if self.wide {
            header.extend(RAFT_COLUMNS.into_iter().chain([digest.as_str()]));
        }
        let problem = self.catalog.as_ref().or(self.catalog_link.as_ref().and_then(|link| link.problem.as_ref()));
        let catalog = self.process_cells(Name::Catalog, &self.catalog_address, problem, self.catalog.is_none());
        let frontends = self.frontends.iter().map(|FrontendRow { name, report, .. }| {
            self.process_cells(*name, &report.address, report.problem.as_ref(), report.accepts_trades)
        });
        let mut processes = table(&header, colour);
        for mut cells in self.replicas.iter().map(replica_cells).chain([catalog]).chain(frontends) {
            cells.resize(header.len(), "-".into());
            processes.add_row(cells);
        }
        let width = if self.wide { usize::MAX } else { WIDTH };
        let mut lines = vec![wrapped(&self.summary, width)];
        let faults = self.replicas.iter().filter_map(|row| row.problem.as_ref());
        lines.extend(faults.map(|fault| wrapped(&fault.to_string(), width)));
        let has_unapplied = |health: &Health| health.last_log_index > health.applied;
        if self.verdict().is_err()
            && !self.has_leader()
            && self.replicas.iter().filter_map(|row| row.health.as_ref()).any(has_unapplied)
        {
            lines.push("ORDERS may omit the newest orders until a leader has a quorum.".into());
        }
        // Show the next steps here only if the command succeeds. Otherwise they are part of the error after the report.
        if self.verdict().is_ok() {
            // These lines are not wrapped, so that the user can copy the commands in them.
            lines.extend(self.step_sentences());
        }
        lines.extend(self.warnings.iter().map(|warning| format!("Warning from {warning}")));
        let round_trips = self.round_trips(colour).filter(|_| self.wide || self.state != ClusterState::Healthy);
        let parts = [Some(table_text(&processes)), round_trips, Some(lines.join("\n"))];
        parts.into_iter().flatten().collect::<Vec<_>>().join("\n\n")
    }
}

/// Returns the cells of the row for a replica, including those for `--wide`. The caller truncates or pads the row to
/// the width of the table.
fn replica_cells(row: &ReplicaRow) -> Vec<Cell> {
    let name = format!("replica-{}", row.id);
    let Some(health) = row.health.as_ref().filter(|health| !health.is_corrupt()) else {
        let state = row.absence.as_ref().map_or("corrupt", Absence::state);
        return vec![name.into(), verdict_cell(state, false), "-".into(), "-".into(), row.address.as_str().into()];
    };
    let digest = row.digest.as_ref().map(|digest| digest.chars().take(DIGEST_CHARS_SHOWN).collect::<String>());
    let role = match health.role_name() {
        _ if row.removed => "removed".into(),
        role if health.isolated => format!("isolated {role}"),
        role => role,
    };
    let rest = [
        health.orders.to_string(),
        or_dash(row.lag_ms),
        row.address.clone(),
        health.term.to_string(),
        or_dash(health.leader),
        or_dash(health.last_log_index),
        or_dash(health.committed),
        or_dash(health.applied),
        or_dash(row.lag_entries),
        or_dash(health.quorum_ack_age_ms),
        or_dash(digest),
    ];
    let first = [name.into(), verdict_cell(role, health.ready && !row.removed && !health.isolated)];
    first.into_iter().chain(rest.map(Into::into)).collect()
}

/// Runs `bazaar status` and prints its report. Fails unless the cluster is known to accept trades.
pub async fn run(context: &Context, args: StatusArgs) -> Result<()> {
    let config = context.cluster()?;
    // If the client knows several frontends, this makes it switch to one that is ready, which the report then asks.
    context.frontend.choose().await;
    let first = if context.is_default_url { FirstFrontend::Guessed } else { FirstFrontend::Expected };
    let report = collect(context, &config, first, &args.frontends);
    let report = context.printer.wait_for("all processes to respond", report).await;
    let mut report = StatusReport { wide: args.wide, ..report };
    if report.has_leader() && report.frontends.iter().all(|row| row.outage.is_some()) {
        report.next_steps.push(Step::NameAnotherFrontend);
    }
    if !report.next_steps.is_empty() {
        hint_at_running_cluster(context);
    }
    context.printer.print(&report);
    report.verdict()
}

/// Prints what is wrong with the cluster and how to bring it back, for another command that cannot go on. Prints
/// nothing if there is nothing to do, if the output is JSON, or if the default configuration may describe another
/// cluster than `--url`.
pub(crate) async fn explain_outage(context: &Context) {
    let is_wanted = context.printer.format == Format::Table && context.is_config_intended();
    let Some(config) = context.cluster().ok().filter(|_| is_wanted) else { return };
    let report = collect(context, &config, FirstFrontend::Guessed, &[]).await;
    // Without the operator's credentials, the report would only be about those.
    if report.next_steps.is_empty() || !report.denied.is_empty() {
        return;
    }
    hint_at_running_cluster(context);
    print_note(&format!("status: {}", report.summary));
    report.step_sentences().iter().for_each(|step| print_note(&format!("hint: {step}")));
}

/// Asks every process for its state, and builds the report. `more_frontends` has the URLs of frontends that must
/// respond, in addition to the frontend of `context`.
pub(crate) async fn collect(
    context: &Context,
    config: &ClusterConfig,
    first: FirstFrontend,
    more_frontends: &[String],
) -> StatusReport {
    let survey = Survey::take(context, config, first, more_frontends).await;
    let catalog = survey.catalog.as_ref().map(outage::reason);
    let frontends: Vec<_> = survey.frontends.iter().map(|row| row.report.clone()).collect();
    let ClusterHealth { state, summary, findings, better_leader, blocker, leader_last } =
        assess(&survey.reports, survey.catalog.as_ref().map(outage::catalog_problem).as_ref(), &frontends);
    let outages = diagnosis::outages(&survey);
    let mut next_steps = diagnosis::next_steps(blocker, &outages);
    for step in &mut next_steps {
        // Over the network, a paused process looks like a broken link.
        if let Step::Restart(name) = *step
            && is_paused(context, name)
        {
            *step = Step::Resume(name);
        }
        if let Step::ChooseCluster(Name::Replica(id)) = *step
            && let Some(own) = healths(&survey.reports).find(|health| health.id == id)
            && let Some((own, main)) = own.cluster_id.as_ref().zip(main_cluster(&survey.reports))
            && let Some(specific) = diagnosis::step_after_restore(id, own, main, blocker)
        {
            *step = specific;
        }
    }
    next_steps.dedup();
    next_steps.extend(better_leader.map(Step::Transfer));
    next_steps.extend(diagnosis::frontend_steps(&survey, blocker));
    let rows = survey.replicas.iter().zip(&survey.reports).zip(&survey.digests);
    let rows = rows.map(async |((replica, report), digest)| {
        let mut row = ReplicaRow::new(report, replica.service().to_string(), leader_last);
        row.can_restart = can_restart(&survey.reports, row.id);
        row.digest.clone_from(digest);
        row.lag_ms = survey.member(row.id).and_then(|member| member.lag_ms);
        if let Ok(health) = &report.health {
            row.removed = is_removed(health, &survey.voters);
            row.problem = diagnosis::fault(&survey, blocker, replica, health).await;
        }
        row
    });
    let replicas = join_all(rows).await;
    let leader = newest_leader(&survey.reports);
    StatusReport {
        replicas,
        digest_number: survey.digest_number,
        catalog_address: config.catalog.service.to_string(),
        catalog,
        catalog_link: leader.and_then(|health| health.catalog.clone()),
        frontends: survey.frontends,
        state,
        summary,
        findings,
        silent: diagnosis::processes_with(&outages, &[Outage::Stopped, Outage::Silent]),
        denied: diagnosis::processes_with(&outages, &[Outage::NotPermitted]),
        next_steps,
        warnings: wording::warnings(&survey.reports),
        leader: leader.map(|health| health.id),
        wide: false,
    }
}

impl ReplicaRow {
    /// Creates a row with what follows from the replica's own report and from the last log index of the leader.
    fn new(report: &ReplicaReport, address: String, leader_last: Option<u64>) -> Self {
        let applied = report.health.as_ref().ok().map(|health| health.applied.unwrap_or(0));
        Self {
            id: report.id,
            address,
            health: report.health.as_ref().ok().cloned(),
            unreachable: report.health.as_ref().err().map(|why| why.reason().to_owned()),
            absence: report.health.as_ref().err().cloned(),
            removed: false,
            can_restart: false,
            lag_entries: leader_last.zip(applied).map(|(leader, own)| leader.saturating_sub(own)),
            lag_ms: None,
            problem: None,
            digest: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{survey::digest_number, *};

    fn report(id: ReplicaId, orders: u64) -> ReplicaReport {
        let text = serde_json::json!({
            "id": id, "role": "follower", "leader": 1, "term": 5, "ready": true, "quorum_ack_age_ms": null,
            "last_log_index": 9, "committed": 9, "applied": 9, "orders": orders,
            "cluster_version": 1, "binary_version": 1, "corrupt_copies": 0, "uptime_ms": 9000,
        });
        ReplicaReport { id, health: Ok(serde_json::from_value(text).unwrap()), leads_for: None }
    }

    #[test]
    fn digests_cover_the_orders_of_all_voters_that_have_any() {
        let reports = [report(1, 12), report(2, 0), report(3, 10), report(4, 7)];
        assert_eq!(digest_number(&reports, &[1, 2, 3].into()), 10);
        assert_eq!(digest_number(&reports[1..2], &[2].into()), 0);
    }

    #[test]
    fn the_text_fits_80_columns_unless_wide() {
        let row = |id, report| ReplicaRow {
            digest: Some("ab".repeat(32)),
            lag_ms: Some(100_000),
            ..ReplicaRow::new(&report, format!("192.168.100.10{id}:16006"), Some(9))
        };
        let down = ReplicaReport { id: 2, health: Err(Absence::Down("refused".into())), leads_for: None };
        let mut status = StatusReport {
            replicas: vec![row(1, report(1, 123_456_789)), row(2, down)],
            digest_number: 123_456_789,
            catalog_address: "192.168.100.100:8087".into(),
            catalog: Some("refused".into()),
            catalog_link: None,
            leader: None,
            frontends: Vec::new(),
            state: ClusterState::Degraded,
            summary: "Degraded: replica 1 leads term 5; cannot lose another replica; replica 2 is down (refused), \
                       catalog: refused"
                .into(),
            findings: Vec::new(),
            denied: Vec::new(),
            silent: vec![Name::Replica(2), Name::Catalog],
            next_steps: vec![Step::CheckReplicas],
            warnings: Vec::new(),
            wide: false,
        };
        let text = status.to_text(false);
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert!(text.contains("192.168.100.102:16006") && !text.contains("COMMITTED"), "{text}");
        assert!(!text.contains("ORDERS may omit"), "{text}");
        status.replicas[0].health.as_mut().unwrap().applied = Some(8);
        assert!(!status.to_text(false).contains("ORDERS may omit"), "a leader exists, but could not be asked");
        status.state = ClusterState::Unavailable;
        assert!(status.to_text(false).contains("ORDERS may omit"));
        status.replicas[0].health.as_mut().unwrap().role = Role::Leader;
        assert!(!status.to_text(false).contains("ORDERS may omit"));
        status.wide = true;
        let text = status.to_text(false);
        assert!(
            text.contains("COMMITTED") && text.contains("abababababab") && text.contains(&status.summary),
            "{text}"
        );
    }
}
