//! Starts an in-process catalog with a fake leader and fake frontends.

use std::{
    collections::{HashMap, VecDeque},
    future::Future,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::{Request, State},
    response::Response,
    routing::get,
};
use bazaar_catalog::{Options, run};
use bazaar_protocol::{
    ApiError, ClusterId, LogPosition,
    api::{Role, ServiceAddress},
    config::{ClusterConfig, stocks_file::parse_stocks},
    internal::{
        Announcement, CacheHello, CatalogHello, CatalogToFrontend, CatalogToReplica, ClientHello, FrontendToCatalog,
        LeaseGrant, Protocol, PublishBatch, PublishReply, ReplicaToCatalog, StatusReport, Submitted, ToReplica,
    },
};
use bazaar_runtime::{
    ApiFailure, Caller, HttpLimits,
    link::{Dialer, Hello, Link, LinkSender},
    security::tls::{Connector, Identity},
};
use bazaar_shop::{
    Operation, Outcome, Rejection, Stock, StockChange, StockName, codec::Extensible, inventory::decide_listing,
    order::Decision,
};
use bazaar_test_support::{openapi, wait::WAIT_MAX};
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle};
use tokio_util::sync::CancellationToken;

/// A catalog is silent for one TTL after startup, so most tests use a short TTL.
pub(crate) const TTL_MS: u64 = 150;
/// A lease long enough to outlast any machine stall.
pub(crate) const LONG_LEASE_MS: u64 = 3_600_000;

const STOCKS: &str = r#"
[[stock]]
name = "GameStart"
price = 15.99
sellers = "anyone"
quantity = 100
[[stock]]
name = "BoarCo"
price = 8.5
quantity = 10
"#;

