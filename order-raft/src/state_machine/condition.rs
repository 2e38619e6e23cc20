//! This replica's local health: its free disk space, corruption in its old data, its plans to leave for a repair, and
//! whether it keeps up with the leader. Raft knows none of this.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

use bazaar_protocol::config::RaftTuning;
use bazaar_runtime::storage::disk::Room;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    raft::{
        data_dir::Part,
        fault::{Fault, KnownCorruption},
        problems::Problems,
    },
    state_machine::ReplicatedState,
};

/// A replica that takes longer than this to store or apply an entry, or to respond, does not count as healthy. Delays
/// on a busy machine are far shorter, and an operator sees the problem within five seconds.
pub(crate) const STALL_MAX: Duration = Duration::from_millis(2_500);

/// The condition of this replica. The node reports it in its health, and the peer server sends it to the other
/// replicas.
#[derive(Debug)]
pub struct Condition {
    pub(crate) state: Arc<ReplicatedState>,
    /// This replica is checking whether it can leave for a repair. Meanwhile, others must not count on it.
    pub(crate) is_leaving: AtomicBool,
    /// Corruption in log entries that Raft has not needed so far.
    old_log_corruption: Arc<KnownCorruption>,
    /// Why the repair of [`Self::corruption`] has not started.
    pub(crate) repair_obstacle: Problems<()>,
    /// Whether the data disk has enough free space.
    pub(crate) room: Mutex<Room>,
    /// Held while a snapshot is installed, until the event for it is recorded.
    pub(crate) installing: tokio::sync::Mutex<()>,
    progress: Mutex<Lag>,
}

impl Condition {
    pub fn new(state: Arc<ReplicatedState>) -> Self {
        Self {
            state,
            is_leaving: false.into(),
            old_log_corruption: Arc::default(),
            repair_obstacle: Problems::default(),
            room: Mutex::default(),
            installing: tokio::sync::Mutex::default(),
            progress: Mutex::default(),
        }
    }

    /// Returns known corruption that has not stopped the replica, with the part that it is in; `None` if there is none.
    /// If both parts are corrupt, returns the state's corruption, because the replica keeps its vote during that
    /// repair.
    pub(crate) fn corruption(&self) -> Option<(Part, Fault)> {
        [Part::State, Part::Log].into_iter().find_map(|part| Some((part, self.corruption_in(part).get()?)))
    }

    /// Like [`Self::corruption`], without a failed read that may still pass.
    pub(crate) fn due_repair(&self, tuning: &RaftTuning) -> Option<(Part, Fault)> {
        [Part::State, Part::Log].into_iter().find_map(|part| {
            let known = self.corruption_in(part);
            let fault = known.get()?;
            known.repair_due_in(tuning, Instant::now())?.is_zero().then_some((part, fault))
        })
    }

    /// Whether the [`Self::corruption`] is only a failed read.
    pub(crate) fn is_unreadable(&self) -> bool {
        self.corruption().is_some_and(|(_, fault)| fault.is_unreadable())
    }

    /// Where the known corruption of one part is kept.
    pub(crate) fn corruption_in(&self, part: Part) -> Arc<KnownCorruption> {
        match part {
            Part::Log => Arc::clone(&self.old_log_corruption),
            Part::State => self.state.known_corruption(),
        }
    }

    /// Whether this replica cannot read some of its old data.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.corruption().is_some()
    }

    /// Whether the data disk is low on space.
    pub(crate) fn is_full(&self) -> bool {
        *self.room.lock() != Room::Enough
    }

    /// Locks this follower's lag tracker and updates it with the current applied index.
    fn progress(&self) -> MutexGuard<'_, Lag> {
        let mut progress = self.progress.lock();
        progress.applied(self.state.applied_index());
        progress
    }

    /// Records the commit index in a message from the leader.
    pub(crate) fn record_leader_commit(&self, index: u64) {
        self.progress().heard(index, Instant::now());
    }

    /// Whether this follower has applied what the leader had committed at most [`STALL_MAX`] ago. Hearing from the
    /// leader is not enough: heartbeats can arrive while entries do not.
    pub(crate) fn keeps_up(&self) -> bool {
        self.progress().keeps_up(Instant::now())
    }

    /// Whether the leader has reported a commit index that this follower has not applied yet.
    pub(crate) fn lacks_committed_entries(&self) -> bool {
        self.progress().awaited.is_some()
    }
}

