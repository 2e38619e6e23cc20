//! Publishes committed entries to the catalog in log order, and compares the catalog's results with the replica's.
//! Without I/O.
//!
//! The catalog's log position decides what is sent. The publisher asks for the position first and then sends the
//! entries after it, or an inventory snapshot if those entries are no longer in memory. Committed entries never change,
//! so nothing here depends on the term.

use std::time::Duration;

use bazaar_domain::{
    MonotonicTime,
    internal::{ItemStatus, PublishReply},
};

/// Pause after a failed call. It doubles with each further failure.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Pause after a successful call if no answer waits for the catalog. Then one call carries many entries.
const BATCH_PAUSE: Duration = Duration::from_millis(10);
/// Pause after the catalog answered that it belongs to another cluster.
const WRONG_CLUSTER_PAUSE: Duration = Duration::from_secs(5);

/// The input of [`Publisher::step`].
#[derive(Debug)]
pub enum Event {
    /// This replica started or stopped leading.
    Leading(bool),
    /// Entries up to this index are applied here.
    Applied(u64),
    /// The catalog answered. `diverged` means that its results differ from this replica's.
    Replied { reply: PublishReply, diverged: bool },
    /// The call failed.
    Failed,
    /// The catalog belongs to another cluster. After a restore it detects this cluster by itself and resets its copy.
    Foreign,
    /// The entries to send are no longer in memory.
    Missing,
    /// The catalog asked for a lease. A new incarnation may lack entries that the previous one had.
    CatalogSeen { incarnation: u64 },
    /// Time has passed.
    Tick,
}

/// The output of [`Publisher::step`].
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send the entries after `previous`, up to which the catalog has everything. With `None`, send an empty batch to
    /// learn the catalog's position.
    SendAfter { previous: Option<u64> },
    /// Send the whole inventory. With `heals`, it also replaces a copy at the same index.
    SendInventory { heals: bool },
    /// The catalog has exposed everything up to this index.
    Exposed(u64),
}

/// At most one call is in flight.
#[derive(Debug, Default)]
pub struct Publisher {
    leading: bool,
    applied: u64,
    /// The catalog's log position, if known for its current incarnation and since this replica leads.
    catalog_applied: Option<u64>,
    /// The incarnation that reported the position.
    incarnation: Option<u64>,
    in_flight: bool,
    heal: bool,
    /// The next entries are no longer in memory.
    missing: bool,
    not_before: MonotonicTime,
    /// Failed calls in a row.
    failures: u32,
    /// Whether answers wait for the catalog.
    is_urgent: bool,
}

impl Publisher {
    /// Call this before each [`Self::step`]: whether answers wait for the catalog.
    pub fn set_urgent(&mut self, is_urgent: bool) {
        if is_urgent && !self.is_urgent && self.failures == 0 {
            self.not_before = MonotonicTime::ZERO;
        }
        self.is_urgent = is_urgent;
    }

    pub fn step(&mut self, event: Event, now: MonotonicTime) -> Vec<Effect> {
        let mut effects = Vec::new();
        match event {
            Event::Leading(leading) => {
                self.leading = leading;
                self.catalog_applied = None;
                self.heal = false;
                (self.failures, self.not_before) = (0, MonotonicTime::ZERO);
            }
            Event::Applied(index) => self.applied = self.applied.max(index),
            Event::Replied { reply, diverged } => {
                self.in_flight = false;
                self.failures = 0;
                self.catalog_applied = Some(reply.applied);
                self.incarnation = Some(reply.incarnation);
                self.missing = false;
                self.heal = diverged;
                if !self.is_urgent {
                    self.not_before = now.plus(BATCH_PAUSE);
                }
                effects.push(Effect::Exposed(reply.exposed));
            }
            Event::Failed => {
                self.in_flight = false;
                self.catalog_applied = None;
                self.not_before = now.plus((RETRY_PAUSE * (1 << self.failures.min(4))).min(RETRY_PAUSE_MAX));
                self.failures += 1;
            }
            Event::Foreign => {
                tracing::error!(
                    "the catalog belongs to another cluster; it switches to this one if its configuration lists these \
                     replicas"
                );
                self.in_flight = false;
                self.catalog_applied = None;
                self.not_before = now.plus(WRONG_CLUSTER_PAUSE);
            }
            Event::Missing => {
                self.in_flight = false;
                self.missing = true;
            }
            Event::CatalogSeen { incarnation } => {
                // The catalog is up, so do not wait any longer.
                self.not_before = MonotonicTime::ZERO;
                if self.incarnation.is_some_and(|known| known != incarnation) {
                    self.catalog_applied = None;
                }
            }
            Event::Tick => {}
        }
        effects.extend(self.next_call(now));
        effects
    }

