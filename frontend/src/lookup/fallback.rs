//! Lookups while the catalog is down, cut off or slow. The order leader also has all stocks and confirms its responses
//! with a quorum, like order reads.

use std::{collections::BTreeMap, future::Future, ops::Bound, pin::pin, sync::Arc, time::Duration};

use bazaar_protocol::{
    ApiError, ErrorKind,
    api::{StockList, stock_list::StockPage},
    limits::PAGE_STOCKS_MAX,
    query::{Page, StocksChangedAfter, StocksFrom, TypedQuery},
};
use bazaar_runtime::{http::json_line, offload};
use bazaar_shop::{Stock, StockName};
use tokio::time::{sleep, timeout};

use crate::{
    gateway::Gateway,
    lookup::{
        CacheStatus, LookupResult, Lookups,
        cache::StockResponse,
        catalog_client::{Consistency, ListResponse, not_found},
        routing::{Need, Source},
    },
};

/// How long a list waits for a catalog that still responds to renewals, before the leader is asked too. A long list
/// takes even a healthy catalog seconds, and should not burden the leader as well.
const LIST_PATIENCE: Duration = Duration::from_secs(5);
/// The timeout for each read from the leader. It is long enough for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

impl Lookups {
    /// Reads a stock that is not in the cache, from the catalog or the leader. One of them is asked first, and the
    /// other too if the first fails or is slow.
    ///
    /// # Errors
    /// `stock_not_found`, or the catalog's error if the leader cannot respond either.
    pub(crate) async fn fetch(
        &self,
        gateway: &Gateway,
        name: StockName,
        consistency: Consistency,
    ) -> Result<LookupResult, ApiError> {
        // While the cache has a lease, the catalog's response is worth waiting for, because it fills the cache.
        let need = if self.catalog.accepts_stale(consistency) {
            Need::Any
        } else if self.leased_until().is_some() {
            Need::Current
        } else {
            Need::Quickest
        };
        let first = self.catalog.routing().first(need, self.clock.now());
        let catalog = self.read_catalog(name, consistency);
        let leader = async {
            let started = self.clock.now();
            let found = stock(gateway, name).await?;
            let now = self.clock.now();
            self.catalog.routing().leader_took(now.since(started), now);
            Ok(found)
        };
        let patience = self.catalog.routing().patience;
        Ok(self.count(catalog_or_leader(first, sleep(patience), catalog, leader).await?))
    }

    /// Reads a page of stocks, or all of them.
    ///
    /// # Errors
    /// The catalog's error if the leader cannot respond either.
    pub(crate) async fn list(
        &self,
        gateway: &Gateway,
        page: Option<&StockPage>,
        consistency: Consistency,
    ) -> Result<ListResponse, ApiError> {
        let started = self.clock.now();
        let need = if self.catalog.accepts_stale(consistency) { Need::Any } else { Need::Current };
        let first = self.catalog.routing().first(need, started);
        let is_overdue = || self.clock.now().since(started) >= LIST_PATIENCE;
        let check_every = self.catalog.routing().patience;
        // This future completes when the second source should be asked too. A long list is slow even on a healthy
        // catalog, so we keep waiting for the catalog until it stops responding or `LIST_PATIENCE` has passed.
        let patience = async {
            sleep(check_every).await;
            while first == Source::Catalog && !is_overdue() && !self.catalog.routing().is_silent(self.clock.now()) {
                sleep(check_every).await;
            }
        };
        let leader = async {
            let (list, log_index) = match page {
                // The leader's query leaves out the removed stocks.
                Some(page) if page.removed => return Err(no_response()),
                Some(page) => one_page(gateway, page).await?,
                None => all_stocks(gateway).await?,
            };
            let is_short = list.data.len() <= PAGE_STOCKS_MAX;
            let body = if is_short { json_line(&list) } else { offload(move || json_line(&list)).await };
            Ok(ListResponse {
                body: body.into(),
                log_index: Some(log_index.into()),
                cluster: gateway.cluster(),
                stale: false,
            })
        };
        let catalog = async {
            let list = self.catalog.stocks(page, consistency).await?;
            // An HTTP request has no handshake that checks the cluster, as a link has. So check the response's cluster
            // here.
            if gateway.cluster().is_some_and(|own| list.cluster != Some(own)) {
                return Err(ApiError::new(ErrorKind::CatalogUnavailable, "the catalog belongs to another cluster"));
            }
            Ok(list)
        };
        catalog_or_leader(first, patience, catalog, leader).await
    }
}

