//! Decides what the leader sends to the catalog, and when (ADR 0006). It does no I/O.
//!
//! The catalog's log position decides what is sent. The publisher asks for the position first and then sends the
//! stocks that have changed since, or the whole inventory if it no longer knows which ones did. Committed entries never
//! change, so nothing here depends on the term.
//!
//! That holds only within one log. If all replicas are rolled back to old disks, they reuse indexes and terms for
//! different entries. So the catalog's reply has a checksum of its stocks, and counts only if this replica had the same
//! stocks at that index (lease rule R11).

use bazaar_protocol::{MonotonicTime, internal::PublishReply};
use bazaar_shop::digest::StocksChecksum;

/// The input of [`Publisher::step`].
#[derive(Debug)]
pub enum PublisherEvent {
    /// This replica started or stopped leading.
    Leading(bool),
    /// Entries up to this index are applied here.
    Applied(u64),
    /// The catalog replied to the in-flight call. `expected` is the checksum of this replica's stocks at the index in
    /// the reply; `None` if it has not applied that index yet, or no longer remembers it.
    Replied { reply: PublishReply, expected: Option<StocksChecksum> },
    /// This leader has applied all entries of earlier terms, and a quorum has acknowledged what it sent at this time.
    QuorumAcked(MonotonicTime),
    /// The changes that [`PublisherEffect::SendAfter`] asked for are no longer in memory.
    Missing,
    /// The catalog opened a new link (true), or its link closed (false). Either ends the in-flight call.
    Connected(bool),
}

/// The output of [`Publisher::step`].
#[derive(Debug, PartialEq, Eq)]
pub enum PublisherEffect {
    /// Send an empty batch to learn the catalog's log position.
    AskPosition,
    /// Send the changes after the log index `previous`, or report [`PublisherEvent::Missing`].
    SendAfter { previous: u64 },
    /// Send the whole inventory.
    SendInventory,
    /// Tell the catalog to empty its copy.
    DiscardCopy,
    /// The catalog has exposed everything up to this index.
    Exposed(u64),
}

/// What this replica knows about the catalog's copy.
#[derive(Debug, Clone, Copy, Default)]
enum CatalogCopy {
    #[default]
    Unknown,
    /// The copy was at this log index when the catalog replied.
    At(u64),
    /// Changes cannot bring the copy up to date.
    NeedsInventory,
    /// At the time `since`, the copy was at an index that this replica had not applied. That is normal right after an
    /// election.
    Ahead { index: u64, since: MonotonicTime },
    /// The copy does not come from this log, so the catalog must discard it.
    Foreign,
}

/// An in-flight call to the catalog.
#[derive(Debug, Clone, Copy)]
struct Call {
    sent_at: MonotonicTime,
    /// The last log index that this replica had applied when it sent the call.
    applied: u64,
}

/// Decides what the leader sends to the catalog next. At most one call is in flight. Entries that are applied meanwhile
/// share the next call, so batches grow with the load.
#[derive(Debug, Default)]
pub struct Publisher {
    leading: bool,
    /// The last log index that this replica has applied.
    applied: u64,
    copy: CatalogCopy,
    connected: bool,
    in_flight: Option<Call>,
    /// Whether the catalog has exposed, over its current link, everything that was applied when a call was sent. Until
    /// then it gets no lease.
    caught_up: bool,
}

impl Publisher {
    /// Handles an event and returns what the caller must do.
    ///
    /// Every effect except [`PublisherEffect::Exposed`] starts a call. The caller ends that call once, with
    /// [`PublisherEvent::Replied`] or [`PublisherEvent::Missing`]. [`PublisherEvent::Connected`] ends it too, and no
    /// reply may be reported after that.
    pub fn step(&mut self, event: PublisherEvent, now: MonotonicTime) -> Vec<PublisherEffect> {
        let mut effects = Vec::new();
        match event {
            PublisherEvent::Leading(leading) => {
                // Other leaders may have published since this one last did, so forget the catalog's position. A new
                // leader asks for the position while it commits its first entry, so this does not prolong the failover.
                self.leading = leading;
                self.copy = CatalogCopy::Unknown;
                self.caught_up = false;
            }
            PublisherEvent::Connected(connected) => {
                // Forget the catalog's position, so that it is queried again. The catalog may have missed the last
                // call, or have restarted with an older copy. In an idle cluster no batch would reveal that, and the
                // catalog would never reach the log index that it needs before it may use a lease (lease rule R2).
                self.connected = connected;
                self.copy = CatalogCopy::Unknown;
                self.caught_up = false;
                self.in_flight = None;
            }
            PublisherEvent::Applied(index) => self.applied = self.applied.max(index),
            PublisherEvent::Replied { reply, expected } => effects.extend(self.replied(&reply, expected, now)),
            PublisherEvent::QuorumAcked(at) => {
                // A quorum has acknowledged this leader after the catalog's reply, so no later leader existed then. If the
                // catalog's index is still not applied here, no leader of this log can have published it. So the
                // catalog's copy comes from another log, and must be discarded.
                if matches!(self.copy, CatalogCopy::Ahead { index, since } if since < at && index > self.applied) {
                    self.copy = CatalogCopy::Foreign;
                }
            }
            PublisherEvent::Missing => {
                self.copy = CatalogCopy::NeedsInventory;
                self.caught_up = false;
                self.in_flight = None;
            }
        }
        effects.extend(self.next_call(now));
        effects
    }

