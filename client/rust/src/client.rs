//! Client state and the retry loop: which frontend gets an attempt, how long it waits, and what is retried.
//!
//! For example, a frontend dies before it responds to a trade. The client records the failure. If it knows other
//! frontends, the next attempt probes them and goes to one that is ready. That attempt has the same key, so it gets the
//! first attempt's order if there was one.

use std::{
    fmt,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bazaar_protocol::{
    Attempt, ClusterId,
    api::{Data, headers},
};
use bazaar_shop::IdempotencyKey;
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use reqwest::{Method, RequestBuilder, header};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::sync::{Mutex, Semaphore};

use crate::{
    error::{Error, Failure, LastAttempt},
    http::{BufferedResponse, send},
    retry::retrying,
};

/// The default retry budget: how long a call keeps starting new attempts.
const RETRY_DEFAULT: Duration = Duration::from_secs(30);
/// The timeout for the first attempt of a change. It detects a dead connection to a running frontend. It doubles after
/// each timeout, so that a large batch can complete on a slow network.
const CHANGE_TIMEOUT_FIRST: Duration = Duration::from_secs(15);
/// The maximum number of concurrent attempts per client; others wait. Each needs a connection, so without a limit an
/// outage would exhaust the process's file descriptors. Open feeds do not count.
pub(crate) const ATTEMPTS_AT_ONCE_MAX: usize = 64;
/// The readiness probe timeout. It must cover three round trips: a new TLS connection plus one request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Builds a request to a URL, with the client's credentials.
pub type Transport = Arc<dyn Fn(Method, String) -> BoxFuture<'static, RequestBuilder> + Send + Sync>;

/// Generates an idempotency key. If you may retry the change after a crash, save the key first.
///
/// The key is a UUIDv7, because the service stores time-ordered keys faster than random ones.
pub fn new_key() -> IdempotencyKey {
    IdempotencyKey::new(&uuid::Uuid::now_v7().to_string()).expect("a short ASCII text")
}

/// Generates the id that all attempts of a call send as `X-Request-Id`.
pub(crate) fn new_request_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Whether a lookup was served from the frontend's cache, according to the `X-Cache` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub enum CacheUse {
    /// Served from the frontend's cache.
    Hit,
    /// Fetched from the catalog, and cached.
    Miss,
    /// Fetched from the catalog, and not cached.
    Bypass,
}

/// A response's data and header metadata. It dereferences to the data, so `reply.price` works.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Reply<T> {
    /// The response body.
    pub data: T,
    /// Whether the request was a retry: an earlier request with the same key already made this change.
    pub replayed: bool,
    /// The cluster that responded. Save it with an order number or a version; see [`Bazaar::of_cluster`].
    pub cluster_id: Option<crate::types::ClusterId>,
    /// For a lookup: identifies this version of the stock.
    pub etag: Option<String>,
    /// For a lookup: how the frontend used its cache.
    pub cache: Option<CacheUse>,
    /// For a lookup: whether the values may be stale; see [`Bazaar::accept_stale`].
    pub stale: bool,
}

impl<T: DeserializeOwned> Reply<T> {
    /// Parses a response whose body is `{"data": …}`.
    pub(crate) fn of(response: &BufferedResponse) -> Result<Self, Failure> {
        Ok(Self {
            data: response.json::<Data<T>>()?.data,
            replayed: response.header(headers::IDEMPOTENCY_REPLAYED) == Some("true"),
            cluster_id: response.header(headers::CLUSTER_ID).and_then(|id| id.parse().ok()),
            etag: response.header(header::ETAG.as_str()).map(str::to_owned),
            cache: match response.header(headers::CACHE) {
                Some("hit") => Some(CacheUse::Hit),
                Some("miss") => Some(CacheUse::Miss),
                Some("bypass") => Some(CacheUse::Bypass),
                _ => None,
            },
            stale: response.header(headers::CONSISTENCY) == Some("stale"),
        })
    }
}

impl<T> Deref for Reply<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.data
    }
}

/// The known frontends, and the one currently in use.
struct Frontends {
    /// The base URLs, without trailing slashes. There is at least one.
    urls: Vec<String>,
    transport: Transport,
    /// The index in `urls` of the current frontend.
    current: AtomicUsize,
    /// Whether to probe the frontends before the next request. Set initially and after a failed request.
    is_due: AtomicBool,
    /// Held while probing, so that other calls wait for the result instead of using a failed frontend.
    choosing: Mutex<()>,
    /// Each attempt holds one permit.
    permits: Semaphore,
}

