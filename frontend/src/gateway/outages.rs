//! Records each leader change as this frontend observed it, for the dashboard.

use std::{collections::VecDeque, time::Duration};

use bazaar_protocol::{MonotonicTime, ReplicaId};

/// How many outages are retained. The oldest is evicted first.
pub const OUTAGES_MAX: usize = 16;
/// Responses within this time after a new leader was found belong to the outage.
const SETTLED_AFTER: Duration = Duration::from_secs(3);

/// The time between two leaders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outage {
    /// The old leader.
    pub lost: ReplicaId,
    /// The old leader's last response to any call.
    pub last_contact: MonotonicTime,
    /// The old leader's last response to a call with trades.
    pub last_response: Option<MonotonicTime>,
    /// When this frontend started to look for a new leader.
    pub noticed: MonotonicTime,
    /// The arrival of the oldest trade that had to wait for the new leader.
    pub waited_from: Option<MonotonicTime>,
    /// The new leader.
    pub successor: Option<ReplicaId>,
    /// When this frontend found the new leader.
    pub found: Option<MonotonicTime>,
    /// The new leader's first response to a call with trades.
    pub first_response: Option<MonotonicTime>,
}

impl Outage {
    /// Returns the start and the end of the time in which trades waited and none got a response. It starts when the
    /// first trade began to wait, or at the old leader's last response if that came later. `None` if no trade has
    /// waited, or the new leader has not responded to one yet.
    pub fn gap(&self) -> Option<(MonotonicTime, MonotonicTime)> {
        let waited_from = self.waited_from?;
        Some((self.last_response.map_or(waited_from, |last| last.max(waited_from)), self.first_response?))
    }

    /// Whether the new leader was found so long ago that further responses no longer belong to this outage.
    fn is_settled(&self, now: MonotonicTime) -> bool {
        self.found.is_some_and(|found| now.since(found) > SETTLED_AFTER)
    }
}

/// What a gateway event shows about the current leader's liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    None,
    /// The leader responded to a health check or an order read.
    Alive,
    /// The leader responded to trades.
    Response,
}

/// The last outages, and what must be remembered about the current leader to describe the next one.
#[derive(Debug, Default)]
pub struct Outages {
    newest: VecDeque<Outage>,
    leader: Option<ReplicaId>,
    last_contact: MonotonicTime,
    last_response: Option<MonotonicTime>,
}

impl Outages {
    /// The outages, oldest first.
    pub fn all(&self) -> impl Iterator<Item = &Outage> {
        self.newest.iter()
    }

    /// Updates the record after each gateway event. `leader` is the gateway's leader after that event, and
    /// `waiting_since` returns the arrival of the oldest pending trade.
    pub fn observe(
        &mut self,
        now: MonotonicTime,
        signal: Signal,
        leader: Option<ReplicaId>,
        waiting_since: impl FnOnce() -> Option<MonotonicTime>,
    ) {
        if let Some(lost) = self.leader
            && leader != self.leader
        {
            self.begin(lost, now);
        }
        if let Some(outage) = self.newest.back_mut().filter(|newest| !newest.is_settled(now)) {
            if outage.found.is_none() {
                outage.waited_from = outage.waited_from.or_else(waiting_since);
                outage.successor = leader;
                outage.found = leader.map(|_| now);
            }
            if signal == Signal::Response {
                match outage.found {
                    Some(_) => outage.first_response = outage.first_response.or(Some(now)),
                    // No new leader was found yet, so this is a late response from the old one.
                    None => outage.last_response = Some(now),
                }
            }
        }
        if signal != Signal::None {
            self.last_contact = now;
        }
        if signal == Signal::Response {
            self.last_response = Some(now);
        }
        self.leader = leader;
    }

