//! The result of a diagnosis, as data.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Absence, Blocker, ClusterState, FrontendReport};
use crate::{
    ReplicaId,
    api::{Health, ReplicaProblem, Role},
};

/// The content of a cluster's one-line summary. Its strings are borrowed from the process reports.
pub(super) struct Diagnosis<'a> {
    pub(super) verdict: Verdict<'a>,
    /// The details, in display order.
    pub(super) findings: Vec<Finding<'a>>,
}

/// Whether the cluster accepts trades, or else the first obstacle.
#[derive(Clone, Copy)]
pub(super) enum Verdict<'a> {
    /// There are no reports yet.
    NotChecked,
    /// Some replicas reject the caller's credentials, and the other reports do not show whether trades commit.
    Denied,
    /// Some replicas reject the caller's credentials, but the frontend at this address accepts trades.
    FrontendTrades { address: &'a str },
    /// The catalog or a frontend remembers this cluster, but no running replica has its data.
    LostCluster { expected: &'a str },
    /// All replicas have empty data directories.
    NotBootstrapped,
    /// Only `reachable` of the `members` voters respond, which is less than the `quorum`.
    NoQuorum { reachable: usize, members: usize, quorum: usize },
    /// A quorum responds, but there is no leader. `can_elect` says whether some replica could win an election.
    NoLeader { reachable: usize, can_elect: bool },
    /// There is a leader, but too few replicas store its entries.
    Stalled { leader: &'a Health },
    /// A new leader does not accept trades yet.
    LeaderNotReady { leader: &'a Health },
    /// Too few replicas have free disk space.
    NoSpace { leader: &'a Health },
    /// The leader is ready, but no frontend accepts trades.
    NoFrontend { leader: &'a Health },
    /// The cluster accepts trades, and would still do so after losing `spare` more replicas.
    Trading { leader: &'a Health, spare: usize, better_leader: Option<ReplicaId> },
}

/// One fact about a process or a link that the operator should know.
#[derive(Clone)]
pub(in crate::status) enum Finding<'a> {
    /// The replica did not report its health.
    Absent { id: ReplicaId, why: &'a Absence },
    /// The replica has the data of the cluster `own`, while most replicas belong to `main`.
    OtherCluster { id: ReplicaId, own: &'a str, main: &'a str },
    /// A problem that a replica has observed in itself or in another replica, in the observer's words.
    Reported { observer: ReplicaId, problem: &'a ReplicaProblem },
    /// Two machines have different tokens, CA certificates or settings.
    Disagreement(&'a str),
    /// The replica responds but is not a voter.
    NotVoting(&'a Health),
    /// The replica is not a follower of the newest leader.
    NotFollowing { replica: &'a Health, leader: ReplicaId },
    /// The follower has not yet applied this many committed entries.
    CatchingUp { id: ReplicaId, lag: u64 },
    /// The follower reports that it is not ready, and no replica knows why.
    NotKeepingUp { id: ReplicaId, leader: ReplicaId },
    /// No frontend that accepts trades can reach the replica.
    NoFrontendReaches(ReplicaId),
    /// There is no leader, but a replica can win the election.
    Election,
    /// The catalog did not respond.
    CatalogAbsent(&'a Absence),
    /// The catalog responds, but cannot serve this leader's stocks.
    CatalogOutOfSync { leader: ReplicaId, reason: &'a str },
    /// Messages between the catalog and the leader arrive late, with this effect.
    CatalogSlow { leader: ReplicaId, effect: &'a str },
    /// The frontend, or one of its links, has a problem.
    Frontend { frontend: &'a FrontendReport, problem: &'a str },
    /// The link between the catalog and this replica has a problem. Trades need the link only when the replica leads.
    CatalogLink(ReplicaId),
    /// The replica's disk is slow. That delays trades and elections, but both still succeed.
    SlowDisk { id: ReplicaId, sync_ms: u64 },
    /// The replica's thread is overloaded, gets too little CPU time, or blocks on its disk.
    Starved(&'a Health),
    /// The round trip between two processes is unusually long. The distance may be intended.
    Far { from: Process, to: Process, round_trip_ms: f64 },
}

/// A process of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Process {
    Replica(ReplicaId),
    Catalog,
    /// The frontend at this address.
    Frontend(String),
}

impl Finding<'_> {
    /// Whether a cluster with this finding is degraded. The other findings are informational.
    pub(super) fn degrades(&self) -> bool {
        match self {
            Self::CatalogLink(_) | Self::SlowDisk { .. } | Self::Far { .. } => false,
            // Every trade waits for the leader, but only for the fastest followers.
            Self::Starved(replica) => replica.role == Role::Leader,
            _ => true,
        }
    }

    /// The processes that may be the cause.
    pub(super) fn suspects(&self) -> BTreeSet<Process> {
        use Process::{Catalog, Frontend, Replica};
        match *self {
            Self::Election | Self::Disagreement(_) => [].into(),
            Self::Absent { id, .. }
            | Self::OtherCluster { id, .. }
            | Self::CatchingUp { id, .. }
            | Self::NoFrontendReaches(id)
            | Self::SlowDisk { id, .. } => [Replica(id)].into(),
            Self::NotVoting(replica) | Self::Starved(replica) => [Replica(replica.id)].into(),
            Self::CatalogAbsent(_) => [Catalog].into(),
            Self::Reported { observer, problem } => [Replica(observer), Replica(problem.id)].into(),
            Self::NotFollowing { replica, leader } => [Replica(replica.id), Replica(leader)].into(),
            Self::NotKeepingUp { id, leader } => [Replica(id), Replica(leader)].into(),
            Self::CatalogOutOfSync { leader: id, .. }
            | Self::CatalogSlow { leader: id, .. }
            | Self::CatalogLink(id) => [Catalog, Replica(id)].into(),
            Self::Frontend { frontend, .. } => {
                frontend.other_ends.iter().cloned().chain([Frontend(frontend.address.clone())]).collect()
            }
            Self::Far { ref from, ref to, .. } => [from.clone(), to.clone()].into(),
        }
    }
}

impl Diagnosis<'_> {
    /// Reduces the diagnosis to one word: healthy, degraded, unavailable or unknown.
    pub(super) fn state(&self) -> ClusterState {
        match self.verdict {
            Verdict::NotChecked | Verdict::Denied => ClusterState::Unknown,
            Verdict::Trading { .. } if !self.findings.iter().any(Finding::degrades) => ClusterState::Healthy,
            Verdict::Trading { .. } | Verdict::FrontendTrades { .. } => ClusterState::Degraded,
            _ => ClusterState::Unavailable,
        }
    }

    /// Why the cluster accepts no trades. `None` if it accepts trades, or if that is unknown.
    pub(super) fn blocker(&self) -> Option<Blocker> {
        match self.verdict {
            Verdict::NotChecked | Verdict::Denied | Verdict::FrontendTrades { .. } | Verdict::Trading { .. } => None,
            Verdict::LostCluster { .. } => Some(Blocker::LostCluster),
            Verdict::NotBootstrapped => Some(Blocker::NotBootstrapped),
            Verdict::NoQuorum { .. } => Some(Blocker::Quorum),
            Verdict::NoLeader { can_elect: false, .. } | Verdict::Stalled { .. } => Some(Blocker::Stalled),
            Verdict::NoLeader { can_elect: true, .. } | Verdict::LeaderNotReady { .. } => Some(Blocker::Leader),
            Verdict::NoSpace { .. } => Some(Blocker::NoSpace),
            Verdict::NoFrontend { .. } => Some(Blocker::Frontend),
        }
    }
}
