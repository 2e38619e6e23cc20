//! LRU cache for stocks. It returns entries only while it has a lease from the catalog (rules R8, R9 and R11 in
//! docs/leases.md).
//!
//! A session is an unbroken series of leases. When the lease lapses, the next session starts with an empty cache.
//! Fetches, lease answers and invalidations of earlier sessions are ignored.
//!
//! This is a state machine: the caller passes the time and does the I/O.

use std::{
    hash::{Hash, Hasher},
    num::NonZeroUsize,
    sync::Arc,
    time::Duration,
};

use axum::http::HeaderValue;
use bazaar_domain::{
    MonotonicTime, Position, StockName,
    api::{Data, StockView},
    internal::{InvalidationAck, InvalidationBatch, SubscribeReply},
    limits::STOCKS_MAX,
};
use bazaar_service::server::extract::json_line;
use bytes::Bytes;
use lru::LruCache;

#[cfg(test)]
mod tests;

/// A stock with the parts of an HTTP answer, so that a cache hit serializes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StockAnswer {
    pub stock: StockView,
    /// The log index at which the stock was current.
    pub log_index: u64,
    /// The JSON body.
    pub body: Bytes,
    /// The stock's version and cluster, in quotes.
    pub etag: HeaderValue,
    /// The cluster that the stock was read from. Catalogs of earlier versions do not name it.
    pub cluster: Option<HeaderValue>,
}

impl StockAnswer {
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

/// The cache's state when a fetch started. [`Cache::fill`] uses it to reject outdated answers (R9).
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
    Hit(Arc<StockAnswer>),
    /// The stock is not cached. Fetch it and offer the answer to [`Cache::fill`].
    Miss(Ticket),
    /// The cache is off or has no lease. Fetch the stock; the answer cannot be cached.
    Bypass(Ticket),
}

/// Decides whether a lookup can use the answer of another lookup's fetch (R11).
///
/// The first fetch that a lookup waits for may have started before the lookup, so its answer can be too old. The lookup
/// waits for its end and checks the cache again. Any further fetch started after the lookup, and its answer can be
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
    entries: Option<LruCache<StockName, Arc<StockAnswer>>>,
    /// Invariant: grows by one when a lease lapses or is returned, and never changes otherwise.
    session: u64,
    lease_end: Option<MonotonicTime>,
    /// The highest log index invalidated in the current session. It is not stored per entry, because it must outlive an
    /// evicted entry.
    floor: u64,
    /// Grows when an operator drops a stock and when the whole inventory is replaced. Neither has a log index to
    /// compare with a fetched answer.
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
                Some(answer) => Lookup::Hit(Arc::clone(answer)),
                None => Lookup::Miss(ticket),
            },
            _ => Lookup::Bypass(ticket),
        }
    }

    /// Offers a fetched answer to the cache. Returns whether the cache stored it (R9). `ticket` must be older than the
    /// fetch.
    pub fn fill(&mut self, ticket: Ticket, answer: &Arc<StockAnswer>, cacheable: bool, now: MonotonicTime) -> bool {
        self.notice_lapse(now);
        let is_leased = ticket.leased && ticket.session == self.session && self.lease_end.is_some();
        let is_below_floor = answer.log_index < self.floor;
        if !is_leased || ticket.epoch != self.epoch || !cacheable || is_below_floor {
            return false;
        }
        let Some(entries) = &mut self.entries else { return false };
        // Another fetch may have stored a newer answer meanwhile.
        if entries.peek(&answer.stock.name).is_some_and(|cached| cached.log_index > answer.log_index) {
            return false;
        }
        entries.put(answer.stock.name, Arc::clone(answer));
        self.counts.changes += 1;
        true
    }

    /// Drops stocks that are about to change and returns the acknowledgement. A batch for another session drops
    /// nothing; the catalog ignores its acknowledgement because it names the current session (R7).
    pub fn invalidate(&mut self, frontend: u128, batch: &InvalidationBatch, now: MonotonicTime) -> InvalidationAck {
        self.notice_lapse(now);
        if batch.session == self.session {
            self.floor = self.floor.max(batch.index);
            if batch.names.is_empty() {
                // The whole inventory is replaced, possibly at the same log index: reject the answers of older fetches.
                self.epoch += 1;
                self.clear();
            }
            for name in &batch.names {
                self.remove(name);
            }
        }
        InvalidationAck { frontend, incarnation: batch.incarnation, session: self.session, batch: batch.batch }
    }

    /// Drops a stock for an operator, and rejects the answers of current fetches. Returns whether the stock was cached.
    pub fn drop_stock(&mut self, name: &StockName, now: MonotonicTime) -> bool {
        self.notice_lapse(now);
        self.epoch += 1;
        self.remove(name)
    }

    /// The session for which to request a lease.
    pub fn lease_request(&mut self, now: MonotonicTime) -> u64 {
        self.notice_lapse(now);
        self.session
    }

    /// Handles the answer to a lease request that was sent at `asked_at`. The lease starts at that time. For the
    /// catalog it starts later, when it grants the lease, so the cache always stops first.
    pub fn lease_answer(&mut self, reply: &SubscribeReply, asked_at: MonotonicTime, now: MonotonicTime) {
        self.notice_lapse(now);
        let end = asked_at.plus(Duration::from_micros(reply.duration_micros));
        let is_own = reply.session == self.session;
        if is_own && reply.duration_micros > 0 && end > now {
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

    fn notice_lapse(&mut self, now: MonotonicTime) {
        if self.lease_end.is_some_and(|end| now >= end) {
            self.counts.lapses += 1;
            self.lease_end = None;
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
        for (name, answer) in self.entries.iter().flatten() {
            (name, answer.log_index, answer.stock.version, answer.stock.price).hash(state);
        }
    }
}