/// A client for the frontends of one cluster. Cloning is cheap, and clones share their connections.
#[derive(Clone)]
pub struct Bazaar {
    frontends: Arc<Frontends>,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) accepts_stale: bool,
    /// A feed has a dedicated connection and does not wait for other calls.
    is_for_feed: bool,
    retry: Duration,
}

impl fmt::Debug for Bazaar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bazaar").field("urls", &self.urls()).field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Bazaar {
    /// Creates a client with the default options. `urls` must not be empty.
    pub(crate) fn of(urls: Vec<String>, transport: Transport, attempts_at_once: usize) -> Self {
        let frontends = Frontends {
            urls,
            transport,
            current: AtomicUsize::new(0),
            is_due: AtomicBool::new(true),
            choosing: Mutex::new(()),
            permits: Semaphore::new(attempts_at_once),
        };
        Self {
            frontends: Arc::new(frontends),
            cluster: None,
            accepts_stale: false,
            is_for_feed: false,
            retry: RETRY_DEFAULT,
        }
    }

    /// Returns a clone whose calls start new attempts for this long. With zero, each call makes one attempt. An attempt
    /// in flight is not aborted; see [the time limits](crate#time-limits).
    #[must_use]
    pub fn retry_for(&self, retry: Duration) -> Self {
        Self { retry, ..self.clone() }
    }

    /// Returns a clone pinned to the cluster that issued an order number or a version, as in [`Reply::cluster_id`]. If
    /// another cluster responds, for example after a restore, order reads, returns and confirmations with a version
    /// fail, because the same number may mean something else there.
    #[must_use]
    pub fn of_cluster(&self, cluster_id: Option<&ClusterId>) -> Self {
        Self { cluster: cluster_id.cloned(), ..self.clone() }
    }

    /// Returns a clone whose stock reads accept stale values, and so also work while the catalog is down.
    #[must_use]
    pub fn accept_stale(&self) -> Self {
        Self { accepts_stale: true, ..self.clone() }
    }

    /// Returns a clone for a feed.
    pub(crate) fn for_feed(&self) -> Self {
        Self { is_for_feed: true, ..self.clone() }
    }

    /// The URL of the current frontend, without a trailing slash.
    pub fn url(&self) -> &str {
        &self.frontends.urls[self.frontends.current.load(Ordering::Relaxed)]
    }

    /// The URLs of all known frontends.
    pub fn urls(&self) -> &[String] {
        &self.frontends.urls
    }

    /// Returns the URL of the frontend that will get the next request. Every call does this automatically.
    ///
    /// With several frontends, the client probes all of them initially and after a failure, and picks the first that
    /// reports ready. If none is ready, it falls back to one that responds, so that the user gets a useful error.
    #[doc(hidden)]
    pub async fn choose(&self) -> &str {
        let Frontends { urls, current, is_due, choosing, .. } = &*self.frontends;
        let _choosing = choosing.lock().await;
        if urls.len() > 1 && is_due.swap(false, Ordering::Relaxed) {
            let mut probes = FuturesUnordered::new();
            for (index, url) in urls.iter().enumerate() {
                probes.push(async move { (index, self.probe(url).await) });
            }
            while let Some((index, response)) = probes.next().await {
                // A frontend that returns an API error is up but not ready. Use it unless a ready one responds.
                if matches!(response, Ok(()) | Err(Failure::Api(_))) {
                    current.store(index, Ordering::Relaxed);
                }
                if response.is_ok() {
                    break;
                }
            }
        }
        self.url()
    }

    /// Makes the next attempt probe the frontends again.
    pub(crate) fn choose_again(&self) {
        self.frontends.is_due.store(true, Ordering::Relaxed);
    }

    /// Succeeds if the frontend at `url` quickly reports that it is ready.
    async fn probe(&self, url: &str) -> Result<(), Failure> {
        let request = (self.frontends.transport)(Method::GET, format!("{url}/readyz?trading=true")).await;
        send(request.timeout(PROBE_TIMEOUT)).await.map(drop)
    }

    /// Runs one call with retries. `attempt` completes and sends a request already addressed to a frontend.
    pub(crate) async fn call<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        method: Method,
        path: &str,
        request_id: &str,
        attempt: impl Fn(RequestBuilder) -> F,
    ) -> Result<T, Box<LastAttempt>> {
        let attempt = &attempt;
        let method = &method;
        let last_url = &std::sync::Mutex::new("");
        let once = || async move {
            let _permit = if self.is_for_feed { None } else { Some(self.frontends.permits.acquire().await) };
            // The guard also fires if the caller drops the call. Otherwise a caller with a shorter timeout than ours
            // would never fail over from an unresponsive frontend.
            let mut guard = ReprobeGuard(Some(self));
            let url = self.choose().await;
            *last_url.lock().expect("nothing panics while holding this lock") = url;
            let request = (self.frontends.transport)(method.clone(), format!("{url}{path}")).await;
            let request = with_header(request, headers::CLUSTER_ID, self.cluster.as_deref());
            let result = attempt(request.header(headers::REQUEST_ID, request_id)).await;
            match &result {
                Err(failure) if failure.is_retryable() => tracing::warn!(request_id, "{url}{path}: {failure}"),
                // Waiting does not fix an expired certificate or a broken proxy, but another frontend may work.
                Err(Failure::Untrusted(_) | Failure::Foreign { .. }) => {}
                _ => guard.0 = None,
            }
            result
        };
        retrying(self.retry, once).await.result.map_err(|failure| {
            let url = format!("{}{path}", last_url.lock().expect("nothing panics while holding this lock"));
            Box::new(LastAttempt { url, request_id: request_id.into(), failure })
        })
    }

    /// Reads `path` and converts the response with `parse`.
    pub(crate) async fn read<T>(
        &self,
        path: &str,
        parse: impl Fn(BufferedResponse) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let parse = &parse;
        let attempt = |request| async move { parse(send(request).await?) };
        Ok(self.call(Method::GET, path, &new_request_id(), attempt).await?)
    }

    /// Reads `path` and parses the response data.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Reply<T>, Error> {
        self.read(path, |response| Reply::of(&response)).await
    }

    /// Posts a change under `key`.
    pub(crate) async fn change<T: DeserializeOwned>(
        &self,
        path: &str,
        key: &IdempotencyKey,
        body: &impl Serialize,
    ) -> Result<Reply<T>, Error> {
        self.post(path, key, &[(headers::IDEMPOTENCY_KEY, key.as_str())], body).await
    }

    /// Posts a change with these headers. They or the body must make it safe to retry. `key` is for error reporting.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        key: &IdempotencyKey,
        headers: &[(&str, &str)],
        body: &impl Serialize,
    ) -> Result<Reply<T>, Error> {
        let may_have_happened = &AtomicBool::new(false);
        let timeouts = &AtomicU32::new(0);
        let attempt = |request: RequestBuilder| async move {
            let limit = CHANGE_TIMEOUT_FIRST * 2u32.saturating_pow(timeouts.load(Ordering::Relaxed));
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            let result = send(request.timeout(limit).json(body)).await.and_then(|response| Reply::of(&response));
            timeouts.fetch_add(matches!(result, Err(Failure::Timeout)).into(), Ordering::Relaxed);
            if result.as_ref().is_err_and(|failure| failure.leaves_trade_unknown(Attempt::First)) {
                may_have_happened.store(true, Ordering::Relaxed);
            }
            result
        };
        let result = self.call(Method::POST, path, &new_request_id(), attempt).await;
        result.map_err(|last| Error::of_change(key, last, may_have_happened.load(Ordering::Relaxed)))
    }
}

