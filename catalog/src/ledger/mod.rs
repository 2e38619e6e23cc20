//! The catalog's copy of the inventory: what is applied, what is exposed, and which frontends may still show older
//! values. Without I/O; the caller passes the time.
//!
//! For each change, the caller checks it ([`Ledger::check_batch`], [`Ledger::accepts_inventory`]), stores it, calls
//! [`Ledger::begin`], and sends the invalidations. It passes the acknowledgements to [`Ledger::acknowledge`], and calls
//! [`Ledger::advance`] until the change is exposed. It must send what the ledger returns for a frontend in the order
//! of the calls (R7). `docs/internals/leases.md` explains the numbered rules.

mod caches;
mod grants;
mod incoming;
mod messages;
mod model_checking;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use bazaar_protocol::{
    MonotonicTime,
    api::stock_list::{StockList, StockPage},
    config::LeaseConfig,
    internal::{Fetch, InvalidatedStocks, LeaseGrant, PublishReply},
};
use bazaar_shop::{Stock, StockName, digest::StocksChecksum};

pub use bazaar_protocol::internal::{Reading, Serving};
pub use caches::CacheId;
use caches::Caches;
use grants::Grants;
pub use messages::{Advance, BatchVerdict, Change, InventoryCopy, StockUpdate};

/// See the module documentation.
#[derive(Debug, Clone)]
pub struct Ledger {
    leases: LeaseConfig,
    /// Invariant: `applied >= exposed`, and equal while no change is pending.
    applied: u64,
    exposed: u64,
    /// The stocks as of `exposed`.
    stocks: BTreeMap<StockName, Stock>,
    /// Of `stocks`.
    checksum: StocksChecksum,
    /// The change that is applied but not exposed yet.
    pending: Option<StockUpdate>,
    grants: Grants,
    caches: Caches,
    /// Until then, frontends may hold leases from before the start (R6).
    silent_until: MonotonicTime,
}

impl Ledger {
    pub fn new(leases: LeaseConfig, copy: InventoryCopy, now: MonotonicTime) -> Self {
        let silence = leases.granted(leases.ttl());
        Self {
            leases,
            applied: copy.applied,
            exposed: copy.applied,
            checksum: StocksChecksum::of(copy.stocks.values()),
            stocks: copy.stocks,
            pending: None,
            grants: Grants::default(),
            caches: Caches::default(),
            silent_until: now.plus(silence),
        }
    }

    /// The log index up to which changes are in the copy.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The log index up to which readers see changes.
    pub fn exposed(&self) -> u64 {
        self.exposed
    }

    /// The number of exposed stocks, without removed ones.
    pub fn stock_count(&self) -> usize {
        self.stocks.values().filter(|stock| stock.is_listed()).count()
    }

    /// The number of frontends with a lease.
    pub fn frontends(&self, now: MonotonicTime) -> usize {
        self.caches.by_id.values().filter(|cache| cache.lease_end > now).count()
    }

    /// An exposed stock, even if it was removed.
    pub fn record(&self, name: StockName) -> Option<&Stock> {
        self.stocks.get(&name)
    }

    /// The number of exposed stocks, including removed ones.
    pub fn record_count(&self) -> usize {
        self.stocks.len()
    }

    /// A frontend has opened a link, with an empty cache.
    pub fn connect(&mut self) -> CacheId {
        self.caches.open()
    }

    /// The link has closed. That does not end its lease.
    pub fn disconnect(&mut self, cache: CacheId) {
        self.caches.close(cache);
    }

    /// Forgets closed links whose leases have ended.
    pub fn tick(&mut self, now: MonotonicTime) {
        self.caches.forget_past(now);
    }

    /// The frontend has emptied its cache and stops.
    pub fn leave(&mut self, cache: CacheId) {
        self.caches.by_id.remove(&cache);
    }

    /// Applies a change that was checked and stored. A later [`Self::advance`] exposes it. Returns the invalidations to
    /// send, also to frontends without a lease, because they keep their entries for the next one.
    ///
    /// # Panics
    /// If another change is pending, or the change would move the copy back.
    pub fn begin(&mut self, change: Change) -> Vec<(CacheId, InvalidatedStocks)> {
        assert!(self.pending.is_none(), "a change is exposed before the next one begins");
        assert!(change.through >= self.applied, "the copy never moves back");
        self.applied = change.through;
        let invalidations = self.caches.invalidate(&change.update);
        self.pending = Some(change.update);
        invalidations
    }

    /// Gives up the copy (R11), and returns the change that empties it and all caches.
    ///
    /// The catalog then behaves as after a start with an empty disk (R6). So even a false alarm cannot make a lookup
    /// return an older value.
    pub fn discard(&mut self, now: MonotonicTime) -> Change {
        assert!(self.pending.is_none(), "a change is exposed before the next one begins");
        self.silent_until = now.plus(self.leases.granted(self.leases.ttl()));
        self.applied = 0;
        self.exposed = 0;
        Change::to_empty()
    }

    /// Handles an acknowledgement. [`Self::take_prefetches`] returns the stocks in `prefetch` later.
    pub fn acknowledge(&mut self, cache: CacheId, prefetch: Vec<StockName>) {
        self.caches.acknowledge(cache);
        self.caches.get(cache).prefetch = prefetch;
    }

    /// The caches for which the pending change waits.
    pub fn awaited(&self, now: MonotonicTime) -> Vec<CacheId> {
        self.caches.awaited(now).map(|(cache, _)| cache).collect()
    }

