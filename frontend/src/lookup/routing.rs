//! Decides whether a lookup asks the catalog or the leader first. Does no I/O.
//!
//! The frontend constantly asks the catalog to renew its lease. The responses show whether the catalog is up and how
//! fast it is, so no client has to wait to find that out. Both sources return current values, so a wrong choice only
//! costs time.

use std::{collections::VecDeque, time::Duration};

use bazaar_protocol::{MonotonicTime, internal::Serving};

/// How long a lookup waits for its first source before it asks the other one too. This is longer than a round trip.
pub(crate) const PATIENCE: Duration = Duration::from_millis(250);
/// If the catalog responds within this time, lookups go to it without a comparison with the leader.
const QUICK: Duration = Duration::from_millis(10);
/// While the catalog is slow, one lookup goes to the leader this often, to measure whether the leader is faster.
const MEASURE_LEADER_EVERY: Duration = Duration::from_secs(1);
const OUTSTANDING_MAX: usize = 64;

/// A process from which a stock can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Catalog,
    Leader,
}

/// What a lookup wants from the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// Any value, even a stale one.
    Any,
    /// A current value that is worth waiting for: it fills the cache, or the leader would need many reads for it.
    Current,
    /// A current value that the leader can give just as well.
    Quickest,
}

/// The state of the link to the catalog. An open link also has what the catalog last said about serving lookups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Connection {
    /// The frontend has just started.
    Opening,
    Open(Serving),
    Closed,
}

/// What the frontend has observed about the catalog and the leader as sources for lookups.
#[derive(Debug)]
pub(crate) struct Routing {
    /// How long a lookup waits for its first source before it asks the other one too. The default is [`PATIENCE`].
    pub(crate) patience: Duration,
    connection: Connection,
    /// When the outstanding renewals were sent, oldest first.
    outstanding: VecDeque<MonotonicTime>,
    /// The latency of the last two lease renewals. Renewals wait in the same queues as lookups,
    /// so they show how long a lookup would take.
    catalog_times: [Duration; 2],
    /// How long the last lookup at the leader took, and until when that measurement is used.
    leader_time: (Duration, MonotonicTime),
}

impl Routing {
    /// Creates the record of a frontend that has observed nothing yet. `patience` is how long a lookup waits for its
    /// first source before it asks the other one too.
    pub(crate) fn new(patience: Duration) -> Self {
        Self {
            patience,
            connection: Connection::Opening,
            outstanding: VecDeque::new(),
            catalog_times: [Duration::ZERO; 2],
            leader_time: (Duration::ZERO, MonotonicTime::ZERO),
        }
    }

    /// Records that a lease renewal request was sent to the catalog.
    pub(crate) fn asked(&mut self, now: MonotonicTime) {
        if self.outstanding.len() < OUTSTANDING_MAX {
            self.outstanding.push_back(now);
        }
    }

    /// Records the catalog's response to the renewal that was sent at `asked_at`.
    pub(crate) fn responded(&mut self, asked_at: MonotonicTime, serving: Serving, now: MonotonicTime) {
        self.connection = Connection::Open(serving);
        // The catalog responds in order, so all renewals up to this one are settled.
        self.outstanding.retain(|sent_at| *sent_at > asked_at);
        self.catalog_times = [now.since(asked_at), self.catalog_times[0]];
    }

    /// Records that the link to the catalog has closed or could not be opened.
    pub(crate) fn disconnected(&mut self) {
        self.connection = Connection::Closed;
        self.outstanding.clear();
    }

    /// Whether the link to the catalog has closed or could not be opened. This is false during the first attempt.
    pub(crate) fn is_disconnected(&self) -> bool {
        self.connection == Connection::Closed
    }

    /// Whether the catalog had no current values at the last renewal.
    pub(crate) fn is_outdated(&self) -> bool {
        matches!(self.connection, Connection::Open(serving) if serving != Serving::Yes)
    }

    /// Whether the catalog is disconnected, or has left a renewal unanswered for longer than `patience`.
    pub(crate) fn is_silent(&self, now: MonotonicTime) -> bool {
        self.is_disconnected() || self.outstanding.front().is_some_and(|sent_at| now.since(*sent_at) > self.patience)
    }

    /// Records the latency of a lookup at the leader.
    pub(crate) fn leader_took(&mut self, took: Duration, now: MonotonicTime) {
        self.leader_time = (took, now.plus(MEASURE_LEADER_EVERY));
    }

