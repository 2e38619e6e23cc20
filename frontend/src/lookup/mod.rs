//! Serves stock lookups from the cache, the catalog or the leader.
//!
//! Most requests are lookups, so they should be served from memory. But they must be linearizable: once a trade is
//! acknowledged, no lookup may return the quantity from before it. Invalidations alone cannot guarantee that, because
//! they can get lost. So the cache is used only under a *lease*: a short-lived permission from the catalog that is
//! renewed continually. A trade is acknowledged only when every cache that may have the stock has dropped it or has
//! lost its lease (`docs/internals/leases.md`).
//!
//! # The parts
//!
//! - [`cache`] holds the stocks and the lease, without I/O. `Lookups`, in this file, puts it behind a lock.
//! - `link.rs` keeps the link to the catalog, which carries the lease, the invalidations and the cache misses.
//!   `catalog_client.rs` queues the misses for it, and fetches lists over HTTP.
//! - `fallback.rs` reads from the leader when the catalog is down or slow, and `routing.rs` chooses which of the two to
//!   ask first.
//! - `cache_log.rs` writes the names of the cached stocks to a file for inspection.
//!
//! # Invariants
//!
//! - A lookup checks the lease and reads the entry under one lock.
//! - Only the link task adds entries, in the order of the catalog's messages. So a slow response cannot put an old
//!   quantity back.
//! - When the link closes, the cache is emptied and its lease ends, because an invalidation may have been lost.
//!
//! # Example
//!
//! ```text
//! lookup of GameStart   miss: the catalog sends the quantity 100, and the cache keeps it
//! lookup of GameStart   hit: 100
//! somebody buys 3       the catalog sends an invalidation; the cache drops 100, acknowledges, and receives 97
//! lookup of GameStart   hit: 97
//! the catalog crashes   the link closes, and the cache is emptied
//! lookup of GameStart   bypass: the leader returns 97
//! ```
//!
//! Start with [`cache::Cache`], then read `LinkTask::serve` in `link.rs`.

pub mod cache;
pub(crate) mod cache_log;
pub(crate) mod catalog_client;
mod fallback;
pub(crate) mod link;
pub(crate) mod routing;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use ::metrics::Counter;
use bazaar_protocol::{ApiError, MonotonicTime, internal::Fetch};
use bazaar_runtime::{Clock, process::supervise::AbortOnPanic};
use bazaar_shop::StockName;
use parking_lot::Mutex;

use crate::{
    lookup::{
        cache::{Cache, Lookup, StockResponse},
        cache_log::CacheLog,
        catalog_client::{CatalogClient, Consistency},
    },
    metrics,
};

/// Value of the `X-Cache` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CacheStatus {
    Hit,
    Miss,
    Bypass,
}

impl CacheStatus {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Miss => "miss",
            Self::Bypass => "bypass",
        }
    }
}

/// A stock that a lookup has found, and how it was found.
#[derive(Debug, Clone)]
pub(crate) struct LookupResult {
    pub(crate) response: Arc<StockResponse>,
    pub(crate) cache_status: CacheStatus,
    /// Whether the catalog marked it as possibly stale.
    pub(crate) stale: bool,
}

/// The cache behind its lock, and the client for the catalog, which serves what the cache cannot.
#[derive(Debug)]
pub(crate) struct Lookups {
    /// Never locked across an await. Only the task of the [`link`] adds entries and leases.
    cache: Mutex<Cache>,
    clock: Clock,
    catalog: CatalogClient,
    log: Option<CacheLog>,
    /// Whether the catalog rejected the last lease request, or is not connected.
    is_refused: AtomicBool,
    counters: Counters,
}

#[derive(Debug)]
struct Counters {
    hits: Counter,
    misses: Counter,
    bypasses: Counter,
    invalidations: Counter,
    refused_fills: Counter,
    lease_lapses: Counter,
}

