//! Client for the catalog, which serves lookups that the cache cannot.
//!
//! Single stocks go over the link in [`super::link`]. Lists use HTTP, because a long one would hold up invalidations.

use std::{sync::Arc, time::Duration};

use axum::http::{HeaderMap, HeaderValue};
use bazaar_protocol::{
    Address, ApiError, ClusterId, ErrorKind,
    api::{Data, ErrorBody, headers, leases::FrontendStatus, stock_list::StockPage},
    config::ReadConsistency,
    internal::{Fetch, Reading},
    limits::INTERNAL_BODY_BYTES_MAX,
};
use bazaar_runtime::{
    CallError, Caller, RequestContext, RequestId,
    http::{extract::named_cluster, fair::Pool},
    process::open_files,
    telemetry::traces,
};
use bazaar_shop::Rejection;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::lookup::{cache::StockResponse, routing::Routing};

/// The timeout for the next chunk of an HTTP response. The catalog can need seconds for lists of 200,000 stocks.
const STALL_MAX: Duration = Duration::from_secs(5);
/// How long a readiness check waits for another process. It is enough for the three round trips of a request on a new
/// connection with TLS, and half of a load balancer's usual timeout.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(1);
/// How many lookups may wait to be sent to the catalog. Further lookups go to the leader.
const QUEUED_FETCHES_MAX: usize = 32_768;
/// The maximum number of concurrent HTTP requests to the catalog. Each needs a connection, and without a limit, lists
/// could exhaust the catalog's connection limit.
const CONCURRENT_REQUESTS_MAX: usize = 256;

/// How fresh the result of a lookup must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// Linearizable: includes every trade that was acknowledged before the lookup.
    Current,
    /// Possibly stale.
    Stale,
}

/// A lookup that waits to be sent over the link to the catalog, or for the response. Dropping it fails the lookup.
#[derive(Debug)]
pub(crate) struct QueuedFetch {
    pub(crate) fetch: Fetch,
    pub(crate) consistency: Consistency,
    pub(crate) context: Option<RequestContext>,
    pub(crate) reply: oneshot::Sender<Reading<Option<Arc<StockResponse>>>>,
}

/// The catalog's response to `GET /stocks`.
#[derive(Debug)]
pub(crate) struct ListResponse {
    pub(crate) body: Bytes,
    /// The log index at which the list was current.
    pub(crate) log_index: Option<HeaderValue>,
    pub(crate) cluster: Option<ClusterId>,
    /// Whether the catalog marked it as possibly stale.
    pub(crate) stale: bool,
}

/// Reads stocks from the catalog. Clones share the queue of lookups and the limit on requests.
#[derive(Debug, Clone)]
pub(crate) struct CatalogClient {
    caller: Caller,
    address: Address,
    requests: Pool,
    fetches: mpsc::Sender<QueuedFetch>,
    routing: Arc<Mutex<Routing>>,
    /// The configured response to lookups while the catalog has no lease.
    fallback: ReadConsistency,
}

impl CatalogClient {
    /// Creates the client, and returns it with the queue of lookups that the link task must send. `patience` is how
    /// long a lookup waits for its first source before it asks the other one too.
    pub(crate) fn new(
        caller: Caller,
        address: Address,
        fallback: ReadConsistency,
        patience: Duration,
    ) -> (Self, mpsc::Receiver<QueuedFetch>) {
        let requests = Pool::new(open_files::percent(8).min(CONCURRENT_REQUESTS_MAX));
        let (fetches, queue) = mpsc::channel(QUEUED_FETCHES_MAX);
        let routing = Arc::new(Mutex::new(Routing::new(patience)));
        (Self { caller, address, requests, fetches, routing, fallback }, queue)
    }

