//! `bazaar status`.

mod frontends;
mod outage;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use bazaar_protocol::{
    ReplicaId,
    api::{Health, MemberView, Role, leases::HolderStatus},
    config::ClusterConfig,
    status::{
        frontends::find,
        health::{
            Blocker, ClusterHealth, ClusterState, ReplicaReport, assess, is_removed, main_cluster, newest_leader,
            voters,
        },
    },
};
use clap::Args;
use comfy_table::Cell;
use futures::future::{join_all, join4};
use serde::Serialize;

pub(crate) use self::frontends::FirstFrontend;
use self::{
    frontends::FrontendRow,
    outage::{Outage, next_steps, outage, reason, settled},
};
use crate::{
    api::admin::{Replica, catalog_frontends, ready},
    context::Context,
    local_cluster::advise_on_running_cluster,
    output::{
        Report, advice,
        exit::{CliError, Exit, Failure},
        or_dash, table, table_text, verdict_cell, wrapped,
    },
};

/// Enough digits of a digest to compare it.
const DIGEST_CHARS_SHOWN: usize = 12;

/// The width of the output without `--wide`.
const WIDTH: usize = 80;

const COLUMNS: [&str; 5] = ["PROCESS", "STATE", "ORDERS", "LAG MS", "ADDRESS"];
/// The columns that `--wide` adds, without the digest.
const RAFT_COLUMNS: [&str; 7] = ["TERM", "LEADER", "LAST", "COMMITTED", "APPLIED", "LAG", "ACK AGE MS"];

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ReplicaRow {
    pub id: ReplicaId,
    /// The address of its service listener.
    pub address: String,
    /// `None` if it does not answer. Then `unreachable` is the reason.
    pub health: Option<Health>,
    pub unreachable: Option<String>,
    #[serde(skip)]
    is_denied: bool,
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
    /// Also show the terms and log indexes of the replicas, and a digest of their orders.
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
    /// The catalog as the leader sees it.
    pub catalog_link: Option<HolderStatus>,
    pub frontends: Vec<FrontendRow>,
    pub state: ClusterState,
    /// The state with its reasons.
    pub sentence: String,
    /// The processes that do not answer, as `bazaar cluster` names them.
    pub silent: Vec<String>,
    /// What the operator should do.
    pub next_steps: Vec<String>,
    /// What will run out or was not loaded. Each begins with the processes that say it.
    pub warnings: Vec<String>,
    /// The processes that do not accept our credentials.
    #[serde(skip)]
    denied: Vec<String>,
    #[serde(skip)]
    leader: Option<ReplicaId>,
    #[serde(skip)]
    wide: bool,
}

impl StatusReport {
    /// Adds the user's flags to the commands in the report.
    pub(crate) fn complete_advice(&mut self) {
        self.next_steps.iter_mut().chain(&mut self.warnings).for_each(|text| *text = advice::complete(text));
    }

    fn has_leader(&self) -> bool {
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
        bail!(CliError::new(exit, format!("{what}; {}", self.next_steps.join("; "))))
    }

    /// `works` says whether the process does its work in spite of a problem.
    fn process_cells(&self, name: &str, address: &str, problem: Option<&String>, works: bool) -> Vec<Cell> {
        let state = match problem {
            None => "ready",
            Some(_) if self.denied.iter().any(|denied| denied == name) => outage::NOT_PERMITTED,
            Some(_) if self.silent.iter().any(|silent| silent == name) => "down",
            Some(_) if works => "degraded",
            Some(_) => "not ready",
        };
        vec![name.into(), verdict_cell(state, problem.is_none()), "-".into(), "-".into(), address.into()]
    }