/// Reads from the source `first`. If that fails, or has not responded when `patience` completes, reads from the other
/// source too. Returns the first definitive result.
///
/// # Errors
/// `stock_not_found`, or the catalog's error if neither can respond.
async fn catalog_or_leader<T>(
    first: Source,
    patience: impl Future<Output = ()>,
    catalog: impl Future<Output = Result<T, ApiError>>,
    leader: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let mut catalog = pin!(catalog);
    let mut leader = pin!(leader);
    let (source, result) = tokio::select! {
        biased;
        result = &mut catalog, if first == Source::Catalog => (Source::Catalog, result),
        result = &mut leader, if first == Source::Leader => (Source::Leader, result),
        () = patience => tokio::select! {
            result = &mut catalog => (Source::Catalog, result),
            result = &mut leader => (Source::Leader, result),
        },
    };
    if is_definitive(&result) {
        return result;
    }
    // The source that finished first has failed, so wait for the other one. If both fail, return the catalog's error.
    match source {
        Source::Leader => catalog.await,
        Source::Catalog => {
            let from_leader = leader.await;
            if is_definitive(&from_leader) { from_leader } else { result }
        }
    }
}

/// Whether a source returned a definitive result. "Stock not found" is one, so the other source need not be asked.
fn is_definitive<T>(result: &Result<T, ApiError>) -> bool {
    result.as_ref().err().is_none_or(|error| error.kind == ErrorKind::StockNotFound)
}

/// Sends a query to the leader, and gives up after [`LEADER_TIMEOUT`].
async fn read<Q: TypedQuery>(gateway: &Gateway, query: Q) -> Result<Q::Output, ApiError> {
    timeout(LEADER_TIMEOUT, gateway.query(query)).await.unwrap_or_else(|_| Err(no_response()))
}

fn no_response() -> ApiError {
    ApiError::new(ErrorKind::NoLeader, "the order leader is not responding")
}

/// Reads one stock from the leader. The result does not enter the cache.
async fn stock(gateway: &Gateway, name: StockName) -> Result<LookupResult, ApiError> {
    // This returns the first stock from `name` on, which is another stock if `name` does not exist.
    let page = read(gateway, StocksFrom { from: Bound::Included(name), limit: 1 }).await?;
    let stock = page.items.first().filter(|stock| stock.name == name).ok_or_else(not_found)?;
    let response = Arc::new(StockResponse::new(stock, gateway.cluster()));
    Ok(LookupResult { response, cache_status: CacheStatus::Bypass, stale: false })
}

/// Reads one page of stocks from the leader, and returns it with the log index at which it was current.
async fn one_page(gateway: &Gateway, page: &StockPage) -> Result<(StockList, u64), ApiError> {
    // Read one stock more than the page holds, to learn whether another page follows.
    let found = read(gateway, StocksFrom { from: page.start(), limit: page.limit + 1 }).await?;
    Ok((page.select(found.items.iter()), found.log_index))
}

