//! A fake catalog and three fake order replicas with real listeners. Tests can read and change their state.

mod catalog;
pub(crate) mod filling;
mod process;
mod reads;
mod replica;
mod world;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    extract::{Request, State},
    http::{HeaderMap, StatusCode, Uri},
    response::{IntoResponse, Response},
    routing::get,
};
use bazaar_frontend::{Listeners, Options, run};
use bazaar_protocol::{
    ApiError, CommitStatus, ErrorKind, ReplicaId,
    api::{Data, Health, Role, ServiceAddress, StockList, headers, leases::FrontendStatus, stock_list::StockPageQuery},
    config::ClusterConfig,
    internal::{
        CacheHello, CatalogToFrontend, ClientHello, Fetch, FrontendToCatalog, InvalidatedStocks, Protocol, Reading,
        Serving, StatusReport, Submitted, ToReplica,
    },
    limits::READS_ORDERS_MAX,
    query::{Query, QueryResult},
};
use bazaar_runtime::{
    ApiFailure, HttpLimits, RequestId,
    link::{Hello, LinkSender},
    process::{open_files, start::Replaced},
    security::tls::Identity,
};
use bazaar_shop::{
    Cents, IdempotencyKey, Operation, Order, Outcome, Stock, StockName, Timestamp, Trade,
    basket::Basket,
    codec::Extensible,
    feed::OtherEvent,
    inventory::{AccountPosition, decide},
    order::{Decision, StoredOutcome},
};
use bazaar_test_support::{openapi, wait::WAIT_MAX, wait_until};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::{net::TcpListener, sync::Notify, task::JoinHandle};
use tokio_util::sync::CancellationToken;

pub(crate) use self::process::process;

// Error reasons that several tests expect.
pub(crate) const BAD_NAME: &str = "stock name must be 1 to 64 letters";
pub(crate) const BAD_KEY: &str = "idempotency key must be 1 to 255 printable ASCII characters";
pub(crate) const BAD_QUANTITY: &str = "quantity must be a whole number from 1 to 1000000000";
pub(crate) const NOT_A_NUMBER: &str = "expected a whole number";
pub(crate) const NO_LEADER: &str = "no leader yet";
pub(crate) const NO_PATH: &str = "path not found";
pub(crate) const NO_TOKEN: &str = "missing token";
pub(crate) const UNKNOWN_TOKEN: &str = "the token is invalid or has expired";
pub(crate) const CROSS_SITE: &str = "cross-site Origin header";
pub(crate) const QUEUE_IS_FULL: &str = "too many requests are waiting for the leader";

/// The timestamp of every order.
fn order_time() -> Timestamp {
    Timestamp::from_millis(1_772_357_400_123)
}