/// A drop guard. If it still holds a client, that client probes its frontends again before the next attempt.
struct ReprobeGuard<'a>(Option<&'a Bazaar>);

impl Drop for ReprobeGuard<'_> {
    fn drop(&mut self) {
        self.0.inspect(|bazaar| bazaar.choose_again());
    }
}

/// Adds a header to `request` if the value is present.
fn with_header(request: RequestBuilder, name: &str, value: Option<&str>) -> RequestBuilder {
    match value {
        Some(value) => request.header(name, value),
        None => request,
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join_all};

    use super::*;
    use crate::Start;

    #[test]
    fn calls_above_the_limit_wait_for_their_turn_but_a_feed_does_not() {
        let mut bazaar = Bazaar::new("http://shop.invalid").unwrap();
        let (started, attempts) = std::sync::mpsc::channel();
        // No attempt ends, and none reaches the network.
        Arc::get_mut(&mut bazaar.frontends).unwrap().transport = Arc::new(move |_, _| {
            started.send(()).unwrap();
            std::future::pending().boxed()
        });
        let mut calls = join_all((0..=ATTEMPTS_AT_ONCE_MAX).map(|_| bazaar.get_liveness()));
        assert!((&mut calls).now_or_never().is_none());
        assert_eq!(attempts.try_iter().count(), ATTEMPTS_AT_ONCE_MAX);
        assert!(bazaar.stream_orders(Start::Now, None).now_or_never().is_none());
        assert_eq!(attempts.try_iter().count(), 1);
    }
}
