//! Until when leases can rest on what this replica has acknowledged (rule R4 in `docs/internals/leases.md`). Without I/O.
//!
//! A leader grants a lease only as far as a quorum has promised (R1), and any two quorums overlap. So a new leader that
//! asks a quorum learns when the leases of all earlier leaders end. It need not wait for a whole TTL after its election,
//! and so the time that it took to notice the failure is not spent a second time. `tests/model` checks this.

use std::time::Duration;

use bazaar_protocol::{MonotonicTime, config::LeaseConfig};

/// All times include the margin for clock drift.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Promises {
    config: LeaseConfig,
    /// The highest term seen.
    term: u64,
    /// When the promises to its leader end.
    current_end: MonotonicTime,
    /// When those to all earlier leaders end.
    earlier_end: MonotonicTime,
}

impl Promises {
    /// The process before this one may have promised a whole TTL to any leader, until `started`.
    pub fn new(config: LeaseConfig, started: MonotonicTime) -> Self {
        let earlier_end = started.plus(config.granted(config.ttl()));
        Self { config, term: 0, current_end: MonotonicTime::ZERO, earlier_end }
    }

    /// Records that a lease of `term` may rest on this replica for `lease` from now. A follower calls this before Raft
    /// sees the append, so that no acknowledgement is ever unrecorded.
    pub fn give(&mut self, term: u64, lease: Duration, now: MonotonicTime) {
        self.enter(term);
        let end = if term == self.term { &mut self.current_end } else { &mut self.earlier_end };
        *end = now.plus(self.config.granted(lease)).max(*end);
    }

    /// The same for the leader, which counts itself for its quorum. Returns false if it must not grant the lease, because
    /// a successor may have been told already when its leases end.
    #[must_use]
    pub fn give_own(&mut self, term: u64, lease: Duration, now: MonotonicTime) -> bool {
        let is_newest = term >= self.term;
        if is_newest {
            self.give(term, lease, now);
        }
        is_newest
    }

    /// For how long leases from before `term` can still rest on this replica. This is final only once its Raft has
    /// accepted `term`, and so rejects earlier leaders.
    pub fn remaining_before(&mut self, term: u64, now: MonotonicTime) -> Duration {
        self.enter(term);
        self.earlier_end.since(now)
    }

    fn enter(&mut self, term: u64) {
        if term > self.term {
            self.earlier_end = self.earlier_end.max(self.current_end);
            self.current_end = MonotonicTime::ZERO;
            self.term = term;
        }
    }

    /// Removes what has no effect after `now`. Then equivalent states are equal, and the model checker visits them once.
    pub fn forget_past(&mut self, now: MonotonicTime) {
        for end in [&mut self.current_end, &mut self.earlier_end] {
            if *end <= now {
                *end = MonotonicTime::ZERO;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> MonotonicTime {
        MonotonicTime::from_millis(millis)
    }

    fn remaining_ms(promises: &mut Promises, term: u64, now: u64) -> u128 {
        promises.remaining_before(term, at(now)).as_millis()
    }

    #[test]
    fn a_restarted_replica_assumes_the_longest_promise() {
        let mut promises = Promises::new(LeaseConfig::default(), at(500));
        assert_eq!(remaining_ms(&mut promises, 7, 600), 1_000);
        assert_eq!(remaining_ms(&mut promises, 7, 1_600), 0);
    }

    #[test]
    fn a_leader_learns_of_all_promises_but_those_to_itself() {
        let mut promises = Promises::new(LeaseConfig::default(), at(0));
        promises.give(1, Duration::from_secs(1), at(2_000));
        promises.give(1, Duration::from_millis(100), at(2_100));
        promises.give(2, Duration::from_secs(1), at(2_300));
        assert_eq!(remaining_ms(&mut promises, 2, 2_300), 800);
        // Raft may see this append before the one of term 2.
        promises.give(1, Duration::from_secs(1), at(2_310));
        assert_eq!(remaining_ms(&mut promises, 2, 2_310), 1_100);
        promises.give(2, Duration::from_secs(1), at(2_900));
        assert_eq!(remaining_ms(&mut promises, 3, 3_000), 1_000);
    }

    #[test]
    fn a_leader_grants_nothing_once_it_has_answered_a_successor() {
        let mut promises = Promises::new(LeaseConfig::default(), at(0));
        assert!(promises.give_own(1, Duration::from_secs(1), at(2_000)));
        assert_eq!(remaining_ms(&mut promises, 2, 2_100), 1_000);
        assert!(!promises.give_own(1, Duration::from_secs(1), at(2_200)));
    }
}
