//! Tracks how long this replica backs each leader's leases. This module does no I/O.
//!
//! When a follower acknowledges an append, it *promises* to back the leader's leases for the time that the append
//! specifies. A leader grants a lease only as far as a quorum has promised (rule R1 in `docs/internals/leases.md`).
//!
//! A new leader must wait until the leases of all earlier leaders have expired (rule R4). Any two quorums overlap, so
//! it learns that time by asking a quorum for its promises. This is usually sooner than a full TTL after the election,
//! because the old leases were already running out while the failure was detected. `tests/model` checks these rules.

use std::time::Duration;

use bazaar_protocol::{MonotonicTime, config::LeaseConfig};

/// The expiry times of this replica's lease promises. All of them include the margin for clock drift.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Promises {
    config: LeaseConfig,
    /// The highest term seen.
    term: u64,
    /// When the promises to the leader of `term` end.
    current_end: MonotonicTime,
    /// When the promises to the leaders of all earlier terms end.
    earlier_end: MonotonicTime,
}

impl Promises {
    /// Creates the record of a process that started at `started`. Promises are not persisted, so it assumes the worst:
    /// that the previous process promised a full TTL just before that moment.
    pub fn new(config: LeaseConfig, started: MonotonicTime) -> Self {
        let earlier_end = started.plus(config.granted(config.ttl()));
        Self { config, term: 0, current_end: MonotonicTime::ZERO, earlier_end }
    }

    /// Promises the leader of `term` to back its leases for the time `lease` from now. A follower calls this before
    /// Raft sees the append, so that no acknowledgement is ever unrecorded.
    pub fn give(&mut self, term: u64, lease: Duration, now: MonotonicTime) {
        self.enter(term);
        // A late append from an earlier leader extends the promises to earlier leaders. No promise is ever shortened.
        let end = if term == self.term { &mut self.current_end } else { &mut self.earlier_end };
        *end = now.plus(self.config.granted(lease)).max(*end);
    }

    /// Like [`Self::give`], for a leader that counts itself as part of its quorum. Returns false, and promises nothing,
    /// if this replica has seen a term later than `term`. The caller must not grant the lease then, because this
    /// replica may already have told the next leader when the old leases end.
    #[must_use]
    pub fn give_own(&mut self, term: u64, lease: Duration, now: MonotonicTime) -> bool {
        let is_newest = term >= self.term;
        if is_newest {
            self.give(term, lease, now);
        }
        is_newest
    }

    /// The remaining time of this replica's promises to leaders before `term`. The result is final only once Raft has
    /// accepted `term` on this replica, and so rejects earlier leaders.
    pub fn remaining_before(&mut self, term: u64, now: MonotonicTime) -> Duration {
        self.enter(term);
        self.earlier_end.since(now)
    }

    /// Advances to `term` if it is higher than any term seen so far. The promises to the leader of the previous term
    /// then count among the promises to earlier leaders.
    fn enter(&mut self, term: u64) {
        if term > self.term {
            self.earlier_end = self.earlier_end.max(self.current_end);
            self.current_end = MonotonicTime::ZERO;
            self.term = term;
        }
    }

    /// Resets each end time that has passed at `now` to zero, which changes no later result. The model checker needs
    /// this, so that states with the same future compare equal and are visited only once.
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
    fn a_leader_grants_nothing_once_it_has_acknowledged_a_successor() {
        let mut promises = Promises::new(LeaseConfig::default(), at(0));
        assert!(promises.give_own(1, Duration::from_secs(1), at(2_000)));
        assert_eq!(remaining_ms(&mut promises, 2, 2_100), 1_000);
        assert!(!promises.give_own(1, Duration::from_secs(1), at(2_200)));
        assert_eq!(remaining_ms(&mut promises, 2, 2_200), 900, "a refusal promises nothing");
    }

    #[test]
    fn only_promises_that_have_ended_are_forgotten() {
        let mut promises = Promises::new(LeaseConfig::default(), at(0));
        promises.give(1, Duration::from_secs(1), at(1_000));
        for (now, earlier_end, current_end) in [(1_099, 1_100, 2_100), (1_100, 0, 2_100), (2_100, 0, 0)] {
            promises.forget_past(at(now));
            assert_eq!((promises.earlier_end, promises.current_end), (at(earlier_end), at(current_end)));
        }
    }
}
