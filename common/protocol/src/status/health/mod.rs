//! Assesses the health of a cluster from the reports of its processes.
//!
//! An operator wants to know whether the cluster accepts trades, and how many more replicas it could lose. No single
//! process knows that, and the reports can contradict each other. For example, a partitioned leader still calls itself
//! the leader, and blames all other replicas. `bazaar status` and the dashboard both call [`assess`], so they draw the
//! same conclusions from the same reports.
//!
//! # How the parts work together
//!
//! `diagnosis.rs` weighs the reports. Its result consists of the types in `findings.rs`: one verdict, and a list of
//! findings about processes and links. `wording.rs` turns that result into a sentence.
//!
//! The verdict is the first obstacle in this order: the cluster's data is lost, no cluster was created, too few
//! voters respond, no leader is ready, the disks are full, no frontend accepts trades.
//!
//! # Invariants
//!
//! - The cluster is healthy or degraded only if a frontend accepts trades, and a quorum responds with a ready leader.
//!   If replicas reject the caller's credentials, a frontend that accepts trades can stand in for their reports.
//! - The replica with the newest log says who the voters are. Removed replicas and replicas with the data of another
//!   cluster never count for the quorum.
//! - Slow disks and long round trips are mentioned, but do not make the cluster degraded.
//! - A process that sees late messages cannot tell which end is slow. So a finding about a link has both ends as its
//!   *suspects*, and names both.
//!
//! # Example
//!
//! ```text
//! reports    replica 1 refuses connections; replica 2 follows replica 3; replica 3 leads term 7 and is ready
//! verdict    Trading, with 0 spare replicas: 2 replicas work, and the quorum is 2
//! findings   Absent, for replica 1
//! summary    Degraded: replica 3 leads term 7; cannot lose another replica; replica 1 is down (refused)
//! ```
//!
//! Start reading at `diagnose` in `diagnosis.rs`.

mod diagnosis;
mod findings;
mod wording;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

pub(super) use self::diagnosis::unreliable;
pub use self::{diagnosis::can_restart, findings::Process, wording::counted};
use self::{
    findings::{Diagnosis, Finding, Verdict},
    wording::Audience,
};
use crate::{
    ReplicaId,
    api::{Health, Role},
};

/// The health of a cluster in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
    Healthy,
    /// The cluster accepts trades, but a process is down or has a problem.
    Degraded,
    /// The cluster does not accept trades.
    Unavailable,
    /// No process has been queried yet, or the caller is not authorized.
    Unknown,
}

/// The result of one replica's health check.
#[derive(Debug, Clone, PartialEq)]
pub struct ReplicaReport {
    pub id: ReplicaId,
    pub health: Result<Health, Absence>,
    /// If the replica is the leader: the time since its election, if the caller knows it.
    pub leads_for: Option<Duration>,
}

/// Why a process did not report its health. The string, if any, describes how the request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Absence {
    /// The process refuses connections, or something else responds at its address.
    Down(String),
    /// The process did not respond in time. It may be hung or slow, or the network may be interrupted.
    Silent(String),
    /// The OS has suspended the process. Only a caller on the same machine can know that.
    Paused,
    /// The process or the caller rejected the other's credentials.
    Denied(String),
}

impl Absence {
    /// The state of the process, in place of its role.
    pub fn state(&self) -> &'static str {
        match self {
            Self::Down(_) => "down",
            Self::Silent(_) => "silent",
            Self::Paused => "paused",
            Self::Denied(_) => "not permitted",
        }
    }

    /// How the request failed.
    pub fn reason(&self) -> &str {
        match self {
            Self::Down(reason) | Self::Silent(reason) | Self::Denied(reason) => reason,
            Self::Paused => "paused",
        }
    }
}

/// Why the catalog is not ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CatalogProblem {
    /// The catalog did not respond.
    Absent(Absence),
    /// The catalog responded with this reason, for example that it has no lease.
    NotReady(String),
}

/// What is known about a frontend.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct FrontendReport {
    /// The frontend's public address, as `host:port`.
    pub address: String,
    /// What is wrong with the frontend or its links, if anything.
    pub problem: Option<String>,
    /// Whether the frontend accepts trades. It may do so despite a problem, for example without a catalog.
    pub accepts_trades: bool,
    /// The round trip to each replica that the frontend reaches, in milliseconds.
    pub round_trips_ms: BTreeMap<ReplicaId, f64>,
    pub catalog_round_trip_ms: Option<f64>,
    /// The working replicas that the frontend does not reach.
    #[serde(skip)]
    pub unreachable: BTreeSet<ReplicaId>,
    /// The processes at the other end of the links that `problem` is about.
    #[serde(skip)]
    pub other_ends: BTreeSet<Process>,
}

impl FrontendReport {
    /// Creates the report of a frontend that accepts trades if and only if `problem` is `None`.
    pub fn new(address: &str, problem: Option<String>) -> Self {
        Self { address: address.to_owned(), accepts_trades: problem.is_none(), problem, ..Self::default() }
    }
}

