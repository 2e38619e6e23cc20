//! Assesses the health of a cluster from the reports of its processes.
//!
//! An operator wants to know whether the cluster accepts trades, and how many more replicas it could lose. No single
//! process knows that, and the reports can contradict each other. For example, a partitioned leader still calls itself
//! the leader, and blames all other replicas. `bazaar status` and the dashboard both call [`assess`], so they draw the
//! same conclusions from the same reports.
//!
//! # How the parts work together
//!
//! [`Overview`] says who leads and who votes. `diagnosis.rs` builds on it, and its result consists of the types in
//! `findings.rs`: one verdict, and a list of findings about processes and links. `wording.rs` turns that result into a
//! sentence, and `steps.rs` decides what the operator should do.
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
//! next step  Start, for replica 1
//! ```
//!
//! Start reading at `diagnose` in `diagnosis.rs`.

mod diagnosis;
mod findings;
mod overview;
mod steps;
mod wording;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub(super) use self::diagnosis::unreliable;
use self::findings::{Finding, Verdict};
pub use self::{
    diagnosis::can_restart,
    findings::Process,
    overview::Overview,
    steps::NextStep,
    wording::{Audience, counted},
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
    /// Why the frontend did not respond, if the caller has asked it directly.
    #[serde(skip)]
    pub absence: Option<Absence>,
    /// Whether it is left over from another cluster at the same addresses.
    #[serde(skip)]
    pub is_foreign: bool,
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
    /// Too few voting replicas are reachable, or too many are isolated.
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
    /// What the operator should do, in this order.
    pub next_steps: Vec<NextStep>,
    /// Why the cluster accepts no trades. `None` unless the state is [`ClusterState::Unavailable`].
    pub blocker: Option<Blocker>,
    /// Whether a learner may be invited to kill the leader: nothing needs attention, and the quorum can spare it.
    pub can_spare_leader: bool,
}

/// Decides whether the cluster accepts trades, and identifies the first obstacle if it does not.
///
/// `catalog` is the reason why the catalog is not ready, or `None` if it is ready. For [`Audience::Public`], the
/// problems of `frontends` must be fixed phrases, like those of [`super::frontends::find`].
pub fn assess(
    overview: &Overview,
    catalog: Option<&CatalogProblem>,
    frontends: &[FrontendReport],
    audience: Audience,
) -> ClusterHealth {
    let diagnosis = diagnosis::diagnose(overview, catalog, frontends);
    let better_leader =
        if let Verdict::Trading { better_leader, .. } = diagnosis.verdict { better_leader } else { None };
    let view = |finding: &Finding<'_>| FindingView { what: audience.finding(finding), suspects: finding.suspects() };
    let is_healthy = diagnosis.state() == ClusterState::Healthy;
    let mut next_steps = steps::next_steps(overview, catalog, frontends, diagnosis.blocker(), better_leader);
    next_steps.extend((is_healthy && overview.awaits_finalizing()).then_some(NextStep::Finalize));
    ClusterHealth {
        state: diagnosis.state(),
        summary: audience.summary(&diagnosis),
        findings: diagnosis.findings.iter().map(view).collect(),
        next_steps,
        blocker: diagnosis.blocker().map(|blocker| match blocker {
            // An isolated replica responds to us, but is of no use to the others.
            Blocker::Stalled | Blocker::Leader if overview.lacks_quorum() => Blocker::Quorum,
            other => other,
        }),
        can_spare_leader: is_healthy && matches!(diagnosis.verdict, Verdict::Trading { spare: 1.., .. }),
    }
}

/// Whether a replica believes that it is a voter.
fn is_voter(health: &Health) -> bool {
    matches!(health.role, Role::Leader | Role::Follower | Role::Candidate)
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod transcripts;
#[cfg(test)]
mod verdict_tests;
