//! Serves lookups from the cache or the catalog. Concurrent lookups of the same uncached stock share one fetch.

pub mod cache;
pub(crate) mod cache_log;
pub(crate) mod catalog_client;
pub(crate) mod fallback;
pub(crate) mod link;
mod routing;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use ::metrics::Counter;
use bazaar_domain::{
    ApiError, MonotonicTime, Stock, StockName,
    api::StockView,
    internal::{Fetch, FrontendLease, InvalidatedStocks, InvalidationAck, InvalidationBatch, Reading, SubscribeReply},
};
use bazaar_service::{Clock, RequestId, process::supervise::AbortOnPanic};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::{
    lookup::{
        cache::{Cache, CacheCounts, Lookup, Sharing, StockResponse, Ticket},
        cache_log::CacheLog,
        catalog_client::{Catalog, Consistency, FetchedStock},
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

#[derive(Debug, Clone)]
pub(crate) struct LookupResult {
    pub(crate) response: Arc<StockResponse>,
    pub(crate) cache_status: CacheStatus,
    /// Whether the catalog marked it as possibly old.
    pub(crate) stale: bool,
}

type FetchResult = Result<LookupResult, ApiError>;
type FetchReceiver = watch::Receiver<Option<FetchResult>>;

#[derive(Debug)]
struct CacheState {
    cache: Cache,
    /// Running fetches. Each one belongs to a client's request, so the connection limit bounds them.
    fetches: HashMap<StockName, FetchReceiver>,
}

/// The cache, and the fetches that fill it.
#[derive(Debug)]
pub(crate) struct Lookups {
    /// Never locked across an await.
    state: Mutex<CacheState>,
    clock: Clock,
    catalog: Catalog,
    log: Option<CacheLog>,
    /// Random number of this process, by which the catalog knows it.
    frontend: u128,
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

/// The next step of a lookup.
enum NextStep {
    Respond(Arc<StockResponse>),
    Join(FetchReceiver),
    Fetch(Ticket, watch::Sender<Option<FetchResult>>),
    Bypass,
}

impl Lookups {
    pub(crate) fn new(cache_size: usize, clock: Clock, catalog: Catalog, log: Option<CacheLog>) -> Self {
        let state = CacheState { cache: Cache::new(cache_size), fetches: HashMap::new() };
        let counters = Counters {
            hits: metrics::CACHE_HITS.counter(),
            misses: metrics::CACHE_MISSES.counter(),
            bypasses: metrics::CACHE_BYPASSES.counter(),
            invalidations: metrics::CACHE_INVALIDATIONS.counter(),
            refused_fills: metrics::CACHE_REFUSED_FILLS.counter(),
            lease_lapses: metrics::CACHE_LEASE_LAPSES.counter(),
        };
        Self {
            state: Mutex::new(state),
            clock,
            catalog,
            log,
            frontend: rand::random(),
            is_refused: AtomicBool::new(false),
            counters,
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.state().cache.is_on()
    }

    /// Whether the cache is on and the catalog has not rejected its lease request.
    pub(crate) fn waits_for_lease(&self) -> bool {
        self.is_on() && !self.is_refused.load(Ordering::Relaxed)
    }

    fn no_lease_expected(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
    }

    /// The end of the current lease.
    pub(crate) fn leased_until(&self) -> Option<MonotonicTime> {
        self.change(|state, now| state.cache.leased_until(now))
    }

    pub(crate) fn update_gauges(&self) {
        metrics::CACHE_LEASED.gauge().set(f64::from(u8::from(self.leased_until().is_some())));
        metrics::CACHE_ENTRIES.gauge().set(self.state().cache.len() as f64);
        metrics::CACHE_CAPACITY.gauge().set(self.state().cache.capacity() as f64);
    }

    /// Returns the current stock if the cache has it under a lease.
    pub(crate) fn cached(&self, name: &StockName) -> Option<LookupResult> {
        let Lookup::Hit(response) = self.change(|state, now| state.cache.lookup(name, now)) else { return None };
        self.counters.hits.increment(1);
        Some(LookupResult { response, cache_status: CacheStatus::Hit, stale: false })
    }

    /// Returns the current stock.
    ///
    /// # Errors
    /// The catalog's error, or `catalog_unavailable`.
    pub(crate) async fn stock(&self, name: StockName) -> Result<LookupResult, ApiError> {
        let mut sharing = Sharing::default();
        loop {
            match self.next(name) {
                NextStep::Respond(response) => {
                    // A lookup that waited for a fetch is a miss, even if it then finds the response in the cache.
                    let cache_status = if sharing.has_waited() { CacheStatus::Miss } else { CacheStatus::Hit };
                    return self.count(Ok(LookupResult { response, cache_status, stale: false }));
                }
                NextStep::Bypass => return self.fetch_uncached(name, Consistency::Current).await,
                NextStep::Fetch(ticket, sender) => {
                    let fetch = InFlightFetch { lookups: self, name, sender };
                    return self.count(fetch.run(ticket).await);
                }
                NextStep::Join(mut receiver) => {
                    let shared = receiver.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
                    // The first fetch may have read the stock before a trade that this client has seen (R11). And there is no
                    // result if the fetching client disconnected. In both cases the lookup starts over.
                    if let Some(result) = shared
                        && sharing.is_allowed()
                    {
                        return self.count(result);
                    }
                    sharing.waited();
                }
            }
        }
    }

    /// Drops the stocks that the catalog is about to change.
    pub(crate) fn invalidate(&self, batch: &InvalidationBatch) -> InvalidationAck {
        self.counters.invalidations.increment(1);
        let id = RequestId::current();
        let stocks = match &batch.stocks {
            InvalidatedStocks::Named(names) => Some(names.len()),
            InvalidatedStocks::All => None,
        };
        tracing::debug!(
            request = id.as_ref().map(RequestId::as_str),
            index = batch.index,
            stocks,
            "invalidating stocks"
        );
        self.change(|state, now| state.cache.invalidate(self.frontend, batch, now))
    }

    fn to_prefetch(&self, batch: &InvalidationBatch) -> Option<(Ticket, Vec<StockName>)> {
        self.state().cache.to_prefetch(batch)
    }

    /// Offers prefetched stocks to the cache.
    fn refill(
        &self,
        ticket: Ticket,
        readings: impl Iterator<Item = (StockName, Reading<Option<Stock>>)>,
        cluster: Option<&Arc<str>>,
    ) {
        for (name, Reading { value, index, cacheable, .. }) in readings {
            let Some(stock) = value else {
                self.state().cache.cancel_refill(&name);
                continue;
            };
            let response = Arc::new(StockResponse::new(StockView::from(&stock), index, cluster.cloned()));
            self.change(|state, now| state.cache.refill(ticket, &response, cacheable, now));
        }
    }

    /// Drops a stock for an operator. Returns whether it was cached.
    pub(crate) fn drop_stock(&self, name: &StockName) -> bool {
        self.counters.invalidations.increment(1);
        self.change(|state, now| state.cache.drop_stock(name, now))
    }

    pub(crate) fn session(&self) -> u64 {
        self.change(|state, now| state.cache.session(now))
    }

    /// Handles the response to a lease request that was sent at `asked_at`.
    pub(crate) fn lease_reply(&self, reply: &SubscribeReply, asked_at: MonotonicTime) {
        self.is_refused.store(reply.lease == FrontendLease::Refused, Ordering::Relaxed);
        self.change(|state, now| state.cache.lease_reply(reply, asked_at, now));
    }

    /// Stops using the lease, and returns the session that it belonged to.
    pub(crate) fn end_session(&self) -> u64 {
        self.change(|state, _| state.cache.end_session())
    }

    fn next(&self, name: StockName) -> NextStep {
        self.change(|state, now| match state.cache.lookup(&name, now) {
            Lookup::Hit(response) => NextStep::Respond(response),
            Lookup::Bypass(_) => NextStep::Bypass,
            Lookup::Miss(ticket) => match state.fetches.get(&name) {
                Some(receiver) => NextStep::Join(receiver.clone()),
                None => {
                    let (sender, receiver) = watch::channel(None);
                    state.fetches.insert(name, receiver);
                    NextStep::Fetch(ticket, sender)
                }
            },
        })
    }

    async fn fetch_uncached(&self, name: StockName, consistency: Consistency) -> Result<LookupResult, ApiError> {
        let FetchedStock { response, stale, .. } =
            self.catalog.stock(Fetch { name, for_cache: false }, consistency).await?;
        self.count(Ok(LookupResult { response: Arc::new(response), cache_status: CacheStatus::Bypass, stale }))
    }

    /// Counts a response by its cache status.
    pub(crate) fn count(&self, found: Result<LookupResult, ApiError>) -> Result<LookupResult, ApiError> {
        match found.as_ref().map(|found| found.cache_status) {
            Ok(CacheStatus::Hit) => self.counters.hits.increment(1),
            Ok(CacheStatus::Miss) => self.counters.misses.increment(1),
            Ok(CacheStatus::Bypass) => self.counters.bypasses.increment(1),
            Err(_) => {}
        }
        found
    }

    /// Locks the state, then reads the clock and runs `act` (R11).
    fn change<R>(&self, act: impl FnOnce(&mut CacheState, MonotonicTime) -> R) -> R {
        let mut state = self.state();
        // After half an invalidation, the cache would go on returning old values under a valid lease.
        let _guard = AbortOnPanic;
        let before = state.cache.counts();
        let result = act(&mut state, self.clock.now());
        let after = state.cache.counts();
        if after != before {
            self.report(&state.cache, before, after);
        }
        result
    }

    /// Called with the state locked, so that the cache log has the changes in order.
    fn report(&self, cache: &Cache, before: CacheCounts, after: CacheCounts) {
        self.counters.lease_lapses.increment(after.lapses - before.lapses);
        if let Some(log) = &self.log
            && after.changes != before.changes
        {
            log.append(cache.names());
        }
    }

    fn state(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock()
    }
}

/// A running fetch. If its client disconnects, the fetch is dropped, and one of the waiting lookups starts another.
struct InFlightFetch<'a> {
    lookups: &'a Lookups,
    name: StockName,
    sender: watch::Sender<Option<FetchResult>>,
}

impl InFlightFetch<'_> {
    async fn run(self, ticket: Ticket) -> FetchResult {
        let fetched =
            self.lookups.catalog.stock(Fetch { name: self.name, for_cache: true }, Consistency::Current).await;
        let result = fetched.map(|FetchedStock { response, cacheable, stale }| {
            let response = Arc::new(response);
            let is_cached = self.lookups.change(|state, now| state.cache.fill(ticket, &response, cacheable, now));
            if !is_cached {
                self.lookups.counters.refused_fills.increment(1);
            }
            LookupResult { response, cache_status: CacheStatus::Miss, stale }
        });
        // Remove the fetch first: a waiting lookup that misses again must not find it a second time.
        self.remove();
        self.sender.send_replace(Some(result.clone()));
        result
    }

    fn remove(&self) {
        let mut state = self.lookups.state();
        // This runs again on drop. By then, another lookup may have started the next fetch of the stock.
        let is_own =
            state.fetches.get(&self.name).is_some_and(|receiver| receiver.same_channel(&self.sender.subscribe()));
        if is_own {
            state.fetches.remove(&self.name);
        }
    }
}

impl Drop for InFlightFetch<'_> {
    fn drop(&mut self) {
        self.remove();
    }
}