/// Measures a follower's replication lag as a duration.
#[derive(Debug, Default)]
struct Lag {
    /// A commit index that is not applied yet, and when the leader reported it.
    awaited: Option<(u64, Instant)>,
    /// Everything that was committed at this time is applied.
    complete_at: Option<Instant>,
}

impl Lag {
    /// Records that the leader reported the commit index `committed` at the time `now`.
    fn heard(&mut self, committed: u64, now: Instant) {
        // If an earlier commit index is still pending, keep that one. Under load, a follower has never applied the
        // newest index, so waiting for the newest would never end.
        self.awaited.get_or_insert((committed, now));
    }

    /// Records that the log is applied up to the index `applied`. If that reaches the pending commit index, the
    /// follower has everything that was committed when the leader reported that index.
    fn applied(&mut self, applied: u64) {
        if let Some((_, heard)) = self.awaited.take_if(|(index, _)| *index <= applied) {
            self.complete_at = Some(heard);
        }
    }

    /// Whether the follower has applied everything that was committed at some time within `STALL_MAX` before `now`.
    fn keeps_up(&self, now: Instant) -> bool {
        self.complete_at.is_some_and(|at| now.saturating_duration_since(at) <= STALL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use bazaar_shop::Command;

    use super::*;
    use crate::state_machine::tests::{apply, listing, open_for_tasks};

    #[test]
    fn a_follower_keeps_up_while_it_applies_and_not_while_it_only_hears_heartbeats() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut progress = Lag::default();
        let mut step = |second, committed, applied| {
            progress.applied(applied);
            progress.heard(committed, at(second));
            progress.keeps_up(at(second))
        };
        assert!(!step(0, 10, 0), "it has not caught up since its start");
        for second in 1..10 {
            assert!(step(second, 10 * second + 10, 10 * second), "always one message behind");
        }
        assert!(step(10, 100, 99) && !step(11, 100, 99) && !step(20, 100, 99), "a single entry is stuck");
        step(21, 100, 100);
        assert!(step(22, 100, 100));
        assert!(progress.keeps_up(at(21) + STALL_MAX));
    }

    #[test]
    fn a_follower_lacks_a_committed_entry_until_it_has_applied_it() {
        let condition = Condition::new(open_for_tasks().1);
        assert!(!condition.lacks_committed_entries());
        condition.record_leader_commit(1);
        assert!(condition.lacks_committed_entries() && !condition.keeps_up());
        apply(&condition.state, 1, &Command::new(vec![listing("A", 1)]));
        assert!(!condition.lacks_committed_entries());
    }

    #[test]
    fn a_corrupt_state_comes_before_a_corrupt_log_and_a_failed_read_is_not_repaired_at_once() {
        let condition = Condition::new(open_for_tasks().1);
        let flags = || [condition.is_corrupt(), condition.is_unreadable(), condition.is_full()];
        let faults = || [condition.corruption(), condition.due_repair(&RaftTuning::default())];
        assert_eq!((flags(), faults()), ([false; 3], [None, None]));
        let [wrong, unreadable] = [Fault::corrupt("a bit"), Fault::unreadable("1.sst".as_ref(), "EIO")];
        condition.corruption_in(Part::Log).note(wrong.clone());
        let of_log = Some((Part::Log, wrong));
        assert_eq!((flags(), faults()), ([true, false, false], [of_log.clone(), of_log.clone()]));
        condition.corruption_in(Part::State).note(unreadable.clone());
        *condition.room.lock() = Room::Reserve;
        assert_eq!((flags(), faults()), ([true; 3], [Some((Part::State, unreadable)), of_log]));
    }
}