/// Reads all stocks from the leader, page by page, and returns them as of one log index. A basket that is traded
/// between two pages would show only in the later one. So after each page, we also read the stocks that have changed in
/// the meantime.
async fn all_stocks(gateway: &Gateway) -> Result<(StockList, u64), ApiError> {
    let by_name = |page: Page<Stock>| page.items.into_iter().map(|stock| (stock.name, stock));
    let mut page = read(gateway, StocksFrom { from: Bound::Unbounded, limit: PAGE_STOCKS_MAX }).await?;
    if page.items.is_empty() {
        // An empty list is treated as a failure, because in a new cluster the catalog is about to list the initial
        // stocks.
        return Err(no_response());
    }
    let mut stocks = BTreeMap::new();
    let mut log_index = page.log_index;
    loop {
        let page_index = page.log_index;
        let next_after = page.items.last().filter(|_| page.more).map(|last| last.name);
        stocks.extend(by_name(page));
        // The earlier pages are current as of `log_index`. Apply the changes since then, until they are as new as this
        // page.
        while log_index < page_index {
            // There is no page if the leader has just started, or stocks change faster than they can be read.
            let changed = read(gateway, StocksChangedAfter(log_index)).await?.ok_or_else(no_response)?;
            log_index = changed.log_index;
            stocks.extend(by_name(changed));
        }
        let Some(after) = next_after else { return Ok((StockList::all(stocks.values()), log_index)) };
        page = read(gateway, StocksFrom { from: Bound::Excluded(after), limit: PAGE_STOCKS_MAX }).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use bazaar_protocol::{
        MonotonicTime,
        config::{ClusterConfig, ReadConsistency},
        internal::Serving,
    };
    use bazaar_runtime::{Caller, Clock, link::replicas::Replicas, security::tls::Connector};
    use futures::FutureExt;

    use super::*;
    use crate::lookup::{catalog_client::CatalogClient, routing::PATIENCE};

    fn error<T>(kind: ErrorKind) -> Result<T, ApiError> {
        Err(ApiError::new(kind, "test"))
    }

    async fn kind(catalog: Result<u8, ApiError>, leader: Result<u8, ApiError>) -> Result<u8, ErrorKind> {
        catalog_or_leader(Source::Catalog, pending(), ready(catalog), ready(leader)).await.map_err(|error| error.kind)
    }

    #[tokio::test]
    async fn the_leader_responds_only_if_the_catalog_cannot() {
        let outage = || error(ErrorKind::CatalogUnavailable);
        assert_eq!(kind(Ok(1), Ok(2)).await, Ok(1));
        assert_eq!(kind(error(ErrorKind::StockNotFound), Ok(2)).await, Err(ErrorKind::StockNotFound));
        assert_eq!(kind(outage(), Ok(2)).await, Ok(2));
        assert_eq!(kind(outage(), error(ErrorKind::StockNotFound)).await, Err(ErrorKind::StockNotFound));
        assert_eq!(kind(outage(), error(ErrorKind::NoQuorum)).await, Err(ErrorKind::CatalogUnavailable));
    }

    #[tokio::test]
    async fn an_avoided_catalog_is_asked_only_if_the_leader_fails_or_is_silent() {
        let missing = || error(ErrorKind::StockNotFound);
        for (leader, expected) in [(Ok(2), Ok(2)), (missing(), missing()), (error(ErrorKind::NoQuorum), Ok(1))] {
            assert_eq!(catalog_or_leader(Source::Leader, pending(), ready(Ok(1)), ready(leader)).await, expected);
        }
        assert_eq!(catalog_or_leader(Source::Leader, ready(()), ready(Ok(1)), pending()).await, Ok(1));
    }

    #[tokio::test]
    async fn the_leader_responds_if_the_catalog_is_silent() {
        assert_eq!(catalog_or_leader(Source::Catalog, ready(()), pending(), ready(Ok(2))).await, Ok(2));
        let late = async {
            sleep(PATIENCE).await;
            Ok(1)
        };
        assert_eq!(catalog_or_leader(Source::Catalog, ready(()), late, ready(error(ErrorKind::NoLeader))).await, Ok(1));
    }

    #[tokio::test]
    async fn a_slow_catalog_is_asked_first_only_if_its_response_can_fill_the_cache() {
        const LONG: Duration = Duration::from_secs(3_600);
        let replica = "[[replica]]\nid = 1\nservice = '127.0.0.1:1'\npeers = '127.0.0.1:2'\nadmin = '127.0.0.1:3'";
        let config = ClusterConfig::parse(replica).unwrap();
        let clock = Clock::start();
        let (gateway, _task) = Gateway::start(&config, Replicas::new(&config, Connector::default(), None, None), clock);
        for (lease, fetches) in [(LONG, 1), (Duration::ZERO, 0)] {
            let (catalog, queue) =
                CatalogClient::new(Caller::new(), config.catalog.service.clone(), ReadConsistency::Strong, LONG);
            for _ in 0..2 {
                catalog.routing().responded(MonotonicTime::ZERO, Serving::Yes, MonotonicTime::from_millis(60));
            }
            let lookups = Lookups::new(1, clock, catalog, None);
            lookups.change(|cache, now| cache.renewed(now, lease, now));
            assert!(lookups.fetch(&gateway, "A".parse().unwrap(), Consistency::Current).now_or_never().is_none());
            assert_eq!(queue.len(), fetches, "with a lease of {lease:?}");
        }
    }
}
