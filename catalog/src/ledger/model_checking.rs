//! Support for the model checker: equivalent states of a [`Ledger`] have equal hashes, so it visits them once.

use std::hash::{Hash, Hasher};

use bazaar_protocol::MonotonicTime;

use super::Ledger;

impl Ledger {
    /// Removes what has no effect after `now`.
    pub fn forget_past(&mut self, now: MonotonicTime) {
        self.grants.forget_past(now);
        self.caches.forget_past(now);
        if self.silent_until <= now {
            self.silent_until = MonotonicTime::ZERO;
        }
    }

    pub fn has_pending_change(&self) -> bool {
        self.pending.is_some()
    }
}

/// Leaves out the settings, which do not change.
impl Hash for Ledger {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.applied, self.exposed, self.silent_until).hash(state);
        (&self.stocks, &self.pending, &self.grants, &self.caches).hash(state);
    }
}
