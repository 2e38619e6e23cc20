//! Tracks whether frontends can reach this replica. A leader behind a firewall, for example, can be connected to all
//! replicas but to no frontend. It then transfers leadership to a replica that a frontend can reach.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bazaar_protocol::config::HEALTH_CHECK_INTERVAL_MS_MAX;
use parking_lot::Mutex;

use super::roster::Roster;
use crate::raft::types::RaftId;

/// A leader that no frontend has contacted for this long may transfer leadership.
const SILENCE_MIN: Duration = Duration::from_millis(2 * HEALTH_CHECK_INTERVAL_MS_MAX);
/// The wait before a transfer doubles with each transfer, up to this limit.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// After this time without a transfer, the wait resets to its minimum.
const BACKOFF_RESET: Duration = Duration::from_secs(600);
/// How long a replica that frontends could not reach is avoided as leader.
const AVOIDED_MIN: Duration = Duration::from_secs(600);
/// The avoidance period doubles each time the replica is unreachable again, up to this limit.
const AVOIDED_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Tracks contacts from frontends, and decides when a leader that none of them reaches should transfer leadership.
#[derive(Debug)]
pub struct Frontends {
    pub roster: Roster,
    state: Mutex<Reachability>,
}

/// What a leader needs to decide whether frontends can reach it, and which replicas they could not reach.
#[derive(Debug)]
struct Reachability {
    /// When a frontend last contacted this replica, or when this replica was last a non-leader.
    heard: Instant,
    /// A leader transfers leadership after this time without contact. Kept while another replica leads: otherwise,
    /// replicas that frontends reach only intermittently would keep passing leadership back and forth.
    silence: Duration,
    last_transfer: Option<Instant>,
    /// A replica that offered to lead because a frontend reaches it.
    offer: Option<RaftId>,
    /// Leaders that a frontend could not reach.
    unreachable: BTreeMap<RaftId, Avoidance>,
}

/// A period in which a replica is not preferred as the leader, because frontends could not reach it.
#[derive(Debug, Clone, Copy)]
struct Avoidance {
    until: Instant,
    duration: Duration,
}

impl Frontends {
    /// Starts as if a frontend had just made contact.
    pub(crate) fn new() -> Self {
        let state = Reachability {
            heard: Instant::now(),
            silence: SILENCE_MIN,
            last_transfer: None,
            offer: None,
            unreachable: BTreeMap::new(),
        };
        Self { roster: Roster::new(Instant::now()), state: Mutex::new(state) }
    }

    /// Records that a frontend contacted this replica.
    pub fn heard(&self) {
        self.state.lock().heard = Instant::now();
    }

    /// Records that the replica `by` has offered to lead, because a frontend reaches it but not this leader.
    pub fn offered(&self, by: RaftId) {
        self.state.lock().offer = Some(by);
    }

    /// Restarts the wait for a frontend, and drops any offer. Call this while the replica does not lead, because
    /// frontends need not reach it then.
    pub fn reset(&self) {
        let mut state = self.state.lock();
        state.heard = Instant::now();
        state.offer = None;
    }

    /// The replica that this leader should transfer leadership to now, if any. That requires an offer from the replica,
    /// and a long enough time in which no frontend has reached this leader. The call consumes the offer.
    pub fn successor(&self, now: Instant) -> Option<RaftId> {
        let mut state = self.state.lock();
        // Silence alone proves nothing: perhaps no frontend is running. An offer shows that one is running and reaches
        // another replica. It is used once, because a stale offer says nothing about the network now.
        let offer = state.offer.take()?;
        if state.last_transfer.is_some_and(|at| now.saturating_duration_since(at) >= BACKOFF_RESET) {
            state.silence = SILENCE_MIN;
        }
        // If a frontend has reached this leader recently, do not transfer leadership. A transfer could cut off that
        // frontend in order to help another one.
        if now.saturating_duration_since(state.heard) < state.silence {
            return None;
        }
        // Transfer leadership, and double the silence that the next transfer requires.
        state.heard = now;
        state.last_transfer = Some(now);
        state.silence = (state.silence * 2).min(SILENCE_MAX);
        Some(offer)
    }

    /// Records that a frontend cannot reach `leader`. That replica is then not preferred as the leader for ten minutes,
    /// and for longer if it happens again.
    pub fn note_unreachable(&self, leader: RaftId, now: Instant) {
        let mut state = self.state.lock();
        let duration = match state.unreachable.get(&leader) {
            // A frontend reports the same outage many times, which must count once.
            Some(known) if now < known.until => return,
            // The replica led again and is still unreachable. Each such attempt interrupts trading, so avoid the
            // replica for twice as long.
            Some(known) => (known.duration * 2).min(AVOIDED_MAX),
            None => AVOIDED_MIN,
        };
        state.unreachable.insert(leader, Avoidance { until: now + duration, duration });
    }

