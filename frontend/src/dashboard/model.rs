//! The state of the cluster at one update of the dashboard.

use std::collections::BTreeSet;

use bazaar_protocol::{
    ReplicaId,
    api::{Health, Role},
    status::{
        events::RaftEvent,
        failover::UnixMs,
        health::{Absence, CatalogProblem, ClusterHealth},
        incidents::Incident,
        raft_view::RaftView,
    },
};

use super::traffic::Traffic;

/// Everything that the dashboard knows about the cluster at one update.
#[derive(Debug, Clone)]
pub(crate) struct View {
    /// Milliseconds since the Unix epoch.
    pub(crate) at_unix_ms: f64,
    /// The cluster's state, as `bazaar status` reports it.
    pub(crate) condition: ClusterHealth,
    /// The warnings of `bazaar status`, as far as the page may show them.
    pub(crate) warnings: BTreeSet<String>,
    /// The members, and all other replicas that respond. Sorted by ID.
    pub(crate) replicas: Vec<ReplicaState>,
    /// The replica that accepts trades.
    pub(crate) leader: Option<ReplicaId>,
    /// Why the catalog is not ready, or `None` if it is.
    pub(crate) catalog_problem: Option<CatalogProblem>,
    /// Whether this frontend knows a leader for trades.
    pub(crate) knows_leader: bool,
    /// The replica to which this frontend sends trades.
    pub(crate) route: Option<ReplicaId>,
    /// Newest first.
    pub(crate) incidents: Vec<ObservedIncident>,
    /// How many further entries the history has.
    pub(crate) incidents_left_out: usize,
    pub(crate) traffic: Traffic,
}

impl View {
    /// The leader that accepts trades.
    pub(crate) fn leader(&self) -> Option<&ReplicaState> {
        self.replicas.iter().find(|replica| Some(replica.id) == self.leader)
    }
}

/// What the dashboard knows about one replica.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaState {
    pub(crate) id: ReplicaId,
    /// The replica's health, or why it did not respond.
    pub(crate) health: Result<Health, Absence>,
    /// The last Raft state that the replica has reported.
    pub(crate) raft: Option<RaftView>,
    /// The newest events that it had recorded by then, oldest first.
    pub(crate) events: Vec<RaftEvent>,
    /// Whether `raft` is from this update.
    pub(crate) is_current: bool,
    /// Whether the replica is a voter, or a learner of the leader.
    pub(crate) is_member: bool,
}

impl ReplicaState {
    pub(crate) fn is_reachable(&self) -> bool {
        self.health.is_ok()
    }

    /// Whether `bazaar cluster isolate` has cut it off from the others.
    pub(crate) fn is_isolated(&self) -> bool {
        self.health.as_ref().is_ok_and(|health| health.isolated)
    }

    /// Whether the replica reports that it has no data, because it is new or was wiped.
    pub(crate) fn is_empty(&self) -> bool {
        self.health.as_ref().is_ok_and(Health::has_no_data)
    }

    /// Whether the replica was removed from the cluster. It may not know that itself.
    pub(crate) fn is_removed(&self) -> bool {
        !self.is_member && !self.is_empty()
    }

    /// The Raft state, unless it is from an earlier update.
    pub(crate) fn current(&self) -> Option<&RaftView> {
        self.raft.as_ref().filter(|_| self.is_current)
    }

    /// Whether this replica claims leadership but cannot commit.
    pub(crate) fn has_lost_majority(&self) -> bool {
        self.current().is_some_and(|raft| raft.role == Role::Leader && raft.problem.is_some())
    }
}

/// An outage as this frontend observed it. The fields correspond to those of the gateway's `Outage`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct ObservedOutage {
    pub(crate) lost: ReplicaId,
    pub(crate) successor: Option<ReplicaId>,
    pub(crate) last_contact: UnixMs,
    pub(crate) noticed: UnixMs,
    pub(crate) found: Option<UnixMs>,
    /// Start and end of the time in which trades waited and none got a response.
    pub(crate) gap: Option<(UnixMs, UnixMs)>,
}

/// An incident, and what it meant for the trades of this frontend.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ObservedIncident {
    /// Its failover also has the steps of this frontend.
    pub(crate) incident: Incident,
    /// `None` if this frontend was not running or did not use the old leader.
    pub(crate) outage: Option<ObservedOutage>,
}
