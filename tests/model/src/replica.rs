//! An order replica that may lead: the real [`Release`], [`Promises`] and [`ReplicaStatus`] over an abstract Raft.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use bazaar_order_raft::{
    catalog_sync::{
        announcer::Announcer,
        lease::{Release, read_may_be_served},
    },
    network::Promises,
    raft::status::ReplicaStatus,
};
use bazaar_protocol::{MonotonicTime, api::Role, config::LeaseConfig, internal::LeaseGrant};

use crate::{bounds::Bounds, log::FIRST_INDEX, state::START_MILLIS};

/// Converts [`MonotonicTime`] to the `Instant`s of [`ReplicaStatus`].
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// What a replica without a majority can still learn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Deposed {
    /// The newest entry whose commit it may still observe, from late acknowledgements.
    pub last_index: u64,
    /// A quorum acknowledged no message that was sent after this time.
    pub at: MonotonicTime,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Replica {
    /// The leader's side of the leases.
    pub release: Release,
    pub announcer: Announcer,
    /// The index of the last entry that it has announced in its term, over its link to the catalog.
    pub last_announced: u64,
    /// The catalog has crashed after an announcement, and this replica has not noticed that yet.
    pub has_dead_link: bool,
    /// Everything up to this index is applied, and known to be committed.
    pub applied: u64,
    /// The first entry of its own term, while it believes it is the leader.
    pub own_first: u64,
    /// Set if another replica was elected and this one does not know it.
    pub deposed: Option<Deposed>,
    /// A quorum confirmed its leadership to a read, which may still be waiting for its release.
    pub has_confirmed_reads: bool,
    /// Its Raft rejects earlier terms. The rest of the replica may still believe that it leads in one of them.
    pub raft_term: u64,
    pub promises: Promises,
    /// Until when a follower, and so a quorum of three, backs the leases of its term.
    pub backed_until: MonotonicTime,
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
        let mut replica = Self {
            release: Release::new(leases),
            announcer: Announcer::default(),
            last_announced: FIRST_INDEX,
            has_dead_link: false,
            applied: FIRST_INDEX,
            own_first: FIRST_INDEX,
            deposed: None,
            has_confirmed_reads: false,
            raft_term: 1,
            promises: Promises::new(leases, MonotonicTime::ZERO),
            backed_until: MonotonicTime::ZERO,
        };
        replica.promises.forget_past(MonotonicTime::from_millis(START_MILLIS));
        replica
    }

    /// It keeps its term, which is on disk.
    pub fn restart(&mut self, leases: LeaseConfig, now: MonotonicTime) {
        *self = Self { raft_term: self.raft_term, promises: Promises::new(leases, now), ..Self::following(leases) };
    }

    /// Like the peer server. Returns the remaining time of earlier leases, or `None` if Raft rejects the heartbeat.
    pub fn heartbeat(&mut self, term: u64, lease: Duration, now: MonotonicTime) -> Option<Duration> {
        self.promises.give(term, lease, now);
        self.raft_term = self.raft_term.max(term);
        (self.raft_term == term).then(|| self.promises.remaining_before(term, now))
    }

    /// Like `Follower::append` and `shorten_wait`. Returns whether the wait is shorter now.
    pub fn acknowledged(&mut self, lease: Duration, earlier_leases: Duration, now: MonotonicTime) -> bool {
        self.backed_until = self.backed_until.max(now.plus(lease));
        let remaining = earlier_leases.max(self.promises.remaining_before(self.raft_term, now));
        self.release.earlier_leases_end(self.raft_term, now.plus(remaining))
    }

    /// Removes what has no effect after `now`.
    pub fn forget_past(&mut self, now: MonotonicTime) {
        self.release.forget_past(now);
        self.promises.forget_past(now);
        if self.backed_until <= now {
            self.backed_until = MonotonicTime::ZERO;
        }
    }

    /// It wins the election of a term; its first entry is `own_first`.
    pub fn elected(&mut self, term: u64, own_first: u64, now: MonotonicTime) {
        self.release.lead(term, now);
        self.raft_term = term;
        self.backed_until = MonotonicTime::ZERO;
        self.own_first = own_first;
        self.deposed = None;
        self.has_confirmed_reads = false;
        self.forget_announcements();
    }

    /// Like the publish task, when its term or its link to the catalog ends.
    pub fn forget_announcements(&mut self) {
        self.announcer = Announcer::default();
        self.last_announced = FIRST_INDEX;
        self.has_dead_link = false;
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
        }
    }

    /// The send time of the newest message acknowledged by a quorum.
    fn quorum_ack(&self, now: MonotonicTime) -> MonotonicTime {
        self.deposed.map_or(now, |deposed| deposed.at)
    }

    /// Like `jobs::leases::grant`.
    pub fn grant(&mut self, bounds: &Bounds, now: MonotonicTime) -> Option<LeaseGrant> {
        if !bounds.has_promises {
            return self.release.grant(self.quorum_ack(now).plus(bounds.leases().ttl()), self.applied, now);
        }
        let is_newest_leader = self.promises.give_own(self.release.term()?, self.backed_until.since(now), now);
        if !is_newest_leader {
            return None;
        }
        self.release.grant(self.backed_until, self.applied, now)
    }

    /// Like `Gate::released`.
    pub fn released(&self, now: MonotonicTime) -> u64 {
        self.release.released(self.applied, now)
    }

    /// The highest index that a waiting order read may show now.
    pub fn readable(&self, now: MonotonicTime) -> u64 {
        let released = self.released(now);
        let may_be_read = |index: &u64| read_may_be_served(*index, released);
        if self.has_confirmed_reads { (0..=self.applied).rev().find(may_be_read).unwrap_or(0) } else { 0 }
    }
}

fn instant(moment: MonotonicTime) -> Instant {
    *ORIGIN + Duration::from_millis(1) + moment.since_origin()
}