/// Waits until `probe` returns a value.
pub(crate) async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut probe: impl FnMut() -> F) -> T {
    let end = Instant::now() + WAIT_MAX;
    while Instant::now() < end {
        if let Some(value) = probe().await {
            return value;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("timed out after {WAIT_MAX:?} waiting until {what}");
}

type Accepted<P> = Link<<P as Protocol>::Down, <P as Protocol>::Up>;

pub(crate) struct FakeLeader {
    address: String,
    cluster_id: Mutex<String>,
    /// The cluster that the latest request for the catalog's link has named.
    pub(crate) expected_cluster: Mutex<Option<ClusterId>>,
    /// Cancelled to close all links.
    links: Mutex<CancellationToken>,
    pub(crate) grants: AtomicBool,
    lease: Duration,
    stocks: Mutex<HashMap<StockName, Stock>>,
    pub(crate) committed: AtomicU64,
    /// The last entry whose announcement the catalog has confirmed.
    pub(crate) confirmed: Mutex<Option<LogPosition>>,
    /// The names in each request with listing changes.
    pub(crate) listed: Mutex<Vec<Vec<StockName>>>,
    /// Canned responses for the next requests with listing changes. Those requests are not executed.
    pub(crate) responses: Mutex<VecDeque<Result<Submitted, ApiError>>>,
    /// Closes the link instead of responding to the next request with listing changes.
    pub(crate) hangs_up: AtomicBool,
    pub(crate) cluster_version: Mutex<u8>,
    /// The catalog's latest connection and the replies that arrive on it.
    catalog: tokio::sync::Mutex<Option<(LinkSender<ReplicaToCatalog>, mpsc::Receiver<PublishReply>)>>,
}

impl FakeLeader {
    /// Changes a stock on the leader, unless `rule` rejects the change.
    fn change(
        &self,
        name: StockName,
        rule: impl FnOnce(Option<&Stock>) -> Result<Stock, Rejection>,
    ) -> Result<StockChange, Rejection> {
        let mut stocks = self.stocks.lock();
        let stock = rule(stocks.get(&name))?;
        Ok(StockChange { previous_version: stocks.insert(name, stock).map(|before| before.version), stock })
    }

    /// Announces that the next entry will change these stocks, and returns that entry. The names must be sorted.
    pub(crate) async fn announce(&self, names: &[StockName]) -> LogPosition {
        let entry = LogPosition { term: 1, index: self.committed.load(Ordering::SeqCst) + 1 };
        let catalog = self.catalog.lock().await;
        let (link, _) = catalog.as_ref().unwrap();
        link.send(&ReplicaToCatalog::Announce(Announcement { entry, stocks: names.to_vec() }), None);
        entry
    }

    /// Grants a lease as if the catalog had requested it at `asked_at` on its own clock.
    pub(crate) async fn grant_at(&self, asked_at: Duration, duration: Duration) {
        let catalog = self.catalog.lock().await;
        let (link, _) = catalog.as_ref().unwrap();
        link.send(&ReplicaToCatalog::Granted { asked_at, grant: LeaseGrant { duration, ..self.grant() } }, None);
    }

    /// Commits and publishes a purchase.
    pub(crate) async fn buy(&self, name: &str, quantity: u64) -> PublishReply {
        self.buy_each(&[name.parse().unwrap()], quantity).await
    }

    /// Commits and publishes a purchase of each stock, as one entry. The names must be sorted.
    pub(crate) async fn buy_each(&self, names: &[StockName], quantity: u64) -> PublishReply {
        let buy = |stock: Option<&Stock>| {
            let mut stock = *stock.unwrap();
            stock.on_hand -= quantity;
            stock.trade_volume += quantity;
            stock.version += 1;
            Ok(stock)
        };
        self.publish(names.iter().map(|name| self.change(*name, buy).unwrap()).collect()).await
    }

    /// Commits changes as one entry and publishes it.
    async fn publish(&self, changes: Vec<StockChange>) -> PublishReply {
        let index = self.committed.fetch_add(1, Ordering::SeqCst) + 1;
        self.send(&PublishBatch { previous: index - 1, through: index, changes }).await.unwrap()
    }

    /// From now on, acts as the leader of another cluster with an empty log.
    pub(crate) fn switch_cluster(&self, cluster_id: &str) {
        cluster_id.clone_into(&mut self.cluster_id.lock());
        self.stocks.lock().clear();
        self.committed.store(0, Ordering::SeqCst);
        std::mem::take(&mut *self.links.lock()).cancel();
    }

    /// Returns `None` if the catalog closes the connection instead of replying.
    pub(crate) async fn send(&self, batch: &PublishBatch) -> Option<PublishReply> {
        let connected = || async { Some(self.catalog.lock().await).filter(|catalog| catalog.is_some()) };
        let mut catalog = eventually("the catalog is connected", connected).await;
        let (link, replies) = catalog.as_mut().unwrap();
        link.send(&ReplicaToCatalog::Batch { batch: batch.clone(), commit_time: Duration::ZERO }, None);
        replies.recv().await
    }

    fn grant(&self) -> LeaseGrant {
        LeaseGrant { duration: self.lease, floor: self.committed.load(Ordering::SeqCst) }
    }

    fn accept<P: Protocol>(&self, request: Request) -> Result<(Response, Accepted<P>), ApiFailure> {
        let cluster = self.cluster_id.lock().parse().unwrap();
        let hello = Hello::<P>::of(&request, Identity::Replica(3), &cluster)?;
        if P::PATH == CatalogHello::PATH {
            self.expected_cluster.lock().clone_from(&hello.cluster);
        }
        Ok(hello.accept(&cluster))
    }

    fn spawn(&self, serving: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.links.lock().clone().run_until_cancelled_owned(serving));
    }

    fn report(&self) -> StatusReport {
        StatusReport {
            role: Role::Leader,
            leader: Some(3),
            term: 1,
            ready: true,
            is_stalled: false,
            no_space: false,
            quorum_ack_age_ms: Some(0),
            cluster_version: *self.cluster_version.lock(),
            voters: vec![ServiceAddress { id: 3, service: self.address.clone() }],
        }
    }
}

async fn connect(State(leader): State<Arc<FakeLeader>>, request: Request) -> Result<Response, ApiFailure> {
    let (response, mut link) = leader.accept::<CatalogHello>(request)?;
    let (replied, replies) = mpsc::channel(1);
    *leader.catalog.lock().await = Some((link.sender(), replies));
    Arc::clone(&leader).spawn(async move {
        while let Some((message, _)) = link.receive().await {
            match message {
                CatalogToReplica::Published { reply, .. } => replied.send(reply).await.unwrap(),
                CatalogToReplica::Renew { asked_at } if leader.grants.load(Ordering::SeqCst) => {
                    link.offer(&ReplicaToCatalog::Granted { asked_at, grant: leader.grant() });
                }
                CatalogToReplica::Renew { .. } => {}
                CatalogToReplica::Confirmed(announcement) => *leader.confirmed.lock() = Some(announcement.entry),
            }
        }
    });
    Ok(response)
}

async fn connect_client(State(leader): State<Arc<FakeLeader>>, request: Request) -> Result<Response, ApiFailure> {
    let (response, mut link) = leader.accept::<ClientHello>(request)?;
    Arc::clone(&leader).spawn(async move {
        while let Some((message, _)) = link.receive().await {
            match message {
                ToReplica::Submit(..) if leader.hangs_up.swap(false, Ordering::SeqCst) => return,
                ToReplica::Submit(operations, caller) => {
                    let prepared = leader.responses.lock().pop_front();
                    let outcome = match prepared {
                        Some(outcome) => outcome.map_err(Into::into),
                        None => Ok(take_listings(&leader, operations).await),
                    };
                    link.reply(caller, &outcome);
                }
                _ => link.send(&Extensible(leader.report()), None),
            }
        }
    });
    Ok(response)
}

async fn take_listings(leader: &FakeLeader, operations: Vec<Operation>) -> Submitted {
    let mut names = Vec::new();
    let decide = |operation: &Operation| {
        let Operation::Listing(listing) = operation else { panic!("not a listing change: {operation:?}") };
        names.push(listing.name);
        leader.change(listing.name, |stock| decide_listing(stock, 0, listing))
    };
    let results: Vec<_> = operations.iter().map(decide).collect();
    leader.listed.lock().push(names);
    let reply = leader.publish(StockChange::merge(results.iter().flatten().copied())).await;
    let decisions = results.into_iter().map(|result| match result {
        Ok(change) => Decision::Fresh(Outcome::Listed {
            stock_version: change.stock.version,
            shortfall: change.stock.shortfall(),
        }),
        Err(rejection) => Decision::Fresh(Outcome::Rejected(rejection)),
    });
    Submitted { log_index: reply.applied, decisions: decisions.collect() }
}

pub(crate) struct RunningCatalog {
    pub(crate) url: String,
    shutdown: CancellationToken,
    task: JoinHandle<anyhow::Result<()>>,
}

impl RunningCatalog {
    pub(crate) async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.unwrap().unwrap();
    }

    pub(crate) async fn get(&self, path: &str) -> reqwest::Response {
        openapi::send(Caller::new().http().get(format!("{}{path}", self.url))).await.unwrap()
    }

    /// The value of a metric without labels. All catalogs of this process share it, so check only that it grows.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let response = Caller::new().http().get(format!("{}/metrics", self.url)).send().await.unwrap();
        let text = response.text().await.unwrap();
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap_or_default()
    }

    pub(crate) async fn post_json(&self, path: &str, body: &str) -> reqwest::Response {
        let request = Caller::new().http().post(format!("{}{path}", self.url));
        openapi::send(request.header("content-type", "application/json").body(body.to_owned())).await.unwrap()
    }

    pub(crate) async fn connect(&self) -> Link<FrontendToCatalog, CatalogToFrontend> {
        self.connect_as(9, "127.0.0.1:8080").await
    }

    pub(crate) async fn connect_as(
        &self,
        incarnation: u64,
        public: &str,
    ) -> Link<FrontendToCatalog, CatalogToFrontend> {
        self.dial(incarnation, public).await.unwrap()
    }

    /// Opens a frontend's link, or returns why the catalog refuses it.
    pub(crate) async fn dial(
        &self,
        incarnation: u64,
        public: &str,
    ) -> Result<Link<FrontendToCatalog, CatalogToFrontend>, String> {
        let address = self.url.replace("http://", "");
        let mut dialer = Dialer::new(Connector::default(), Identity::Frontend, Identity::Catalog, address);
        let hello = CacheHello { incarnation, public: public.parse().unwrap() };
        dialer.dial(hello, None).await.map_err(|error| error.to_string())
    }

    /// Waits for the catalog to exit and returns the reason.
    pub(crate) async fn failure(self) -> anyhow::Error {
        tokio::time::timeout(WAIT_MAX, self.task).await.unwrap().unwrap().unwrap_err()
    }

    pub(crate) async fn until_ready(&self) {
        eventually("lookups are served", || async { (self.get("/readyz").await.status() == 200).then_some(()) }).await;
    }

    pub(crate) async fn until_listed(&self) {
        self.until_ready().await;
        let listed = || async { (self.get("/stocks/BoarCo").await.status() == 200).then_some(()) };
        eventually("the initial stocks are listed", listed).await;
    }
}