/// State of the fakes.
pub(crate) struct World {
    pub(crate) cluster_id: String,
    pub(crate) leader: Option<ReplicaId>,
    /// As in the leader's health.
    pub(crate) is_stalled: bool,
    pub(crate) no_space: bool,
    /// These replicas close their links and refuse new ones.
    pub(crate) hidden: Vec<ReplicaId>,
    /// The replicas to which the frontend has announced its shutdown.
    pub(crate) left_replicas: Vec<ReplicaId>,
    pub(crate) stocks: BTreeMap<StockName, Stock>,
    pub(crate) orders: Vec<Order>,
    /// The events that are not orders.
    other_events: Vec<OtherEvent>,
    holds: Vec<Basket>,
    /// A hold gains a line just before each request for it.
    pub(crate) holds_grow: bool,
    /// The positions of every account, sorted by name.
    pub(crate) positions: Vec<(StockName, AccountPosition)>,
    /// The stocks that the leader remembers as changed, by log index.
    pub(crate) changes: BTreeMap<u64, Stock>,
    /// Whether the leader's order index is usable.
    pub(crate) has_index: bool,
    /// Lets a test change the world between two reads.
    pub(crate) before_read: fn(&mut World, &Query),
    /// The query at this position in `queries` gets a result that cannot be decoded.
    pub(crate) garbled_read: Option<usize>,
    /// The reply to the next call with such queries waits for [`World::send_delayed_reply`].
    pub(crate) delays_reply: Option<fn(&[Query]) -> bool>,
    delayed_reply: Option<Box<dyn FnOnce() + Send>>,
    pub(crate) outcomes: BTreeMap<IdempotencyKey, StoredOutcome>,
    pub(crate) log_index: u64,
    /// As in the leader's health.
    pub(crate) cluster_version: u8,
    /// Lease duration; 0 grants none.
    pub(crate) lease_millis: u64,
    pub(crate) cacheable: bool,
    pub(crate) catalog_is_current: bool,
    /// The catalog's probe succeeds even if the catalog is not current.
    pub(crate) catalog_says_ready: bool,
    /// The number of requests for lists that the catalog received.
    pub(crate) lists: usize,
    /// The headers of the last of those requests.
    pub(crate) list_headers: HeaderMap,
    /// A proxy responds to those requests with its own error page.
    pub(crate) has_broken_proxy: bool,
    /// The catalog's lists and new links name another cluster.
    pub(crate) catalog_is_foreign: bool,
    /// The number of requests for a link that the catalog received while it was foreign.
    pub(crate) foreign_hellos: usize,
    /// What the catalog reports about its links.
    pub(crate) frontends: Vec<FrontendStatus>,
    /// The leader executes this many calls with trades, but responds with an error.
    pub(crate) lost_responses: usize,
    /// The leader closes the link instead of responding to the next call with operations.
    pub(crate) hangs_up: bool,
    /// The leader refuses all operations for lack of disk space.
    pub(crate) is_full: bool,
    /// The leader rejects all calls as `overloaded`, so their requests stay in the frontend's queue.
    pub(crate) is_overloaded: bool,
    /// The keys of the trades in those calls.
    pub(crate) refused_keys: BTreeSet<String>,
    /// The frontend's latest connection and the public address that it advertised.
    pub(crate) link: Option<(LinkSender<CatalogToFrontend>, SocketAddr)>,
    /// The incarnation in the hello of each link to the catalog.
    pub(crate) incarnations: Vec<u64>,
    /// The stocks that the last acknowledgement asked to refill. The fake does not send them.
    pub(crate) ack: Option<Vec<StockName>>,
    /// The catalog keeps its connection, but ignores all messages.
    pub(crate) catalog_is_silent: bool,
    /// The number of lease requests.
    pub(crate) renewals: usize,
    pub(crate) has_left: bool,
    replicas: Vec<ServiceAddress>,
    /// Cancelled to close all links.
    links: CancellationToken,
    /// The number of trades in each call.
    pub(crate) requests: Vec<usize>,
    /// The operations that the leader received.
    pub(crate) operations: Vec<Operation>,
    /// The queries that the leader served.
    pub(crate) queries: Vec<Query>,
    /// The request IDs that the catalog received.
    pub(crate) ids: Vec<String>,
}

pub(crate) struct Shared {
    world: Mutex<World>,
    pub(crate) fetches: AtomicUsize,
    /// If set, the catalog serves lookups only when this is notified.
    pub(crate) gate: Mutex<Option<Arc<Notify>>>,
}

impl Shared {
    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    pub(crate) fn fetches(&self) -> usize {
        self.fetches.load(Ordering::SeqCst)
    }
}

/// A running frontend with its fakes.
pub(crate) struct Bazaar {
    pub(crate) shared: Arc<Shared>,
    pub(crate) public: SocketAddr,
    pub(crate) internal: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) client: reqwest::Client,
    shutdown: CancellationToken,
    frontend: JoinHandle<anyhow::Result<()>>,
    config: Arc<ClusterConfig>,
}

/// With the default timeout, a machine stall would send a lookup to the leader, bypassing the catalog and cache.
pub(crate) fn options() -> Options {
    Options { lookup_patience: 2 * WAIT_MAX, ..Options::default() }
}

/// Starts a frontend with default settings and waits until it is ready.
pub(crate) async fn bazaar() -> Bazaar {
    bazaar_with("").await
}

/// `settings` are lines for the `[frontend]` section.
pub(crate) async fn bazaar_with(settings: &str) -> Bazaar {
    bazaar_of(options(), settings).await
}

/// The cache has a lease, unless it is disabled.
pub(crate) async fn bazaar_of(options: Options, settings: &str) -> Bazaar {
    let bazaar = start_of(options, settings, 60_000).await;
    if !settings.contains("cache_size = 0") {
        bazaar.until("a lease", |world| world.renewals > 0).await;
    }
    bazaar.until_ready().await;
    bazaar
}

/// Starts a frontend without waiting for it.
pub(crate) async fn start(settings: &str, lease_millis: u64) -> Bazaar {
    start_of(options(), settings, lease_millis).await
}

async fn start_of(options: Options, settings: &str, lease_millis: u64) -> Bazaar {
    let (text, shared) = start_fakes(settings, lease_millis).await;
    start_frontend(options, Arc::new(ClusterConfig::parse(&text).unwrap()), shared).await
}

