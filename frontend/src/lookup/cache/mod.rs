//! LRU cache for stocks. It returns entries only while it has a lease from the catalog (rules R8, R9, R11 and R16 in
//! docs/leases.md).
//!
//! A session is an unbroken series of leases. When the lease lapses, the next session starts with an empty cache.
//! Fetches, lease responses and invalidations of earlier sessions are ignored.
//!
//! This is a state machine: the caller passes the time and does the I/O.

use std::{
    hash::{Hash, Hasher},
    num::NonZeroUsize,
    sync::Arc,
};

use axum::http::HeaderValue;
use bazaar_domain::{
    MonotonicTime, Position, StockName,
    api::{Data, StockView},
    internal::{FrontendLease, InvalidatedStocks, InvalidationAck, InvalidationBatch, PREFETCHES_MAX, SubscribeReply},
    limits::STOCKS_MAX,
};
use bazaar_service::server::extract::json_line;
use bytes::Bytes;
use lru::LruCache;

#[cfg(test)]
mod tests;

/// A stock that changes more often than this without a lookup leaves the cache, so that its trades stop waiting for
/// invalidations. If a third of all requests are trades, that costs one hit in 243.
const UNREAD_CHANGES_MAX: u8 = 4;

/// A stock with the parts of an HTTP response, so that a cache hit serializes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StockResponse {
    pub stock: StockView,
    /// The log index at which the stock was current.
    pub log_index: u64,
    /// The JSON body.
    pub body: Bytes,
    /// The stock's version and cluster, in quotes.
    pub etag: HeaderValue,
    /// The cluster that the stock was read from.
    pub cluster: Option<HeaderValue>,
}

impl StockResponse {
    /// # Panics
    /// If the id of the cluster is not valid in a header.
    pub fn new(stock: StockView, log_index: u64, cluster: Option<Arc<str>>) -> Self {
        let header = |text: &str| HeaderValue::from_str(text).expect("the id of the cluster was checked");
        let version = Position { number: stock.version, cluster };
        let (etag, cluster) = (header(&version.etag()), version.cluster.as_deref().map(header));
        let data = Data { data: stock };
        let body = json_line(&data).into();
        Self { stock: data.data, log_index, body, etag, cluster }
    }
}

/// The cache's state when a fetch started. [`Cache::fill`] uses it to reject outdated responses (R9).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ticket {
    session: u64,
    leased: bool,
    epoch: u64,
}

/// Result of [`Cache::lookup`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    /// The stock is cached, and the lease guarantees that it is current.
    Hit(Arc<StockResponse>),
    /// The stock is not cached. Fetch it and offer the response to [`Cache::fill`].
    Miss(Ticket),
    /// The cache is off or has no lease. Fetch the stock; the response cannot be cached.
    Bypass(Ticket),
}

/// Decides whether a lookup can use the response of another lookup's fetch (R11).
///
/// The first fetch that a lookup waits for may have started before the lookup, so its response can be too old. The lookup
/// waits for its end and checks the cache again. Any further fetch started after the lookup, and its response can be
/// used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Sharing {
    has_waited: bool,
}

impl Sharing {
    pub fn is_allowed(self) -> bool {
        self.has_waited
    }

    /// The lookup has waited for the end of a fetch.
    pub fn waited(&mut self) {
        self.has_waited = true;
    }

    pub fn has_waited(self) -> bool {
        self.has_waited
    }
}

/// Counters for metrics and for the cache log. They only grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CacheCounts {
    pub lapses: u64,
    /// Changes to the set of cached stocks.
    pub changes: u64,
}

#[derive(Debug, Clone)]
struct Entry {
    /// `None` after an invalidation. The entry keeps its place in the LRU order for the new value.
    response: Option<Arc<StockResponse>>,
    /// Invalidations since the last lookup.
    unread_changes: u8,
}

#[derive(Debug, Clone)]
pub struct Cache {
    /// `None` if the cache is off.
    entries: Option<LruCache<StockName, Entry>>,
    /// Invariant: grows by one when a lease lapses or is returned, and never changes otherwise.
    session: u64,
    lease_end: Option<MonotonicTime>,
    /// The highest log index invalidated in the current session. It is not stored per entry, because it must outlive an
    /// evicted entry.
    floor: u64,
    /// Grows when an operator drops a stock. That has no log index to compare with a fetched response.
    epoch: u64,
    counts: CacheCounts,
}

