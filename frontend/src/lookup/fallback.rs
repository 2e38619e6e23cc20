//! Lookups while the catalog is down, cut off or slow. The order leader has all stocks, too, and confirms its responses with a
//! quorum, like order reads.

use std::{future::Future, ops::Bound, pin::pin, sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, ErrorKind, Stock, StockName,
    api::{Data, StockView},
    query::{Page, StocksFrom},
};
use bazaar_service::{RequestId, server::extract::json_line};
use tokio::time::{sleep, timeout};

use crate::{
    leader_client::Gateway,
    lookup::{
        CacheStatus, LookupResult, Lookups,
        cache::StockResponse,
        catalog_client::{Consistency, StockList, not_found},
        routing::{Need, PATIENCE, Source},
    },
};

/// A long list takes a healthy catalog seconds, and must not burden the leader as well.
const LIST_PATIENCE: Duration = Duration::from_secs(5);
/// For each read from the leader. Long enough for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How many stocks to read from the leader at a time.
const PAGE: usize = 1_000;

impl Lookups {
    /// Reads a stock that is not in the cache.
    ///
    /// # Errors
    /// `stock_not_found`, or the catalog's error if the leader cannot respond either.
    pub(crate) async fn fetch(
        &self,
        gateway: &Gateway,
        name: StockName,
        consistency: Consistency,
    ) -> Result<LookupResult, ApiError> {
        let need = if self.catalog.accepts_stale(consistency) {
            Need::Any
        } else if self.leased_until().is_some() {
            Need::Current
        } else {
            Need::Quickest
        };
        let first = self.catalog.routing().first(need, self.clock.now());
        let catalog = async {
            match consistency {
                Consistency::Current => self.stock(name).await,
                Consistency::Stale => self.fetch_uncached(name, consistency).await,
            }
        };
        let leader = async {
            let started = self.clock.now();
            let found = stock(gateway, name).await?;
            let now = self.clock.now();
            self.catalog.routing().leader_took(now.since(started), now);
            self.count(Ok(found))
        };
        catalog_or_leader(first, sleep(PATIENCE), catalog, leader).await
    }

    /// Reads all stocks.
    ///
    /// # Errors
    /// The catalog's error if the leader cannot respond either.
    pub(crate) async fn list(&self, gateway: &Gateway, consistency: Consistency) -> Result<StockList, ApiError> {
        let (id, started) = (RequestId::current_or_fresh(), self.clock.now());
        let need = if self.catalog.accepts_stale(consistency) { Need::Any } else { Need::Current };
        let first = self.catalog.routing().first_for_list(need, started);
        let is_overdue = || self.clock.now().since(started) >= LIST_PATIENCE;
        let patience = async {
            sleep(PATIENCE).await;
            while first == Source::Catalog && !is_overdue() && !self.catalog.routing().is_silent(self.clock.now()) {
                sleep(PATIENCE).await;
            }
        };
        let leader = async {
            let has_stalled = is_overdue();
            let list = stocks(gateway).await?;
            // Only a list of one page is as good from the leader as from the catalog.
            if has_stalled && list.log_index.is_some() {
                self.catalog.routing().list_stalled(self.clock.now());
            }
            Ok(list)
        };
        catalog_or_leader(first, patience, self.catalog.stocks(consistency, &id), leader).await
    }
}

/// Asks `first`. If that fails or `patience` ends, asks the other source too, and returns the first response.
///
/// # Errors
/// `stock_not_found`, or the catalog's error if neither can respond.
async fn catalog_or_leader<T>(
    first: Source,
    patience: impl Future<Output = ()>,
    catalog: impl Future<Output = Result<T, ApiError>>,
    leader: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let (mut catalog, mut leader) = (pin!(catalog), pin!(leader));
    let (source, result) = tokio::select! {
        biased;
        result = &mut catalog, if first == Source::Catalog => (Source::Catalog, result),
        result = &mut leader, if first == Source::Leader => (Source::Leader, result),
        () = patience => tokio::select! {
            result = &mut catalog => (Source::Catalog, result),
            result = &mut leader => (Source::Leader, result),
        },
    };
    if is_response(&result) {
        return result;
    }
    match source {
        Source::Leader => catalog.await,
        Source::Catalog => {
            let from_leader = leader.await;
            if is_response(&from_leader) { from_leader } else { result }
        }
    }
}

