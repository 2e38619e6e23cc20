//! What the catalog knows about each frontend's cache: which stocks it may hold, and when its lease ends.
//!
//! A frontend handles the catalog's messages in order, and empties its cache when the link closes (lease rule R7). So
//! an invalidation has taken effect before any lease or value that was sent after it, whether it was acknowledged or
//! not. Only the leases that were sent *before* it can still allow the old value, and a change waits for just those.

use std::collections::{BTreeMap, BTreeSet};

use bazaar_protocol::{MonotonicTime, internal::InvalidatedStocks};
use bazaar_shop::StockName;

use super::StockUpdate;

/// Identifies one link from a frontend, and the cache that belongs to that link. A new link gets a new id.
pub type CacheId = u64;

/// The catalog's record of one frontend's cache.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct RemoteCache {
    /// When the last lease of this cache ends, including the margin for clock drift.
    pub(super) lease_end: MonotonicTime,
    /// The stocks that the cache may hold: those that were sent to it and not invalidated since.
    pub(super) stocks: BTreeSet<StockName>,
    /// The number of invalidations that the frontend has not acknowledged yet.
    unacknowledged: u64,
    /// Until this time, the pending change waits for the frontend's acknowledgement. Zero if the change does not wait.
    awaited_until: MonotonicTime,
    /// The stocks whose new values the frontend wants as soon as they are exposed.
    pub(super) prefetch: Vec<StockName>,
    /// Whether the link has closed. The record is then kept only until `lease_end`.
    is_closed: bool,
}

/// The records of all caches. The map is ordered, so that every run of the model checker visits them in the same order.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Caches {
    pub(super) by_id: BTreeMap<CacheId, RemoteCache>,
    last_id: CacheId,
}

impl Caches {
    /// Adds an empty cache without a lease, and returns its id.
    pub(super) fn open(&mut self) -> CacheId {
        self.last_id += 1;
        self.by_id.insert(self.last_id, RemoteCache::default());
        self.last_id
    }

    /// Returns the record of a cache whose link is open.
    ///
    /// # Panics
    /// If the link was closed.
    pub(super) fn get(&mut self, id: CacheId) -> &mut RemoteCache {
        self.by_id.get_mut(&id).filter(|cache| !cache.is_closed).expect("a closed link sends no messages")
    }

    /// Marks a link as closed. The frontend may not have noticed that yet, so its record stays until its lease has
    /// ended.
    pub(super) fn close(&mut self, id: CacheId) {
        if let Some(cache) = self.by_id.get_mut(&id) {
            cache.is_closed = true;
            cache.prefetch.clear();
        }
    }

    /// Returns an invalidation for each cache that may hold a stock of `update`, and records that the change now waits
    /// for those caches.
    pub(super) fn invalidate(&mut self, update: &StockUpdate) -> Vec<(CacheId, InvalidatedStocks)> {
        let mut invalidations = Vec::new();
        for (id, cache) in self.by_id.iter_mut().filter(|(_, cache)| !cache.stocks.is_empty()) {
            let stocks = match update {
                // Any stock may differ in a new inventory, or be missing from it.
                StockUpdate::All(_) => {
                    cache.stocks.clear();
                    InvalidatedStocks::All
                }
                StockUpdate::Changed(stocks) => {
                    let mut names: Vec<StockName> = stocks.iter().map(|stock| stock.name).collect();
                    // Keep the names that this cache may hold, and strike them from its record at the same time.
                    names.retain(|name| cache.stocks.remove(name));
                    if names.is_empty() {
                        continue;
                    }
                    InvalidatedStocks::Named(names)
                }
            };
            cache.unacknowledged += 1;
            // Later renewals do not extend the wait, so a frontend can delay a change by one lease at most.
            cache.awaited_until = cache.lease_end;
            invalidations.push((*id, stocks));
        }
        invalidations
    }

    /// Records one acknowledgement from a cache. When none is missing any more, the change stops waiting for that
    /// cache.
    pub(super) fn acknowledge(&mut self, id: CacheId) {
        let cache = self.get(id);
        cache.unacknowledged = cache.unacknowledged.saturating_sub(1);
        // Acknowledgements come in order, and the invalidation of the pending change was sent last. So that
        // invalidation is acknowledged only when none is outstanding.
        if cache.unacknowledged == 0 {
            cache.awaited_until = MonotonicTime::ZERO;
        }
    }

    /// The caches that may still return a value from before the pending change. Each comes with the time at which its
    /// lease for that value ends.
    pub(super) fn awaited(&self, now: MonotonicTime) -> impl Iterator<Item = (CacheId, MonotonicTime)> {
        self.by_id.iter().map(|(id, cache)| (*id, cache.awaited_until)).filter(move |(_, until)| *until > now)
    }

    /// Cleans up after leases that have ended by `now`. The record of a closed link is removed once its lease is over,
    /// because that frontend can no longer answer from its cache.
    pub(super) fn forget_past(&mut self, now: MonotonicTime) {
        self.by_id.retain(|_, cache| !cache.is_closed || cache.lease_end > now);
        for cache in self.by_id.values_mut() {
            assert!(cache.awaited_until <= cache.lease_end, "a change waits only for a lease that was granted");
            // All times in the past mean the same: "over". Setting them to zero changes no behaviour, but lets the
            // model checker (a test that explores all states) recognise states that differ only in such times.
            for time in [&mut cache.lease_end, &mut cache.awaited_until] {
                if *time <= now {
                    *time = MonotonicTime::ZERO;
                }
            }
        }
    }
}