/// Starts the catalog and the replicas, and returns the configuration for a frontend.
async fn start_fakes(settings: &str, lease_millis: u64) -> (String, Arc<Shared>) {
    // Under `cargo test`, all frontends and their clients share one per-process limit, often only 1,024.
    open_files::raise_limit(0).unwrap();
    let world = World {
        cluster_id: "bazaar-1".into(),
        leader: Some(2),
        is_stalled: false,
        no_space: false,
        hidden: Vec::new(),
        left_replicas: Vec::new(),
        stocks: [("GameStart", 1_599, 100), ("BoarCo", 2_375, 50), ("MenhirCo", 4_200, 0)]
            .into_iter()
            .map(|(name, price, quantity)| (StockName::new(name).unwrap(), stock(name, price, quantity)))
            .collect(),
        orders: Vec::new(),
        other_events: Vec::new(),
        holds: Vec::new(),
        holds_grow: false,
        positions: Vec::new(),
        changes: BTreeMap::new(),
        has_index: false,
        before_read: |_, _| {},
        garbled_read: None,
        delays_reply: None,
        delayed_reply: None,
        outcomes: BTreeMap::new(),
        log_index: 5,
        cluster_version: bazaar_shop::version::NEWEST,
        lease_millis,
        cacheable: true,
        catalog_is_current: true,
        catalog_says_ready: false,
        lists: 0,
        list_headers: HeaderMap::new(),
        has_broken_proxy: false,
        catalog_is_foreign: false,
        foreign_hellos: 0,
        frontends: Vec::new(),
        lost_responses: 0,
        hangs_up: false,
        is_full: false,
        is_overloaded: false,
        refused_keys: BTreeSet::new(),
        link: None,
        incarnations: Vec::new(),
        ack: None,
        catalog_is_silent: false,
        renewals: 0,
        has_left: false,
        replicas: Vec::new(),
        links: CancellationToken::new(),
        requests: Vec::new(),
        operations: Vec::new(),
        queries: Vec::new(),
        ids: Vec::new(),
    };
    let shared = Arc::new(Shared { world: Mutex::new(world), fetches: AtomicUsize::new(0), gate: Mutex::new(None) });
    let catalog = serve(catalog::routes(Arc::clone(&shared))).await;
    let mut text = format!("[frontend]\n{settings}\n[catalog]\nservice = \"{catalog}\"\n");
    for id in 1..=3 {
        let service = serve(replica::routes(id, Arc::clone(&shared))).await;
        shared.world().replicas.push(ServiceAddress { id, service: service.to_string() });
        text += &format!("[[replica]]\nid = {id}\nservice = \"{service}\"\n");
        text += "peers = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n";
    }
    (text, shared)
}

async fn start_frontend(options: Options, mut config: Arc<ClusterConfig>, shared: Arc<Shared>) -> Bazaar {
    Arc::make_mut(&mut config).leases.grant_ms_max = u64::MAX;
    let listeners = Listeners { public: bind().await, internal: bind().await, admin: bind().await };
    let address = |listener: &TcpListener| listener.local_addr().unwrap();
    let public = address(&listeners.public);
    let internal = address(&listeners.internal);
    let admin = address(&listeners.admin);
    let shutdown = CancellationToken::new();
    let frontend = tokio::spawn(run(options, listeners, Arc::clone(&config), shutdown.clone()));
    let client = bazaar_runtime::security::tls::http_client().build().unwrap();
    Bazaar { shared, public, internal, admin, client, shutdown, frontend, config }
}

pub(crate) async fn bind() -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    openapi::forget(listener.local_addr().unwrap());
    listener
}

async fn serve(routes: Router) -> SocketAddr {
    let listener = bind().await;
    let address = listener.local_addr().unwrap();
    tokio::spawn(bazaar_runtime::serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
    address
}

fn stock(name: &str, price: u64, quantity: u64) -> Stock {
    Stock {
        name: StockName::new(name).unwrap(),
        price: Cents::new(price).unwrap(),
        on_hand: quantity,
        trade_volume: 0,
        version: 1,
        max_quantity: None,
        is_removed: false,
        is_open: true,
        counted_version: 1,
        held: 0,
        sellers: bazaar_shop::Sellers::Anyone,
        max_per_account: None,
    }
}

/// A complete response.
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: reqwest::header::HeaderMap,
    pub(crate) text: String,
}

impl TestResponse {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }

    /// The error kind.
    pub(crate) fn kind(&self) -> String {
        self.json()["error"]["kind"].as_str().unwrap_or("").to_owned()
    }

    /// Checks that this is an error with this status and kind, whose message contains `reason`. Many errors share a
    /// kind, so only the message shows that the intended check rejected the request.
    #[track_caller]
    pub(crate) fn assert_error(&self, status: u16, kind: &str, reason: &str) {
        let body: Value = serde_json::from_str(&self.text).unwrap_or_default();
        let has_reason = body["error"]["message"].as_str().is_some_and(|message| message.contains(reason));
        assert!(
            self.status == status && body["error"]["kind"] == kind && has_reason,
            "expected {status} {kind} with \"{reason}\", got {} {:.500}",
            self.status,
            self.text
        );
    }

    #[track_caller]
    pub(crate) fn assert_invalid(&self, reason: &str) {
        self.assert_error(400, "invalid_request", reason);
    }
}

