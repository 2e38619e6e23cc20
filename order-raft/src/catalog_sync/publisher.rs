//! Decides what the leader sends to the catalog, and when (ADR 0006). Without I/O.
//!
//! The catalog's log position decides what is sent. The publisher asks for the position first and then sends the
//! stocks that have changed since, or the whole inventory if it no longer knows which ones did. Committed entries never
//! change, so nothing here depends on the term.

use std::time::Duration;

use bazaar_domain::{MonotonicTime, internal::PublishReply};

/// Pause after a failed call. It doubles with each further failure.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Pause after the catalog answered that it belongs to another cluster.
const WRONG_CLUSTER_PAUSE: Duration = Duration::from_secs(5);

/// The input of [`Publisher::step`].
#[derive(Debug)]
pub enum Event {
    /// This replica started or stopped leading.
    Leading(bool),
    /// Entries up to this index are applied here.
    Applied(u64),
    /// The catalog responded to the call.
    Replied(PublishReply),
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
    /// Send an empty batch to learn the catalog's log position.
    AskPosition,
    /// Send the changes after the log index `previous`, or report [`Event::Missing`].
    SendAfter { previous: u64 },
    /// Send the whole inventory.
    SendInventory,
    /// The catalog has exposed everything up to this index.
    Exposed(u64),
}

/// What this replica knows about the catalog's copy.
#[derive(Debug, Clone, Copy, Default)]
enum CatalogCopy {
    #[default]
    Unknown,
    /// The copy was at this log index when this incarnation of the catalog replied.
    At { index: u64, incarnation: u64 },
    /// Changes cannot bring the copy up to date.
    NeedsInventory,
}

/// At most one call is in flight. Entries that are applied meanwhile share the next one, so batches grow with the load.
#[derive(Debug, Default)]
pub struct Publisher {
    leading: bool,
    /// The last log index that this replica has applied.
    applied: u64,
    copy: CatalogCopy,
    in_flight: bool,
    /// The end of the pause after a failed call.
    retry_at: Option<MonotonicTime>,
    /// Failed calls in a row.
    failures: u32,
}

impl Publisher {
    /// Handles an event. For each effect that starts a call, the caller must later report exactly one of
    /// [`Event::Replied`], [`Event::Failed`], [`Event::Foreign`] and [`Event::Missing`].
    pub fn step(&mut self, event: Event, now: MonotonicTime) -> Vec<Effect> {
        let mut effects = Vec::new();
        match event {
            Event::Leading(leading) => {
                // Other leaders may have published since this one last did. A new leader's responses wait for the
                // catalog (R4), so a pause that is left from an earlier term would prolong the failover.
                self.leading = leading;
                self.copy = CatalogCopy::Unknown;
                (self.failures, self.retry_at) = (0, None);
            }
            Event::Applied(index) => self.applied = self.applied.max(index),
            Event::Replied(reply) => {
                self.failures = 0;
                if reply.needs_inventory {
                    self.end_call(CatalogCopy::NeedsInventory);
                } else {
                    // The position need not be the end of our batch. The catalog may have lost writes in a crash, or a
                    // late call may have moved it on. Either way, the next batch starts where the catalog is (R13).
                    self.end_call(CatalogCopy::At { index: reply.applied, incarnation: reply.incarnation });
                }
                effects.push(Effect::Exposed(reply.exposed));
            }
            Event::Failed => {
                // The catalog may have applied the call or not. Asking for its position is also the cheapest call to
                // repeat while it is down. If it still needs the inventory, the next batch will show that again.
                self.end_call(CatalogCopy::Unknown);
                self.retry_at = Some(now.plus((RETRY_PAUSE * (1 << self.failures.min(4))).min(RETRY_PAUSE_MAX)));
                self.failures = self.failures.saturating_add(1);
            }
            Event::Foreign => {
                tracing::error!(
                    "the catalog belongs to another cluster; it switches to this one if its configuration lists these \
                     replicas"
                );
                self.end_call(CatalogCopy::Unknown);
                self.retry_at = Some(now.plus(WRONG_CLUSTER_PAUSE));
            }
            Event::Missing => self.end_call(CatalogCopy::NeedsInventory),
            Event::CatalogSeen { incarnation } => {
                // The catalog is up, so do not wait any longer.
                self.retry_at = None;
                // A restarted catalog may have an older copy. In an idle cluster no batch would reveal that, and the
                // catalog would never reach the floor of its lease (R2).
                if matches!(self.copy, CatalogCopy::At { incarnation: known, .. } if known != incarnation) {
                    self.copy = CatalogCopy::Unknown;
                }
            }
            Event::Tick => {}
        }
        effects.extend(self.next_call(now));
        effects
    }

    /// When to send the next [`Event::Tick`], if at all.
    pub fn wake_at(&self) -> Option<MonotonicTime> {
        if self.leading { self.retry_at } else { None }
    }

