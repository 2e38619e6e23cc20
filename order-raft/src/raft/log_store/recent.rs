//! Caches the newest log entries, so that replication and apply do not read them from the database.

use std::collections::VecDeque;

use crate::raft::types::Entry;

/// The limit on the total encoded size of the cached entries.
const RECENT_BYTES_MAX: usize = 32 * 1024 * 1024;
const RECENT_ENTRIES_MAX: usize = 65_536;

/// A contiguous cache of the newest log entries. Reading from it is cheap, because clones of an entry share its
/// payload.
#[derive(Debug)]
pub(super) struct RecentEntries {
    /// Each entry with its encoded size in bytes, oldest first. Invariant: the indexes have no gaps.
    entries: VecDeque<(usize, Entry)>,
    bytes: usize,
    bytes_max: usize,
    entries_max: usize,
}

impl Default for RecentEntries {
    fn default() -> Self {
        Self::bounded(RECENT_BYTES_MAX, RECENT_ENTRIES_MAX)
    }
}

impl RecentEntries {
    /// An empty cache that keeps at most `entries_max` entries, with at most `bytes_max` encoded bytes in total.
    fn bounded(bytes_max: usize, entries_max: usize) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, bytes_max, entries_max }
    }

    /// The log index of the oldest cached entry; `None` if the cache is empty.
    fn first(&self) -> Option<u64> {
        self.entries.front().map(|(_, entry)| entry.log_id.index)
    }

    /// The log index of the newest cached entry; `None` if the cache is empty.
    fn last(&self) -> Option<u64> {
        self.entries.back().map(|(_, entry)| entry.log_id.index)
    }

    /// Adds an entry that was appended to the log, and removes the oldest ones if a limit is exceeded.
    pub(super) fn push(&mut self, entry: Entry, bytes: usize) {
        // The cache must have no gaps, so it starts over if `entry` does not follow the newest cached entry.
        if self.last().is_some_and(|last| last + 1 != entry.log_id.index) {
            self.entries.clear();
            self.bytes = 0;
        }
        self.bytes += bytes;
        self.entries.push_back((bytes, entry));
        while self.bytes > self.bytes_max || self.entries.len() > self.entries_max {
            let (bytes, _) = self.entries.pop_front().expect("limits are positive, so there is an entry");
            self.bytes -= bytes;
        }
    }

    /// Removes the entries from `index` on.
    pub(super) fn truncate_from(&mut self, index: u64) {
        while self.last().is_some_and(|last| last >= index) {
            let (bytes, _) = self.entries.pop_back().expect("there is a last entry");
            self.bytes -= bytes;
        }
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn purge_through(&mut self, index: u64) {
        while self.first().is_some_and(|first| first <= index) {
            let (bytes, _) = self.entries.pop_front().expect("there is a first entry");
            self.bytes -= bytes;
        }
    }

    /// The entries of `[start, end)`: as many as fit into `bytes_max`, but at least one. `None` if a part of the range
    /// is not in memory.
    pub(super) fn range(&self, start: u64, end: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let first = self.first()?;
        let last = self.last()?;
        if start < first || end > last + 1 || start >= end {
            return None;
        }
        let offset = |index: u64| usize::try_from(index - first).expect("an offset in memory");
        let mut bytes_left = bytes_max;
        let mut found = Vec::new();
        for (bytes, entry) in self.entries.range(offset(start)..offset(end)) {
            if *bytes > bytes_left && !found.is_empty() {
                break;
            }
            bytes_left = bytes_left.saturating_sub(*bytes);
            found.push(entry.clone());
        }
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_store::test_entries::{blank, indexes};

    fn filled(range: std::ops::Range<u64>) -> RecentEntries {
        let mut recent = RecentEntries::bounded(1_000, 100);
        range.for_each(|index| recent.push(blank(1, index), 10));
        recent
    }

    #[test]
    fn a_range_is_returned_only_if_all_of_it_is_in_memory() {
        let recent = filled(5..10);
        assert_eq!(indexes(&recent.range(5, 10, usize::MAX).unwrap()), [5, 6, 7, 8, 9]);
        assert_eq!(indexes(&recent.range(6, 8, usize::MAX).unwrap()), [6, 7]);
        assert!(recent.range(4, 8, usize::MAX).is_none());
        assert!(recent.range(8, 11, usize::MAX).is_none());
        assert!(recent.range(7, 7, usize::MAX).is_none());
        assert!(RecentEntries::default().range(0, 1, usize::MAX).is_none());
    }

    #[test]
    fn a_range_stops_at_the_byte_limit_but_has_at_least_one_entry() {
        let recent = filled(0..10);
        assert_eq!(indexes(&recent.range(2, 9, 35).unwrap()), [2, 3, 4]);
        assert_eq!(indexes(&recent.range(2, 9, 30).unwrap()), [2, 3, 4]);
        assert_eq!(indexes(&recent.range(2, 9, 1).unwrap()), [2]);
    }

    #[test]
    fn the_oldest_entries_are_removed_when_a_limit_is_exceeded() {
        let mut by_bytes = RecentEntries::bounded(20, 100);
        let mut by_count = RecentEntries::bounded(1_000, 3);
        for index in 0..10 {
            by_bytes.push(blank(1, index), 10);
            by_count.push(blank(1, index), 10);
        }
        assert_eq!((by_bytes.first(), by_bytes.last(), by_bytes.bytes), (Some(8), Some(9), 20));
        assert_eq!((by_count.first(), by_count.last(), by_count.bytes), (Some(7), Some(9), 30));
    }

    #[test]
    fn an_entry_larger_than_the_limit_is_not_cached() {
        let mut recent = RecentEntries::bounded(25, 100);
        recent.push(blank(1, 0), 26);
        assert_eq!((recent.first(), recent.bytes), (None, 0));
    }

    #[test]
    fn appended_entries_replace_truncated_ones() {
        let mut recent = filled(0..10);
        recent.truncate_from(6);
        assert!(recent.range(5, 7, usize::MAX).is_none());
        recent.push(blank(2, 6), 10);
        let found = recent.range(5, 7, usize::MAX).unwrap();
        assert_eq!(found, [blank(1, 5), blank(2, 6)]);
        assert_eq!(recent.bytes, 70);
    }

    #[test]
    fn a_purge_may_reach_past_the_end() {
        let mut recent = filled(0..10);
        recent.purge_through(3);
        assert_eq!((recent.first(), recent.bytes), (Some(4), 60));
        recent.purge_through(50);
        assert_eq!((recent.first(), recent.bytes), (None, 0));
    }

    #[test]
    fn a_gap_clears_the_cache() {
        let mut recent = filled(0..10);
        recent.push(blank(1, 20), 10);
        assert_eq!((recent.first(), recent.last(), recent.bytes), (Some(20), Some(20), 10));
    }
}
