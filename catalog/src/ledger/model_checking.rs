//! Support for the model checker: equivalent states of a [`Ledger`] have equal hashes, so it visits them once.

use std::hash::{Hash, Hasher};

use bazaar_domain::MonotonicTime;

use super::Ledger;

impl Ledger {
    /// Removes what has no effect after `now`.
    pub fn forget_past(&mut self, now: MonotonicTime) {
        self.grants.forget_past(now);
        self.forget_lapsed(now);
        if self.silent_until <= now {
            self.silent_until = MonotonicTime::ZERO;
        }
    }

    /// When the pending change began.
    pub fn pending_since(&self) -> Option<MonotonicTime> {
        self.pending.as_ref().map(|pending| pending.started)
    }

    /// The number of the pending change, and the frontends that it waits for.
    pub fn pending(&self) -> Option<(u64, Vec<u128>)> {
        self.pending.as_ref().map(|pending| (pending.number, pending.waiting.keys().copied().collect()))
    }
}

/// Leaves out the settings and the cluster, which do not change.
impl Hash for Ledger {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.incarnation, self.applied, self.exposed, self.batches, self.silent_until).hash(state);
        self.stocks.hash(state);
        self.grants.hash(state);
        self.frontends.hash(state);
        self.pending.is_some().hash(state);
        if let Some(pending) = &self.pending {
            (pending.number, pending.started).hash(state);
            pending.waiting.hash(state);
            pending.update.hash(state);
        }
    }
}