    /// Ends the in-flight call, and records what the reply says about the catalog's copy. Returns how far the catalog
    /// has exposed entries, but only if its checksum is the `expected` one.
    fn replied(
        &mut self,
        reply: &PublishReply,
        expected: Option<StocksChecksum>,
        now: MonotonicTime,
    ) -> Option<PublisherEffect> {
        let call = self.in_flight.take().expect("each call ends once");
        // A matching checksum shows that `applied` is an index of this log, which then bounds `exposed`. The gate keeps
        // the highest exposed index, so an impossible one would release all later trades without waiting for the caches.
        let expected = expected.filter(|_| reply.exposed <= reply.applied);
        if expected != Some(reply.checksum) {
            // An unverified copy gets no lease and releases no trade.
            self.caught_up = false;
            self.copy = match expected {
                // At the same log index, the catalog and this replica have different stocks.
                Some(_) => CatalogCopy::Foreign,
                None if reply.applied > self.applied => CatalogCopy::Ahead { index: reply.applied, since: now },
                // The copy is too old to be verified or its reply is impossible, so the whole inventory must replace it.
                None => CatalogCopy::NeedsInventory,
            };
            return None;
        }
        if matches!(self.copy, CatalogCopy::At(index) if reply.applied < index) {
            // Another replica told the catalog to discard its copy, and with it all announcements.
            self.caught_up = false;
        }
        // The catalog has caught up if it has exposed all that was applied when the call was sent. But sending an
        // inventory can take minutes, so after one, the catalog must have exposed all that is applied now.
        let current = if matches!(self.copy, CatalogCopy::NeedsInventory) { self.applied } else { call.applied };
        self.caught_up |= reply.exposed >= current;
        // Take the position from the reply, because a late call from another leader may have moved the catalog beyond
        // the end of our batch. The catalog accepts only a batch that starts exactly at its position (lease rule R9).
        self.copy = if reply.needs_inventory { CatalogCopy::NeedsInventory } else { CatalogCopy::At(reply.applied) };
        Some(PublisherEffect::Exposed(reply.exposed))
    }

    /// Whether the catalog has caught up with this replica since its term or its link started, and has a verified copy.
    pub fn is_caught_up(&self) -> bool {
        self.caught_up
    }

    /// When the in-flight call was sent, if any.
    pub fn sent_at(&self) -> Option<MonotonicTime> {
        self.in_flight.map(|call| call.sent_at)
    }

    /// The time before which the catalog has acknowledged everything that was sent: when the in-flight call was sent,
    /// or `now` if there is none. The catalog's lease must end at most one TTL after that time, so that the catalog
    /// cannot delay a trade for longer (lease rule R10).
    ///
    /// Returns `None` while the catalog is catching up, and it must get no lease then. It could not use the lease yet,
    /// but trades would have to wait for the lease to end.
    pub fn acknowledged_until(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        if self.caught_up { Some(self.sent_at().unwrap_or(now)) } else { None }
    }

