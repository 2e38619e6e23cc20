//! A cache for DNS lookups.
//!
//! The system's resolver can take many seconds, for example while its first server is down. Callers time out sooner. A
//! lookup therefore continues after its caller gives up, and the next caller finds the result in the cache.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures::{
    FutureExt, TryFutureExt,
    future::{BoxFuture, Shared},
};
use hyper_util::client::legacy::connect;
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::time::timeout;

/// How long a lookup result is cached, even a failure.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// How long a caller waits for a fresh result before falling back to the stale one.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(20);
/// The cache is cleared when it exceeds this many names.
const NAMES_MAX: usize = 1_024;

/// The addresses of one host name. Their port is always 0.
type Addresses = Arc<[SocketAddr]>;
/// A lookup that several callers can await.
type Lookup = Shared<BoxFuture<'static, Outcome>>;

static NAMES: Names = Names { entries: Mutex::new(BTreeMap::new()), fresh_for: FRESH_FOR };

/// The cache, with one entry for each host name.
struct Names {
    entries: Mutex<BTreeMap<String, CacheEntry>>,
    fresh_for: Duration,
}

/// What the cache knows about one host name.
#[derive(Default)]
struct CacheEntry {
    /// The result of the last successful lookup, or `None` if there was none yet.
    resolved: Option<Addresses>,
    /// The newest lookup, which may still be running.
    lookup: Option<Lookup>,
}

/// How and when a lookup finished.
#[derive(Clone)]
struct Outcome {
    result: Result<Addresses, Arc<io::Error>>,
    at: Instant,
}

impl Names {
    /// Returns the addresses of `host`. Starts `look_up`, unless a lookup is running or has just finished. If the
    /// lookup is slow or fails, returns a stale result if there is one.
    async fn find<F>(&self, host: &str, look_up: impl FnOnce(String) -> F) -> io::Result<Addresses>
    where
        F: Future<Output = io::Result<Addresses>> + Send + 'static,
    {
        let (previous, lookup) = {
            let mut entries = self.entries.lock();
            if entries.len() > NAMES_MAX {
                entries.clear();
            }
            let entry = entries.entry(host.to_owned()).or_default();
            if entry.take_result().is_some_and(|ended| ended.elapsed() >= self.fresh_for) {
                entry.lookup = None;
            }
            let lookup = entry.lookup.get_or_insert_with(|| {
                let ended = |result: io::Result<_>| Outcome { result: result.map_err(Arc::new), at: Instant::now() };
                // The lookup runs in its own task, so that it continues after all callers have given up.
                let task = tokio::spawn(look_up(host.to_owned()).map(ended));
                task.unwrap_or_else(move |panic| ended(Err(io::Error::other(panic)))).boxed().shared()
            });
            (entry.resolved.clone(), lookup.clone())
        };
        match previous {
            None => lookup.await.result.map_err(io::Error::other),
            Some(previous) => {
                let outcome = timeout(REFRESH_TIMEOUT, lookup).await;
                Ok(outcome.ok().and_then(|outcome| outcome.result.ok()).unwrap_or(previous))
            }
        }
    }

    /// Whether the cache has a result for `host`, however stale.
    fn is_known(&self, host: &str) -> bool {
        self.entries.lock().get_mut(host).is_some_and(|entry| {
            entry.take_result();
            entry.resolved.is_some()
        })
    }
}

impl CacheEntry {
    /// If the latest lookup has finished, stores its result and returns when it finished. A failed lookup keeps the
    /// previous result.
    fn take_result(&mut self) -> Option<Instant> {
        let Outcome { result, at } = self.lookup.clone()?.now_or_never()?;
        self.resolved = result.ok().or(self.resolved.take());
        Some(at)
    }
}

/// Asks the system's resolver for the addresses of `host`, bypassing the cache. The call requires a port, so we pass 0.
async fn resolve(host: String) -> io::Result<Addresses> {
    Ok(tokio::net::lookup_host((host, 0)).await?.collect())
}

/// Resolves the host name of a request, and then sends the request. A slow first lookup therefore does not count
/// against the request's timeout. This is for callers that do not retry.
pub async fn send(request: reqwest::RequestBuilder) -> reqwest::Result<reqwest::Response> {
    let (client, request) = request.build_split();
    let request = request?;
    prefetch(request.url()).await;
    client.execute(request).await
}

/// Waits for the first lookup of the URL's host, however long it takes.
pub async fn prefetch(url: &reqwest::Url) {
    if let Some(host) = url.domain().filter(|host| !NAMES.is_known(host)) {
        // A failed lookup is ignored here, because the request will then fail too and report the error.
        let _ = NAMES.find(host, resolve).await;
    }
}

/// Lets hyper and reqwest use the cache.
#[derive(Clone)]
pub(crate) struct Resolver;

impl tower_service::Service<connect::dns::Name> for Resolver {
    type Response = Addrs;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Addrs>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: connect::dns::Name) -> Self::Future {
        Box::pin(async move { addresses_of(name.as_str()).await })
    }
}