    fn end_call(&mut self, copy: CatalogCopy) {
        assert!(self.in_flight, "each call ends once");
        self.in_flight = false;
        self.copy = copy;
    }

    fn next_call(&mut self, now: MonotonicTime) -> Option<Effect> {
        if !self.leading || self.in_flight || self.retry_at.is_some_and(|retry_at| now < retry_at) {
            return None;
        }
        self.retry_at = None;
        let effect = match self.copy {
            CatalogCopy::Unknown => Effect::AskPosition,
            CatalogCopy::NeedsInventory => Effect::SendInventory,
            CatalogCopy::At { index, .. } if index < self.applied => Effect::SendAfter { previous: index },
            // The copy is current, or even ahead: another leader published entries that this one has not applied yet.
            CatalogCopy::At { .. } => return None,
        };
        self.in_flight = true;
        Some(effect)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(applied: u64) -> Event {
        Event::Replied(PublishReply { incarnation: 1, applied, exposed: applied, needs_inventory: false })
    }

    fn leading(applied: u64) -> Publisher {
        let mut publisher = Publisher::default();
        publisher.step(Event::Applied(applied), MonotonicTime::ZERO);
        assert_eq!(publisher.step(Event::Leading(true), MonotonicTime::ZERO), [Effect::AskPosition]);
        publisher
    }

    #[test]
    fn the_catalogs_position_decides_what_is_sent() {
        let mut publisher = leading(9);
        let effects = publisher.step(reply(4), MonotonicTime::ZERO);
        assert_eq!(effects, [Effect::Exposed(4), Effect::SendAfter { previous: 4 }]);
        assert_eq!(publisher.step(reply(9), MonotonicTime::ZERO), [Effect::Exposed(9)]);
    }

    #[test]
    fn one_call_is_in_flight_and_the_next_sends_what_was_applied_meanwhile() {
        let mut publisher = leading(1);
        assert_eq!(publisher.step(Event::Applied(2), MonotonicTime::ZERO), []);
        assert_eq!(publisher.step(Event::Applied(3), MonotonicTime::ZERO), []);
        let effects = publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(effects, [Effect::Exposed(1), Effect::SendAfter { previous: 1 }]);
    }

    #[test]
    fn the_inventory_is_sent_if_the_entries_are_no_longer_in_memory() {
        let mut publisher = leading(9);
        publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(publisher.step(Event::Missing, MonotonicTime::ZERO), [Effect::SendInventory]);
        assert_eq!(publisher.step(reply(9), MonotonicTime::ZERO), [Effect::Exposed(9)]);
    }

    #[test]
    fn the_inventory_is_sent_if_the_catalog_asks_for_it() {
        let mut publisher = leading(3);
        let reply = PublishReply { incarnation: 1, applied: 2, exposed: 2, needs_inventory: true };
        let effects = publisher.step(Event::Replied(reply), MonotonicTime::ZERO);
        assert_eq!(effects, [Effect::Exposed(2), Effect::SendInventory]);
    }

    #[test]
    fn a_restarted_catalog_is_asked_for_its_position() {
        let mut publisher = leading(3);
        publisher.step(reply(3), MonotonicTime::ZERO);
        assert_eq!(publisher.step(Event::CatalogSeen { incarnation: 1 }, MonotonicTime::ZERO), []);
        let effects = publisher.step(Event::CatalogSeen { incarnation: 2 }, MonotonicTime::ZERO);
        assert_eq!(effects, [Effect::AskPosition]);
    }

    #[test]
    fn after_a_failed_call_and_a_pause_the_catalog_is_asked_for_its_position() {
        let mut publisher = leading(3);
        assert_eq!(publisher.step(Event::Failed, MonotonicTime::from_millis(100)), []);
        let wake = publisher.wake_at().unwrap();
        assert_eq!(publisher.step(Event::Applied(4), MonotonicTime::from_millis(101)), []);
        assert_eq!(publisher.step(Event::Tick, wake), [Effect::AskPosition]);
    }

    #[test]
    fn a_catalog_of_another_cluster_is_called_again_once_it_has_a_new_incarnation() {
        let mut publisher = leading(3);
        assert_eq!(publisher.step(Event::Foreign, MonotonicTime::from_millis(100)), []);
        assert_eq!(publisher.step(Event::Tick, MonotonicTime::from_millis(200)), []);
        let effects = publisher.step(Event::CatalogSeen { incarnation: 2 }, MonotonicTime::from_millis(200));
        assert_eq!(effects, [Effect::AskPosition]);
    }

    #[test]
    fn a_replica_that_does_not_lead_publishes_nothing() {
        let mut publisher = leading(3);
        publisher.step(Event::Leading(false), MonotonicTime::ZERO);
        publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(publisher.step(Event::Applied(10), MonotonicTime::ZERO), []);
    }
}