    /// Chooses the source that a lookup asks first. That is the leader if the catalog is unresponsive, or lacks the
    /// current values that the lookup needs. A lookup that only wants the fastest response also goes to the leader if
    /// the catalog is slow and takes more than twice as long.
    pub(crate) fn first(&mut self, need: Need, now: MonotonicTime) -> Source {
        if self.is_silent(now) || (self.is_outdated() && need != Need::Any) {
            return Source::Leader;
        }
        // Use the faster of the last two renewals, so that a single slow one does not send lookups to the leader.
        let catalog_time = self.catalog_times[0].min(self.catalog_times[1]);
        if need != Need::Quickest || catalog_time <= QUICK {
            return Source::Catalog;
        }
        let (leader_time, valid_until) = self.leader_time;
        if now >= valid_until {
            // The leader's latency sample is stale, so this lookup goes there to measure it. Until it returns, we
            // record the catalog's latency instead. That keeps other lookups away from a leader that may be even
            // slower.
            self.leader_took(catalog_time, now);
            return Source::Leader;
        }
        if catalog_time > leader_time * 2 { Source::Leader } else { Source::Catalog }
    }
}

#[cfg(test)]
mod tests {
    use super::{Source::*, *};

    fn at(millis: u64) -> MonotonicTime {
        MonotonicTime::from_millis(millis)
    }

    fn choices(routing: &mut Routing, now: u64) -> [Source; 3] {
        [Need::Any, Need::Current, Need::Quickest].map(|need| routing.first(need, at(now)))
    }

    #[test]
    fn a_catalog_that_is_silent_or_has_no_lease_is_avoided_until_it_recovers() {
        let mut routing = Routing::new(PATIENCE);
        routing.asked(at(0));
        assert_eq!(choices(&mut routing, 200), [Catalog; 3]);
        assert_eq!(choices(&mut routing, 300), [Leader; 3]);
        routing.responded(at(400), Serving::NoLease, at(401));
        assert_eq!(choices(&mut routing, 402), [Catalog, Leader, Leader]);
        routing.responded(at(500), Serving::Yes, at(501));
        assert_eq!(choices(&mut routing, 502), [Catalog; 3]);
        routing.disconnected();
        assert_eq!(choices(&mut routing, 503), [Leader; 3]);
    }

    #[test]
    fn a_distant_catalog_is_avoided_only_if_the_leader_is_much_quicker() {
        let mut routing = Routing::new(PATIENCE);
        routing.responded(at(0), Serving::Yes, at(60));
        routing.responded(at(100), Serving::Yes, at(160));
        assert_eq!([161, 162].map(|now| routing.first(Need::Quickest, at(now))), [Leader, Catalog], "one lookup tries");
        routing.leader_took(Duration::from_millis(2), at(163));
        assert_eq!(choices(&mut routing, 164), [Catalog, Catalog, Leader]);
        routing.leader_took(Duration::from_millis(60), at(230));
        assert_eq!(choices(&mut routing, 231), [Catalog; 3]);
    }

    #[test]
    fn the_oldest_unanswered_renewal_of_this_link_shows_whether_the_catalog_is_silent() {
        let mut routing = Routing::new(PATIENCE);
        routing.asked(at(0));
        routing.asked(at(100));
        routing.responded(at(0), Serving::Yes, at(101));
        assert_eq!([350, 351].map(|now| routing.is_silent(at(now))), [false, true]);
        (0..=OUTSTANDING_MAX).for_each(|_| routing.asked(at(400)));
        assert_eq!(routing.outstanding.len(), OUTSTANDING_MAX);
        routing.disconnected();
        assert!(routing.outstanding.is_empty());
    }

    #[test]
    fn the_leader_is_preferred_only_after_two_slow_renewals_that_took_over_twice_as_long() {
        // The times of the last two renewals and of the last lookup at the leader, and the age of that lookup.
        for (renewals, leader_ms, age_ms, expected) in [
            ([11, 11], 5, 0, Leader),
            ([10, 10], 1, 0, Catalog),
            ([60, 1], 1, 0, Catalog),
            ([1, 60], 1, 0, Catalog),
            ([60, 60], 30, 999, Catalog),
            ([60, 60], 30, 1_000, Leader),
        ] {
            let mut routing = Routing::new(PATIENCE);
            for took_ms in renewals {
                routing.responded(at(0), Serving::Yes, at(took_ms));
            }
            routing.leader_took(Duration::from_millis(leader_ms), at(100));
            assert_eq!(
                routing.first(Need::Quickest, at(100 + age_ms)),
                expected,
                "{renewals:?}, {leader_ms}, {age_ms}"
            );
        }
    }
}
