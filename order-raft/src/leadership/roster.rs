//! The frontends that check the health of this replica. The list is informational; no decision depends on it.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use bazaar_protocol::api::frontends::{FrontendLink, LinkState};
use parking_lot::Mutex;

/// The maximum number of frontends in the list. Further frontends are served as usual, but are not listed.
const FRONTENDS_MAX: usize = 1_024;
/// A frontend that has been silent for this long is removed from the list.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// The frontends that have recently checked this replica's health, by their public address.
#[derive(Debug)]
pub struct Roster {
    started: Instant,
    frontends: Mutex<BTreeMap<SocketAddr, RosterEntry>>,
}

#[derive(Debug, Clone, Copy)]
struct RosterEntry {
    first_heard: Instant,
    last_heard: Instant,
    state: LinkState,
    round_trip: Option<Duration>,
}

impl Roster {
    pub fn new(started: Instant) -> Self {
        Self { started, frontends: Mutex::default() }
    }

    /// The age of this list. A new list may still be missing frontends.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records the state of the link from the frontend with this public address.
    pub fn note(&self, address: SocketAddr, state: LinkState, round_trip: Option<Duration>, now: Instant) {
        let mut frontends = self.frontends.lock();
        frontends.retain(|_, entry| now - entry.last_heard < FORGET_AFTER);
        let known = frontends.get(&address).copied();
        if known.is_none() && frontends.len() >= FRONTENDS_MAX {
            return;
        }
        let first_heard = known.map_or(now, |entry| entry.first_heard);
        // A link is reported as silent only some time after the frontend's last message, so such a report keeps the
        // earlier time.
        let last_heard = match known {
            Some(entry) if state == LinkState::Silent => entry.last_heard,
            _ => now,
        };
        frontends.insert(address, RosterEntry { first_heard, last_heard, state, round_trip });
    }

    /// The frontends to show to an operator. A silent one is omitted if a new address has appeared since it was last
    /// seen, because a restarted container usually gets a new address.
    pub fn list(&self, now: Instant) -> Vec<FrontendLink> {
        let frontends = self.frontends.lock();
        let newest = frontends.values().map(|entry| entry.first_heard).max();
        let listed = frontends.iter().filter(|(_, entry)| {
            let is_replaced = entry.state == LinkState::Silent && newest > Some(entry.last_heard);
            !is_replaced && now - entry.last_heard < FORGET_AFTER
        });
        let links = listed.map(|(address, entry)| FrontendLink {
            address: address.to_string(),
            state: entry.state,
            known_ms: (now - entry.first_heard).as_millis() as u64,
            round_trip_ms: entry.round_trip.map(|time| time.as_micros() as f64 / 1_000.0),
        });
        links.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_frontend_is_listed_until_a_new_address_replaces_it_or_it_is_forgotten() {
        let start = Instant::now();
        let roster = Roster::new(start);
        let at = |second| start + Duration::from_secs(second);
        let note = |port, state, second| roster.note(([10, 0, 0, 1], port).into(), state, None, at(second));
        let states = |second| roster.list(at(second)).iter().map(|link| link.state).collect::<Vec<_>>();
        note(1, LinkState::Up, 0);
        note(2, LinkState::Up, 1);
        note(1, LinkState::Up, 2);
        note(1, LinkState::Silent, 5);
        note(2, LinkState::Stopped, 5);
        assert_eq!(states(6), [LinkState::Silent, LinkState::Stopped]);
        note(2, LinkState::Up, 7);
        assert_eq!(states(7), [LinkState::Silent, LinkState::Up], "a restart at the same address replaces nobody");
        note(3, LinkState::Up, 8);
        assert_eq!(states(8), [LinkState::Up, LinkState::Up]);
        assert_eq!(states(700), []);
    }

    #[test]
    fn a_full_list_updates_its_frontends_and_takes_a_new_one_once_others_are_forgotten() {
        let start = Instant::now();
        let roster = Roster::new(start);
        let note = |port, state, now| {
            roster.note(([10, 0, 0, 1], port).into(), state, Some(Duration::from_micros(1_500)), now);
        };
        let new = FRONTENDS_MAX as u16;
        (0..=new).for_each(|port| note(port, LinkState::Up, start));
        let addresses = Vec::from_iter(roster.list(start).into_iter().map(|link| link.address));
        assert_eq!(addresses, Vec::from_iter((0..new).map(|port| format!("10.0.0.1:{port}"))));

        note(0, LinkState::Unstable, start + FORGET_AFTER / 2);
        // This is no sign of life.
        note(1, LinkState::Silent, start + FORGET_AFTER / 2);
        assert_eq!(roster.list(start + FORGET_AFTER / 2)[1].state, LinkState::Silent);
        let later = start + FORGET_AFTER;
        let link = |port, state, known_ms| FrontendLink {
            address: format!("10.0.0.1:{port}"),
            state,
            known_ms,
            round_trip_ms: Some(1.5),
        };
        assert_eq!(roster.list(later), [link(0, LinkState::Unstable, 600_000)]);
        note(new, LinkState::Up, later);
        assert_eq!(roster.list(later), [link(0, LinkState::Unstable, 600_000), link(new, LinkState::Up, 0)]);
    }
}
