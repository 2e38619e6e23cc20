//! `bazaar status`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Result, bail};
use bazaar_domain::{
    ErrorKind, ReplicaId,
    api::{Health, MemberView, ReplicaProblem, Role},
    config::ClusterConfig,
    status::health::{Blocker, ClusterHealth, FrontendReport, ReplicaReport, State, assess, is_removed, voters},
};
use clap::Args;
use comfy_table::Cell;
use futures::future::{join, join_all};
use serde::Serialize;

use crate::{
    api::admin::{Replica, is_cut_off, ready},
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit, Failure},
        or_dash, table, table_text, verdict_cell, wrapped,
    },
};

/// Enough digits of a digest to compare it.
const DIGEST_CHARS_SHOWN: usize = 12;

/// How long a killed process may take to exit.
const EXIT_TIME: Duration = Duration::from_millis(100);

/// The width of the output without `--wide`.
const WIDTH: usize = 80;

const COLUMNS: [&str; 5] = ["PROCESS", "STATE", "ORDERS", "LAG MS", "ADDRESS"];
/// The columns that `--wide` adds, without the digest.
const RAFT_COLUMNS: [&str; 7] = ["TERM", "LEADER", "LAST", "COMMITTED", "APPLIED", "LAG", "ACK AGE MS"];