/// Looks up `host` through the cache, and returns its addresses as the iterator that hyper and reqwest expect.
async fn addresses_of(host: &str) -> io::Result<Addrs> {
    Ok(Box::new(Vec::from(&*NAMES.find(host, resolve).await?).into_iter()))
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(addresses_of(name.as_str()).await?) })
    }
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, sync::oneshot};

    use super::*;

    fn addresses(port: u16) -> Addresses {
        [SocketAddr::from(([127, 0, 0, 1], port))].into()
    }

    /// A lookup that completes when the test sends the result.
    fn slow() -> (oneshot::Sender<Addresses>, impl FnOnce(String) -> BoxFuture<'static, io::Result<Addresses>>) {
        let (resolved, resolution) = oneshot::channel();
        (resolved, |_| async { resolution.await.map_err(io::Error::other) }.boxed())
    }

    async fn unused(_: String) -> io::Result<Addresses> {
        panic!("the previous lookup should still be in use")
    }

    #[tokio::test]
    async fn a_lookup_continues_after_its_caller_gives_up() {
        let names = Names { entries: Mutex::default(), fresh_for: Duration::ZERO };
        let (resolved, look_up) = slow();
        assert!(timeout(Duration::ZERO, names.find("peer", look_up)).await.is_err());
        resolved.send(addresses(1)).unwrap();
        assert_eq!(names.find("peer", unused).await.unwrap(), addresses(1));
    }

    #[tokio::test]
    async fn a_failed_lookup_is_not_repeated_at_once() {
        let names = Names { entries: Mutex::default(), fresh_for: Duration::MAX };
        let vanished = async |_| Err(io::Error::other("no such name"));
        assert_eq!(names.find("peer", vanished).await.unwrap_err().to_string(), "no such name");
        assert_eq!(names.find("peer", unused).await.unwrap_err().to_string(), "no such name");
    }

    #[tokio::test]
    async fn a_lookup_is_repeated_once_its_result_is_no_longer_fresh() {
        let names = Names { entries: Mutex::default(), fresh_for: Duration::from_millis(5) };
        for first in [Err(io::Error::other("no such name")), Ok(addresses(1))] {
            names.entries.lock().clear();
            let _ = names.find("peer", async |_| first).await;
            let ended = Instant::now();
            crate::testing::wait_until("the result is stale", || ended.elapsed() >= names.fresh_for).await;
            let mut is_repeated = false;
            let look_up = |_| {
                is_repeated = true;
                async { Ok(addresses(2)) }
            };
            let found = names.find("peer", look_up).await;
            assert!(is_repeated && found.is_ok(), "{found:?}");
        }
    }

    #[tokio::test]
    async fn the_previous_result_is_used_while_a_lookup_is_slow_or_fails() {
        let names = Names { entries: Mutex::default(), fresh_for: Duration::ZERO };
        assert_eq!(names.find("peer", async |_| Ok(addresses(1))).await.unwrap(), addresses(1));
        let (resolved, look_up) = slow();
        assert_eq!(names.find("peer", look_up).await.unwrap(), addresses(1));
        resolved.send(addresses(2)).unwrap();
        assert_eq!(names.find("peer", unused).await.unwrap(), addresses(2));
        let failed = async |_| Err(io::Error::other("no server answers"));
        // The second call finds that the first lookup has failed.
        for _ in 0..2 {
            assert_eq!(names.find("peer", failed).await.unwrap(), addresses(2));
        }
    }

    #[tokio::test]
    async fn a_name_is_known_after_a_successful_lookup_until_the_cache_overflows() {
        let names = Names { entries: Mutex::default(), fresh_for: Duration::MAX };
        names.find("vanished", async |_| Err(io::Error::other("no such name"))).await.unwrap_err();
        for number in 0..=NAMES_MAX {
            assert_eq!([names.is_known("vanished"), names.is_known("0")], [false, number > 0], "{number}");
            names.find(&number.to_string(), async |_| Ok(addresses(1))).await.unwrap();
        }
        assert_eq!(Vec::from_iter(names.entries.lock().keys().cloned()), [NAMES_MAX.to_string()]);
    }

    #[test]
    fn the_first_lookup_of_a_name_precedes_its_request() {
        crate::testing::alone(async || {
            // The client rejects this scheme before it looks anything up.
            assert!(send(crate::Caller::new().get("ftp://localhost")).await.unwrap_err().is_builder());
            assert!(NAMES.is_known("localhost"));
        });
    }

    #[test]
    fn connections_and_requests_look_up_their_host_through_the_cache() {
        crate::testing::alone(async || {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = format!("localhost:{}", listener.local_addr().unwrap().port());
            tokio::spawn(async move {
                loop {
                    drop(listener.accept().await);
                }
            });
            let was_cached = || NAMES.entries.lock().remove("localhost").is_some();
            let _ = crate::connection::connect(&address).await;
            assert!(was_cached(), "a connection");
            let _ = crate::Caller::new().get(format!("http://{address}")).send().await;
            assert!(was_cached(), "a request");
        });
    }
}