    /// Starts the next call to the catalog, if one is needed and none is in flight.
    fn next_call(&mut self, now: MonotonicTime) -> Option<PublisherEffect> {
        if !self.leading || !self.connected || self.in_flight.is_some() {
            return None;
        }
        let effect = match self.copy {
            CatalogCopy::Unknown => PublisherEffect::AskPosition,
            CatalogCopy::NeedsInventory => PublisherEffect::SendInventory,
            CatalogCopy::At(index) if index < self.applied => PublisherEffect::SendAfter { previous: index },
            // This replica has now caught up with the catalog's index, so it can verify the next reply.
            CatalogCopy::Ahead { index, .. } if index <= self.applied => PublisherEffect::SendAfter { previous: index },
            CatalogCopy::Foreign => PublisherEffect::DiscardCopy,
            // The catalog is up to date or still ahead, so there is nothing to send.
            CatalogCopy::At(_) | CatalogCopy::Ahead { .. } => return None,
        };
        self.in_flight = Some(Call { sent_at: now, applied: self.applied });
        Some(effect)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(applied: u64) -> PublisherEvent {
        PublisherEvent::Replied { reply: at_index(applied), expected: Some(StocksChecksum::default()) }
    }

    fn at_index(applied: u64) -> PublishReply {
        PublishReply { applied, exposed: applied, checksum: StocksChecksum::default(), needs_inventory: false }
    }

    fn leading(applied: u64) -> Publisher {
        let mut publisher = Publisher::default();
        publisher.step(PublisherEvent::Connected(true), MonotonicTime::ZERO);
        publisher.step(PublisherEvent::Applied(applied), MonotonicTime::ZERO);
        assert_eq!(publisher.step(PublisherEvent::Leading(true), MonotonicTime::ZERO), [PublisherEffect::AskPosition]);
        publisher
    }

    #[test]
    fn the_catalogs_position_decides_what_is_sent() {
        let mut publisher = leading(9);
        let effects = publisher.step(reply(4), MonotonicTime::ZERO);
        assert_eq!(effects, [PublisherEffect::Exposed(4), PublisherEffect::SendAfter { previous: 4 }]);
        assert_eq!(publisher.step(reply(9), MonotonicTime::ZERO), [PublisherEffect::Exposed(9)]);
    }

    #[test]
    fn one_call_is_in_flight_and_the_next_sends_what_was_applied_meanwhile() {
        let mut publisher = leading(1);
        assert_eq!(publisher.step(PublisherEvent::Applied(2), MonotonicTime::ZERO), []);
        assert_eq!(publisher.step(PublisherEvent::Applied(3), MonotonicTime::ZERO), []);
        let effects = publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(effects, [PublisherEffect::Exposed(1), PublisherEffect::SendAfter { previous: 1 }]);
    }

    #[test]
    fn the_inventory_is_sent_if_the_entries_are_no_longer_in_memory() {
        let mut publisher = leading(9);
        publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(publisher.step(PublisherEvent::Missing, MonotonicTime::ZERO), [PublisherEffect::SendInventory]);
        assert_eq!(publisher.step(reply(9), MonotonicTime::ZERO), [PublisherEffect::Exposed(9)]);
    }

    #[test]
    fn the_catalog_has_caught_up_with_all_that_was_applied_at_the_call_or_after_an_inventory_by_now() {
        let now = MonotonicTime::ZERO;
        for (gets_inventory, exposed, is_caught_up) in
            [(false, 8, false), (false, 9, true), (true, 11, false), (true, 12, true)]
        {
            let mut publisher = leading(9);
            publisher.step(reply(1), now);
            if gets_inventory {
                publisher.step(PublisherEvent::Missing, now);
            }
            publisher.step(PublisherEvent::Applied(12), now);
            publisher.step(reply(exposed), now);
            assert_eq!(publisher.is_caught_up(), is_caught_up, "at {exposed}, by inventory: {gets_inventory}");
        }
    }

    #[test]
    fn the_inventory_is_sent_if_the_catalog_asks_for_it() {
        let mut publisher = leading(3);
        let reply = PublishReply { needs_inventory: true, ..at_index(2) };
        let effects =
            publisher.step(PublisherEvent::Replied { expected: Some(reply.checksum), reply }, MonotonicTime::ZERO);
        assert_eq!(effects, [PublisherEffect::Exposed(2), PublisherEffect::SendInventory]);
    }

    #[test]
    fn a_copy_that_is_ahead_counts_for_nothing_and_is_discarded_once_a_quorum_has_acknowledged_the_leader() {
        let at = MonotonicTime::from_millis;
        let mut publisher = leading(3);
        assert_eq!(publisher.step(PublisherEvent::Replied { reply: at_index(9), expected: None }, at(10)), []);
        assert_eq!(publisher.acknowledged_until(at(11)), None);
        assert_eq!(publisher.step(PublisherEvent::QuorumAcked(at(9)), at(11)), [], "a successor may have published it");
        assert_eq!(publisher.step(PublisherEvent::QuorumAcked(at(11)), at(12)), [PublisherEffect::DiscardCopy]);
    }

    #[test]
    fn a_copy_that_the_log_has_reached_must_have_the_same_stocks() {
        let now = MonotonicTime::ZERO;
        let mut publisher = leading(3);
        publisher.step(PublisherEvent::Replied { reply: at_index(9), expected: None }, now);
        assert_eq!(publisher.step(PublisherEvent::Applied(9), now), [PublisherEffect::SendAfter { previous: 9 }]);
        let expected = Some(serde_json::from_str("7").unwrap());
        assert_eq!(
            publisher.step(PublisherEvent::Replied { reply: at_index(9), expected }, now),
            [PublisherEffect::DiscardCopy]
        );
    }

    #[test]
    fn each_new_connection_starts_with_the_catalogs_position() {
        let mut publisher = leading(3);
        assert_eq!(
            publisher.step(PublisherEvent::Connected(true), MonotonicTime::ZERO),
            [PublisherEffect::AskPosition]
        );
        publisher.step(reply(3), MonotonicTime::ZERO);
        assert_eq!(publisher.step(PublisherEvent::Connected(false), MonotonicTime::ZERO), []);
        assert_eq!(publisher.step(PublisherEvent::Applied(4), MonotonicTime::ZERO), []);
        assert_eq!(
            publisher.step(PublisherEvent::Connected(true), MonotonicTime::ZERO),
            [PublisherEffect::AskPosition]
        );
    }

    #[test]
    fn a_lease_counts_from_what_the_catalog_has_acknowledged_over_its_connection() {
        let at = MonotonicTime::from_millis;
        let mut publisher = leading(3);
        publisher.step(reply(1), at(1));
        assert_eq!(publisher.acknowledged_until(at(2)), None, "it is still behind");
        publisher.step(reply(3), at(3));
        assert_eq!(publisher.acknowledged_until(at(4)), Some(at(4)));
        publisher.step(PublisherEvent::Applied(4), at(5));
        assert_eq!(publisher.acknowledged_until(at(900)), Some(at(5)));
        publisher.step(PublisherEvent::Connected(true), at(901));
        assert_eq!(publisher.acknowledged_until(at(902)), None);
    }

    #[test]
    fn a_catalog_whose_copy_has_gone_back_must_catch_up_again() {
        let mut publisher = leading(3);
        publisher.step(reply(3), MonotonicTime::ZERO);
        publisher.step(PublisherEvent::Applied(4), MonotonicTime::ZERO);
        assert!(publisher.is_caught_up());
        publisher.step(reply(0), MonotonicTime::ZERO);
        assert!(!publisher.is_caught_up());
    }

    #[test]
    fn a_replica_that_does_not_lead_publishes_nothing() {
        let mut publisher = leading(3);
        publisher.step(PublisherEvent::Leading(false), MonotonicTime::ZERO);
        publisher.step(reply(1), MonotonicTime::ZERO);
        assert_eq!(publisher.step(PublisherEvent::Applied(10), MonotonicTime::ZERO), []);
    }

    #[test]
    fn a_catalog_cannot_have_exposed_more_than_it_has_applied() {
        for exposed in [5, 10, u64::MAX] {
            let mut publisher = leading(9);
            let reply = PublishReply { exposed, ..at_index(4) };
            let event = PublisherEvent::Replied { expected: Some(reply.checksum), reply };
            assert_eq!(publisher.step(event, MonotonicTime::ZERO), [PublisherEffect::SendInventory]);
            assert!(!publisher.is_caught_up());
        }
    }

    #[test]
    fn a_catalog_gets_no_lease_once_its_copy_is_in_doubt() {
        let now = MonotonicTime::ZERO;
        let other = Some(serde_json::from_str("7").unwrap());
        for (event, next) in [
            (PublisherEvent::Missing, PublisherEffect::SendInventory),
            (PublisherEvent::Replied { reply: at_index(4), expected: other }, PublisherEffect::DiscardCopy),
            (PublisherEvent::Replied { reply: at_index(4), expected: None }, PublisherEffect::SendInventory),
        ] {
            let mut publisher = leading(3);
            publisher.step(reply(3), now);
            publisher.step(PublisherEvent::Applied(4), now);
            assert_eq!(publisher.step(event, now), [next]);
            assert_eq!(publisher.acknowledged_until(now), None);
        }
    }

    /// Another leader may have published in between.
    #[test]
    fn each_new_term_starts_with_the_catalogs_position() {
        let mut publisher = leading(3);
        publisher.step(reply(3), MonotonicTime::ZERO);
        assert_eq!(publisher.step(PublisherEvent::Leading(true), MonotonicTime::ZERO), [PublisherEffect::AskPosition]);
        assert!(!publisher.is_caught_up());
    }

    #[test]
    fn a_catalog_catches_up_under_load_with_a_batch_but_not_with_an_inventory() {
        let now = MonotonicTime::ZERO;
        for gets_inventory in [false, true] {
            let mut publisher = leading(3);
            publisher.step(reply(1), now);
            if gets_inventory {
                publisher.step(PublisherEvent::Missing, now);
            }
            publisher.step(PublisherEvent::Applied(4), now);
            publisher.step(reply(3), now);
            assert_eq!(publisher.is_caught_up(), !gets_inventory);
        }
    }

    #[test]
    fn a_catalog_that_is_slow_to_expose_a_batch_stays_caught_up() {
        let mut publisher = leading(3);
        publisher.step(reply(3), MonotonicTime::ZERO);
        publisher.step(PublisherEvent::Applied(4), MonotonicTime::ZERO);
        publisher.step(reply(3), MonotonicTime::ZERO);
        assert!(publisher.is_caught_up());
    }
}
