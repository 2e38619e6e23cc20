//! The release gate: every response waits here until it is released (R5). The rules are in [`Release`].

use std::sync::Arc;

use bazaar_protocol::{MonotonicTime, config::LeaseConfig, internal::LeaseGrant};
use bazaar_server::Clock;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::{
    catalog_sync::lease::{Release, read_may_be_answered},
    state_machine::ReplicatedState,
};

/// This replica no longer leads in the term in which the request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this replica is no longer the leader")]
pub struct LeadershipLost;

#[derive(Debug)]
pub struct Gate {
    release: Mutex<Release>,
    state: Arc<ReplicatedState>,
    clock: Clock,
    /// The term in which this replica leads.
    term: watch::Sender<Option<u64>>,
    /// Sent with each term, and whenever more may be released.
    changed: watch::Sender<()>,
}

impl Gate {
    pub fn new(config: LeaseConfig, state: Arc<ReplicatedState>, clock: Clock) -> Self {
        let release = Mutex::new(Release::new(config));
        Self { release, state, clock, term: watch::Sender::default(), changed: watch::Sender::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Release> {
        self.release.lock()
    }

    /// This replica now leads in `term`, or does not lead.
    pub fn set_term(&self, term: Option<u64>) {
        let mut release = self.lock();
        match term {
            Some(term) => release.lead(term, self.clock.now()),
            None => release.follow(),
        }
        drop(release);
        self.term.send_replace(term);
        self.changed.send_replace(());
    }

    /// See [`Release::earlier_leases_end`].
    pub fn earlier_leases_end(&self, term: u64, end: MonotonicTime) {
        let is_sooner = self.lock().earlier_leases_end(term, end);
        if is_sooner {
            self.changed.send_replace(());
        }
    }

    /// Whether this replica leads in `term`, and all leases of earlier leaders have ended.
    pub fn has_outlasted_predecessors(&self, term: u64) -> bool {
        let release = self.lock();
        release.term() == Some(term) && !release.waits_for_predecessors(self.clock.now())
    }

    /// The term in which this replica leads.
    pub fn term(&self) -> Option<u64> {
        self.lock().term()
    }

    /// Notifies when [`Self::term`] changes.
    pub fn watch_term(&self) -> watch::Receiver<Option<u64>> {
        self.term.subscribe()
    }

    /// Notifies of a new term and of every release.
    pub fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Grants the catalog a lease (R1) if this replica still leads in `term`, the term of the quorum's response.
    ///
    /// The floor is read under the lock. So it is not below any index that was released before, because an index is
    /// applied before it is released.
    pub fn grant(&self, term: u64, backed_until: MonotonicTime, committed: u64) -> Option<LeaseGrant> {
        let mut release = self.lock();
        if release.term() != Some(term) {
            // A quorum in one term says nothing about who leads in another.
            return None;
        }
        let floor = committed.max(self.state.applied_index());
        release.grant(backed_until, floor, self.clock.now())
    }

    /// Records that the catalog has exposed everything up to `index`.
    pub fn exposed(&self, index: u64) {
        self.lock().exposed(index);
        self.changed.send_replace(());
    }

    /// The highest index that the catalog has reported as exposed.
    pub fn catalog_exposed(&self) -> u64 {
        self.lock().catalog_exposed()
    }

    /// The index up to which responses may be sent, now and later. It is at most the applied index, and so never above
    /// the floor of a later grant.
    pub fn released(&self) -> u64 {
        let release = self.lock();
        release.released(self.state.applied_index(), self.clock.now())
    }

    /// When [`Self::released`] may grow without an acknowledgement from the catalog.
    pub fn next_change(&self) -> Option<MonotonicTime> {
        self.lock().next_change(self.clock.now())
    }

    /// Converts a time of the gate's clock.
    pub fn instant(&self, time: MonotonicTime) -> tokio::time::Instant {
        self.clock.instant(time).into()
    }

    /// Waits until a read of `index` may be answered in the current term.
    ///
    /// # Errors
    /// If this replica does not lead, or stops leading while waiting.
    pub async fn pass(&self, index: u64) -> Result<(), LeadershipLost> {
        // Subscribe before the first check, or a release between the check and the wait would be missed.
        let mut changed = self.watch();
        let mut applied = self.state.watch_applied();
        let term = self.term().ok_or(LeadershipLost)?;
        loop {
            if self.term() != Some(term) {
                // A replica that no longer leads does not publish, so the release might never come.
                return Err(LeadershipLost);
            }
            if read_may_be_answered(index, self.released()) {
                return Ok(());
            }
            // Three things release an index: a report from the catalog, applying it here, and the end of a lease.
            let next = self.next_change().map(|time| self.instant(time));
            tokio::select! {
                _ = changed.changed() => {}
                _ = applied.changed() => {}
                () = sleep_until(next) => {}
            }
        }
    }
}

/// Sleeps until `instant`, or forever without one.
pub async fn sleep_until(instant: Option<tokio::time::Instant>) {
    match instant {
        Some(instant) => tokio::time::sleep_until(instant).await,
        None => std::future::pending().await,
    }
}
