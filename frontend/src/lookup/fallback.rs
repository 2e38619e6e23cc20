//! Lookups while the catalog is down, cut off or slow. The order leader has all stocks, too, and confirms its responses with a
//! quorum, like order reads.

use std::{collections::BTreeMap, future::Future, ops::Bound, pin::pin, sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, ErrorKind, Stock, StockName,
    api::{
        StockView,
        stock_list::{StockList, StockPage},
    },
    limits::PAGE_STOCKS_MAX,
    query::{Page, StocksChangedAfter, StocksFrom, TypedQuery},
};
use bazaar_service::{RequestId, offload, server::extract::json_line};
use tokio::time::{sleep, timeout};

use crate::{
    leader_client::Gateway,
    lookup::{
        CacheStatus, LookupResult, Lookups,
        cache::StockResponse,
        catalog_client::{Consistency, ListResponse, not_found},
        routing::{Need, PATIENCE, Source},
    },
};

/// A long list takes a healthy catalog seconds, and must not burden the leader as well.
const LIST_PATIENCE: Duration = Duration::from_secs(5);
/// For each read from the leader. Long enough for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

impl Lookups {
    /// Reads a stock that is not in the cache.
    ///
    /// # Errors
    /// `stock_not_found`, `upgrading`, or the catalog's error if the leader cannot respond either.
    pub(crate) async fn fetch(
        &self,
        gateway: &Gateway,
        name: StockName,
        consistency: Consistency,
    ) -> Result<LookupResult, ApiError> {
        if gateway.is_before(name.min_version()) {
            // A catalog that cannot decode the name would close the connection, which carries the lease and all lookups.
            return Err(ApiError { outcome: None, ..ApiError::upgrading() });
        }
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
            let (list, log_index, cluster) = match page {
                Some(page) => one_page(gateway, page).await?,
                None => all_stocks(gateway).await?,
            };
            let is_short = list.data.len() <= PAGE_STOCKS_MAX;
            // Only a list of one page is as good from the leader as from the catalog.
            if has_stalled && is_short {
                self.catalog.routing().list_stalled(self.clock.now());
            }
            let body = if is_short { json_line(&list) } else { offload(move || json_line(&list)).await };
            Ok(ListResponse { body: body.into(), log_index: log_index.map(Into::into), cluster, stale: false })
        };
        catalog_or_leader(first, patience, self.catalog.stocks(page, consistency, &id), leader).await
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

async fn read_page<Q: TypedQuery>(gateway: &Gateway, query: Q) -> Result<(Option<Arc<str>>, Q::Output), ApiError> {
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

/// Stocks with their log index, if they all have the same, and their cluster.
type LeaderList = (StockList, Option<u64>, Option<Arc<str>>);

async fn one_page(gateway: &Gateway, page: &StockPage) -> Result<LeaderList, ApiError> {
    let (stocks, log_index, cluster) = read(gateway, page.start(), page.limit + 1).await?;
    Ok((page.select(stocks.iter()), Some(log_index), cluster))
}

/// Reads all stocks in pages. A basket between two pages would show only in the second. So after each page, the stocks
/// that were read so far are brought up to date with the changes since.
async fn all_stocks(gateway: &Gateway) -> Result<LeaderList, ApiError> {
    let by_name = |page: Page<Stock>| page.items.into_iter().map(|stock| (stock.name, stock));
    let (cluster, mut page) = read_page(gateway, StocksFrom { from: Bound::Unbounded, limit: PAGE_STOCKS_MAX }).await?;
    if page.items.is_empty() {
        // In a new cluster, the catalog is about to list the initial stocks.
        return Err(no_answer());
    }
    let (mut stocks, mut log_index) = (BTreeMap::new(), Some(page.log_index));
    loop {
        let (page_index, next_after) = (page.log_index, page.items.last().filter(|_| page.more).map(|last| last.name));
        stocks.extend(by_name(page));
        while let Some(index) = log_index.filter(|index| *index < page_index) {
            match read_page(gateway, StocksChangedAfter(index)).await {
                Ok((of, Some(changed))) if of == cluster => {
                    log_index = Some(changed.log_index);
                    stocks.extend(by_name(changed));
                }
                // The leader has just started, the cluster was restored, or stocks change faster than they can be read.
                Ok(_) => return Err(no_answer()),
                // A cluster without this query has no baskets either, and each stock on its own is current.
                Err(error) if error.kind == ErrorKind::Upgrading => log_index = None,
                Err(error) => return Err(error),
            }
        }
        if gateway.cluster() != cluster {
            return Err(no_answer());
        }
        let Some(after) = next_after else { return Ok((StockList::all(stocks.values()), log_index, cluster)) };
        (_, page) = read_page(gateway, StocksFrom { from: Bound::Excluded(after), limit: PAGE_STOCKS_MAX }).await?;
    }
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
