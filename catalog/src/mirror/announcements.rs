//! Entries that are announced but not yet exposed (lease rules R12 and R13).
//!
//! An announcement lists the stocks that an entry is expected to change. It goes through three steps:
//!
//! | step | the caches | lookups of its stocks at the catalog |
//! |---|---|---|
//! | received | are told to drop the stocks | return the old values, which must not be cached |
//! | confirmed | have dropped them, so the leader may acknowledge the entry's trades | wait |
//! | ended | may have the stocks again | return the new values |

use std::collections::VecDeque;

use bazaar_protocol::{LogPosition, MonotonicTime, internal::Announcement};
use bazaar_shop::StockName;

/// An open announcement.
#[derive(Debug, Clone, Hash)]
struct Open {
    announcement: Announcement,
    /// When the catalog confirmed it; `None` while a cache may still return one of its stocks.
    confirmed_at: Option<MonotonicTime>,
}

/// The open announcements. There are few, because a leader limits how many it sends ahead of its publications.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Announcements {
    /// Sorted by term and index.
    open: VecDeque<Open>,
    /// The newest entry ever announced.
    newest: Option<LogPosition>,
}

impl Announcements {
    /// Adds an announcement, unless a newer entry was already announced. Returns the announcement if it is now open,
    /// meaning its entry is not yet `exposed`.
    pub(super) fn add(&mut self, announcement: Announcement, exposed: u64) -> Option<&Announcement> {
        if Some(announcement.entry) <= self.newest {
            // This may come from a deposed leader. Its entry will never arrive, and the successor's announcement that
            // would have ended it has already arrived. Ignoring it is safe, because it is not confirmed.
            return None;
        }
        self.newest = Some(announcement.entry);
        self.open.push_back(Open { announcement, confirmed_at: None });
        self.end_through(exposed);
        self.open.back().map(|open| &open.announcement)
    }

    /// Ends each announcement whose log index is `exposed`, and all announcements before it (lease rule R13).
    ///
    /// An earlier announcement can have a higher index only if it is from an earlier term. Its entry was then missing
    /// from the log of a later leader, so its own leader can never commit it (Raft, section 5.4, Leader Completeness).
    pub(super) fn end_through(&mut self, exposed: u64) {
        if let Some(last) = self.open.iter().rposition(|open| open.announcement.entry.index <= exposed) {
            self.open.drain(..=last);
        }
    }

    /// Confirms the announcements whose stocks no cache can return any more, and returns them.
    pub(super) fn confirm(
        &mut self,
        is_cached: impl Fn(&Announcement) -> bool,
        now: MonotonicTime,
    ) -> Vec<Announcement> {
        let mut confirmed = Vec::new();
        for open in self.open.iter_mut().filter(|open| open.confirmed_at.is_none()) {
            if is_cached(&open.announcement) {
                // Entries are released and exposed in order. Confirming a later one would help no trade, and its
                // lookups would wait for a frontend that may be dead.
                break;
            }
            open.confirmed_at = Some(now);
            confirmed.push(open.announcement.clone());
        }
        confirmed
    }

    /// Whether an open announcement covers this stock.
    pub(super) fn contains(&self, name: StockName) -> bool {
        self.open.iter().any(|open| open.announcement.contains(name))
    }

    /// The entry of the newest confirmed announcement that covers this stock (any stock for `None`).
    pub(super) fn newest_confirmed(&self, name: Option<StockName>) -> Option<LogPosition> {
        let mut confirmed = self.open.iter().filter(|open| open.confirmed_at.is_some()).map(|open| &open.announcement);
        let newest = confirmed.rfind(|open| name.is_none_or(|name| open.contains(name)))?;
        Some(newest.entry)
    }

    /// When the announcement of `entry` was confirmed; `None` before that, and once it has ended.
    pub(super) fn confirmed_at(&self, entry: LogPosition) -> Option<MonotonicTime> {
        self.open.iter().find(|open| open.announcement.entry == entry)?.confirmed_at
    }
}