    /// Locks the record of how quickly the catalog and the leader respond.
    pub(crate) fn routing(&self) -> MutexGuard<'_, Routing> {
        self.routing.lock()
    }

    /// Whether the client or the configuration accepts stale values.
    pub(crate) fn accepts_stale(&self, consistency: Consistency) -> bool {
        consistency == Consistency::Stale || self.fallback == ReadConsistency::StaleOk
    }

    /// Fetches one stock over the link. Returns the stock, and whether it may be stale.
    ///
    /// # Errors
    /// `stock_not_found`, `no_leader` or `catalog_unavailable`.
    pub(crate) async fn stock(
        &self,
        fetch: Fetch,
        consistency: Consistency,
    ) -> Result<(Arc<StockResponse>, bool), ApiError> {
        if self.routing().is_disconnected() {
            return Err(unavailable(&"not connected"));
        }
        let (reply, response) = oneshot::channel();
        let queued = QueuedFetch { fetch, consistency, context: RequestContext::current(), reply };
        self.fetches.try_send(queued).map_err(|_| unavailable(&"too many lookups are waiting"))?;
        let reading = response.await.map_err(|_| unavailable(&"not connected"))?;
        // Decide whether the value must be marked as stale, or fail if the lookup cannot use it. `serving.check()`
        // fails if the catalog cannot guarantee current values.
        let stale = match (consistency, reading.serving.check()) {
            (Consistency::Stale, _) => reading.check_has_stocks().map(|()| true)?,
            (Consistency::Current, Ok(())) => false,
            // A stale value is acceptable, but a stale "not found" is not, because the stock may have been listed
            // since. That case fails below, so that the leader is asked.
            (Consistency::Current, Err(_)) if self.accepts_stale(consistency) && reading.value.is_some() => true,
            (Consistency::Current, Err(error)) => return Err(error),
        };
        Ok((reading.value.ok_or_else(not_found)?, stale))
    }

    /// Fetches a page of stocks over HTTP, or all stocks if `page` is `None`. If the catalog has no current values and
    /// stale ones are acceptable, asks again for those.
    pub(crate) async fn stocks(
        &self,
        page: Option<&StockPage>,
        consistency: Consistency,
    ) -> Result<ListResponse, ApiError> {
        let path = page.map_or_else(|| "/stocks".to_owned(), StockPage::path);
        let stale_path = format!("{path}{}consistency=stale", if page.is_some() { '&' } else { '?' });
        // This only creates the future. The request for stale values is sent only if it is awaited below.
        let stale = self.get(&stale_path);
        let (head, body) = match consistency {
            Consistency::Stale => stale.await?,
            Consistency::Current => match self.get(&path).await {
                Err(error) if error.stale_available && self.accepts_stale(consistency) => stale.await.or(Err(error))?,
                result => result?,
            },
        };
        let cluster = named_cluster(&head).unwrap_or(None);
        Ok(ListResponse { body, cluster, log_index: head.get(headers::LOG_INDEX).cloned(), stale: is_stale(&head) })
    }

    /// Fails with the reason if the catalog cannot serve lookups with [`Consistency::Current`].
    pub(crate) async fn check_ready(&self) -> Result<(), ApiError> {
        let ready = timeout(READY_TIMEOUT, self.get("/readyz")).await;
        ready.map_err(|_| unavailable(&CallError::Timeout))?.map(drop)
    }

    /// How many frontends have an open link to the catalog; 0 if it does not respond.
    pub(crate) async fn connected_frontends(&self) -> usize {
        let Ok(Ok((_, body))) = timeout(READY_TIMEOUT, self.get("/frontends")).await else { return 0 };
        let Ok(Data::<Vec<FrontendStatus>> { data }) = serde_json::from_slice(&body) else { return 0 };
        data.iter().filter(|frontend| frontend.link.round_trip_micros.is_some()).count()
    }

    /// Sends a `GET` to the catalog, and returns the headers and the body of a successful response. There is no limit
    /// on the total time, only on the wait for each part.
    async fn get(&self, path: &str) -> Result<(HeaderMap, Bytes), ApiError> {
        let _turn = self.requests.take(1).await.ok_or_else(|| unavailable(&"too many lookups are waiting"))?;
        let url = self.caller.url(&self.address, path);
        let mut request = self.caller.http().get(url).header(headers::REQUEST_ID, RequestId::current_or_fresh().0);
        let parent = RequestContext::current().and_then(|context| context.trace);
        let span = traces::continued(&parent, || tracing::debug_span!("call the catalog", otel.kind = "client"));
        for (name, value) in traces::sampled(&span).iter().flat_map(traces::inject) {
            request = request.header(name, value);
        }
        let mut response = unless_stalled(request.send()).await?;
        let length = response.content_length().and_then(|length| length.try_into().ok()).unwrap_or(0);
        let mut body = Vec::with_capacity(INTERNAL_BODY_BYTES_MAX.min(length));
        while let Some(part) = unless_stalled(response.chunk()).await? {
            body.extend_from_slice(&part);
        }
        if response.status().is_success() {
            return Ok((std::mem::take(response.headers_mut()), body.into()));
        }
        Err(match serde_json::from_slice::<ErrorBody>(&body) {
            Ok(ErrorBody { error }) => error,
            Err(_) => unavailable(&format_args!("unexpected response with status {}", response.status())),
        })
    }
}