/// Why the cluster does not accept trades.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    /// All replicas have empty data directories.
    NotBootstrapped,
    /// The replicas are missing the data of the cluster that the catalog or a frontend remembers.
    LostCluster,
    /// Too few voting replicas are reachable.
    Quorum,
    /// A quorum responds, but too few replicas reach each other and store entries.
    Stalled,
    /// Too few replicas have free disk space.
    NoSpace,
    /// An election is in progress, or the new leader is not ready.
    Leader,
    /// No frontend accepts trades.
    Frontend,
}

/// One fact that the operator should know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindingView {
    /// The fact in words, as it appears in the summary.
    pub what: String,
    /// The processes that may be the cause: a single one, both ends of a link, or none.
    pub suspects: BTreeSet<Process>,
}

/// The result of [`assess`].
#[derive(Debug, Clone, PartialEq)]
pub struct ClusterHealth {
    pub state: ClusterState,
    /// The state with its reasons, in one line.
    pub summary: String,
    pub findings: Vec<FindingView>,
    /// A follower that should take over, because the findings point at the leader's host.
    pub better_leader: Option<ReplicaId>,
    /// Why the cluster accepts no trades. `None` unless the state is [`ClusterState::Unavailable`].
    pub blocker: Option<Blocker>,
    /// The leader's last log index. `None` unless the leader responded and the cluster accepts trades.
    pub leader_last: Option<u64>,
}

/// Decides whether the cluster accepts trades, and identifies the first obstacle if it does not.
///
/// `catalog` is the reason why the catalog is not ready, or `None` if it is ready.
pub fn assess(
    reports: &[ReplicaReport],
    catalog: Option<&CatalogProblem>,
    frontends: &[FrontendReport],
) -> ClusterHealth {
    describe(&diagnosis::diagnose(reports, catalog, frontends), Audience::Operator)
}

/// Like [`assess`], for a page that anybody may see. The texts contain no address, and quote no error, which might
/// contain one. The problems of `frontends` must be fixed phrases, like those of [`super::frontends::find`].
pub fn assess_for_public(
    reports: &[ReplicaReport],
    catalog: Option<&CatalogProblem>,
    frontends: &[FrontendReport],
) -> ClusterHealth {
    describe(&diagnosis::diagnose(reports, catalog, frontends), Audience::Public)
}

fn describe(diagnosis: &Diagnosis<'_>, audience: Audience) -> ClusterHealth {
    let (leader_last, better_leader) = match diagnosis.verdict {
        Verdict::Trading { leader, better_leader, .. } => (Some(leader.last_log_index.unwrap_or(0)), better_leader),
        _ => (None, None),
    };
    let view = |finding: &Finding<'_>| FindingView { what: audience.finding(finding), suspects: finding.suspects() };
    ClusterHealth {
        state: diagnosis.state(),
        summary: audience.summary(diagnosis),
        findings: diagnosis.findings.iter().map(view).collect(),
        better_leader,
        blocker: diagnosis.blocker(),
        leader_last,
    }
}

/// Returns the voting members according to the replica with the highest commit index. The configuration and removed
/// replicas may have a stale list. If no replica knows the members, returns all queried replicas.
pub fn voters(reports: &[ReplicaReport]) -> BTreeSet<ReplicaId> {
    voters_according_to(healths(reports), reports)
}

/// Returns the voting members like [`voters`], but consults only the replicas in `healths`.
fn voters_according_to<'a>(healths: impl Iterator<Item = &'a Health>, asked: &[ReplicaReport]) -> BTreeSet<ReplicaId> {
    match healths.filter(|health| !health.voters.is_empty()).max_by_key(|health| (health.committed, health.term)) {
        Some(newest) => newest.voters.iter().map(|voter| voter.id).collect(),
        None => asked.iter().map(|report| report.id).collect(),
    }
}

/// Whether a replica was removed from the cluster but does not know it yet.
pub fn is_removed(health: &Health, voters: &BTreeSet<ReplicaId>) -> bool {
    is_voter(health) && !voters.contains(&health.id)
}

/// Returns the ID of the cluster to which most responding replicas belong, or `None` if none of them has a cluster.
pub fn main_cluster(reports: &[ReplicaReport]) -> Option<&String> {
    let clusters = || healths(reports).filter_map(|health| health.cluster_id.as_ref());
    clusters().max_by_key(|cluster| clusters().filter(|other| other == cluster).count())
}

/// Returns the leader with the highest term. Several replicas can claim leadership, because a partitioned
/// leader does not learn of its successor (Raft paper, section 5.1).
pub fn newest_leader(reports: &[ReplicaReport]) -> Option<&Health> {
    leader_among(healths(reports))
}

/// Returns the replica with the highest term among those that claim leadership, if any.
fn leader_among<'a>(healths: impl Iterator<Item = &'a Health>) -> Option<&'a Health> {
    healths.filter(|health| health.role == Role::Leader).max_by_key(|health| health.term)
}

/// Returns the health of each replica that responded.
pub fn healths(reports: &[ReplicaReport]) -> impl Iterator<Item = &Health> {
    reports.iter().filter_map(|report| report.health.as_ref().ok())
}

/// Whether a replica believes that it is a voter.
fn is_voter(health: &Health) -> bool {
    matches!(health.role, Role::Leader | Role::Follower | Role::Candidate)
}

#[cfg(test)]
mod tests;