    /// Exposes the pending change if no frontend can show the old values any more (R8).
    pub fn advance(&mut self, now: MonotonicTime) -> Advance {
        self.caches.forget_past(now);
        if self.pending.is_none() {
            assert_eq!(self.exposed, self.applied, "only a pending change is applied but not exposed");
            return Advance::Exposed(None);
        }
        if now < self.silent_until {
            // Frontends that this process has never heard of may still use leases from the previous one (R6).
            return Advance::Waits(self.silent_until);
        }
        if let Some(first_end) = self.caches.awaited(now).map(|(_, until)| until).min() {
            // If lookups returned the new value now, a client could see it and then the old one from such a cache.
            return Advance::Waits(first_end);
        }
        self.exposed = self.applied;
        match self.pending.take().expect("a change is pending") {
            StockUpdate::Changed(stocks) => {
                for stock in stocks {
                    let before = self.stocks.insert(stock.name, stock);
                    self.checksum.replace(before.as_ref(), &stock);
                }
                Advance::Exposed(None)
            }
            StockUpdate::All(stocks) => {
                self.checksum = StocksChecksum::of(stocks.values());
                Advance::Exposed(Some(std::mem::replace(&mut self.stocks, stocks)))
            }
        }
    }

    /// The new values that frontends have asked for. There are none while a change is pending.
    pub fn take_prefetches(&mut self) -> Vec<(CacheId, Vec<Stock>)> {
        if self.pending.is_some() {
            return Vec::new();
        }
        let mut prefetches = Vec::new();
        for (id, cache) in self.caches.by_id.iter_mut().filter(|(_, cache)| !cache.prefetch.is_empty()) {
            let stocks: Vec<Stock> =
                cache.prefetch.drain(..).filter_map(|name| self.stocks.get(&name).copied()).collect();
            cache.stocks.extend(stocks.iter().map(|stock| stock.name));
            prefetches.push((*id, stocks));
        }
        prefetches
    }

    /// Records a lease from the leader, for which the catalog has asked at `asked_at`.
    pub fn lease_granted(&mut self, asked_at: MonotonicTime, grant: LeaseGrant, now: MonotonicTime) {
        // The leader counts from its grant, which was later than the request. Counting from the response instead would
        // let a delayed response extend the lease beyond the time for which the leader waits.
        self.grants.add(grant.floor, asked_at.plus(grant.duration), now);
    }

    /// Grants a frontend a lease, if the catalog has one itself, and returns its duration.
    pub fn renew(&mut self, cache: CacheId, now: MonotonicTime) -> Option<Duration> {
        // The leader knows nothing of frontends, and waits only for the catalog's lease. So theirs must end first (R2).
        // After a crash, the next catalog is silent for only one TTL (R6).
        let duration = self.own_lease(now)?.min(self.leases.ttl());
        // The recorded end includes the margin, because the frontend's clock may be slower than this one. It never moves
        // back, because the frontend keeps the longest of its leases.
        let cache = self.caches.get(cache);
        cache.lease_end = cache.lease_end.max(now.plus(self.leases.granted(duration)));
        Some(duration)
    }

    /// How long the catalog may still serve reads and grant leases; `None` if it may not.
    fn own_lease(&self, now: MonotonicTime) -> Option<Duration> {
        if now < self.silent_until { None } else { self.grants.longest(self.exposed, now) }
    }

    /// Whether the exposed stocks are current at `now`.
    pub fn serving(&self, now: MonotonicTime) -> Serving {
        if now < self.silent_until {
            Serving::Silent
        } else if self.own_lease(now).is_some() {
            Serving::Yes
        } else if self.grants.any(now) {
            Serving::Behind
        } else {
            Serving::NoLease
        }
    }

    /// An exposed stock.
    pub fn stock(&self, name: StockName) -> Option<&Stock> {
        self.stocks.get(&name).filter(|stock| stock.is_listed())
    }

    /// Reads one exposed stock for a frontend.
    pub fn fetch(&mut self, cache: CacheId, fetch: Fetch, now: MonotonicTime) -> Reading<Option<Stock>> {
        let reading = self.peek(fetch.name, now);
        // The invalidation of a changing stock has been sent already, so nothing would remove the old value from the
        // cache again (R8).
        let is_changing = self.pending.as_ref().is_some_and(|pending| pending.contains(fetch.name));
        let cacheable = fetch.for_cache && reading.value.is_some() && !is_changing;
        if cacheable {
            self.caches.get(cache).stocks.insert(fetch.name);
        }
        Reading { cacheable, ..reading }
    }

    /// Reads one exposed stock for somebody who does not cache it.
    pub fn peek(&self, name: StockName, now: MonotonicTime) -> Reading<Option<Stock>> {
        Reading { value: self.stock(name).copied(), index: self.exposed, cacheable: false, serving: self.serving(now) }
    }

    /// Reads a page of the exposed stocks, or all of them.
    pub fn list(&self, page: Option<&StockPage>, now: MonotonicTime) -> Reading<StockList> {
        let stocks = match page {
            Some(page) => page.select(self.stocks.range((page.start(), Bound::Unbounded)).map(|(_, stock)| stock)),
            None => StockList::all(self.stocks.values()),
        };
        Reading { value: stocks, index: self.exposed, cacheable: false, serving: self.serving(now) }
    }

    /// The reply to a publish request. While the catalog is silent after its start, it reports nothing as exposed (R6).
    pub fn reply(&self, now: MonotonicTime) -> PublishReply {
        let exposed = if now < self.silent_until { 0 } else { self.exposed };
        PublishReply { applied: self.applied, exposed, checksum: self.checksum, needs_inventory: false }
    }
}