/// Waits for one step of an HTTP request. Fails with `catalog_unavailable` if the step fails or takes longer than
/// [`STALL_MAX`].
async fn unless_stalled<T>(step: impl Future<Output = reqwest::Result<T>>) -> Result<T, ApiError> {
    let result = timeout(STALL_MAX, step).await.map_err(|_| unavailable(&CallError::Timeout))?;
    result.map_err(|error| unavailable(&CallError::from(error)))
}

/// The error for a lookup of an unknown stock. Unlike the same error for a trade, it has no outcome.
pub(crate) fn not_found() -> ApiError {
    ApiError { outcome: None, ..Rejection::StockNotFound.into() }
}

/// Whether the catalog has marked its response as possibly stale, with the header `X-Consistency: stale`.
fn is_stale(head: &HeaderMap) -> bool {
    head.get(headers::CONSISTENCY).is_some_and(|value| value == "stale")
}

fn unavailable(reason: &dyn std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::CatalogUnavailable, format!("the request to the catalog failed ({reason}); try again"))
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::internal::Serving;
    use bazaar_shop::{Cents, Stock};
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_lookup_that_finds_the_queue_full_fails_at_once_and_the_others_stay_queued() {
        let address = bazaar_protocol::config::CatalogConfig::default().service;
        let (client, queue) = CatalogClient::new(Caller::new(), address, ReadConsistency::Strong, Duration::ZERO);
        let fetch = Fetch { name: "A".parse().unwrap(), for_cache: false };
        let look_up = || client.stock(fetch, Consistency::Current).now_or_never().map(Result::unwrap_err);
        assert!((0..QUEUED_FETCHES_MAX).all(|_| look_up().is_none()));
        assert_eq!(look_up(), Some(unavailable(&"too many lookups are waiting")));
        assert_eq!(queue.len(), QUEUED_FETCHES_MAX);
    }

    #[tokio::test]
    async fn a_lookup_is_not_queued_for_a_catalog_that_is_disconnected() {
        let address = bazaar_protocol::config::CatalogConfig::default().service;
        let (client, _queue) = CatalogClient::new(Caller::new(), address, ReadConsistency::Strong, Duration::ZERO);
        assert!(client.requests.size() <= CONCURRENT_REQUESTS_MAX);
        client.routing().disconnected();
        let lookup = client.stock(Fetch { name: "A".parse().unwrap(), for_cache: false }, Consistency::Current);
        assert_eq!(lookup.now_or_never().map(Result::unwrap_err), Some(unavailable(&"not connected")));
    }

    /// The link lets only a lookup of a current value wait for an announced change.
    #[tokio::test]
    async fn a_queued_lookup_keeps_its_consistency() {
        let address = bazaar_protocol::config::CatalogConfig::default().service;
        let (client, mut queue) = CatalogClient::new(Caller::new(), address, ReadConsistency::Strong, Duration::ZERO);
        for consistency in [Consistency::Current, Consistency::Stale] {
            let lookup = client.stock(Fetch { name: "A".parse().unwrap(), for_cache: false }, consistency);
            assert!(lookup.now_or_never().is_none());
            assert_eq!(queue.try_recv().unwrap().consistency, consistency);
        }
    }

    #[tokio::test]
    async fn a_value_is_refused_or_marked_as_stale_for_every_reason_that_the_catalog_is_not_serving() {
        let stock = Stock::new("A".parse().unwrap(), Cents::new(100).unwrap(), 5);
        for serving in [Serving::Yes, Serving::Silent, Serving::NoLease, Serving::Behind] {
            for (fallback, expected) in [
                (ReadConsistency::Strong, serving.check().map(|()| false)),
                (ReadConsistency::StaleOk, Ok(serving != Serving::Yes)),
            ] {
                let address = bazaar_protocol::config::CatalogConfig::default().service;
                let (client, mut queue) = CatalogClient::new(Caller::new(), address, fallback, Duration::ZERO);
                let respond = async {
                    let value = Some(Arc::new(StockResponse::new(&stock, None)));
                    let reading = Reading { value, index: 1, cacheable: false, serving };
                    assert!(queue.recv().await.unwrap().reply.send(reading).is_ok());
                };
                let lookup = client.stock(Fetch { name: stock.name, for_cache: false }, Consistency::Current);
                let (found, ()) = tokio::join!(lookup, respond);
                assert_eq!(found.map(|(_, is_stale)| is_stale), expected, "{serving:?} with {fallback:?}");
            }
        }
    }
}