fn is_response<T>(result: &Result<T, ApiError>) -> bool {
    result.as_ref().err().is_none_or(|error| error.kind == ErrorKind::StockNotFound)
}

async fn read_page(gateway: &Gateway, query: StocksFrom) -> Result<(Option<Arc<str>>, Page<Stock>), ApiError> {
    timeout(LEADER_TIMEOUT, gateway.query_with_cluster(query)).await.unwrap_or_else(|_| Err(no_answer()))
}

fn no_answer() -> ApiError {
    ApiError::new(ErrorKind::NoLeader, "the order leader does not answer")
}

async fn stock(gateway: &Gateway, name: StockName) -> Result<LookupResult, ApiError> {
    let (stocks, log_index, cluster) = read(gateway, Bound::Included(name), 1).await?;
    let stock = stocks.first().filter(|stock| stock.name == name).ok_or_else(not_found)?;
    let response = Arc::new(StockResponse::new(StockView::from(stock), log_index, cluster));
    Ok(LookupResult { response, cache_status: CacheStatus::Bypass, stale: false })
}

/// All stocks. Each one is current, but with more than one page, not all at the same log index.
async fn stocks(gateway: &Gateway) -> Result<StockList, ApiError> {
    let (cluster, first) = read_page(gateway, StocksFrom { from: Bound::Unbounded, limit: PAGE }).await?;
    let (mut stocks, mut more) = (first.items, first.more);
    if stocks.is_empty() {
        // In a new cluster, the catalog is about to list the initial stocks.
        return Err(no_answer());
    }
    let log_index = if more { None } else { Some(first.log_index.into()) };
    while more && let Some(last) = stocks.last() {
        let next = StocksFrom { from: Bound::Excluded(last.name), limit: PAGE };
        let (page_cluster, page) = read_page(gateway, next).await?;
        if page_cluster != cluster {
            return Err(no_answer());
        }
        more = page.more;
        stocks.extend(page.items);
    }
    let data: Vec<StockView> = stocks.iter().map(StockView::from).collect();
    let body = json_line(&Data { data }).into();
    Ok(StockList { body, log_index, cluster, stale: false })
}

/// Reads stocks by name from the leader, with the log index at which they were current and their cluster.
pub(crate) async fn read(
    gateway: &Gateway,
    from: Bound<StockName>,
    limit: usize,
) -> Result<(Vec<Stock>, u64, Option<Arc<str>>), ApiError> {
    let (cluster, page) = read_page(gateway, StocksFrom { from, limit }).await?;
    Ok((page.items, page.log_index, cluster))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn error<T>(kind: ErrorKind) -> Result<T, ApiError> {
        Err(ApiError::new(kind, "test"))
    }

    async fn kind(catalog: Result<u8, ApiError>, leader: Result<u8, ApiError>) -> Result<u8, ErrorKind> {
        catalog_or_leader(Source::Catalog, pending(), ready(catalog), ready(leader)).await.map_err(|error| error.kind)
    }

    #[tokio::test]
    async fn the_leader_answers_only_if_the_catalog_cannot() {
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
    async fn the_leader_answers_if_the_catalog_is_silent() {
        assert_eq!(catalog_or_leader(Source::Catalog, ready(()), pending(), ready(Ok(2))).await, Ok(2));
        let late = async {
            tokio::time::sleep(PATIENCE).await;
            Ok(1)
        };
        assert_eq!(catalog_or_leader(Source::Catalog, ready(()), late, ready(error(ErrorKind::NoLeader))).await, Ok(1));
    }
}