    /// A table of the round trips that the processes have measured, if there are any.
    fn round_trips(&self, colour: bool) -> Option<String> {
        let to_catalog = self.catalog_link.as_ref().and_then(HolderStatus::round_trip_ms);
        let replicas = self.replicas.iter().filter_map(|row| row.health.as_ref()).map(|health| {
            let to_catalog = to_catalog.filter(|_| self.leader == Some(health.id));
            (format!("replica-{}", health.id), &health.round_trips_ms, to_catalog)
        });
        let frontends = self
            .frontends
            .iter()
            .map(|row| (row.name.clone(), &row.report.round_trips_ms, row.report.catalog_round_trip_ms));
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
    fn to_text(&self, colour: bool) -> String {
        let digest = format!("DIGEST@{}", self.digest_number);
        let mut header = COLUMNS.to_vec();
        if self.wide {
            header.extend(RAFT_COLUMNS.into_iter().chain([digest.as_str()]));
        }
        let problem = self.catalog.as_ref().or(self.catalog_link.as_ref().and_then(|link| link.problem.as_ref()));
        let catalog = self.process_cells("catalog", &self.catalog_address, problem, self.catalog.is_none());
        let frontends = self.frontends.iter().map(|FrontendRow { name, report, .. }| {
            self.process_cells(name, &report.address, report.problem.as_ref(), report.takes_trades)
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
        if self.verdict().is_err()
            && !self.has_leader()
            && self.replicas.iter().filter_map(|row| row.health.as_ref()).any(has_unapplied)
        {
            lines.push("ORDERS may lack the newest orders until a leader has a quorum.".into());
        }
        // If the command fails, the next steps are part of the error that follows the report.
        if self.verdict().is_ok() {
            // Not wrapped, so that the commands can be copied.
            lines.extend(self.next_steps.iter().cloned());
        }
        lines.extend(self.warnings.iter().map(|warning| format!("Warning from {warning}")));
        let parts = [Some(table_text(&processes)), self.round_trips(colour), Some(lines.join("\n"))];
        parts.into_iter().flatten().collect::<Vec<_>>().join("\n\n")
    }
}

/// The cells of all columns, also those of `--wide`.
fn replica_cells(row: &ReplicaRow) -> Vec<Cell> {
    let name = format!("replica-{}", row.id);
    let Some(health) = row.health.as_ref().filter(|health| !health.is_damaged()) else {
        let absent = if row.is_denied { outage::NOT_PERMITTED } else { "down" };
        let state = row.health.as_ref().map_or(absent.into(), Health::role_name);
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

pub async fn run(context: &Context, args: StatusArgs) -> Result<()> {
    let config = context.cluster()?;
    context.frontend.choose().await;
    let first = if context.is_default_url { FirstFrontend::Guessed } else { FirstFrontend::Expected };
    let report = collect(context, &config, first, &args.frontends);
    let report = context.printer.wait_for("the responses of all processes", report).await;
    let mut report = StatusReport { wide: args.wide, ..report };
    if report.has_leader() && report.frontends.iter().all(|row| row.outage.is_some()) {
        report.next_steps.push("or name another frontend with --url".into());
    }
    if !report.next_steps.is_empty() {
        advise_on_running_cluster(context);
    }
    report.complete_advice();
    context.printer.print(&report);
    report.verdict()
}

/// Asks every process for its state.
pub(crate) async fn collect(
    context: &Context,
    config: &ClusterConfig,
    first: FirstFrontend,
    more_frontends: &[String],
) -> StatusReport {
    let caller = context.frontend.caller();
    let mut replicas = Replica::all(config, caller);
    let catalog_url = caller.url(&config.catalog.service, "");
    let catalog = settled(|| ready(caller, &catalog_url));
    let at_catalog = catalog_frontends(caller, &config.catalog.service);
    let urls = std::iter::once(context.frontend.url()).chain(more_frontends.iter().map(String::as_str));
    let ask = async |url: String| (url.clone(), settled(|| ready(caller, &url)).await);
    let asked = join_all(urls.map(|url| ask(url.to_owned())));
    let healths = replicas.iter().map(|replica| settled(|| replica.health()));
    let (mut healths, catalog, at_catalog, mut asked) = join4(join_all(healths), catalog, at_catalog, asked).await;
    // Members may have been added after the configuration was written.
    let known = healths.iter().flatten().flat_map(|health| &health.voters);
    let unconfigured: BTreeMap<ReplicaId, Replica> = known
        .filter(|voter| config.replica(voter.id).is_err())
        .filter_map(|voter| Some((voter.id, Replica::of_voter(voter, caller)?)))
        .collect();
    healths.extend(join_all(unconfigured.values().map(Replica::health)).await);
    replicas.extend(unconfigured.into_values());
    let members = members(&replicas, &healths).await;
    let newest = healths.iter().flatten().map(|health| health.program_version).max().unwrap_or_default();
    let replica_outages: Vec<Option<Outage>> = healths
        .iter()
        .map(|health| match health {
            Ok(health) if health.has_no_data() => Some(Outage::Empty),
            Ok(health) if health.isolated => Some(Outage::Isolated),
            Ok(_) => None,
            Err(failure) => outage(failure).or(Some(Outage::Silent)),
        })
        .collect();
    let reports: Vec<ReplicaReport> = replicas
        .iter()
        .zip(healths)
        .map(|(replica, health)| ReplicaReport {
            id: replica.id,
            is_denied: health.as_ref().err().and_then(outage) == Some(Outage::NotPermitted),
            health: health.map_err(|failure| reason(&failure)),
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
    let catalog = catalog.err().map(|failure| reason(&failure));
    let known = find(&reports, at_catalog.as_deref().ok());
    let is_refused = replica_outages.contains(&Some(Outage::NotPermitted));
    if is_refused && !newest_leader(&reports).is_some_and(|leader| leader.ready) {
        // If that replica leads, only the frontends can say whether trades commit.
        let urls = known.iter().map(|frontend| caller.url(&frontend.address, ""));
        let others = join_all(urls.filter(|url| asked.iter().all(|(known, _)| known != url)).map(ask)).await;
        asked.extend(others);
    }
    let mut frontends = frontends::rows(caller, first, asked, known);
    if first == FirstFrontend::Guessed && is_refused {
        // The replicas have not said where frontends run, so none is known to be missing on this host.
        frontends.retain(|row| row.url != context.frontend.url() || row.outage != Some(Outage::Stopped));
    }
    let frontend_reports: Vec<_> = frontends.iter().map(|row| row.report.clone()).collect();
    let condition = assess(&reports, catalog.as_deref(), &frontend_reports);
    let leader = newest_leader(&reports);
    let catalog_link = leader.and_then(|health| health.catalog.clone());
    let leader = leader.map(|health| health.id);
    let ClusterHealth { state, sentence, blocker, leader_last } = condition;
    let lacks_quorum = matches!(blocker, Some(Blocker::Quorum | Blocker::Stalled | Blocker::LostCluster));
    let problems = replicas.iter().zip(&reports).map(async |(replica, report)| {
        problem(replica, report.health.as_ref().ok()?, &members, newest, lacks_quorum).await
    });
    let problems = join_all(problems).await;
    let replica_outages = reports.iter().zip(replica_outages).filter_map(|(report, outage)| {
        let cluster = report.health.as_ref().ok().and_then(|health| health.cluster_id.as_ref());
        let outage = match outage {
            None if cluster.is_some() && cluster != main_cluster(&reports) => Outage::OtherCluster,
            Some(outage) if voters.contains(&report.id) => outage,
            Some(Outage::Empty) => Outage::New,
            _ => return None,
        };
        Some((format!("replica-{}", report.id), outage))
    });
    let catalog_outage = catalog_outage.map(|outage| ("catalog".to_owned(), outage));
    let frontend_outages = frontends.iter().filter_map(|row| Some((row.name.clone(), row.outage?)));
    let outages: Vec<(String, Outage)> = replica_outages.chain(catalog_outage).chain(frontend_outages).collect();
    let silent = outages.iter().filter(|(_, outage)| matches!(outage, Outage::Stopped | Outage::Silent));
    let silent = silent.map(|(name, _)| name.clone()).collect();
    let denied = outages.iter().filter(|(_, outage)| *outage == Outage::NotPermitted);
    let denied = denied.map(|(name, _)| name.clone()).collect();
    let mut next_steps = next_steps(blocker, &outages);
    // Without a leader, a quorum or a catalog all frontends have problems, and the cause is elsewhere.
    if blocker == Some(Blocker::Frontend) || (blocker.is_none() && leader.is_some() && catalog.is_none()) {
        let faulty = frontends.iter().filter(|row| row.outage.is_none() && row.report.problem.is_some());
        next_steps.extend(faulty.map(|row| format!("check frontend {} and its network", row.report.address)));
    }
    let warnings = warnings(&reports);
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
        catalog_link,
        frontends,
        state,
        sentence,
        silent,
        denied,
        next_steps,
        warnings,
        leader,
        wide: false,
    }
}

/// Each warning once. Every replica repeats those of the frontends and the catalog.
fn warnings(reports: &[ReplicaReport]) -> Vec<String> {
    let own = BTreeMap::from([("this command".to_owned(), bazaar_server::telemetry::warnings::all())]);
    let heard = reports.iter().filter_map(|report| report.health.as_ref().ok()).flat_map(|health| &health.warnings);
    let mut processes: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (process, texts) in heard.chain(&own) {
        for text in texts {
            processes.entry(text).or_default().insert(process);
        }
    }
    processes.into_iter().map(|(text, names)| format!("{}: {text}", Vec::from_iter(names).join(", "))).collect()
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
    health: &Health,
    members: &[MemberView],
    newest_program: u8,
    lacks_quorum: bool,
) -> Option<String> {
    // First, because it can be the reason why the leader does not reach the replica.
    if health.program_version < newest_program {
        return Some(format!("replica {} runs an older program than others; upgrade it", replica.id));
    }
    // The verdict names the isolation, and all else follows from that.
    if health.isolated {
        return None;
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
    // Without a quorum no replica is ready, and the verdict has named the cause.
    if health.ready || health.has_no_data() || (lacks_quorum && !health.is_damaged()) {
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
        is_denied: report.is_denied,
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
            "cluster_version": 1, "program_version": 1, "damaged_copies": 0, "uptime_ms": 9000,
        });
        ReplicaReport { id, health: Ok(serde_json::from_value(text).unwrap()), is_denied: false, leads_for: None }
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
            address: format!("192.168.100.10{id}:16006"),
            lag_ms: Some(100_000),
            ..row(report, Some("ab".repeat(32)), Some(9), &[])
        };
        let down = ReplicaReport { id: 2, health: Err("refused".into()), is_denied: false, leads_for: None };
        let mut status = StatusReport {
            replicas: vec![row(1, report(1, 123_456_789)), row(2, down)],
            digest_number: 123_456_789,
            catalog_address: "192.168.100.100:8087".into(),
            catalog: Some("refused".into()),
            catalog_link: None,
            leader: None,
            frontends: Vec::new(),
            state: ClusterState::Degraded,
            sentence: "Degraded: replica 1 leads term 5; cannot lose another replica; replica 2 is down (refused), \
                       catalog: refused"
                .into(),
            denied: Vec::new(),
            silent: vec!["replica-2".into(), "catalog".into()],
            next_steps: vec!["start replica-2, catalog, for example with: bazaar cluster start".into()],
            warnings: Vec::new(),
            wide: false,
        };
        let text = status.to_text(false);
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert!(text.contains("192.168.100.102:16006") && !text.contains("COMMITTED"), "{text}");
        assert!(!text.contains("ORDERS may lack"), "{text}");
        status.replicas[0].health.as_mut().unwrap().applied = Some(8);
        assert!(!status.to_text(false).contains("ORDERS may lack"), "a leader exists, but could not be asked");
        status.state = ClusterState::Unavailable;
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
