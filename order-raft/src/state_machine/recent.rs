//! Keeps the stock changes of the newest applied entries in memory for the catalog. Every replica does, so a new leader
//! can continue to publish where the old one stopped. A catalog that needs older entries gets the inventory instead.

use std::{collections::VecDeque, sync::Arc};

use bazaar_runtime::RequestContext;
use bazaar_shop::{StockChange, digest::StocksChecksum};

/// The maximum number of stock changes that are kept, counted over all entries.
const RECENT_CHANGES_MAX: usize = 131_072;

/// The stock changes made by one applied log entry.
#[derive(Debug)]
pub struct RecentEntry {
    /// The log index of the entry.
    pub index: u64,
    pub changed: Vec<StockChange>,
    /// The checksum of all stocks after the entry.
    pub checksum: StocksChecksum,
    /// The request that led to the entry, for logs and traces; `None` if another replica proposed the entry.
    pub context: Option<Arc<RequestContext>>,
}

/// The newest applied entries that changed a stock.
#[derive(Debug)]
pub struct RecentChanges {
    entries: VecDeque<RecentEntry>,
    /// The number of changes in `entries`.
    changes: usize,
    /// Invariant: `entries` has every entry in `(covers_after, applied]` that changed a stock.
    covers_after: u64,
    /// The checksum of all stocks at the log index `covers_after`.
    first_checksum: StocksChecksum,
    applied: u64,
}

/// The merged stock changes of a range of log entries, as [`RecentChanges::after`] returns them.
#[derive(Debug)]
pub struct RecentRange {
    /// The log index of the last entry in the range.
    pub through: u64,
    /// One for each changed stock, sorted by name.
    pub changes: Vec<StockChange>,
    /// The requests that led to the entries, for logs and traces.
    pub contexts: Vec<Arc<RequestContext>>,
}

impl RecentChanges {
    /// Starts without entries, for a state that is at the log index `applied` and whose stocks have this checksum.
    pub fn starting_at(applied: u64, checksum: StocksChecksum) -> Self {
        Self { entries: VecDeque::new(), changes: 0, covers_after: applied, first_checksum: checksum, applied }
    }

    /// Adds the next entries, up to the index `applied`, and evicts the oldest ones if there are too many.
    pub fn extend(&mut self, entries: impl IntoIterator<Item = RecentEntry>, applied: u64) {
        for mut entry in entries.into_iter().filter(|entry| !entry.changed.is_empty()) {
            // Free the vector's spare capacity. The limit counts only changes, so it would not bound that memory.
            entry.changed.shrink_to_fit();
            self.changes += entry.changed.len();
            self.entries.push_back(entry);
        }
        self.applied = applied;
        while self.changes > RECENT_CHANGES_MAX && self.entries.len() > 1 {
            let oldest = self.entries.pop_front().expect("there is more than one");
            self.changes -= oldest.changed.len();
            self.covers_after = oldest.index;
            self.first_checksum = oldest.checksum;
        }
    }

    /// The checksum of all stocks at a log index; `None` if that is not applied yet, or no longer in memory.
    pub fn checksum_at(&self, index: u64) -> Option<StocksChecksum> {
        if index < self.covers_after || index > self.applied {
            return None;
        }
        // Use the checksum after the last kept entry at or before `index`. `later` is the position of the next entry.
        match self.entries.partition_point(|entry| entry.index <= index) {
            0 => Some(self.first_checksum),
            later => Some(self.entries[later - 1].checksum),
        }
    }

    /// The changes of the entry at `index`; `None` if that is not applied yet, or no longer in memory.
    pub fn changes_at(&self, index: u64) -> Option<&[StockChange]> {
        if index <= self.covers_after || index > self.applied {
            return None;
        }
        let found = self.entries.binary_search_by_key(&index, |entry| entry.index);
        Some(found.map_or(&[], |position| &self.entries[position].changed))
    }

    /// Merges the changes of the entries after the index `previous`. It takes whole entries, and stops once it has at
    /// least `changes_max` changes. Returns `None` if some of the entries are no longer in memory.
    pub fn after(&self, previous: u64, changes_max: usize) -> Option<RecentRange> {
        if previous < self.covers_after {
            return None;
        }
        // The range also covers entries that changed no stock. The catalog must learn their indexes too: every response
        // waits until the catalog has confirmed its index (R5), and the catalog may use a lease only after it has
        // reached the lease's floor (R2).
        let mut through = self.applied.max(previous);
        let mut changes = Vec::new();
        let mut contexts = Vec::new();
        let first = self.entries.partition_point(|entry| entry.index <= previous);
        for entry in self.entries.range(first..) {
            if changes.len() >= changes_max {
                // An entry is never split: the catalog's copy is always the inventory at one log index.
                through = entry.index - 1;
                break;
            }
            changes.extend_from_slice(&entry.changed);
            contexts.extend(entry.context.clone());
        }
        Some(RecentRange { through, changes: StockChange::merge(changes), contexts })
    }
}

#[cfg(test)]
mod tests {
    use bazaar_shop::{Cents, Stock};