impl Lookups {
    /// Creates an empty cache for at most `cache_size` stocks; 0 turns it off. Changes are written to `log`, if given.
    pub(crate) fn new(cache_size: usize, clock: Clock, catalog: CatalogClient, log: Option<CacheLog>) -> Self {
        let counters = Counters {
            hits: metrics::CACHE_HITS.counter(),
            misses: metrics::CACHE_MISSES.counter(),
            bypasses: metrics::CACHE_BYPASSES.counter(),
            invalidations: metrics::CACHE_INVALIDATIONS.counter(),
            refused_fills: metrics::CACHE_REFUSED_FILLS.counter(),
            lease_lapses: metrics::CACHE_LEASE_LAPSES.counter(),
        };
        Self { cache: Mutex::new(Cache::new(cache_size)), clock, catalog, log, is_refused: false.into(), counters }
    }

    /// Whether the cache is enabled, which means that its size is not 0.
    pub(crate) fn is_on(&self) -> bool {
        self.cache.lock().is_on()
    }

    /// Whether a lease can be expected soon: the cache is on, and the catalog has neither rejected the last request for
    /// a lease nor been found disconnected.
    pub(crate) fn waits_for_lease(&self) -> bool {
        self.is_on() && !self.is_refused.load(Ordering::Relaxed)
    }

    /// The end of the cache's lease, or `None` if it has no valid lease now.
    pub(crate) fn leased_until(&self) -> Option<MonotonicTime> {
        self.change(Cache::leased_until)
    }

    /// Sets the metrics that say whether the cache has a lease, how many stocks it holds, and how many fit.
    pub(crate) fn update_gauges(&self) {
        metrics::CACHE_LEASED.gauge().set(f64::from(u8::from(self.leased_until().is_some())));
        metrics::CACHE_ENTRIES.gauge().set(self.cache.lock().len() as f64);
        metrics::CACHE_CAPACITY.gauge().set(self.cache.lock().capacity() as f64);
    }

    /// Returns the current stock if the cache has it under a lease.
    pub(crate) fn cached(&self, name: &StockName) -> Option<LookupResult> {
        let Lookup::Hit(response) = self.change(|cache, now| cache.lookup(name, now)) else { return None };
        Some(self.count(LookupResult { response, cache_status: CacheStatus::Hit, stale: false }))
    }

    /// Reads a stock from the catalog. If the lookup must be current and the cache has a lease, the stock is also
    /// requested for the cache.
    ///
    /// # Errors
    /// The catalog's error, or `catalog_unavailable`.
    async fn read_catalog(&self, name: StockName, consistency: Consistency) -> Result<LookupResult, ApiError> {
        let for_cache = consistency == Consistency::Current && self.leased_until().is_some();
        let (response, stale) = self.catalog.stock(Fetch { name, for_cache }, consistency).await?;
        let cache_status = if for_cache { CacheStatus::Miss } else { CacheStatus::Bypass };
        Ok(LookupResult { response, cache_status, stale })
    }

    /// Drops a stock for an operator. Returns whether it was cached.
    pub(crate) fn drop_stock(&self, name: &StockName) -> bool {
        self.counters.invalidations.increment(1);
        self.change(|cache, _| cache.remove(name))
    }

    /// Counts a response by its cache status.
    fn count(&self, found: LookupResult) -> LookupResult {
        match found.cache_status {
            CacheStatus::Hit => self.counters.hits.increment(1),
            CacheStatus::Miss => self.counters.misses.increment(1),
            CacheStatus::Bypass => self.counters.bypasses.increment(1),
        }
        found
    }

    /// Runs `act` on the locked cache with the current time, and then updates the metrics and the cache log. The clock
    /// is read after the lock is taken. Otherwise the lease could end while we wait for the lock, and `act` would not
    /// notice.
    fn change<R>(&self, act: impl FnOnce(&mut Cache, MonotonicTime) -> R) -> R {
        let mut cache = self.cache.lock();
        // A panic in `act` aborts the process. Otherwise a half-finished invalidation could leave old values in the
        // cache, which it would keep returning under a valid lease.
        let _guard = AbortOnPanic;
        let before = cache.counts();
        let result = act(&mut cache, self.clock.now());
        let after = cache.counts();
        if after.lapses != before.lapses {
            self.counters.lease_lapses.increment(1);
        }
        // Append the line while holding the lock, so that the cache log has the changes in order.
        if let Some(log) = &self.log
            && after.changes != before.changes
        {
            log.append(cache.names());
        }
        result
    }
}