pub(crate) async fn send(request: reqwest::RequestBuilder) -> TestResponse {
    let response = tokio::time::timeout(WAIT_MAX, openapi::send(request)).await.expect("a response in time").unwrap();
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    TestResponse { status, headers, text: response.text().await.unwrap() }
}

impl Bazaar {
    pub(crate) async fn get(&self, path: &str) -> TestResponse {
        send(self.client.get(format!("http://{}{path}", self.public))).await
    }

    pub(crate) fn post_to(&self, path: &str) -> reqwest::RequestBuilder {
        self.client.post(format!("http://{}{path}", self.public))
    }

    pub(crate) async fn post(&self, path: &str, body: impl Into<reqwest::Body>) -> TestResponse {
        send(self.post_to(path).header("content-type", "application/json").body(body)).await
    }

    pub(crate) async fn post_keyed(&self, key: &str, body: &'static str) -> TestResponse {
        let request = self.post_to("/orders").header("content-type", "application/json");
        send(request.header("idempotency-key", key).body(body)).await
    }

    /// Posts until the response has this status.
    pub(crate) async fn until_status(&self, path: &str, body: &'static str, status: u16) {
        let wait = async { while self.post(path, body).await.status != status {} };
        tokio::time::timeout(WAIT_MAX, wait)
            .await
            .unwrap_or_else(|_| panic!("no response with status {status} in time"));
    }

    /// Waits for the fakes to reach a given state.
    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&World) -> bool) {
        let poll = || async { holds(&self.shared.world()).then_some(()) };
        wait_until(format!("the fakes have seen {what}"), poll).await.unwrap();
    }

    /// Takes the catalog's lease away, and waits until the frontend has heard of that.
    pub(crate) async fn outdate_catalog(&self) {
        let (renewals, link) = {
            let mut world = self.shared.world();
            world.catalog_is_current = false;
            world.ack = None;
            (world.renewals, world.link.clone().unwrap().0)
        };
        self.until("a lease request", |world| world.renewals > renewals).await;
        // The frontend handles messages in order, so its acknowledgement comes after it has read the response.
        link.send(&CatalogToFrontend::Invalidate(InvalidatedStocks::Named(Vec::new())), None);
        self.until("the acknowledgement", |world| world.ack.is_some()).await;
    }

    /// Removes the leader and waits for the frontend to notice. Until then, a trade could be in flight to the old
    /// leader at its deadline and would get 504 instead of 503.
    pub(crate) async fn lose_leader(&self) {
        self.shared.world().leader = None;
        let is_gone = || async { (self.get("/leader").await.status == 503).then_some(()) };
        wait_until("the frontend has no leader", is_gone).await.unwrap();
    }

    /// Starts a second frontend on the same fakes, with a short trade deadline. Use it only for trades that cannot
    /// succeed, because any trade can miss this deadline on a busy machine.
    pub(crate) async fn impatient_frontend(&self) -> Self {
        let mut config = ClusterConfig::clone(&self.config);
        config.frontend.trade_deadline_ms = 300;
        let bazaar = start_frontend(options(), Arc::new(config), Arc::clone(&self.shared)).await;
        bazaar.until_ready().await;
        bazaar
    }

    pub(crate) async fn until_ready(&self) {
        let wait = async { while self.get("/readyz?trading=true").await.status != 200 {} };
        tokio::time::timeout(WAIT_MAX, wait).await.expect("the frontend is not ready in time");
    }

    /// Simulates a restore from a backup with the first `orders` orders. The frontend exits and is restarted.
    pub(crate) async fn restore(self, orders: usize) -> Self {
        self.shared.world().restore(orders);
        self.restart().await
    }

    /// Waits for the frontend to detect a restore, then starts a new one.
    pub(crate) async fn restart(self) -> Self {
        let ended = tokio::time::timeout(WAIT_MAX, self.frontend).await.expect("the frontend does not end").unwrap();
        assert!(ended.unwrap_err().is::<Replaced>());
        let bazaar = start_frontend(options(), self.config, self.shared).await;
        bazaar.until_ready().await;
        bazaar
    }

    pub(crate) async fn stop(self) -> Arc<Shared> {
        // The frontend would wait a second for this client's idle connections.
        drop(self.client);
        self.shutdown.cancel();
        tokio::time::timeout(WAIT_MAX, self.frontend).await.expect("the frontend does not stop").unwrap().unwrap();
        self.shared
    }
}
