//! What a replica learns about itself and the other voters, beyond what Raft tells it: whether they have the same
//! orders, and whether it keeps up with the leader. `node/auditor.rs` does the comparing.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::{Duration, Instant},
};

use bazaar_server::storage::disk::Room;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    raft::{data_dir::Part, fault::Fault, problems::Problems, types::RaftId},
    state_machine::{ReplicatedState, Summary, index_of, store::StateDb},
};

/// A replica that needs longer than this to store or apply an entry, or to answer, does not count as working. A busy
/// machine is late by far less, and an operator sees the problem within five seconds.
pub(crate) const STALL_MAX: Duration = Duration::from_millis(2_500);

/// What this replica knows about another voter.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerRecord {
    /// Since when it has been a voter, as far as this process has seen.
    pub(crate) known_since: Option<Instant>,
    /// The result of the last comparison with it.
    pub(crate) differs: bool,
    /// Its summary, until this replica has applied enough to compare it.
    pub(crate) uncompared: Option<Summary>,
}

/// Shared by the peer server, the auditor and the health check.
#[derive(Debug)]
pub struct Audit {
    pub(crate) state: Arc<ReplicatedState>,
    /// This replica is finding out whether it can leave for a repair. Meanwhile, others must not count on it.
    pub(crate) is_leaving: AtomicBool,
    /// Damage in log entries that Raft has not needed so far.
    pub(crate) old_log_damage: OnceLock<Fault>,
    /// Why the repair of [`Self::damage`] has not begun.
    pub(crate) repair_obstacle: Problems<()>,
    /// On the disk of the data directory.
    pub(crate) room: Mutex<Room>,
    peers: Mutex<BTreeMap<RaftId, PeerRecord>>,
    progress: Mutex<Lag>,
}

impl Audit {
    pub fn new(state: Arc<ReplicatedState>) -> Self {
        Self {
            state,
            is_leaving: false.into(),
            old_log_damage: OnceLock::new(),
            repair_obstacle: Problems::default(),
            room: Mutex::default(),
            peers: Mutex::default(),
            progress: Mutex::default(),
        }
    }

    /// Damage with which the replica can go on. That of the state comes first, because its repair costs no vote.
    pub(crate) fn damage(&self) -> Option<(Part, Fault)> {
        let of_state = self.state.old_damage().map(|fault| (Part::State, fault));
        of_state.or_else(|| Some((Part::Log, self.old_log_damage.get()?.clone())))
    }

    pub(crate) fn is_full(&self) -> bool {
        *self.room.lock() != Room::Enough
    }

    pub(crate) fn peers(&self) -> MutexGuard<'_, BTreeMap<RaftId, PeerRecord>> {
        self.peers.lock()
    }

    fn progress(&self) -> MutexGuard<'_, Lag> {
        let mut progress = self.progress.lock();
        progress.applied(self.state.applied_index());
        progress
    }

    /// Records the commit index in a message from the leader.
    pub(crate) fn heard_commit(&self, index: u64) {
        self.progress().heard(index, Instant::now());
    }

    /// Whether this follower has applied what the leader had committed at most [`STALL_MAX`] ago. Hearing from the leader
    /// is not enough: heartbeats can arrive while entries do not.
    pub(crate) fn keeps_up(&self) -> bool {
        self.progress().keeps_up(Instant::now())
    }
}

/// Measures how far a follower is behind, in time.
#[derive(Debug, Default)]
struct Lag {
    /// A commit index that is not applied yet, and when the leader reported it.
    awaited: Option<(u64, Instant)>,
    /// Everything that was committed at this time is applied.
    complete_at: Option<Instant>,
}

impl Lag {
    fn heard(&mut self, committed: u64, now: Instant) {
        // Keep the older index. Under load, a follower has never applied the newest one.
        self.awaited.get_or_insert((committed, now));
    }

    fn applied(&mut self, applied: u64) {
        if let Some((_, heard)) = self.awaited.take_if(|(index, _)| *index <= applied) {
            self.complete_at = Some(heard);
        }
    }

    fn keeps_up(&self, now: Instant) -> bool {
        self.complete_at.is_some_and(|at| now.saturating_duration_since(at) <= STALL_MAX)
    }
}

/// Whether another replica's state contradicts this one's; `None` if this one must apply more entries first. `db` has
/// at least what `own` describes. Blocks.
pub(crate) fn differs(own: &Summary, db: &StateDb, other: &Summary) -> Result<Option<bool>, Fault> {
    let own_id = own.position.last_applied;
    let other_id = other.position.last_applied;
    // Applied entries are committed, so they are all in one log, in which term and index grow together (the State
    // Machine Safety Property in figure 3 of the Raft paper).
    if own_id.cmp(&other_id) != own_id.map(|id| id.index).cmp(&other_id.map(|id| id.index)) {
        return Ok(Some(true));
    }
    // Only the replica that is ahead can compute the digest at the other's position.
    if own_id < other_id {
        return Ok(None);
    }
    // The other replica's orders must be exactly those that this one made from the same entries: the same, and no fewer.
    let has_same = db.digest_at(other.totals.orders)? == Some(other.totals.digest);
    let next = db.order(other.totals.orders.saturating_add(1))?;
    let lacks_next = next.is_some_and(|order| order.log_index <= index_of(other_id));
    Ok(Some(!has_same || lacks_next))
}

#[cfg(test)]
mod tests {
    use super::*;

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
    }
}
