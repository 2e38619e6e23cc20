//! Maintains the link to the catalog. It carries the cache's lease, its invalidations and its misses.
//!
//! Only this task adds to the cache, and it handles the catalog's messages in the order in which they were sent. So a
//! slow response can never put an old quantity back after its invalidation (rule R7 in `docs/internals/leases.md`).

use std::{
    collections::{HashMap, VecDeque},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bazaar_protocol::{
    ClusterId, MonotonicTime,
    config::LeaseConfig,
    internal::{
        CacheHello, CatalogToFrontend, FETCHES_MAX, FrontendToCatalog, InvalidatedStocks, Reading, Serving, Wait,
    },
};
use bazaar_runtime::{
    RequestContext, RequestId,
    link::{Dialer, Link, replicas::Replicas},
    telemetry::traces,
    ticks,
};
use bazaar_shop::Stock;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use crate::lookup::{
    Lookups,
    cache::StockResponse,
    catalog_client::{Consistency, QueuedFetch},
};

/// How long a stopping frontend waits for the catalog to confirm that it has left. Without a confirmation, the lease
/// simply expires.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// How many messages with lookups may wait for the catalog's response. Further lookups stay queued, and are combined
/// into the next message.
const FETCH_MESSAGES_MAX: usize = 128;

type CatalogLink = Link<FrontendToCatalog, CatalogToFrontend>;

/// The task that owns the link to the catalog.
pub(crate) struct LinkTask {
    pub(crate) lookups: Arc<Lookups>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) dialer: Dialer,
    pub(crate) queue: mpsc::Receiver<QueuedFetch>,
    /// The address of the public listener.
    pub(crate) public: SocketAddr,
    pub(crate) leases: LeaseConfig,
    /// Called whenever the catalog reports that a stock is changing or has changed.
    pub(crate) on_change: Box<dyn Fn() + Send + Sync>,
}

