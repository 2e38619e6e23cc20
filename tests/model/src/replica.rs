//! An order replica that may lead: the real [`Release`] and [`ReplicaStatus`] over an abstract Raft.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use bazaar_domain::{MonotonicTime, api::Role, config::LeaseConfig};
use bazaar_order_raft::{
    catalog_sync::lease::{Granted, Release, read_may_be_answered},
    raft::status::ReplicaStatus,
};

use crate::log::FIRST_INDEX;

/// Converts [`MonotonicTime`] to the `Instant`s of [`ReplicaStatus`].
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// What a replica without a majority can still learn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Deposed {
    /// The newest entry whose commit it may still learn of, from late acknowledgements.
    pub last_index: u64,
    /// A quorum acknowledged no message that was sent after this time.
    pub at: MonotonicTime,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Replica {
    /// The leader's side of the leases.
    pub release: Release,
    /// Everything up to this index is applied, and known to be committed.
    pub applied: u64,
    /// The first entry of its own term, while it believes that it leads.
    pub own_first: u64,
    /// Set if another replica was elected and this one does not know it.
    pub deposed: Option<Deposed>,
    /// A quorum confirmed its leadership to a read, which may still be waiting for its release.
    pub has_confirmed_reads: bool,
}

impl Replica {
    /// A replica that has led for a long time.
    pub fn leading(leases: LeaseConfig) -> Self {
        let mut replica = Self::following(leases);
        replica.release.lead(1, MonotonicTime::ZERO);
        replica
    }

    /// A replica that never led, and has applied nothing recently.
    pub fn following(leases: LeaseConfig) -> Self {
        let release = Release::new(leases);
        Self { release, applied: FIRST_INDEX, own_first: FIRST_INDEX, deposed: None, has_confirmed_reads: false }
    }

    /// It wins the election of a term; its first entry is `own_first`.
    pub fn elected(&mut self, term: u64, own_first: u64, now: MonotonicTime) {
        self.release.lead(term, now);
        self.own_first = own_first;
        self.deposed = None;
        self.has_confirmed_reads = false;
    }

    pub fn believes_it_leads(&self) -> bool {
        self.release.term().is_some()
    }

    /// Whether it accepts trades and reads, and grants leases. This ignores the age of the quorum's acknowledgement:
    /// the rules must hold without that check.
    pub fn admits(&self, now: MonotonicTime) -> bool {
        self.believes_it_leads() && self.status(now).admit(u64::MAX, instant(now)).is_ok()
    }

    fn status(&self, now: MonotonicTime) -> ReplicaStatus {
        ReplicaStatus {
            role: Role::Leader,
            leader: None,
            term: self.release.term().unwrap_or(0),
            own_term_applied: self.applied >= self.own_first,
            quorum_ack: Some(instant(self.quorum_ack(now))),
            last_log_index: None,
            committed: None,
            applied: None,
            snapshot: None,
            voters: Vec::new(),
        }
    }

    /// When the newest message was sent that a quorum acknowledged.
    fn quorum_ack(&self, now: MonotonicTime) -> MonotonicTime {
        self.deposed.map_or(now, |deposed| deposed.at)
    }

    /// Like `Gate::grant`.
    pub fn grant(&mut self, now: MonotonicTime) -> Option<Granted> {
        self.release.grant(self.quorum_ack(now), self.applied, now)
    }

    /// Like `Gate::released`.
    pub fn released(&self, now: MonotonicTime) -> u64 {
        self.release.released(self.applied, now)
    }

    /// The highest index that a waiting order read may show now.
    pub fn readable(&self, now: MonotonicTime) -> u64 {
        let released = self.released(now);
        let may_be_read = |index: &u64| read_may_be_answered(*index, released);
        if self.has_confirmed_reads { (0..=self.applied).rev().find(may_be_read).unwrap_or(0) } else { 0 }
    }
}

fn instant(moment: MonotonicTime) -> Instant {
    *ORIGIN + Duration::from_millis(1) + moment.since_origin()
}