    /// When to send the next [`Event::Tick`].
    pub fn wake_at(&self) -> Option<MonotonicTime> {
        (self.leading && !self.in_flight && self.not_before > MonotonicTime::ZERO).then_some(self.not_before)
    }

    fn next_call(&mut self, now: MonotonicTime) -> Option<Effect> {
        if !self.leading || self.in_flight || now < self.not_before {
            return None;
        }
        self.not_before = MonotonicTime::ZERO;
        let effect = if self.heal {
            Effect::SendInventory { heals: true }
        } else {
            match self.catalog_applied {
                None => Effect::SendAfter { previous: None },
                Some(_) if self.missing => Effect::SendInventory { heals: false },
                Some(applied) if applied < self.applied => Effect::SendAfter { previous: Some(applied) },
                Some(_) => return None,
            }
        };
        self.in_flight = true;
        Some(effect)
    }
}

/// The first item with different results: its log index, this replica's result and the catalog's.
pub fn first_divergence(
    ours: &[(u64, &[ItemStatus])],
    theirs: &[(u64, Vec<ItemStatus>)],
) -> Option<(u64, Option<ItemStatus>, Option<ItemStatus>)> {
    for (index, theirs) in theirs {
        let ours = ours.iter().find(|(own, _)| own == index).map_or(&[][..], |(_, statuses)| statuses);
        for position in 0..ours.len().max(theirs.len()) {
            let (own, other) = (ours.get(position).copied(), theirs.get(position).copied());
            if own != other {
                return Some((*index, own, other));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use bazaar_domain::{
        MonotonicTime,
        internal::{ItemStatus, PublishReply},
    };

    use super::{Effect, Event, Publisher, first_divergence};

    fn reply(applied: u64) -> Event {
        let reply = PublishReply { incarnation: 1, applied, exposed: applied, statuses: Vec::new() };
        Event::Replied { reply, diverged: false }
    }

    fn leading(applied: u64) -> Publisher {
        let mut publisher = Publisher::default();
        publisher.set_urgent(true);
        publisher.step(Event::Applied(applied), MonotonicTime::ZERO);
        assert_eq!(publisher.step(Event::Leading(true), MonotonicTime::ZERO), [Effect::SendAfter { previous: None }]);
        publisher
    }

    #[test]
    fn the_catalogs_position_decides_what_is_sent() {
        let mut publisher = leading(9);
        let effects = publisher.step(reply(4), MonotonicTime::ZERO);
        assert_eq!(effects, [Effect::Exposed(4), Effect::SendAfter { previous: Some(4) }]);
        assert_eq!(publisher.step(reply(9), MonotonicTime::ZERO), [Effect::Exposed(9)]);
    }

    #[test]
    fn one_call_is_in_flight_and_the_next_sends_what_was_applied_meanwhile() {
        let mut publisher = leading(1);
        assert_eq!(publisher.step(Event::Applied(2), MonotonicTime::ZERO), []);
        assert_eq!(publisher.step(Event::Applied(3), MonotonicTime::ZERO), []);
        let effects = publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(effects, [Effect::Exposed(1), Effect::SendAfter { previous: Some(1) }]);
    }

    #[test]
    fn the_inventory_is_sent_if_the_entries_are_no_longer_in_memory() {
        let mut publisher = leading(9);
        publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(publisher.step(Event::Missing, MonotonicTime::ZERO), [Effect::SendInventory { heals: false }]);
        assert_eq!(publisher.step(reply(9), MonotonicTime::ZERO), [Effect::Exposed(9)]);
    }

    #[test]
    fn a_divergence_is_repaired_with_the_inventory() {
        let mut publisher = leading(3);
        let reply = PublishReply { incarnation: 1, applied: 3, exposed: 3, statuses: Vec::new() };
        let effects = publisher.step(Event::Replied { reply, diverged: true }, MonotonicTime::ZERO);
        assert_eq!(effects, [Effect::Exposed(3), Effect::SendInventory { heals: true }]);
    }

    #[test]
    fn a_restarted_catalog_is_asked_for_its_position() {
        let mut publisher = leading(3);
        publisher.step(reply(3), MonotonicTime::ZERO);
        assert_eq!(publisher.step(Event::CatalogSeen { incarnation: 1 }, MonotonicTime::ZERO), []);
        let effects = publisher.step(Event::CatalogSeen { incarnation: 2 }, MonotonicTime::ZERO);
        assert_eq!(effects, [Effect::SendAfter { previous: None }]);
    }

    #[test]
    fn after_a_failed_call_and_a_pause_the_catalog_is_asked_for_its_position() {
        let mut publisher = leading(3);
        assert_eq!(publisher.step(Event::Failed, MonotonicTime::from_millis(100)), []);
        let wake = publisher.wake_at().unwrap();
        assert_eq!(publisher.step(Event::Applied(4), MonotonicTime::from_millis(101)), []);
        assert_eq!(publisher.step(Event::Tick, wake), [Effect::SendAfter { previous: None }]);
    }

    #[test]
    fn while_no_answer_waits_for_the_catalog_entries_are_sent_together() {
        let mut publisher = leading(3);
        publisher.set_urgent(false);
        assert_eq!(publisher.step(reply(3), MonotonicTime::from_millis(100)), [Effect::Exposed(3)]);
        assert_eq!(publisher.step(Event::Applied(4), MonotonicTime::from_millis(101)), []);
        assert_eq!(publisher.step(Event::Applied(5), MonotonicTime::from_millis(102)), []);
        let wake = publisher.wake_at().unwrap();
        assert_eq!(publisher.step(Event::Tick, wake), [Effect::SendAfter { previous: Some(3) }]);
        publisher.step(reply(5), wake);
        assert_eq!(publisher.step(Event::Applied(6), wake), []);
        publisher.set_urgent(true);
        assert_eq!(publisher.step(Event::Tick, wake), [Effect::SendAfter { previous: Some(5) }]);
    }

    #[test]
    fn a_catalog_of_another_cluster_is_called_again_once_it_has_a_new_incarnation() {
        let mut publisher = leading(3);
        assert_eq!(publisher.step(Event::Foreign, MonotonicTime::from_millis(100)), []);
        assert_eq!(publisher.step(Event::Tick, MonotonicTime::from_millis(200)), []);
        let effects = publisher.step(Event::CatalogSeen { incarnation: 2 }, MonotonicTime::from_millis(200));
        assert_eq!(effects, [Effect::SendAfter { previous: None }]);
    }

    #[test]
    fn a_replica_that_does_not_lead_publishes_nothing() {
        let mut publisher = leading(3);
        publisher.step(Event::Leading(false), MonotonicTime::ZERO);
        publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(publisher.step(Event::Applied(10), MonotonicTime::ZERO), []);
    }

    #[test]
    fn a_different_status_version_or_content_is_a_divergence() {
        let ok = ItemStatus { status: 200, stock_version: 5, stock_checksum: 77 };
        let other = ItemStatus { status: 409, ..ok };
        let differs = ItemStatus { stock_checksum: 78, ..ok };
        assert_eq!(first_divergence(&[(7, &[ok])], &[(7, vec![ok])]), None);
        assert_eq!(first_divergence(&[(7, &[ok])], &[(7, vec![other])]), Some((7, Some(ok), Some(other))));
        assert_eq!(first_divergence(&[(7, &[ok])], &[(7, vec![differs])]), Some((7, Some(ok), Some(differs))));
        assert_eq!(first_divergence(&[(7, &[ok])], &[(7, vec![])]), Some((7, Some(ok), None)));
    }
}
