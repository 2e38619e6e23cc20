//! LRU cache for stocks. It returns entries only while it has a lease from the catalog (rules R8, R9 and R11 in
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
    internal::{FrontendLease, InvalidatedStocks, InvalidationAck, InvalidationBatch, SubscribeReply},
    limits::STOCKS_MAX,
};
use bazaar_service::server::extract::json_line;
use bytes::Bytes;
use lru::LruCache;

#[cfg(test)]
mod tests;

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
pub struct Cache {
    /// `None` if the cache is off.
    entries: Option<LruCache<StockName, Arc<StockResponse>>>,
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
        self.entries.as_ref().map_or(0, LruCache::len)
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
        let ticket = Ticket { session: self.session, leased: self.lease_end.is_some(), epoch: self.epoch };
        match &mut self.entries {
            Some(entries) if ticket.leased => match entries.get(name) {
                Some(response) => Lookup::Hit(Arc::clone(response)),
                None => Lookup::Miss(ticket),
            },
            _ => Lookup::Bypass(ticket),
        }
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
        // Another fetch may have stored a newer response meanwhile.
        if entries.peek(&response.stock.name).is_some_and(|cached| cached.log_index > response.log_index) {
            return false;
        }
        entries.put(response.stock.name, Arc::clone(response));
        self.counts.changes += 1;
        true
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
                InvalidatedStocks::Named(names) => {
                    for name in names {
                        self.remove(name);
                    }
                }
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
    pub fn names(&self) -> Vec<StockName> {
        self.entries.iter().flat_map(|entries| entries.iter().map(|(name, _)| *name)).collect()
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

    fn remove(&mut self, name: &StockName) -> bool {
        let removed = self.entries.as_mut().is_some_and(|entries| entries.pop(name).is_some());
        self.counts.changes += u64::from(removed);
        removed
    }
}

/// For the model checker: caches with equal behaviour have equal hashes, so the counters are left out.
impl Hash for Cache {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.session, self.lease_end, self.floor, self.epoch).hash(state);
        for (name, response) in self.entries.iter().flatten() {
            (name, response.log_index, response.stock.version).hash(state);
        }
    }
}