impl Cache {
    /// A cache for at most `cache_size` stocks; 0 turns it off.
    pub fn new(cache_size: usize) -> Self {
        let entries = NonZeroUsize::new(cache_size.min(STOCKS_MAX)).map(LruCache::new);
        Self { entries, session: 1, lease_end: None, floor: 0, epoch: 0, counts: CacheCounts::default() }
    }

    pub fn is_on(&self) -> bool {
        self.entries.is_some()
    }

    pub(crate) fn len(&self) -> usize {
        self.responses().count()
    }

    pub(crate) fn capacity(&self) -> usize {
        self.entries.as_ref().map_or(0, |entries| entries.cap().get())
    }

    pub fn counts(&self) -> CacheCounts {
        self.counts
    }

    /// The end of the current lease.
    pub fn leased_until(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.notice_lapse(now);
        self.lease_end
    }

    /// Checks the lease, then reads the entry (R11). `now` must have been read after the request arrived.
    pub fn lookup(&mut self, name: &StockName, now: MonotonicTime) -> Lookup {
        self.notice_lapse(now);
        let ticket = self.ticket();
        let Some(entries) = self.entries.as_mut().filter(|_| ticket.leased) else { return Lookup::Bypass(ticket) };
        let Some(entry) = entries.get_mut(name) else { return Lookup::Miss(ticket) };
        entry.unread_changes = 0;
        entry.response.clone().map_or(Lookup::Miss(ticket), Lookup::Hit)
    }

    fn ticket(&self) -> Ticket {
        Ticket { session: self.session, leased: self.lease_end.is_some(), epoch: self.epoch }
    }

    /// Offers a fetched response to the cache. Returns whether the cache stored it (R9). `ticket` must be older than the
    /// fetch.
    pub fn fill(&mut self, ticket: Ticket, response: &Arc<StockResponse>, cacheable: bool, now: MonotonicTime) -> bool {
        self.notice_lapse(now);
        if !ticket.leased || ticket.session != self.session || self.lease_end.is_none() {
            // The lease did not cover the whole fetch. In between, the catalog may have changed the stock without telling
            // this frontend.
            return false;
        }
        if !cacheable {
            // The catalog will send no invalidation for this value, usually because it has sent one already.
            return false;
        }
        if response.log_index < self.floor {
            // An invalidation overtook the response. It may have been meant for this very value, and is not repeated.
            return false;
        }
        if ticket.epoch != self.epoch {
            // An operator dropped a stock during the fetch, and expects that it is read again.
            return false;
        }
        let Some(entries) = &mut self.entries else { return false };
        let name = response.stock.name;
        match entries.peek_mut(&name) {
            // Another fetch has stored a newer response meanwhile.
            Some(Entry { response: Some(cached), .. }) if cached.log_index > response.log_index => return false,
            // Only lookups change the LRU order.
            Some(entry) => entry.response = Some(Arc::clone(response)),
            None => drop(entries.put(name, Entry { response: Some(Arc::clone(response)), unread_changes: 0 })),
        }
        self.counts.changes += 1;
        true
    }

    /// Which of the stocks that `batch` has just invalidated to fetch before a client asks for them (R16).
    pub fn to_prefetch(&self, batch: &InvalidationBatch) -> Option<(Ticket, Vec<StockName>)> {
        let InvalidatedStocks::Named(names) = &batch.stocks else { return None };
        let wanted: Vec<_> = names.iter().filter(|name| self.awaits(name)).take(PREFETCHES_MAX).copied().collect();
        if wanted.is_empty() { None } else { Some((self.ticket(), wanted)) }
    }

    /// Like [`Self::fill`], for a stock from [`Self::to_prefetch`]. If it was evicted meanwhile, it must not evict another.
    pub fn refill(
        &mut self,
        ticket: Ticket,
        response: &Arc<StockResponse>,
        cacheable: bool,
        now: MonotonicTime,
    ) -> bool {
        self.awaits(&response.stock.name) && self.fill(ticket, response, cacheable, now)
    }

    /// Frees the place of a stock for which a prefetch has found no value, because it was removed.
    pub(crate) fn cancel_refill(&mut self, name: &StockName) {
        if self.awaits(name) {
            self.remove(name);
        }
    }

    fn awaits(&self, name: &StockName) -> bool {
        self.entries.as_ref().and_then(|entries| entries.peek(name)).is_some_and(|entry| entry.response.is_none())
    }

