//! The result of a diagnosis, as data.

use std::time::Duration;

use super::{Absence, Blocker, ClusterState};
use crate::{ReplicaId, api::Health};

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
    Trading { leader: &'a Health, leads_for: Option<Duration>, spare: usize },
}

/// One fact about a process that the operator should know.
#[derive(Clone, Copy)]
pub(in crate::status) enum Finding<'a> {
    /// The replica did not report its health.
    Absent { id: ReplicaId, why: &'a Absence },
    /// The replica has the data of the cluster `own`, while most replicas belong to `main`.
    OtherCluster { id: ReplicaId, own: &'a str, main: &'a str },
    /// A problem that a replica has observed in itself or in another replica, in the observer's words.
    Reported(&'a str),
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
    /// The catalog is not ready, for this reason.
    Catalog(&'a str),
    /// The frontend at this address, or one of its links, has a problem.
    Frontend { address: &'a str, problem: &'a str },
    /// The link between the catalog and this replica has a problem. Trades need the link only when the replica leads.
    CatalogLink(ReplicaId),
    /// The replica's disk is slow. That delays trades and elections, but both still succeed.
    SlowDisk { id: ReplicaId, sync_ms: u64 },
    /// The round trip between two processes is unusually long. The distance may be intended.
    Far { from: Process<'a>, to: Process<'a>, round_trip_ms: f64 },
}

/// One end of a link.
#[derive(Clone, Copy)]
pub(in crate::status) enum Process<'a> {
    Replica(ReplicaId),
    Catalog,
    /// The frontend at this address.
    Frontend(&'a str),
}

impl Finding<'_> {
    /// Whether a cluster with this finding is degraded. The other findings are informational.
    pub(super) fn degrades(&self) -> bool {
        !matches!(self, Self::CatalogLink(_) | Self::SlowDisk { .. } | Self::Far { .. })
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