    use super::*;

    fn change(stock: u64, previous_version: u64, version: u64) -> StockChange {
        let name = format!("S{stock}").parse().unwrap();
        let price = Cents::new(1).unwrap();
        let stock = Stock {
            name,
            price,
            on_hand: 1,
            trade_volume: 0,
            version,
            max_quantity: None,
            is_removed: false,
            is_open: true,
            counted_version: 1,
            held: 0,
            sellers: bazaar_shop::Sellers::Anyone,
            max_per_account: None,
        };
        StockChange { previous_version: Some(previous_version), stock }
    }

    fn entry(index: u64, changed: &[StockChange]) -> RecentEntry {
        RecentEntry { index, changed: changed.to_vec(), checksum: StocksChecksum::default(), context: None }
    }

    fn after(recent: &RecentChanges, previous: u64, changes_max: usize) -> Option<(Vec<StockChange>, u64)> {
        recent.after(previous, changes_max).map(|range| (range.changes, range.through))
    }

    #[test]
    fn a_thousand_trades_on_ten_stocks_become_ten_changes() {
        let mut recent = RecentChanges::starting_at(0, StocksChecksum::default());
        recent.extend((0..1_000).map(|n| entry(n + 1, &[change(9 - n % 10, n / 10 + 1, n / 10 + 2)])), 1_000);
        assert_eq!(after(&recent, 0, 1_000), Some(((0..10).map(|stock| change(stock, 1, 101)).collect(), 1_000)));
    }

    #[test]
    fn a_range_also_covers_entries_without_changes() {
        let mut recent = RecentChanges::starting_at(4, StocksChecksum::default());
        recent.extend([entry(5, &[change(0, 1, 2)]), entry(6, &[]), entry(7, &[change(0, 2, 4)])], 9);
        assert_eq!(after(&recent, 4, 100), Some((vec![change(0, 1, 4)], 9)));
        assert_eq!(after(&recent, 5, 100), Some((vec![change(0, 2, 4)], 9)));
        assert_eq!(after(&recent, 9, 100), Some((vec![], 9)));
        assert_eq!(after(&recent, 12, 100), Some((vec![], 12)), "a range never ends before it starts");
        assert_eq!((recent.entries.len(), recent.checksum_at(10)), (2, None));
    }

    #[test]
    fn a_range_limited_by_size_ends_between_two_entries() {
        let mut recent = RecentChanges::starting_at(0, StocksChecksum::default());
        recent.extend((1..=3).map(|n| entry(n, &[change(0, n, n + 1), change(1, n, n + 1)])), 3);
        assert_eq!(after(&recent, 0, 3), Some((vec![change(0, 1, 3), change(1, 1, 3)], 2)));
        assert_eq!(after(&recent, 2, 3), Some((vec![change(0, 3, 4), change(1, 3, 4)], 3)));
    }

    #[test]
    fn removed_entries_are_never_skipped() {
        let mut recent = RecentChanges::starting_at(10, StocksChecksum::default());
        assert_eq!(after(&recent, 9, 100), None);
        let checksum = serde_json::from_str("7").unwrap();
        let large = RecentEntry { checksum, ..entry(11, &vec![change(0, 1, 2); RECENT_CHANGES_MAX]) };
        recent.extend([large, entry(12, &[change(0, 2, 3)])], 12);
        assert_eq!(after(&recent, 10, 100), None);
        assert_eq!([11, 12, 13].map(|index| recent.changes_at(index)), [None, Some(&[change(0, 2, 3)][..]), None]);
        assert_eq!(
            [10, 11, 12].map(|index| recent.checksum_at(index)),
            [None, Some(checksum), Some(Default::default())]
        );
        assert_eq!(after(&recent, 11, 100), Some((vec![change(0, 2, 3)], 12)));
    }

    #[test]
    fn entries_are_kept_up_to_the_limit_and_the_newest_one_whatever_its_size() {
        let mut recent = RecentChanges::starting_at(0, StocksChecksum::default());
        let changes = vec![change(0, 1, 2); RECENT_CHANGES_MAX + 1];
        let sizes = [RECENT_CHANGES_MAX - 1, 1, 1, RECENT_CHANGES_MAX + 1];
        for ((index, size), oldest) in (1..).zip(sizes).zip([1, 1, 2, 4]) {
            recent.extend([entry(index, &changes[..size])], index);
            assert_eq!((1..=index).find(|index| recent.changes_at(*index).is_some()), Some(oldest));
        }
    }

    #[test]
    fn a_range_names_the_requests_that_led_to_it() {
        let mut recent = RecentChanges::starting_at(0, StocksChecksum::default());
        let context = Arc::new(RequestContext::of(bazaar_runtime::RequestId::fresh()));
        let proposed = RecentEntry { context: Some(Arc::clone(&context)), ..entry(1, &[change(0, 1, 2)]) };
        recent.extend([proposed, entry(2, &[change(0, 2, 3)])], 2);
        assert!(matches!(&recent.after(0, 9).unwrap().contexts[..], [only] if Arc::ptr_eq(only, &context)));
    }
}