/// Why a process needs the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    /// It refuses connections, so it is not running.
    Stopped,
    /// It does not answer: it hangs, or the network is interrupted.
    Silent,
    /// Its data directory is empty.
    Empty,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ReplicaRow {
    pub id: ReplicaId,
    /// The address of its service listener.
    pub address: String,
    /// `None` if it does not answer. Then `unreachable` is the reason.
    pub health: Option<Health>,
    pub unreachable: Option<String>,
    /// Whether it was removed from the cluster but still runs as a voter.
    pub removed: bool,
    /// Entries of the leader's log that it has not applied.
    pub lag_entries: Option<u64>,
    /// How long ago the leader wrote the first of them.
    pub lag_ms: Option<u64>,
    pub problem: Option<String>,
    /// The digest over the orders up to [`StatusReport::digest_number`].
    pub digest: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct FrontendRow {
    /// `frontend`, `frontend-2` and so on.
    pub name: String,
    pub url: String,
    /// Why it is not ready, if so.
    pub problem: Option<String>,
    /// Whether it accepts trades. A frontend without a catalog does, although it is not ready.
    pub takes_trades: bool,
    #[serde(skip)]
    outage: Option<Outage>,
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
    /// URL of another frontend, in addition to --url. Can be repeated, or a comma-separated list.
    #[arg(long = "frontend", value_name = "URL", value_delimiter = ',')]
    pub frontends: Vec<String>,
    /// Also show the Raft positions of the replicas, and a digest of their orders.
    #[arg(long)]
    pub wide: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct StatusReport {
    pub replicas: Vec<ReplicaRow>,
    pub digest_number: u64,
    pub catalog_address: String,
    /// Why the catalog is not ready, if so.
    pub catalog: Option<String>,
    pub frontends: Vec<FrontendRow>,
    pub state: State,
    /// The state with its reasons.
    pub sentence: String,
    /// The processes that do not answer, as `bazaar cluster` names them.
    pub silent: Vec<String>,
    /// What the operator should do.
    pub next_steps: Vec<String>,
    #[serde(skip)]
    wide: bool,
}

impl StatusReport {
    fn has_leader(&self) -> bool {
        let mut healths = self.replicas.iter().filter_map(|row| row.health.as_ref());
        healths.any(|health| health.role == Role::Leader && health.ready)
    }

    /// Fails if the cluster accepts no trades.
    pub(crate) fn verdict(&self) -> Result<()> {
        if self.state == State::Unavailable {
            let steps = self.next_steps.join("; ");
            bail!(CliError::new(Exit::Unavailable, format!("the cluster accepts no trades; {steps}")));
        }
        Ok(())
    }
}

impl Report for StatusReport {
    fn to_text(&self, colour: bool) -> String {
        let digest = format!("DIGEST@{}", self.digest_number);
        let mut header = COLUMNS.to_vec();
        if self.wide {
            header.extend(RAFT_COLUMNS.into_iter().chain([digest.as_str()]));
        }
        let catalog = process_cells("catalog", &self.catalog_address, self.catalog.as_ref(), &self.silent);
        let frontends = self.frontends.iter().map(|row| {
            let address = row.url.split_once("://").map_or(row.url.as_str(), |(_, address)| address);
            process_cells(&row.name, address, row.problem.as_ref(), &self.silent)
        });
        let mut processes = table(&header, colour);
        for mut cells in self.replicas.iter().map(replica_cells).chain([catalog]).chain(frontends) {
            cells.resize(header.len(), "-".into());
            processes.add_row(cells);
        }
        let width = if self.wide { usize::MAX } else { WIDTH };
        let problems = self.replicas.iter().filter_map(|row| row.problem.as_ref());
        let mut lines: Vec<String> =
            [&self.sentence].into_iter().chain(problems).map(|line| wrapped(line, width)).collect();
        let has_unapplied = |health: &Health| health.last_log_index > health.applied;
        if !self.has_leader() && self.replicas.iter().filter_map(|row| row.health.as_ref()).any(has_unapplied) {
            lines.push("ORDERS may lack the newest orders until there is a leader.".into());
        }
        // If the cluster is unavailable, the next steps are part of the error that follows the report.
        if self.state != State::Unavailable {
            // Not wrapped, so that the commands can be copied.
            lines.extend(self.next_steps.iter().cloned());
        }
        format!("{}\n\n{}", table_text(&processes), lines.join("\n"))
    }
}

fn process_cells(name: &str, address: &str, problem: Option<&String>, silent: &[String]) -> Vec<Cell> {
    let state = match problem {
        None => "ready",
        Some(_) if silent.iter().any(|silent| silent == name) => "down",
        Some(_) => "not ready",
    };
    vec![name.into(), verdict_cell(state, problem.is_none()), "-".into(), "-".into(), address.into()]
}

/// The cells of all columns, also those of `--wide`.
fn replica_cells(row: &ReplicaRow) -> Vec<Cell> {
    let name = format!("replica-{}", row.id);
    let Some(health) = row.health.as_ref().filter(|health| !health.is_damaged()) else {
        let state = row.health.as_ref().map_or("down".into(), Health::role_name);
        return vec![name.into(), verdict_cell(state, false), "-".into(), "-".into(), row.address.as_str().into()];
    };
    let digest = row.digest.as_ref().map(|digest| digest.chars().take(DIGEST_CHARS_SHOWN).collect::<String>());
    let role = if row.removed { "removed".into() } else { health.role_name() };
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
    let first = [name.into(), verdict_cell(role, health.ready && !row.removed)];
    first.into_iter().chain(rest.map(Into::into)).collect()
}

/// What the operator should do about a cluster that accepts no trades for this reason, and about these processes.
fn next_steps(blocker: Option<Blocker>, outages: &[(String, Outage)]) -> Vec<String> {
    match blocker {
        Some(Blocker::NotBootstrapped) => return vec!["create the cluster with: bazaar init".into()],
        Some(Blocker::Leader) => return vec!["try again in a second".into()],
        Some(Blocker::Quorum | Blocker::Frontend) | None => {}
    }
    let mut steps = Vec::new();
    let stopped = outages.iter().filter(|(_, outage)| *outage == Outage::Stopped).map(|(name, _)| name.as_str());
    let stopped: Vec<&str> = stopped.collect();
    if !stopped.is_empty() {
        steps.push(format!("start {}, for example with: bazaar cluster start", stopped.join(", ")));
    }
    for (name, outage) in outages {
        let short = name.trim_start_matches("replica-");
        match outage {
            Outage::Silent => {
                steps.push(format!("check the network to {name}, or run: bazaar cluster restart {short}"));
            }
            // Without a majority, the cluster cannot change its members.
            Outage::Empty if blocker != Some(Blocker::Quorum) => {
                steps.push(format!("if {name} is new or lost its data, run: bazaar members replace {short}"));
            }
            Outage::Empty | Outage::Stopped => {}
        }
    }
    match blocker {
        Some(Blocker::Quorum) if steps.is_empty() => {
            steps.push(
                "too many replicas have no usable data; check that their disks are mounted, or see: bazaar recover --help"
                    .into(),
            );
        }
        Some(Blocker::Frontend) if !outages.iter().any(|(name, _)| name.starts_with("frontend")) => {
            steps.push("the frontend is looking for the leader; try again in a second".into());
        }
        _ => {}
    }
    steps
}

pub async fn run(context: &Context, args: StatusArgs) -> Result<()> {
    let config = context.cluster()?;
    let report = collect(context, &config, &args.frontends);
    let report = context.printer.wait_for("the responses of all processes", report).await;
    let mut report = StatusReport { wide: args.wide, ..report };
    if report.has_leader() && report.frontends.iter().all(|row| row.outage.is_some()) {
        report.next_steps.push("or name another frontend with --url".into());
    }
    context.printer.print(&report);
    report.verdict()
}

/// Asks every process for its state.
pub(crate) async fn collect(context: &Context, config: &ClusterConfig, more_frontends: &[String]) -> StatusReport {
    let caller = context.frontend.caller();
    let mut replicas = Replica::all(config, caller);
    let catalog_url = caller.url(&config.catalog.service, "");
    let others = join(settled(|| ready(caller, &catalog_url)), frontends(context, more_frontends));
    let healths = replicas.iter().map(|replica| settled(|| replica.health()));
    let (mut healths, (catalog, frontends)) = join(join_all(healths), others).await;
    // Members may have been added after the configuration was written.
    let known = healths.iter().flatten().flat_map(|health| &health.voters);
    let unconfigured: BTreeMap<ReplicaId, Replica> = known
        .filter(|voter| config.replica(voter.id).is_err())
        .filter_map(|voter| Some((voter.id, Replica::of_voter(voter, caller)?)))
        .collect();
    healths.extend(join_all(unconfigured.values().map(Replica::health)).await);
    replicas.extend(unconfigured.into_values());
    join_all(healths.iter_mut().flatten().map(|health| check_links(context, &frontends, health))).await;
    let members = members(&replicas, &healths).await;
    let newest = healths.iter().flatten().map(|health| health.program_version).max().unwrap_or_default();
    let problems = replicas.iter().zip(&healths).map(|(replica, health)| problem(replica, health, &members, newest));
    let problems = join_all(problems).await;
    let replica_outages: Vec<Option<Outage>> = healths
        .iter()
        .map(|health| match health {
            Ok(health) if health.has_no_data() => Some(Outage::Empty),
            Ok(_) => None,
            Err(failure) => outage(failure).or(Some(Outage::Silent)),
        })
        .collect();
    let reports: Vec<ReplicaReport> = replicas
        .iter()
        .zip(healths)
        .map(|(replica, health)| ReplicaReport {
            id: replica.id,
            health: health.map_err(|failure| failure.to_string()),
            leads_for: None,
        })
        .collect();
    let voters = voters(&reports);
    let number = digest_number(&reports, &voters);
    let digests = join_all(replicas.iter().zip(&reports).map(async |(replica, report)| match report.health {
        Ok(_) => replica.digest(number).await.ok().map(|view| view.digest),
        Err(_) => None,
    }));
    let digests = digests.await;
    let catalog_outage = catalog.as_ref().err().and_then(outage);
    let catalog = catalog.err().map(|failure| failure.to_string());
    let condition = assess(&reports, catalog.as_deref(), &frontend_reports(&frontends));
    let ClusterHealth { state, sentence, blocker, leader_last } = condition;
    let replica_outages = reports.iter().zip(replica_outages).filter_map(|(report, outage)| {
        let is_relevant = outage? == Outage::Empty || voters.contains(&report.id);
        if is_relevant { Some((format!("replica-{}", report.id), outage?)) } else { None }
    });
    let catalog_outage = catalog_outage.map(|outage| ("catalog".to_owned(), outage));
    let frontend_outages = frontends.iter().filter_map(|row| Some((row.name.clone(), row.outage?)));
    let outages: Vec<(String, Outage)> = replica_outages.chain(catalog_outage).chain(frontend_outages).collect();
    let silent = outages.iter().filter(|(_, outage)| *outage != Outage::Empty).map(|(name, _)| name.clone()).collect();
    let rows = reports.into_iter().zip(&replicas).zip(digests).zip(problems);
    let rows = rows.map(|(((report, replica), digest), problem)| {
        let removed = report.health.as_ref().is_ok_and(|health| is_removed(health, &voters));
        let address = replica.service().to_string();
        ReplicaRow { address, removed, problem, ..row(report, digest, leader_last, &members) }
    });
    StatusReport {
        replicas: rows.collect(),
        digest_number: number,
        catalog_address: config.catalog.service.to_string(),
        catalog,
        frontends,
        state,
        sentence,
        silent,
        next_steps: next_steps(blocker, &outages),
        wide: false,
    }
}

/// Adds a problem to a follower that no working frontend reaches, because it could not serve them as the leader.
async fn check_links(context: &Context, frontends: &[FrontendRow], health: &mut Health) {
    if health.role != Role::Follower {
        return;
    }
    let (id, working) = (health.id, frontends.iter().filter(|row| row.takes_trades));
    let cut_off = join_all(working.map(|row| is_cut_off(context.frontend.caller(), &row.url, id))).await;
    if !cut_off.is_empty() && !cut_off.contains(&false) {
        health.problems.push(ReplicaProblem { id, problem: format!("no frontend reaches replica {id}") });
    }
}

/// Asks again if the connection broke: perhaps the process was just killed, and now refuses connections.
async fn settled<T, F: Future<Output = Result<T, Failure>>>(ask: impl Fn() -> F) -> Result<T, Failure> {
    match ask().await {
        Err(Failure::Broken(_)) => {
            tokio::time::sleep(EXIT_TIME).await;
            ask().await
        }
        response => response,
    }
}

/// What is wrong with a process after a failed request, or `None` if it answered.
fn outage(failure: &Failure) -> Option<Outage> {
    match failure {
        Failure::Refused => Some(Outage::Stopped),
        _ if failure.status().is_none() => Some(Outage::Silent),
        _ => None,
    }
}

fn frontend_reports(rows: &[FrontendRow]) -> Vec<FrontendReport<'_>> {
    let reports = rows.iter().map(|row| FrontendReport {
        name: &row.name,
        problem: row.problem.as_deref(),
        takes_trades: row.takes_trades,
    });
    reports.collect()
}

async fn frontends(context: &Context, more: &[String]) -> Vec<FrontendRow> {
    let urls = std::iter::once(context.frontend.url()).chain(more.iter().map(String::as_str));
    let rows = urls.enumerate().map(async |(number, url)| {
        let name = if number == 0 { "frontend".into() } else { format!("frontend-{}", number + 1) };
        let failure = settled(|| ready(context.frontend.caller(), url)).await.err();
        FrontendRow {
            name,
            url: url.to_owned(),
            problem: failure.as_ref().map(ToString::to_string),
            takes_trades: failure.as_ref().is_none_or(lacks_only_the_catalog),
            outage: failure.as_ref().and_then(outage),
        }
    });
    join_all(rows).await
}

fn lacks_only_the_catalog(failure: &Failure) -> bool {
    matches!(failure, Failure::Api(error) if error.kind == ErrorKind::CatalogUnavailable)
}

/// The number of orders that all voters have. Ignores voters without any, which would prevent a comparison of the others.
fn digest_number(reports: &[ReplicaReport], voters: &BTreeSet<ReplicaId>) -> u64 {
    let voting =
        reports.iter().filter(|report| voters.contains(&report.id)).filter_map(|report| report.health.as_ref().ok());
    voting.map(|health| health.orders).filter(|orders| *orders > 0).min().unwrap_or(0)
}

/// The members as the leader reports them, with their lag.
async fn members(replicas: &[Replica], healths: &[Result<Health, Failure>]) -> Vec<MemberView> {
    let leads = |health: &Result<Health, Failure>| {
        health.as_ref().is_ok_and(|health| health.role == Role::Leader && health.ready)
    };
    let Some((leader, _)) = replicas.iter().zip(healths).find(|(_, health)| leads(health)) else { return Vec::new() };
    leader.members().await.map(|members| members.members).unwrap_or_default()
}

/// What is wrong with a replica that answers, according to the leader or the replica itself.
async fn problem(
    replica: &Replica,
    health: &Result<Health, Failure>,
    members: &[MemberView],
    newest_program: u8,
) -> Option<String> {
    let health = health.as_ref().ok()?;
    // First, because it can be the reason why the leader does not reach the replica.
    if health.program_version < newest_program {
        return Some(format!("replica {} runs an older program than others; upgrade it", replica.id));
    }
    let member = members.iter().rfind(|member| member.id == replica.id);
    // Of a damaged replica, the leader knows only that it does not answer.
    if !health.is_damaged()
        && let Some(problem) = member.and_then(|member| member.problem.as_ref())
    {
        return Some(problem.clone());
    }
    if health.ready && health.damaged_copies > 0 {
        return Some(format!(
            "replica {} was repaired; check its disk, then delete the folders damaged-N in its data directory",
            replica.id
        ));
    }
    if health.ready || health.has_no_data() {
        return None;
    }
    let failure = replica.ready().await.err()?;
    Some(format!("replica {} is not ready: {failure}", replica.id))
}

fn row(report: ReplicaReport, digest: Option<String>, leader_last: Option<u64>, members: &[MemberView]) -> ReplicaRow {
    let (health, unreachable) = match report.health {
        Ok(health) => (Some(health), None),
        Err(reason) => (None, Some(reason)),
    };
    let applied = health.as_ref().map(|health| health.applied.unwrap_or(0));
    let lag_entries = leader_last.zip(applied).map(|(leader, own)| leader.saturating_sub(own));
    let member = members.iter().rfind(|member| member.id == report.id);
    ReplicaRow {
        id: report.id,
        address: String::new(),
        health,
        removed: false,
        unreachable,
        lag_entries,
        lag_ms: member.and_then(|member| member.lag_ms),
        problem: None,
        digest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(id: ReplicaId, orders: u64) -> ReplicaReport {
        let text = serde_json::json!({
            "id": id, "role": "follower", "leader": 1, "term": 5, "ready": true, "quorum_ack_age_ms": null,
            "last_log_index": 9, "committed": 9, "applied": 9, "orders": orders,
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
    fn every_problem_has_a_next_step() {
        let steps = |blocker, outages: &[(&str, Outage)]| {
            let outages: Vec<_> = outages.iter().map(|(name, outage)| ((*name).to_owned(), *outage)).collect();
            next_steps(blocker, &outages).join("\n")
        };
        let (stopped, silent, empty) = (Outage::Stopped, Outage::Silent, Outage::Empty);
        assert_eq!(steps(None, &[]), "");
        assert_eq!(
            steps(None, &[("replica-1", stopped), ("replica-2", silent), ("replica-3", empty), ("catalog", stopped)]),
            "start replica-1, catalog, for example with: bazaar cluster start\n\
             check the network to replica-2, or run: bazaar cluster restart 2\n\
             if replica-3 is new or lost its data, run: bazaar members replace 3"
        );
        assert!(steps(Some(Blocker::NotBootstrapped), &[("catalog", stopped)]).contains("bazaar init"));
        assert_eq!(steps(Some(Blocker::Leader), &[("replica-3", stopped)]), "try again in a second");
        let looking = steps(Some(Blocker::Frontend), &[("replica-3", stopped)]);
        assert!(looking.contains("start replica-3") && looking.contains("try again"), "{looking}");
        assert!(!steps(Some(Blocker::Frontend), &[("frontend", stopped)]).contains("try again"));
        let no_data = steps(Some(Blocker::Quorum), &[("replica-1", empty), ("replica-2", empty)]);
        assert!(no_data.contains("bazaar recover") && !no_data.contains("replace"), "{no_data}");
    }

    #[tokio::test]
    async fn a_process_that_was_just_killed_is_asked_again() {
        let responses = std::cell::RefCell::new(vec![Failure::Refused, Failure::Broken("reset".into())]);
        let response = settled(|| std::future::ready(Err::<(), _>(responses.borrow_mut().pop().unwrap()))).await;
        assert_eq!(response, Err(Failure::Refused));
    }

    #[test]
    fn the_text_fits_80_columns_unless_wide() {
        let row = |id, report| ReplicaRow {
            address: format!("192.168.100.10{id}:16006"),
            lag_ms: Some(100_000),
            ..row(report, Some("ab".repeat(32)), Some(9), &[])
        };
        let down = ReplicaReport { id: 2, health: Err("refused".into()), leads_for: None };
        let mut status = StatusReport {
            replicas: vec![row(1, report(1, 123_456_789)), row(2, down)],
            digest_number: 123_456_789,
            catalog_address: "192.168.100.100:8087".into(),
            catalog: Some("refused".into()),
            frontends: Vec::new(),
            state: State::Degraded,
            sentence: "Degraded: replica 1 leads term 5; cannot lose another replica; replica 2 is down (refused), \
                       catalog: refused"
                .into(),
            silent: vec!["replica-2".into(), "catalog".into()],
            next_steps: vec!["start replica-2, catalog, for example with: bazaar cluster start".into()],
            wide: false,
        };
        let text = status.to_text(false);
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert!(text.contains("192.168.100.102:16006") && !text.contains("COMMITTED"), "{text}");
        assert!(!text.contains("ORDERS may lack"), "{text}");
        status.replicas[0].health.as_mut().unwrap().applied = Some(8);
        assert!(status.to_text(false).contains("ORDERS may lack"));
        status.replicas[0].health.as_mut().unwrap().role = Role::Leader;
        assert!(!status.to_text(false).contains("ORDERS may lack"));
        status.wide = true;
        let text = status.to_text(false);
        assert!(
            text.contains("COMMITTED") && text.contains("abababababab") && text.contains(&status.sentence),
            "{text}"
        );
    }
}
