//! Client for the catalog, which serves lookups that the cache cannot.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::{HeaderMap, HeaderValue, StatusCode};
use bazaar_domain::{
    Address, ApiError, ErrorKind, StockName,
    api::{Data, ErrorBody, StockView},
    config::ReadConsistency,
    internal::headers,
};
use bazaar_service::{
    CallError, Caller, RequestContext, RequestId,
    process::open_files,
    server::{extract::named_cluster, fair::Pool},
    telemetry::traces::{Span, TRACEPARENT},
};
use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::lookup::cache::StockResponse;

/// The catalog's path for all stocks.
const STOCKS: &str = "/stocks";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than for one stock: there can be 200,000.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to retry a lookup while the catalog has no lease. An election and a new lease take less.
const RETRY_TIME_MAX: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// Other lookups wait for their turn, so that the retries do not overload the catalog.
const CONCURRENT_RETRIES_MAX: usize = 16;
/// Each request needs a connection. Without a limit, lookups could take those that the catalog needs for the leader and
/// for leases.
const CONCURRENT_REQUESTS_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// Linearizable: includes every trade that was answered before the lookup.
    Current,
    /// Possibly old.
    Stale,
}

#[derive(Debug, Clone)]
pub(crate) struct FetchedStock {
    pub(crate) response: StockResponse,
    /// Whether it can enter the cache (R9).
    pub(crate) cacheable: bool,
    /// Whether the catalog marked it as possibly old.
    pub(crate) stale: bool,
}

/// The catalog's response to `GET /stocks`.
#[derive(Debug)]
pub(crate) struct StockList {
    pub(crate) body: Bytes,
    /// The log index at which the list was current.
    pub(crate) log_index: Option<HeaderValue>,
    pub(crate) cluster: Option<Arc<str>>,
    /// Whether the catalog marked it as possibly old.
    pub(crate) stale: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Catalog {
    caller: Caller,
    address: Address,
    requests: Pool,
    retries: Arc<Semaphore>,
    /// The configured response to lookups while the catalog has no lease.
    fallback: ReadConsistency,
}

impl Catalog {
    pub(crate) fn new(caller: Caller, address: Address, fallback: ReadConsistency) -> Self {
        let requests = Pool::new(open_files::percent(8).min(CONCURRENT_REQUESTS_MAX));
        Self { caller, address, requests, retries: Arc::new(Semaphore::new(CONCURRENT_RETRIES_MAX)), fallback }
    }

    /// # Errors
    /// The catalog's error, or `catalog_unavailable`.
    pub(crate) async fn stock(
        &self,
        name: &StockName,
        consistency: Consistency,
        id: &RequestId,
    ) -> Result<FetchedStock, ApiError> {
        let (head, body) = self.get(&format!("/stocks/{name}"), consistency, id).await?;
        let stock: Data<StockView> = serde_json::from_slice(&body).map_err(|error| unavailable(&error))?;
        if stock.data.name != *name {
            return Err(unavailable(&"it returned another stock"));
        }
        let log_index = head.get(headers::LOG_INDEX).and_then(|value| value.to_str().ok()?.parse().ok());
        let stale = is_stale(&head);
        let marked_cacheable = head.get(headers::CACHEABLE).is_some_and(|value| value == "yes");
        Ok(FetchedStock {
            response: StockResponse::new(stock.data, log_index.unwrap_or(0), named_cluster(&head).unwrap_or(None)),
            cacheable: marked_cacheable && log_index.is_some() && !stale,
            stale,
        })
    }

    pub(crate) async fn stocks(&self, consistency: Consistency, id: &RequestId) -> Result<StockList, ApiError> {
        let (head, body) = self.get(STOCKS, consistency, id).await?;
        let cluster = named_cluster(&head).unwrap_or(None);
        Ok(StockList { body, cluster, log_index: head.get(headers::LOG_INDEX).cloned(), stale: is_stale(&head) })
    }

    /// Fails with the reason if the catalog cannot serve lookups with [`Consistency::Current`].
    pub(crate) async fn check_ready(&self, id: &RequestId) -> Result<(), ApiError> {
        match self.ask("/readyz", Consistency::Current, id).await {
            Ok(_) => Ok(()),
            Err(AskError::Temporary(error) | AskError::Final(error)) => Err(error),
        }
    }

    /// Retries while the catalog has no lease, so that a failover delays lookups but does not fail them.
    async fn get(&self, path: &str, consistency: Consistency, id: &RequestId) -> Result<(HeaderMap, Bytes), ApiError> {
        let deadline = Instant::now() + RETRY_TIME_MAX;
        let mut last_error = match self.ask(path, consistency, id).await {
            Err(AskError::Temporary(error)) if self.fallback == ReadConsistency::StaleOk => {
                // If this fails too, return the first error: an old copy can report a listed stock as missing.
                return self.ask(path, Consistency::Stale, id).await.map_err(|_| error);
            }
            Err(AskError::Temporary(error)) => error,
            Err(AskError::Final(error)) => return Err(error),
            Ok(response) => return Ok(response),
        };
        loop {
            // A failed retry keeps its permit during the pause. This limits the rate of all retries together.
            let Ok(Ok(_permit)) = tokio::time::timeout_at(deadline.into(), self.retries.acquire()).await else {
                return Err(last_error);
            };
            match self.ask(path, consistency, id).await {
                Err(AskError::Temporary(error)) => last_error = error,
                Err(AskError::Final(error)) => return Err(error),
                Ok(response) => return Ok(response),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            if Instant::now() >= deadline {
                return Err(last_error);
            }
        }
    }

    async fn ask(&self, path: &str, consistency: Consistency, id: &RequestId) -> Result<(HeaderMap, Bytes), AskError> {
        let _turn =
            self.requests.take(1).await.ok_or_else(|| AskError::Final(unavailable(&"too many lookups are waiting")))?;
        let query = if consistency == Consistency::Stale { "?consistency=stale" } else { "" };
        let url = self.caller.url(&self.address, &format!("{path}{query}"));
        let timeout = if path == STOCKS { LIST_TIMEOUT } else { LOOKUP_TIMEOUT };
        let mut request = self.caller.http().get(url).timeout(timeout).header(headers::REQUEST_ID, id.0.clone());
        let span = Span::call("call the catalog", RequestContext::current().and_then(|context| context.trace));
        if let Some(span) = &span {
            request = request.header(TRACEPARENT, span.point().header());
        }
        let called = async {
            let mut response = request.send().await?;
            let head = std::mem::take(response.headers_mut());
            let status = response.status();
            Ok((status, head, response.bytes().await?))
        };
        let (status, head, body) =
            called.await.map_err(|error: reqwest::Error| AskError::Final(unavailable(&CallError::from(error))))?;
        if status.is_success() {
            return Ok((head, body));
        }
        Err(match serde_json::from_slice::<ErrorBody>(&body) {
            Ok(ErrorBody { error }) if status == StatusCode::SERVICE_UNAVAILABLE => AskError::Temporary(error),
            Ok(ErrorBody { error }) => AskError::Final(error),
            Err(_) => AskError::Final(unavailable(&format_args!("unexpected response with status {status}"))),
        })
    }
}

enum AskError {
    /// The catalog has no lease. It gets one from the next leader.
    Temporary(ApiError),
    /// A retry does not help.
    Final(ApiError),
}

fn is_stale(head: &HeaderMap) -> bool {
    head.get(headers::CONSISTENCY).is_some_and(|value| value == "stale")
}

fn unavailable(reason: &dyn std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::CatalogUnavailable, format!("the request to the catalog failed ({reason}); try again"))
}
