//! Decides from the replicas' reports who leads, who votes, and whether a quorum is left.

use std::collections::BTreeSet;

use super::{Absence, ReplicaReport, is_voter};
use crate::{
    ClusterId, ReplicaId,
    api::{Health, Role},
};

/// The reports of all replicas, reconciled. Every command and the dashboard ask this value instead of a single report,
/// because a deposed leader, a removed replica and one with the data of another cluster each report a stale view.
#[derive(Debug, Clone, PartialEq)]
pub struct Overview {
    reports: Vec<ReplicaReport>,
    cluster_id: Option<ClusterId>,
    voters: BTreeSet<ReplicaId>,
}

impl Overview {
    /// Takes one report for each replica that was asked, whether or not it responded.
    pub fn new(reports: Vec<ReplicaReport>) -> Self {
        let mut this = Self { reports, cluster_id: None, voters: BTreeSet::new() };
        let clusters = || this.healths().filter_map(|health| health.cluster_id.as_ref());
        let members = |cluster| clusters().filter(|other| *other == cluster).count();
        // A tie goes to the later restore, because the frontends and the catalog never move back.
        this.cluster_id = clusters().max_by_key(|&cluster| (members(cluster), cluster.restored_at_ms())).cloned();
        let informed = this.healths().filter(|health| !this.is_foreign(health) && !health.voters.is_empty());
        this.voters = match informed.max_by_key(|health| (health.committed, health.term)) {
            Some(newest) => newest.voters.iter().map(|voter| voter.id).collect(),
            None => this.reports.iter().map(|report| report.id).collect(),
        };
        this
    }

    /// All reports, in the order in which they were given.
    pub fn reports(&self) -> &[ReplicaReport] {
        &self.reports
    }

    /// The health of each replica that responded.
    pub fn healths(&self) -> impl Iterator<Item = &Health> {
        self.reports.iter().filter_map(|report| report.health.as_ref().ok())
    }

    /// The health of replica `id`, if it responded.
    pub fn health(&self, id: ReplicaId) -> Option<&Health> {
        self.healths().find(|health| health.id == id)
    }

    /// Why replica `id` did not respond. `None` if it did, or if it was not asked.
    pub fn absence(&self, id: ReplicaId) -> Option<&Absence> {
        self.reports.iter().find(|report| report.id == id)?.health.as_ref().err()
    }

    /// The cluster to which most responding replicas belong, or `None` if none of them has one.
    pub fn cluster_id(&self) -> Option<&ClusterId> {
        self.cluster_id.as_ref()
    }

    /// The voting members, according to the replica with the highest commit index. If no replica knows them, these are
    /// all replicas that were asked.
    pub fn voters(&self) -> &BTreeSet<ReplicaId> {
        &self.voters
    }

    /// The number of voters that form a majority.
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Whether a replica has the data of another cluster than most replicas.
    pub fn is_foreign(&self, health: &Health) -> bool {
        health.cluster_id.is_some() && health.cluster_id != self.cluster_id
    }

    /// Whether a process of this `cluster` cannot work with the leader, and will not move to its cluster by itself.
    pub fn disowns(&self, cluster: Option<&ClusterId>) -> bool {
        let both = cluster.zip(self.ready_leader().and(self.cluster_id()));
        both.is_some_and(|(other, own)| other != own && !own.is_restored_after(other))
    }

    /// Whether a replica was removed from the cluster but does not know it yet.
    pub fn is_removed(&self, health: &Health) -> bool {
        is_voter(health) && !self.voters.contains(&health.id)
    }

    /// Whether replica `id` may be able to vote and store entries now. One that is merely silent counts, because it may
    /// be slow, or hidden only from the caller.
    pub fn may_vote(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id)
            && !matches!(self.absence(id), Some(Absence::Down(_) | Absence::Paused))
            && self.health(id).is_none_or(|health| is_voter(health) && !health.isolated && !self.is_foreign(health))
    }

    /// The number of replicas that [may vote](Self::may_vote).
    pub fn votes(&self) -> usize {
        self.voters.iter().filter(|id| self.may_vote(**id)).count()
    }

    /// Whether the cluster is known to have too few working voters, so that waiting for a leader is pointless.
    pub fn lacks_quorum(&self) -> bool {
        self.votes() < self.quorum()
    }

    /// The leader with the highest term, even if it accepts no trades. Several replicas can claim leadership, because a
    /// partitioned leader does not learn of its successor (Raft paper, section 5.1).
    pub fn leader(&self) -> Option<&Health> {
        let members = || self.healths().filter(|health| !self.is_foreign(health) && !self.is_removed(health));
        let newest = members().filter(|health| health.role == Role::Leader).max_by_key(|health| health.term);
        // The successor may be down too. A replica with a higher term still shows that this leader was deposed.
        newest.filter(|leader| leader.accepts_trades() || members().all(|other| other.term <= leader.term))
    }

    /// Whether all replicas run a release that supports a newer version than the cluster has.
    pub fn awaits_finalizing(&self) -> bool {
        self.leader().is_some_and(|leader| self.healths().all(|it| it.binary_version > leader.cluster_version))
    }

    /// The [leader](Self::leader), if it accepts trades.
    pub fn ready_leader(&self) -> Option<&Health> {
        self.leader().filter(|leader| leader.accepts_trades())
    }
}