impl LinkTask {
    /// Keeps a link to the catalog open until `shutdown`, and then releases the lease. Whenever a link closes, the
    /// cache is emptied.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        // This random number lets the catalog distinguish this run of the frontend from an earlier one.
        let incarnation = rand::random();
        loop {
            let cluster = self.replicas.cluster();
            let hello = CacheHello { incarnation, public: self.replicas.public().unwrap_or(self.public) };
            let dialing = self.dialer.dial(hello, cluster.as_ref());
            let Some(dialed) = shutdown.run_until_cancelled(dialing).await else { return };
            if let Ok(mut link) = dialed {
                // `has_closed` is true if `serve` has returned, and false if the shutdown has interrupted it.
                let has_closed = shutdown.run_until_cancelled(self.serve(&mut link, cluster.is_some())).await.is_some();
                self.lookups.change(|cache, _| cache.disconnect());
                if !has_closed {
                    return self.leave(link).await;
                }
                // The link has ended only because the cluster has become known. Reconnect without marking the catalog
                // as down.
                if cluster.is_none() && self.replicas.cluster().is_some() {
                    continue;
                }
            }
            self.lookups.catalog.routing().disconnected();
            self.lookups.is_refused.store(true, Ordering::Relaxed);
            // Drop the queued lookups. Each one then fails at the catalog, and its caller asks the leader instead.
            while self.queue.try_recv().is_ok() {}
        }
    }

    /// Renews the lease, sends the queued lookups, and handles the catalog's messages, until the link closes.
    ///
    /// A frontend that has not found a leader yet cannot tell whether the catalog belongs to its cluster. It then uses
    /// the link without a cache, so that clients can at least get stale values. As soon as the cluster is known, this
    /// function returns, and the caller opens a new link.
    async fn serve(&mut self, link: &mut CatalogLink, knows_cluster: bool) {
        let lookups = &self.lookups;
        let wants_lease = knows_cluster && lookups.is_on();
        let mut renewals = ticks(self.leases.renew_every());
        let mut in_flight = VecDeque::new();
        // The lookups that wait for an announced entry. The catalog ends each wait within about one lease.
        let mut waiting: HashMap<Wait, Vec<QueuedFetch>> = HashMap::new();
        let mut queued = Vec::new();
        let mut was_leased = false;
        loop {
            tokio::select! {
                _ = self.replicas.joined(), if !knows_cluster => return,
                _ = renewals.tick() => {
                    if lookups.leased_until().is_some() != was_leased {
                        was_leased = !was_leased;
                        tracing::info!("the cache's lease {}", if was_leased { "started" } else { "ended" });
                    }
                    // The lease counts from before the request is sent, so it ends here before it ends for the catalog.
                    let now = lookups.clock.now();
                    lookups.catalog.routing().asked(now);
                    link.offer(&FrontendToCatalog::Renew { asked_at: now.since_origin(), wants_lease });
                }
                // Send the queued lookups in a new message. A lookup never shares the reply to an earlier message,
                // because the catalog may have read that value before the lookup began.
                1.. = self.queue.recv_many(&mut queued, FETCHES_MAX), if in_flight.len() < FETCH_MESSAGES_MAX => {
                    let span = send_fetches(link, &queued);
                    in_flight.push_back((std::mem::take(&mut queued), span));
                }
                received = link.receive() => match received {
                    None => return,
                    Some((CatalogToFrontend::Renewed { asked_at, lease, serving }, _)) => {
                        let asked_at = MonotonicTime::from_origin(asked_at);
                        lookups.catalog.routing().responded(asked_at, serving, lookups.clock.now());
                        if let Some(duration) = lease {
                            lookups.change(|cache, now| cache.renewed(asked_at, self.leases.accepted(duration), now));
                        }
                        lookups.is_refused.store(wants_lease && lease.is_none(), Ordering::Relaxed);
                    }
                    Some((CatalogToFrontend::Invalidate(stocks), cause)) => {
                        let acknowledgement = cause.scope("invalidate", async { invalidate(lookups, &stocks) }).await;
                        link.send(&acknowledgement, None);
                        (self.on_change)();
                    }
                    Some((CatalogToFrontend::Fetched(readings), _)) => {
                        // The catalog responds in order, so this reply belongs to the oldest one in flight.
                        let Some((fetches, _span)) = in_flight.pop_front() else { return };
                        for (lookup, reading) in fetches.into_iter().zip(readings) {
                            match reading.serving {
                                Serving::Awaits(entry) if lookup.consistency == Consistency::Current => {
                                    waiting.entry(Wait { entry, name: lookup.fetch.name }).or_default().push(lookup);
                                }
                                _ => complete(lookups, lookup, &reading, link.cluster()),
                            }
                        }
                    }
                    Some((CatalogToFrontend::Awaited(readings), _)) => {
                        for (wait, reading) in readings {
                            for lookup in waiting.remove(&wait).unwrap_or_default() {
                                complete(lookups, lookup, &reading, link.cluster());
                            }
                        }
                    }
                    Some((CatalogToFrontend::Refill(stocks), _)) => {
                        for stock in &stocks {
                            lookups.change(|cache, _| cache.refill(stock, Some(link.cluster().clone())));
                        }
                        // If the change was announced, its invalidation came before the leader had applied it.
                        (self.on_change)();
                    }
                },
            }
        }
    }

    /// Notifies the catalog that this frontend is shutting down. The cache must already be empty, because after this
    /// message the catalog no longer waits for it to drop a stock.
    async fn leave(self, link: CatalogLink) {
        drop(self.queue);
        link.send(&FrontendToCatalog::Leave, None);
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, link.closed()).await;
    }
}

/// Drops the stocks that the catalog is about to change, and returns the acknowledgement.
fn invalidate(lookups: &Lookups, stocks: &InvalidatedStocks) -> FrontendToCatalog {
    lookups.counters.invalidations.increment(1);
    let request = RequestId::current();
    tracing::debug!(request = request.as_ref().map(RequestId::as_str), ?stocks, "invalidating stocks");
    FrontendToCatalog::Acknowledge { refill: lookups.change(|cache, _| cache.invalidate(stocks)) }
}

/// Stores the catalog's response in the cache, and passes it to the waiting lookup.
fn complete(lookups: &Lookups, queued: QueuedFetch, reading: &Reading<Option<Stock>>, cluster: &ClusterId) {
    let response = reading.value.map(|stock| Arc::new(StockResponse::new(&stock, Some(cluster.clone()))));
    match &response {
        Some(response) if reading.cacheable => lookups.change(|cache, _| cache.fill(Arc::clone(response))),
        // We wanted to cache the stock, but the catalog has not allowed it, for example because the stock is changing.
        Some(_) if queued.fetch.for_cache => lookups.counters.refused_fills.increment(1),
        _ => {}
    }
    let Reading { index, cacheable, serving, .. } = *reading;
    // Sending fails if the client has disconnected or the leader responded first. Both are harmless.
    let _ = queued.reply.send(Reading { value: response, index, cacheable, serving });
}

