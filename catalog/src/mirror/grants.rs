//! The leases that leaders have granted to the catalog.
//!
//! Each lease carries a log index, its *floor*. The catalog may use the lease only after it has exposed that index
//! (lease rule R2). The newest lease is therefore not always usable, and the catalog keeps several.

use std::time::Duration;

use bazaar_protocol::MonotonicTime;

/// The maximum number of leases retained. Beyond it, the oldest is dropped. That is safe: at worst, the catalog stops
/// serving lookups earlier.
const GRANTS_MAX: usize = 64;

/// One lease from a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Grant {
    /// The catalog may use the lease only after it has exposed this log index.
    floor: u64,
    end: MonotonicTime,
}

/// The valid leases, oldest first.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Grants(Vec<Grant>);

impl Grants {
    /// Adds a lease and removes expired or superseded ones. The lease lasts until `end`, and may be used once lookups
    /// see the log index `floor`.
    pub(super) fn add(&mut self, floor: u64, end: MonotonicTime, now: MonotonicTime) {
        // One lease supersedes another only if it is usable as early and lasts as long. Under load, the floor of the
        // newest lease is often not exposed yet, and lookups would fail after each renewal without the older ones.
        if end <= now || self.0.iter().any(|grant| grant.floor <= floor && grant.end >= end) {
            return;
        }
        self.0.retain(|grant| grant.end > now && !(floor <= grant.floor && end >= grant.end));
        if self.0.len() == GRANTS_MAX {
            self.0.remove(0);
        }
        self.0.push(Grant { floor, end });
    }

    /// The remaining time of the longest lease whose floor is at most `exposed`; `None` if there is no such lease.
    pub(super) fn longest(&self, exposed: u64, now: MonotonicTime) -> Option<Duration> {
        // The leader may have acknowledged trades up to a lease's floor without waiting for the catalog. Lookups would
        // miss those trades until the floor is exposed, so a lease with a higher floor is skipped.
        let usable = self.0.iter().filter(|grant| grant.floor <= exposed && grant.end > now);
        usable.map(|grant| grant.end.since(now)).max()
    }

    /// Removes expired leases and sorts the others, so that equivalent states are equal.
    pub(super) fn forget_past(&mut self, now: MonotonicTime) {
        self.0.retain(|grant| grant.end > now);
        self.0.sort_unstable();
    }

    /// Whether any lease is still valid, even one whose floor the catalog has not exposed.
    pub(super) fn any(&self, now: MonotonicTime) -> bool {
        self.0.iter().any(|grant| grant.end > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_grants_is_bounded_and_the_newest_are_kept() {
        let mut grants = Grants::default();
        for step in 1..1_000 {
            grants.add(step, MonotonicTime::from_millis(10_000 + step), MonotonicTime::ZERO);
        }
        assert!(grants.0.iter().map(|grant| grant.floor).eq(1_000 - GRANTS_MAX as u64..1_000));
        assert_eq!(grants.longest(999, MonotonicTime::ZERO), Some(Duration::from_millis(10_999)));
    }

    #[test]
    fn a_grant_is_dropped_if_another_one_covers_it() {
        let mut grants = Grants::default();
        grants.add(5, MonotonicTime::from_millis(100), MonotonicTime::ZERO);
        grants.add(6, MonotonicTime::from_millis(90), MonotonicTime::ZERO);
        assert_eq!(grants.0.len(), 1);
        grants.add(5, MonotonicTime::from_millis(200), MonotonicTime::ZERO);
        assert_eq!(grants.0, [Grant { floor: 5, end: MonotonicTime::from_millis(200) }]);
    }
}
