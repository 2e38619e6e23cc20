//! The frontends that send heartbeats to this replica. The list only informs operators; no decision depends on it.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use bazaar_domain::api::heartbeats::{FrontendLink, HEARTBEAT_PAUSE, Heartbeat, LinkState, SILENCE_MAX};
use parking_lot::Mutex;

/// Further frontends work, but are not listed.
const FRONTENDS_MAX: usize = 1_024;
/// A heartbeat that is later than this marks a gap. One lost packet delays it by less.
const LATE_AFTER: Duration = Duration::from_millis(400);
/// A link with two gaps within this time is unstable.
const UNSTABLE_WINDOW: Duration = Duration::from_secs(15);
/// How long a silent frontend is listed, unless a new one replaces it.
const FORGET_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub struct Roster {
    started: Instant,
    frontends: Mutex<BTreeMap<SocketAddr, Entry>>,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    incarnation: u64,
    first_heard: Instant,
    last_heard: Instant,
    /// When the last two gaps ended, the older one first.
    gaps: [Option<Instant>; 2],
    round_trip: Option<Duration>,
    has_stopped: bool,
}

impl Entry {
    fn state(&self, now: Instant) -> LinkState {
        if self.has_stopped {
            LinkState::Stopped
        } else if now - self.last_heard > SILENCE_MAX {
            LinkState::Silent
        } else if self.gaps[0].is_some_and(|gap| now - gap < UNSTABLE_WINDOW) {
            LinkState::Unstable
        } else {
            LinkState::Up
        }
    }
}

impl Roster {
    pub fn new(started: Instant) -> Self {
        Self { started, frontends: Mutex::default() }
    }

    /// For how long frontends could have sent heartbeats.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    pub fn note(&self, heartbeat: &Heartbeat, now: Instant) {
        let Heartbeat { address, incarnation, round_trip, is_last, .. } = *heartbeat;
        let mut frontends = self.frontends.lock();
        frontends.retain(|_, entry| now - entry.last_heard < FORGET_AFTER);
        let mut entry =
            Entry { incarnation, first_heard: now, last_heard: now, gaps: [None; 2], round_trip, has_stopped: is_last };
        match frontends.get(&address) {
            // A restart at the same address is neither a gap nor the replacement of another frontend.
            Some(known) if known.incarnation != incarnation => entry.first_heard = known.first_heard,
            // The last heartbeat has overtaken this one on another connection.
            Some(known) if known.has_stopped => return,
            Some(known) => {
                // A heartbeat on a new connection takes three round trips.
                let delay = (now - known.last_heard).saturating_sub(HEARTBEAT_PAUSE + LATE_AFTER);
                let is_late = delay / 3 > round_trip.unwrap_or_default();
                entry.gaps = if is_late { [known.gaps[1], Some(now)] } else { known.gaps };
                entry.first_heard = known.first_heard;
            }
            None if frontends.len() >= FRONTENDS_MAX => return,
            None => {}
        }
        frontends.insert(address, entry);
    }

    /// A silent frontend counts as replaced, and is left out, if a new address has appeared since. A container that
    /// is started again usually gets another address.
    pub fn list(&self, now: Instant) -> Vec<FrontendLink> {
        let frontends = self.frontends.lock();
        let newest = frontends.values().map(|entry| entry.first_heard).max();
        let listed = frontends.iter().filter(|(_, entry)| {
            let is_replaced = entry.state(now) == LinkState::Silent && newest > Some(entry.last_heard);
            !is_replaced && now - entry.last_heard < FORGET_AFTER
        });
        let links = listed.map(|(address, entry)| FrontendLink {
            address: address.to_string(),
            state: entry.state(now),
            known_ms: (now - entry.first_heard).as_millis() as u64,
            round_trip_ms: entry.round_trip.map(|time| time.as_micros() as f64 / 1_000.0),
        });
        links.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{LinkState::*, *};

    impl Roster {
        fn hear(&self, port: u16, incarnation: u64, is_last: bool, at_ms: u64) {
            let (address, round_trip) = (([10, 0, 0, 1], port).into(), Some(Duration::from_millis(1)));
            let heartbeat = Heartbeat { address, incarnation, round_trip, is_last, padding: String::new() };
            self.note(&heartbeat, self.started + Duration::from_millis(at_ms));
        }

        fn states(&self, at_ms: u64) -> Vec<LinkState> {
            self.list(self.started + Duration::from_millis(at_ms)).iter().map(|link| link.state).collect()
        }
    }

    #[test]
    fn a_link_is_unstable_for_a_while_after_its_second_gap() {
        let roster = Roster::new(Instant::now());
        for (at_ms, state) in [(0, Up), (700, Up), (2_000, Up), (2_500, Up), (4_000, Unstable)] {
            roster.hear(1, 1, false, at_ms);
            assert_eq!(roster.states(at_ms), [state], "{at_ms}");
        }
        (4_500..=17_000).step_by(500).for_each(|at_ms| roster.hear(1, 1, false, at_ms));
        assert_eq!(roster.states(17_000), [Up]);
    }

    #[test]
    fn a_silent_frontend_is_listed_until_it_is_replaced_or_forgotten() {
        let roster = Roster::new(Instant::now());
        roster.hear(1, 1, false, 0);
        roster.hear(2, 1, false, 0);
        roster.hear(2, 2, false, 5_000);
        assert_eq!(roster.states(5_000), [Silent, Up], "a restart replaces nobody");
        roster.hear(3, 1, false, 6_000);
        assert_eq!(roster.states(6_000), [Up, Up]);
        assert_eq!(roster.states(700_000), []);
    }

    #[test]
    fn only_a_restart_brings_a_stopped_frontend_back() {
        let roster = Roster::new(Instant::now());
        roster.hear(1, 1, true, 0);
        roster.hear(1, 1, false, 1);
        assert_eq!(roster.states(5_000), [Stopped]);
        roster.hear(1, 2, false, 6_000);
        assert_eq!(roster.states(6_000), [Up]);
    }
}