    /// Drops stocks that are about to change and returns the acknowledgement. A batch for another session drops
    /// nothing; the catalog ignores its acknowledgement because it names the current session (R7).
    pub fn invalidate(&mut self, frontend: u128, batch: &InvalidationBatch, now: MonotonicTime) -> InvalidationAck {
        self.notice_lapse(now);
        if batch.session == self.session {
            // Fetches in flight may still bring the old values. The floor keeps them out (R9), so a late or repeated
            // invalidation must not lower it.
            self.floor = self.floor.max(batch.index);
            match &batch.stocks {
                InvalidatedStocks::All => self.clear(),
                InvalidatedStocks::Named(names) => names.iter().for_each(|name| self.drop_value(name)),
            }
        }
        InvalidationAck { frontend, incarnation: batch.incarnation, session: self.session, batch: batch.batch }
    }

    /// Drops a stock for an operator, and rejects the responses of current fetches. Returns whether the stock was cached.
    pub fn drop_stock(&mut self, name: &StockName, now: MonotonicTime) -> bool {
        self.notice_lapse(now);
        self.epoch += 1;
        self.remove(name)
    }

    /// The session for which to request a lease.
    pub fn session(&mut self, now: MonotonicTime) -> u64 {
        self.notice_lapse(now);
        self.session
    }

    /// Handles the response to a lease request that was sent at `asked_at`. The lease starts at that time. For the
    /// catalog it starts later, when it grants the lease, so the cache always stops first.
    pub fn lease_reply(&mut self, reply: &SubscribeReply, asked_at: MonotonicTime, now: MonotonicTime) {
        self.notice_lapse(now);
        let FrontendLease::Granted(duration) = reply.lease else { return };
        if reply.session != self.session {
            // The catalog recorded this lease for a session that has ended. It would send its invalidations for that
            // session, and this cache would ignore them (R8).
            return;
        }
        let end = asked_at.plus(duration);
        // A slow reply can bring a lease that has expired already, or one that is shorter than the current one.
        if end > now {
            self.lease_end = Some(self.lease_end.map_or(end, |old| old.max(end)));
        }
    }

    /// Stops using the lease, and returns the session that it belonged to.
    pub fn end_session(&mut self) -> u64 {
        let ended = self.session;
        self.next_session();
        ended
    }

    /// The cached names, most recently used first.
    pub fn names(&self) -> impl Iterator<Item = StockName> {
        self.responses().map(|response| response.stock.name)
    }

    fn responses(&self) -> impl Iterator<Item = &Arc<StockResponse>> {
        self.entries.iter().flatten().filter_map(|(_, entry)| entry.response.as_ref())
    }

    /// Every operation calls this first. A timer would not do: a process that was paused could serve a lookup before the
    /// timer fires (R11).
    fn notice_lapse(&mut self, now: MonotonicTime) {
        if self.lease_end.is_some_and(|end| now >= end) {
            // The catalog no longer waits for this frontend, so any entry can become old unnoticed. A later lease must not
            // bring the entries back into use (R8).
            self.counts.lapses += 1;
            self.next_session();
        }
    }

    fn next_session(&mut self) {
        self.session += 1;
        self.lease_end = None;
        self.floor = 0;
        self.clear();
    }

    fn clear(&mut self) {
        if let Some(entries) = self.entries.as_mut().filter(|entries| !entries.is_empty()) {
            entries.clear();
            self.counts.changes += 1;
        }
    }

    fn drop_value(&mut self, name: &StockName) {
        let Some(entry) = self.entries.as_mut().and_then(|entries| entries.peek_mut(name)) else { return };
        self.counts.changes += u64::from(entry.response.take().is_some());
        entry.unread_changes += 1;
        if entry.unread_changes > UNREAD_CHANGES_MAX {
            self.remove(name);
        }
    }

    /// Returns whether the stock had a value.
    fn remove(&mut self, name: &StockName) -> bool {
        let removed = self.entries.as_mut().and_then(|entries| entries.pop(name)?.response).is_some();
        self.counts.changes += u64::from(removed);
        removed
    }
}

/// For the model checker: caches with equal behaviour have equal hashes, so the counters are left out.
impl Hash for Cache {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.session, self.lease_end, self.floor, self.epoch).hash(state);
        for (name, Entry { response, unread_changes }) in self.entries.iter().flatten() {
            let value = response.as_ref().map(|response| (response.log_index, response.stock.version));
            (name, value, unread_changes).hash(state);
        }
    }
}