    /// Records a new outage, because the gateway no longer sends to the leader `lost`.
    fn begin(&mut self, lost: ReplicaId, now: MonotonicTime) {
        if self.newest.len() == OUTAGES_MAX {
            self.newest.pop_front();
        }
        self.newest.push_back(Outage {
            lost,
            last_contact: self.last_contact,
            last_response: self.last_response,
            noticed: now,
            waited_from: None,
            successor: None,
            found: None,
            first_response: None,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> MonotonicTime {
        MonotonicTime::from_millis(millis)
    }

    #[test]
    fn an_outage_lasts_from_the_last_response_to_the_first() {
        let mut outages = Outages::default();
        outages.observe(at(10), Signal::Alive, Some(3), || None);
        outages.observe(at(90), Signal::Response, Some(3), || None);
        outages.observe(at(110), Signal::None, None, || Some(at(89)));
        outages.observe(at(140), Signal::Alive, Some(2), || None);
        outages.observe(at(150), Signal::Response, Some(2), || None);
        outages.observe(at(160), Signal::Response, Some(2), || None);
        let outage = *outages.all().next().unwrap();
        assert_eq!((outage.lost, outage.successor), (3, Some(2)));
        assert_eq!((outage.noticed, outage.found), (at(110), Some(at(140))));
        assert_eq!(outage.gap(), Some((at(90), at(150))));
    }

    #[test]
    fn without_trades_no_gap_is_measured() {
        let mut outages = Outages::default();
        outages.observe(at(10), Signal::Response, Some(3), || None);
        outages.observe(at(500), Signal::None, None, || None);
        outages.observe(at(510), Signal::Alive, Some(2), || None);
        assert_eq!(outages.all().next().unwrap().gap(), None);
        // Trades that arrive later did not wait for the new leader.
        outages.observe(at(600), Signal::None, Some(2), || Some(at(599)));
        outages.observe(at(601), Signal::Response, Some(2), || None);
        assert_eq!(outages.all().next().unwrap().gap(), None);
    }

    #[test]
    fn a_trade_long_after_the_outage_does_not_count() {
        let mut outages = Outages::default();
        outages.observe(at(10), Signal::Response, Some(3), || None);
        outages.observe(at(500), Signal::None, None, || None);
        outages.observe(at(510), Signal::Alive, Some(2), || None);
        outages.observe(at(9_000), Signal::Response, Some(2), || Some(at(8_999)));
        assert_eq!(outages.all().next().unwrap().first_response, None);
    }

    #[test]
    fn the_gap_starts_when_a_trade_arrives_after_the_last_response() {
        let mut outages = Outages::default();
        outages.observe(at(10), Signal::Response, Some(3), || None);
        outages.observe(at(500), Signal::None, None, || Some(at(480)));
        outages.observe(at(510), Signal::Alive, Some(2), || None);
        outages.observe(at(520), Signal::Response, Some(2), || None);
        assert_eq!(outages.all().next().unwrap().gap(), Some((at(480), at(520))));
    }

    #[test]
    fn only_the_newest_outages_are_kept() {
        let mut outages = Outages::default();
        for number in 0..3 * OUTAGES_MAX as u64 {
            let leader = (number % 2 == 0).then_some(1);
            outages.observe(at(number), Signal::Alive, leader, || None);
        }
        assert_eq!(outages.all().count(), OUTAGES_MAX);
    }

    #[test]
    fn any_signal_counts_as_contact_but_only_trades_count_as_a_response() {
        let mut outages = Outages::default();
        for (now, signal) in [(10, Signal::Response), (20, Signal::Alive), (30, Signal::None)] {
            outages.observe(at(now), signal, Some(3), || None);
        }
        outages.observe(at(40), Signal::None, Some(2), || None);
        outages.observe(at(40).plus(SETTLED_AFTER), Signal::Response, Some(2), || None);
        let outage = outages.all().next().unwrap();
        assert_eq!((outage.last_contact, outage.last_response), (at(20), Some(at(10))));
        assert_eq!(outage.first_response, Some(at(3_040)));
    }

    #[test]
    fn a_late_response_from_the_old_leader_shortens_the_gap() {
        let mut outages = Outages::default();
        outages.observe(at(10), Signal::Response, Some(3), || None);
        outages.observe(at(20), Signal::None, None, || Some(at(15)));
        outages.observe(at(30), Signal::Response, None, || None);
        outages.observe(at(40), Signal::Response, Some(2), || None);
        assert_eq!(outages.all().next().unwrap().gap(), Some((at(30), at(40))));
    }
}
