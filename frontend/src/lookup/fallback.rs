//! Lookups while the catalog is down or cut off. The order leader has all stocks, too, and confirms its responses with a
//! quorum, like order reads.

use std::{future::Future, ops::Bound, pin::pin, sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, ErrorKind, Rejection, Stock, StockName,
    api::{Data, StockView},
    query::StocksFrom,
};
use bazaar_service::server::extract::json_line;
use futures::future::{Either, select};
use tokio::time::timeout;

use crate::{
    leader_client::Gateway,
    lookup::{CacheStatus, LookupResult, cache::StockResponse, catalog_client::StockList},
};

/// After this time without a response from the catalog, the leader is asked for the stock, too. A healthy catalog needs a
/// few milliseconds.
pub(crate) const STOCK_PATIENCE: Duration = Duration::from_millis(250);
/// A long list takes a healthy catalog longer, and must not burden the leader as well.
pub(crate) const LIST_PATIENCE: Duration = Duration::from_secs(5);
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How many stocks to read from the leader at a time.
const PAGE: usize = 1_000;

/// Returns the response of the catalog, or that of the leader if the catalog cannot answer.
///
/// # Errors
/// The catalog's error if neither can answer.
pub(crate) async fn catalog_or_leader<T>(
    patience: Duration,
    catalog: impl Future<Output = Result<T, ApiError>>,
    leader: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let mut catalog = pin!(catalog);
    let mut leader = pin!(async { timeout(LEADER_TIMEOUT, leader).await.unwrap_or_else(|_| Err(no_answer())) });
    match timeout(patience, &mut catalog).await {
        Ok(Err(outage)) if is_outage(&outage) => return instead_of(outage, leader.await),
        Ok(answer) => return answer,
        Err(_) => {}
    }
    match select(&mut leader, &mut catalog).await {
        Either::Left((Ok(answer), _)) => Ok(answer),
        Either::Left((from_leader, catalog)) => match catalog.await {
            Err(outage) if is_outage(&outage) => instead_of(outage, from_leader),
            answer => answer,
        },
        Either::Right((Err(outage), leader)) if is_outage(&outage) => instead_of(outage, leader.await),
        Either::Right((answer, _)) => answer,
    }
}

fn is_outage(error: &ApiError) -> bool {
    matches!(error.kind, ErrorKind::CatalogUnavailable | ErrorKind::NoLeader)
}

fn instead_of<T>(outage: ApiError, from_leader: Result<T, ApiError>) -> Result<T, ApiError> {
    match from_leader {
        Err(error) if error.kind != ErrorKind::StockNotFound => Err(outage),
        answer => answer,
    }
}

fn no_answer() -> ApiError {
    ApiError::new(ErrorKind::NoLeader, "the order leader does not answer")
}

pub(crate) async fn stock(gateway: &Gateway, name: StockName) -> Result<LookupResult, ApiError> {
    let (stocks, log_index, cluster) = read(gateway, Bound::Included(name), 1).await?;
    let missing = || ApiError { outcome: None, ..Rejection::StockNotFound.into() };
    let stock = stocks.first().filter(|stock| stock.name == name).ok_or_else(missing)?;
    let response = Arc::new(StockResponse::new(StockView::from(stock), log_index, cluster));
    Ok(LookupResult { response, cache_status: CacheStatus::Bypass, stale: false })
}

/// All stocks. Each one is current, but with more than one page, not all at the same log index.
pub(crate) async fn stocks(gateway: &Gateway) -> Result<StockList, ApiError> {
    let (cluster, first) = gateway.query_with_cluster(StocksFrom { from: Bound::Unbounded, limit: PAGE }).await?;
    let (mut stocks, mut more) = (first.items, first.more);
    if stocks.is_empty() {
        // In a new cluster, the catalog is about to list the initial stocks.
        return Err(no_answer());
    }
    let log_index = if more { None } else { Some(first.log_index.into()) };
    while more && let Some(last) = stocks.last() {
        let next = StocksFrom { from: Bound::Excluded(last.name), limit: PAGE };
        let (page_cluster, page) = gateway.query_with_cluster(next).await?;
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
    let (cluster, page) = gateway.query_with_cluster(StocksFrom { from, limit }).await?;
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
        catalog_or_leader(STOCK_PATIENCE, ready(catalog), ready(leader)).await.map_err(|error| error.kind)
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
    async fn the_leader_answers_if_the_catalog_is_silent() {
        assert_eq!(catalog_or_leader(STOCK_PATIENCE, pending(), ready(Ok(2))).await, Ok(2));
        let late = async {
            tokio::time::sleep(STOCK_PATIENCE * 2).await;
            Ok(1)
        };
        assert_eq!(catalog_or_leader(STOCK_PATIENCE, late, ready(error(ErrorKind::NoLeader))).await, Ok(1));
    }
}