/// Sends lookups in one message, and returns the span that their traces share.
fn send_fetches(link: &CatalogLink, queued: &[QueuedFetch]) -> Span {
    let mut contexts = queued.iter().filter_map(|queued| queued.context.as_ref());
    let parents = contexts.clone().filter_map(|context| context.trace.as_ref());
    let span = traces::continued(parents, || tracing::debug_span!("call the catalog", otel.kind = "client"));
    let shared = contexts.next().map(|first| RequestContext::shared(first, queued.len() - 1, &span));
    link.send(&FrontendToCatalog::Fetch(queued.iter().map(|queued| queued.fetch).collect()), shared.as_ref());
    span
}

#[cfg(test)]
mod tests {
    use axum::{Router, extract::Request, routing::get};
    use bazaar_protocol::{
        LogPosition,
        config::{ClusterConfig, ReadConsistency},
        internal::{Fetch, Protocol, REFILLS_MAX},
    };
    use bazaar_runtime::{
        Caller, Clock, HttpLimits,
        link::Hello,
        security::tls::{Connector, Identity},
    };
    use bazaar_shop::{Cents, StockName};
    use bazaar_test_support::wait::WAIT_MAX;
    use tokio::{net::TcpListener, sync::oneshot, time::timeout};

    use super::*;
    use crate::lookup::catalog_client::CatalogClient;

    /// The longest lease that the frontend accepts.
    const GRANT_MAX: Duration = Duration::from_hours(2);

    /// The catalog's end of the link, one message for each time that the frontend has woken its streams, and the token
    /// that stops the frontend.
    struct FakeCatalog(Link<CatalogToFrontend, FrontendToCatalog>, mpsc::UnboundedReceiver<()>, CancellationToken);

    impl FakeCatalog {
        /// Starts a link task that sends the lookups in `queue`, and has a cache for `cache_size` stocks.
        async fn start(queue: mpsc::Receiver<QueuedFetch>, cache_size: usize) -> (Self, Arc<Lookups>) {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let (accepted, mut links) = mpsc::unbounded_channel();
            let accept = move |request: Request| {
                let (response, link) = Hello::<CacheHello>::of(&request, Identity::Catalog, &"c1".parse().unwrap())
                    .unwrap()
                    .accept(&"c1".parse().unwrap());
                // Only the first link stays open.
                let _ = accepted.send(link);
                std::future::ready(response)
            };
            let routes = Router::new().route(CacheHello::PATH, get(accept));
            tokio::spawn(bazaar_runtime::serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
            let text =
                "[[replica]]\nid = 1\nservice = \"127.0.0.1:9\"\npeers = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"";
            let config = ClusterConfig::parse(text).unwrap();
            let (client, _) =
                CatalogClient::new(Caller::new(), config.catalog.service.clone(), ReadConsistency::Strong, WAIT_MAX);
            let lookups = Arc::new(Lookups::new(cache_size, Clock::start(), client, None));
            let (wake, wakeups) = mpsc::unbounded_channel();
            let task = LinkTask {
                lookups: Arc::clone(&lookups),
                replicas: Replicas::new(&config, Connector::default(), Some("c1".parse().unwrap()), None),
                dialer: Dialer::new(Connector::default(), Identity::Frontend, Identity::Catalog, address.to_string()),
                queue,
                public: address,
                leases: LeaseConfig {
                    renew_ms: WAIT_MAX.as_millis() as u64,
                    grant_ms_max: GRANT_MAX.as_millis() as u64,
                    ..LeaseConfig::default()
                },
                on_change: Box::new(move || _ = wake.send(())),
            };
            let shutdown = CancellationToken::new();
            tokio::spawn(task.run(shutdown.clone()));
            (Self(timeout(WAIT_MAX, links.recv()).await.unwrap().unwrap(), wakeups, shutdown), lookups)
        }

        /// The next message that is not a renewal.
        async fn receive(&mut self) -> FrontendToCatalog {
            loop {
                match timeout(WAIT_MAX, self.0.receive()).await.expect("a message in time").expect("an open link").0 {
                    FrontendToCatalog::Renew { .. } => {}
                    message => return message,
                }
            }
        }

        /// Checks that the next message asks for exactly these stocks.
        async fn expect_fetch(&mut self, names: &[StockName]) {
            let fetches = names.iter().map(|&name| Fetch { name, for_cache: true });
            assert_eq!(self.receive().await, FrontendToCatalog::Fetch(fetches.collect()));
        }

        fn respond(&self, names: &[StockName]) {
            let reading =
                |&name| Reading { value: Some(stock(name)), index: 1, cacheable: true, serving: Serving::Yes };
            self.0.send(&CatalogToFrontend::Fetched(names.iter().map(reading).collect()), None);
        }

        /// Invalidates `names` and checks that the next message acknowledges it and requests `refill`.
        async fn invalidate(&mut self, names: &[StockName], refill: &[StockName]) {
            self.0.send(&CatalogToFrontend::Invalidate(InvalidatedStocks::Named(names.to_vec())), None);
            assert_eq!(self.receive().await, FrontendToCatalog::Acknowledge { refill: refill.to_vec() });
        }

        /// Grants or refuses a lease, and waits until the frontend has handled that.
        async fn renew(&mut self, asked_at: MonotonicTime, lease: Option<Duration>) {
            let asked_at = asked_at.since_origin();
            self.0.send(&CatalogToFrontend::Renewed { asked_at, lease, serving: Serving::Yes }, None);
            self.invalidate(&[], &[]).await;
        }
    }

