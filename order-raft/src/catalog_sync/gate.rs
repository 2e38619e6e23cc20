//! The release gate. Every response waits here until the log entries that it shows are *released*, which means that no
//! cache can return an older quantity (lease rule R5). [`Release`] decides when that is.

use std::sync::Arc;

use bazaar_protocol::{MonotonicTime, config::LeaseConfig, internal::LeaseGrant};
use bazaar_runtime::Clock;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::{
    catalog_sync::lease::{Release, read_may_be_served},
    state_machine::ReplicatedState,
};

/// This replica no longer leads in the term in which the request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this replica is no longer the leader")]
pub struct LeadershipLost;

/// Shares the leader's [`Release`] between tasks, supplies it with the time and the applied index, and wakes the
/// responses that wait for a release.
#[derive(Debug)]
pub struct Gate {
    release: Mutex<Release>,
    state: Arc<ReplicatedState>,
    clock: Clock,
    /// The term in which this replica leads; `None` if it is not the leader.
    term: watch::Sender<Option<u64>>,
    /// Wakes waiting tasks when the term changes, and whenever more entries may have been released.
    changed: watch::Sender<()>,
}

impl Gate {
    /// Creates the gate of a replica that is not the leader yet.
    pub fn new(config: LeaseConfig, state: Arc<ReplicatedState>, clock: Clock) -> Self {
        let release = Mutex::new(Release::new(config));
        Self { release, state, clock, term: watch::Sender::default(), changed: watch::Sender::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Release> {
        self.release.lock()
    }

    /// Records that this replica now leads in `term`, or with `None` that it is not the leader.
    pub fn set_term(&self, term: Option<u64>) {
        let mut release = self.lock();
        match term {
            Some(term) => release.lead(term, self.clock.now()),
            None => release.follow(),
        }
        drop(release);
        self.term.send_replace(term);
        // Wake the responses that wait at the gate, so that they notice the new term.
        self.changed.send_replace(());
    }

    /// Records that all leases of the leaders before `term` expire by `end`, which may release entries sooner. See
    /// [`Release::earlier_leases_end`].
    pub fn earlier_leases_end(&self, term: u64, end: MonotonicTime) {
        let is_sooner = self.lock().earlier_leases_end(term, end);
        if is_sooner {
            self.changed.send_replace(());
        }
    }

    /// Whether this replica leads in `term`, and all earlier leaders' leases have expired.
    pub fn has_outlasted_predecessors(&self, term: u64) -> bool {
        let release = self.lock();
        release.term() == Some(term) && !release.waits_for_predecessors(self.clock.now())
    }

    /// The term in which this replica leads; `None` if it is not the leader.
    pub fn term(&self) -> Option<u64> {
        self.lock().term()
    }

    /// Notifies when [`Self::term`] changes.
    pub fn watch_term(&self) -> watch::Receiver<Option<u64>> {
        self.term.subscribe()
    }

    /// Notifies when the term changes or an update may release entries. It does not notify when a lease expires; use
    /// [`Self::next_change`] for that.
    pub fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// How many tasks watch this gate. A response counts while it waits in [`Self::pass`].
    #[cfg(test)]
    pub(crate) fn watchers(&self) -> usize {
        self.changed.receiver_count()
    }

    /// Grants the catalog a lease until `backed_until`. A quorum must have acknowledged this leader for that time, in
    /// `term` (lease rule R1). Returns `None` if this replica no longer leads in `term`, or the time has passed.
    ///
    /// The lease's floor is the log index that the catalog must reach before it uses the lease. It is the higher of the
    /// commit index `committed` and the applied index. The applied index is read under the lock, so the floor is never
    /// below an index that has been released.
    pub fn grant(&self, term: u64, backed_until: MonotonicTime, committed: u64) -> Option<LeaseGrant> {
        let mut release = self.lock();
        if release.term() != Some(term) {
            // The quorum acknowledged this replica for `term` only, which cannot back a lease in another term.
            return None;
        }
        let floor = committed.max(self.state.applied_index());
        release.grant(backed_until, floor, self.clock.now())
    }

    /// Records the catalog's report that it has exposed all entries up to `index`: no cache has older values any more.
    pub fn exposed(&self, index: u64) {
        self.lock().exposed(index);
        self.changed.send_replace(());
    }

    /// Releases the entries up to `index` before they are exposed. See [`Release::covered`].
    pub fn covered(&self, index: u64) {
        let is_news = self.lock().covered(index);
        if is_news {
            self.changed.send_replace(());
        }
    }

    /// The highest index that the catalog has reported as exposed.
    pub fn catalog_exposed(&self) -> u64 {
        self.lock().catalog_exposed()
    }

    /// The highest log index whose responses may be sent. It is at most the applied index. A later lease requires the
    /// catalog to reach at least that index, so a release is never revoked.
    pub fn released(&self) -> u64 {
        let release = self.lock();
        release.released(self.state.applied_index(), self.clock.now())
    }

    /// The next time a lease expires, so that [`Self::released`] may grow without a reply from the catalog.
    pub fn next_change(&self) -> Option<MonotonicTime> {
        self.lock().next_change(self.clock.now())
    }

    /// Converts a time on the gate's clock into an instant for tokio's timers.
    pub fn instant(&self, time: MonotonicTime) -> tokio::time::Instant {
        self.clock.instant(time).into()
    }

    /// Waits until `index` is released, so that a read that shows the entries up to `index` may be served.
    ///
    /// # Errors
    /// If this replica is not the leader, or stops leading while waiting.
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
            if read_may_be_served(index, self.released()) {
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::state_machine::tests::{list_many, open_for_tasks};

    const HOUR: Duration = Duration::from_secs(3_600);
    const APPLIED: u64 = 3;

    /// The gate of a new leader in term 5.
    fn gate() -> Gate {
        let (_, state) = open_for_tasks();
        list_many(&state, APPLIED as usize, 1);
        let gate = Gate::new(LeaseConfig { ttl_ms: 3_600_000, ..LeaseConfig::default() }, state, Clock::start());
        gate.set_term(Some(5));
        gate
    }

    #[test]
    fn a_lease_needs_the_current_term_and_has_a_floor_that_is_not_below_anything_applied() {
        let gate = gate();
        let floor = |term, committed| gate.grant(term, MonotonicTime::ZERO.plus(HOUR), committed).map(|it| it.floor);
        assert_eq!([floor(4, 1), floor(6, 1), floor(5, 1), floor(5, 7)], [None, None, Some(APPLIED), Some(7)]);
    }

    #[test]
    fn waiting_responses_are_woken_by_each_release_and_by_the_end_of_the_term() {
        let gate = gate();
        let after = |change: fn(&Gate)| {
            let changed = gate.watch();
            change(&gate);
            (changed.has_changed().unwrap(), gate.released())
        };
        assert_eq!(after(|gate| gate.exposed(1)), (true, 1));
        assert_eq!(after(|gate| gate.covered(2)), (true, 2));
        assert_eq!(after(|gate| gate.covered(2)), (false, 2));
        assert_eq!(after(|gate| gate.earlier_leases_end(4, MonotonicTime::ZERO)), (false, 2));
        assert!(!gate.has_outlasted_predecessors(5));
        assert_eq!(after(|gate| gate.earlier_leases_end(5, MonotonicTime::ZERO)), (true, APPLIED));
        assert_eq!([4, 5, 6].map(|term| gate.has_outlasted_predecessors(term)), [false, true, false]);
        assert_eq!(after(|gate| gate.set_term(None)), (true, 2));
    }

    #[test]
    fn the_wait_for_earlier_leases_starts_with_the_term_and_ends_at_the_reported_time() {
        let gate = gate();
        let wait = HOUR * 11 / 10;
        let before = gate.clock.now();
        gate.set_term(Some(6));
        let end = gate.next_change().unwrap();
        assert!((before.plus(wait)..=gate.clock.now().plus(wait)).contains(&end), "{end:?}");
        gate.exposed(2);
        assert_eq!((gate.catalog_exposed(), gate.released()), (2, 2));
        gate.earlier_leases_end(6, gate.clock.now());
        assert_eq!((gate.catalog_exposed(), gate.released(), gate.next_change()), (2, APPLIED, None));
    }
}
