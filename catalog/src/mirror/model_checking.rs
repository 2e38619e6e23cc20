//! Support for the model checker: equivalent states of a [`Mirror`] have equal hashes, so it visits them once.

use std::hash::{Hash, Hasher};

use bazaar_protocol::MonotonicTime;

use super::Mirror;

impl Mirror {
    /// Removes expired leases and zeroes past times, so that states which behave identically from `now` on are equal.
    pub fn forget_past(&mut self, now: MonotonicTime) {
        self.grants.forget_past(now);
        self.caches.forget_past(now);
        if self.silent_until <= now {
            self.silent_until = MonotonicTime::ZERO;
        }
    }

    /// Whether a change has been stored, but is not visible to lookups yet.
    pub fn has_pending_change(&self) -> bool {
        self.pending.is_some()
    }
}

/// Hashes the state for the model checker. The settings never change and the checksum is derived from the stocks, so
/// both are omitted.
impl Hash for Mirror {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.applied, self.exposed, self.silent_until).hash(state);
        (&self.stocks, &self.pending, &self.announcements, &self.grants, &self.caches).hash(state);
    }
}