    fn stock(name: StockName) -> Stock {
        Stock::new(name, Cents::new(100).unwrap(), 5)
    }

    type Response = oneshot::Receiver<Reading<Option<Arc<StockResponse>>>>;

    /// Queues lookups for `count` distinct stocks.
    fn queue_lookups(count: usize) -> (Vec<StockName>, mpsc::Receiver<QueuedFetch>, Vec<Response>) {
        let names: Vec<StockName> = (0..count).map(|number| format!("S{number}").parse().unwrap()).collect();
        let (sender, queue) = mpsc::channel(count);
        let look_up = |&name| {
            let (reply, response) = oneshot::channel();
            sender
                .try_send(QueuedFetch {
                    fetch: Fetch { name, for_cache: true },
                    consistency: Consistency::Current,
                    context: None,
                    reply,
                })
                .unwrap();
            response
        };
        let responses = names.iter().map(look_up).collect();
        (names, queue, responses)
    }

    #[tokio::test]
    async fn lookups_beyond_the_messages_in_flight_wait_and_each_gets_its_own_stock() {
        let (names, queue, responses) = queue_lookups((FETCH_MESSAGES_MAX + 1) * FETCHES_MAX + 1);
        let (mut catalog, _lookups) = FakeCatalog::start(queue, 0).await;
        let messages: Vec<&[StockName]> = names.chunks(FETCHES_MAX).collect();
        for message in &messages[..FETCH_MESSAGES_MAX] {
            catalog.expect_fetch(message).await;
        }
        // No more lookups precede this acknowledgement, and the queued ones do not delay it.
        catalog.invalidate(&[], &[]).await;
        for (position, message) in messages.iter().enumerate() {
            catalog.respond(message);
            if let Some(next) = messages.get(position + FETCH_MESSAGES_MAX) {
                catalog.expect_fetch(next).await;
            }
        }
        for (name, response) in names.iter().zip(responses) {
            let reading = timeout(WAIT_MAX, response).await.expect("a response in time").expect("a response");
            assert_eq!(reading.value.unwrap().stock.name, *name);
        }
    }

    #[tokio::test]
    async fn each_waiting_lookup_gets_the_value_after_its_own_entry_and_holds_up_no_other() {
        let name = "A".parse().unwrap();
        let entry = |index| LogPosition { term: 1, index };
        let reading = |index, serving| Reading { value: Some(stock(name)), index, cacheable: false, serving };
        // For each lookup: its consistency, the first reading, and the log index of the expected reading.
        let cases = [
            (Consistency::Current, Serving::Awaits(entry(2)), 2),
            (Consistency::Current, Serving::Awaits(entry(2)), 2),
            (Consistency::Current, Serving::Awaits(entry(3)), 3),
            (Consistency::Stale, Serving::Awaits(entry(3)), 1),
            (Consistency::Current, Serving::Yes, 1),
        ];
        let (sender, queue) = mpsc::channel(cases.len());
        let mut responses = cases.map(|(consistency, _, expected)| {
            let (reply, response) = oneshot::channel();
            let fetch = Fetch { name, for_cache: true };
            sender.try_send(QueuedFetch { fetch, consistency, context: None, reply }).unwrap();
            (response, expected)
        });
        let (mut catalog, lookups) = FakeCatalog::start(queue, 1).await;
        catalog.expect_fetch(&cases.map(|_| name)).await;
        let first = CatalogToFrontend::Fetched(cases.map(|(_, serving, _)| reading(1, serving)).into());
        let later = |index, serving| {
            CatalogToFrontend::Awaited(vec![(Wait { entry: entry(index), name }, reading(index, serving))])
        };
        // The last wait ends in a rejection, whose value must not be treated as current.
        for (index, message) in (1..).zip([first, later(2, Serving::Yes), later(3, Serving::Behind)]) {
            catalog.0.send(&message, None);
            for (response, _) in responses.iter_mut().filter(|(_, expected)| *expected == index) {
                let found = timeout(WAIT_MAX, response).await.unwrap().unwrap();
                assert_eq!((found.index, found.serving == Serving::Behind), (index, index == 3));
            }
            assert_eq!(lookups.cache.lock().len(), 0, "the catalog would not invalidate a value that is not cacheable");
        }
    }