    /// Whether a frontend recently could not reach this replica while it led.
    pub fn is_avoided(&self, replica: RaftId, now: Instant) -> bool {
        self.state.lock().unreachable.get(&replica).is_some_and(|avoidance| now < avoidance.until)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const SECOND: RaftId = RaftId { replica: 2, incarnation: 0 };

    /// The record of a leader that would accept an offer now.
    pub(crate) fn long_unreached() -> Frontends {
        let frontends = Frontends::new();
        frontends.state.lock().heard -= SILENCE_MAX;
        frontends
    }

    /// The time at which all frontends have been silent for this long. A transfer resets the timer.
    fn silent_for(frontends: &Frontends, seconds: u64) -> Instant {
        frontends.state.lock().heard + Duration::from_secs(seconds)
    }

    fn accepts_offer_after(frontends: &Frontends, seconds: u64) -> bool {
        frontends.offered(SECOND);
        frontends.successor(silent_for(frontends, seconds)) == Some(SECOND)
    }

    #[test]
    fn a_leader_transfers_leadership_only_if_no_frontend_reaches_it_and_one_reaches_another_replica() {
        let frontends = Frontends::new();
        assert_eq!(frontends.successor(silent_for(&frontends, 60)), None, "nobody offered");
        assert!(!accepts_offer_after(&frontends, 1), "a frontend reached it a second ago");
        assert_eq!(frontends.successor(silent_for(&frontends, 60)), None, "an offer is used once");
        assert!(accepts_offer_after(&frontends, 3));
        assert!(!accepts_offer_after(&frontends, 3), "the next attempt waits twice as long");
        assert!(accepts_offer_after(&frontends, 5));
    }

    #[test]
    fn replicas_that_keep_handing_over_to_each_other_do_so_less_and_less_often() {
        let frontends = Frontends::new();
        assert!(accepts_offer_after(&frontends, 3));
        frontends.reset();
        assert!(!accepts_offer_after(&frontends, 3), "another replica led in the meantime");
        assert!(accepts_offer_after(&frontends, 5));
        frontends.state.lock().heard += Duration::from_secs(700);
        assert!(!accepts_offer_after(&frontends, 1), "the shortest wait still applies");
        assert!(accepts_offer_after(&frontends, 3), "the last transfer was long ago");
    }

    #[test]
    fn a_replica_that_frontends_cannot_reach_is_avoided_for_longer_each_time() {
        let frontends = Frontends::new();
        let start = Instant::now();
        assert!(!frontends.is_avoided(SECOND, start));
        frontends.note_unreachable(SECOND, start);
        frontends.note_unreachable(SECOND, start + AVOIDED_MIN / 2);
        assert!(frontends.is_avoided(SECOND, start + AVOIDED_MIN / 2));
        let again = start + AVOIDED_MIN;
        assert!(!frontends.is_avoided(SECOND, again));
        frontends.note_unreachable(SECOND, again);
        assert!(frontends.is_avoided(SECOND, again + AVOIDED_MIN));
        assert!(!frontends.is_avoided(SECOND, again + AVOIDED_MIN * 2));
        assert!(!frontends.is_avoided(RaftId { replica: 3, incarnation: 0 }, start));
    }

    #[test]
    fn a_contact_another_leader_and_a_transfer_each_restart_the_wait() {
        let transfer = |frontends: &Frontends| {
            frontends.offered(SECOND);
            assert_eq!(frontends.successor(Instant::now()), Some(SECOND));
        };
        for restart in [Frontends::heard, Frontends::reset, transfer] {
            let frontends = long_unreached();
            let before = Instant::now();
            restart(&frontends);
            frontends.offered(SECOND);
            assert_eq!(frontends.successor(before + SILENCE_MIN / 2), None);
        }
    }

    #[test]
    fn the_wait_grows_to_a_minute_and_the_avoidance_to_a_day() {
        let frontends = Frontends::new();
        for seconds in [2, 4, 8, 16, 32, 60, 60] {
            assert!(!accepts_offer_after(&frontends, seconds - 1) && accepts_offer_after(&frontends, seconds));
        }
        let mut now = Instant::now();
        for minutes in [10, 20, 40, 80, 160, 320, 640, 1_280, 1_440, 1_440] {
            frontends.note_unreachable(SECOND, now);
            now += Duration::from_secs(60 * minutes);
            assert!(frontends.is_avoided(SECOND, now - Duration::from_secs(1)) && !frontends.is_avoided(SECOND, now));
        }
    }
}
