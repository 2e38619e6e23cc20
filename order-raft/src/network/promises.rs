//! Until when leases can rest on what this replica has acknowledged (rule R4 in `docs/leases.md`). Without I/O.
//!
//! A lease ends at most one lease duration after the leader sent a message that a quorum has acknowledged. Any two
//! quorums overlap. So a new leader that asks a quorum learns when the leases of all earlier leaders end, and the time
//! that it took to notice the failure is not spent a second time.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bazaar_domain::config::LeaseConfig;

/// The share of `leases.ttl_ms` for which a leader grants leases when its quorum is close.
const NEARBY_TTL_PERCENT: u32 = 70;

#[derive(Debug, Clone, Copy)]
struct Promise {
    /// When the last message of the term arrived.
    at: Instant,
    /// The duration of the term's leases; the whole TTL until its leader has announced less.
    duration: Duration,
}

#[derive(Debug)]
pub struct Promises {
    config: LeaseConfig,
    by_term: BTreeMap<u64, Promise>,
    /// The last term in which this replica led, and the duration that it chose for it.
    own: Option<(u64, Duration)>,
}

impl Promises {
    /// The process before this one may have acknowledged a message of any term until `started`.
    pub fn new(config: LeaseConfig, started: Instant) -> Self {
        Self { config, by_term: [(0, Promise { at: started, duration: config.ttl() })].into(), own: None }
    }

    /// Records that the leader of `term`, which may be this replica, can count it for a quorum as of `now`.
    pub fn give(&mut self, term: u64, now: Instant) {
        if let Some(promise) = self.by_term.get_mut(&term) {
            promise.at = now;
            return;
        }
        // A leader that announced nothing may run an older program, which can date an acknowledgement later than the
        // message arrived here. So its leases count from the end of its term.
        if let Some((_, previous)) = self.by_term.range_mut(1..term.max(1)).next_back()
            && previous.duration == self.config.ttl()
        {
            previous.at = now;
        }
        self.by_term.retain(|_, promise| promise.at + self.config.granted(promise.duration) > now);
        self.by_term.insert(term, Promise { at: now, duration: self.config.ttl() });
    }

    /// Records the duration of all leases of `term`.
    pub fn announce(&mut self, term: u64, duration: Duration) {
        if let Some(promise) = self.by_term.get_mut(&term) {
            promise.duration = duration.min(self.config.ttl());
        }
    }

    /// The duration of the leases that this replica grants in `term`. The first call decides it, because followers rely
    /// on the announcement. A lease loses one round trip to the quorum and about one on its way to the holder.
    pub fn own_duration(&mut self, term: u64, round_trip: Option<Duration>) -> Duration {
        let ttl = self.config.ttl();
        match self.own {
            Some((known, duration)) if known == term => duration,
            _ => {
                let nearby = (ttl * NEARBY_TTL_PERCENT / 100).max(self.config.renew_every() * 3);
                let duration = round_trip.map_or(ttl, |time| ttl.min(nearby + time * 2));
                self.own = Some((term, duration));
                duration
            }
        }
    }

    /// For how long leases from before `term` can still rest on this replica, with the margin for clock drift. This is
    /// final only once the replica rejects the messages of those terms.
    pub fn remaining_before(&self, term: u64, now: Instant) -> Duration {
        let ends = self.by_term.range(..term).map(|(_, promise)| promise.at + self.config.granted(promise.duration));
        ends.max().map_or(Duration::ZERO, |end| end.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_promise_lasts_from_the_last_message_or_the_start_and_only_an_announcement_shortens_it() {
        let start = Instant::now();
        let at = |millis: u32| start + MS * millis;
        let mut promises = Promises::new(LeaseConfig::default(), start);
        assert_eq!(promises.remaining_before(4, at(100)), MS * 1_000);
        promises.give(4, at(4_000));
        promises.give(4, at(5_000));
        assert_eq!(promises.remaining_before(5, at(5_400)), MS * 700);
        promises.announce(4, MS * 700);
        promises.give(5, at(5_400));
        assert_eq!(promises.remaining_before(5, at(5_400)), MS * 370);
        assert_eq!(promises.remaining_before(6, at(5_400)), MS * 1_100);
        promises.give(6, at(6_000));
        assert_eq!(promises.remaining_before(6, at(6_000)), MS * 1_100, "term 5 announced nothing");
        assert_eq!(promises.remaining_before(6, at(9_000)), Duration::ZERO);
    }

    #[test]
    fn the_duration_follows_the_round_trip_but_never_changes_within_a_term() {
        let mut promises = Promises::new(LeaseConfig::default(), Instant::now());
        assert_eq!(promises.own_duration(2, Some(MS * 2)), MS * 704);
        assert_eq!(promises.own_duration(2, Some(MS * 200)), MS * 704);
        assert_eq!(promises.own_duration(3, Some(MS * 200)), MS * 1_000);
        assert_eq!(promises.own_duration(4, None), MS * 1_000);
    }
}