    #[tokio::test]
    async fn a_long_invalidation_is_acknowledged_once_and_every_refilled_stock_returns_to_the_cache() {
        let (names, queue, _responses) = queue_lookups(2 * REFILLS_MAX + 1);
        let (mut catalog, lookups) = FakeCatalog::start(queue, names.len()).await;
        let cached = || Vec::from_iter(lookups.cache.lock().names()).into_iter().rev().collect::<Vec<_>>();
        for message in names.chunks(FETCHES_MAX) {
            catalog.expect_fetch(message).await;
            catalog.respond(message);
        }
        // The task handles messages in order, so an empty invalidation waits for the earlier ones.
        catalog.invalidate(&[], &[]).await;
        assert_eq!(cached(), names);
        let refill = &names[..REFILLS_MAX];
        catalog.invalidate(&names, refill).await;
        assert_eq!(cached(), []);
        catalog.0.send(&CatalogToFrontend::Refill(refill.iter().copied().map(stock).collect()), None);
        catalog.invalidate(&[], &[]).await;
        assert_eq!(cached(), refill);
    }

    #[tokio::test]
    async fn an_invalidation_and_a_refill_each_wake_the_streams() {
        let (_sender, queue) = mpsc::channel(1);
        let (mut catalog, _lookups) = FakeCatalog::start(queue, 1).await;
        let name = "A".parse().unwrap();
        catalog.invalidate(&[name], &[]).await;
        assert_eq!(catalog.1.len(), 1);
        catalog.0.send(&CatalogToFrontend::Refill(vec![stock(name)]), None);
        catalog.invalidate(&[], &[]).await;
        assert_eq!(catalog.1.len(), 3);
    }

    #[tokio::test]
    async fn a_lease_counts_from_its_request_up_to_the_limit_and_is_not_awaited_after_a_refusal() {
        let (_sender, queue) = mpsc::channel(1);
        let (mut catalog, lookups) = FakeCatalog::start(queue, 1).await;
        let asked_at = lookups.clock.now();
        let short = Some(GRANT_MAX / 2);
        for (granted, accepted) in [(None, None), (short, short), (Some(GRANT_MAX * 2), Some(GRANT_MAX))] {
            catalog.renew(asked_at, granted).await;
            assert_eq!(lookups.leased_until(), accepted.map(|lease| asked_at.plus(lease)), "{granted:?}");
            assert_eq!(lookups.waits_for_lease(), granted.is_some());
        }
    }

    #[tokio::test]
    async fn a_refilled_stock_names_its_cluster_and_is_gone_before_the_frontend_leaves() {
        let (names, queue, _responses) = queue_lookups(1);
        let (mut catalog, lookups) = FakeCatalog::start(queue, 1).await;
        catalog.expect_fetch(&names).await;
        catalog.respond(&names);
        catalog.invalidate(&names, &names).await;
        catalog.0.send(&CatalogToFrontend::Refill(vec![stock(names[0])]), None);
        catalog.renew(lookups.clock.now(), Some(GRANT_MAX)).await;
        let expected = StockResponse::new(&stock(names[0]), "c1".parse().ok());
        assert_eq!(*lookups.cached(&names[0]).unwrap().response, expected);

        catalog.2.cancel();
        assert_eq!(catalog.receive().await, FrontendToCatalog::Leave);
        assert_eq!(lookups.leased_until(), None);
        assert_eq!(lookups.cache.lock().len(), 0);
    }

    #[tokio::test]
    async fn once_the_link_has_closed_nobody_waits_for_the_catalog_or_for_a_lease() {
        let (names, queue, responses) = queue_lookups((FETCH_MESSAGES_MAX + 1) * FETCHES_MAX);
        let (mut catalog, lookups) = FakeCatalog::start(queue, 1).await;
        for message in names.chunks(FETCHES_MAX).take(FETCH_MESSAGES_MAX) {
            catalog.expect_fetch(message).await;
        }
        catalog.0.close();
        let mut responses = responses.into_iter();
        assert!(timeout(WAIT_MAX, responses.next().unwrap()).await.unwrap().is_err());
        // The task fails the lookups that it has not sent yet in the same step.
        assert!(responses.all(|mut response| matches!(response.try_recv(), Err(oneshot::error::TryRecvError::Closed))));
        assert!(lookups.catalog.routing().is_disconnected() && !lookups.waits_for_lease());
    }
}