/// A fake leader, the only voter, and its configuration.
pub(crate) struct Cluster {
    pub leader: Arc<FakeLeader>,
    pub config: ClusterConfig,
    /// The contents of the stocks file.
    pub stocks: String,
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        Self::with_leases(TTL_MS, LONG_LEASE_MS).await
    }

    /// `ttl_ms` is the catalog's silence and the longest lease that it grants. It shortens its own to `lease_ms`.
    pub(crate) async fn with_leases(ttl_ms: u64, lease_ms: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let leader = Arc::new(FakeLeader {
            address: listener.local_addr().unwrap().to_string(),
            links: Mutex::default(),
            cluster_id: Mutex::new("c1".into()),
            expected_cluster: Mutex::default(),
            grants: AtomicBool::new(true),
            lease: Duration::from_millis(LONG_LEASE_MS),
            stocks: Mutex::default(),
            committed: AtomicU64::new(0),
            confirmed: Mutex::default(),
            listed: Mutex::default(),
            responses: Mutex::default(),
            hangs_up: AtomicBool::new(false),
            cluster_version: Mutex::new(bazaar_shop::version::NEWEST),
            catalog: tokio::sync::Mutex::default(),
        });
        let routes =
            Router::new().route(CatalogHello::PATH, get(connect)).route(ClientHello::PATH, get(connect_client));
        let routes = routes.with_state(Arc::clone(&leader));
        tokio::spawn(bazaar_runtime::serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
        let replica = |id, service| {
            format!(
                "[[replica]]\nid = {id}\nservice = \"{service}\"\npeers = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n"
            )
        };
        let mut config = ClusterConfig::parse(&replica(3, &*leader.address)).unwrap();
        config.leases.grant_ms_max = lease_ms;
        config.leases.ttl_ms = ttl_ms;
        config.leases.renew_ms = 50;
        Self { leader, config, stocks: STOCKS.into() }
    }

    pub(crate) async fn catalog(&self, data: &Path) -> RunningCatalog {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        self.leader.catalog.lock().await.take();
        let shutdown = CancellationToken::new();
        let options = Options { data: data.to_owned(), stocks: parse_stocks(&self.stocks).unwrap() };
        let task = tokio::spawn(run(listener, Arc::new(self.config.clone()), options, shutdown.clone()));
        RunningCatalog { url, shutdown, task }
    }
}
