//! Load on a cluster: clients that trade and read all the time, and checks of every response they get.

mod clients;
mod endpoint;
pub mod history;
pub mod quantities;
pub mod recorder;
mod shop;
pub mod speed;

use std::{
    fs,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use bazaar_oracle::CommittedLog;
use tokio::{task::JoinSet, time::timeout};

pub use self::endpoint::{AllowedFailures, Endpoint};
use self::endpoint::{ClientErrors, Counter, PROGRESS_MIN, Shared};
use crate::{
    Cluster, Name,
    chaos::Check,
    cluster::REPLICAS,
    print_detail,
    traffic::recorder::Recorder,
    wait::{WAIT_MAX, wait_until},
};

/// Answers of each kind that a test needs at least; with fewer it proves nothing.
const ANSWERS_MIN: u64 = 20;
/// Most tests share the machine with several other clusters.
const SHARED_PAUSE_FACTOR: u32 = 4;
const COPY_LOG_EVERY: Duration = Duration::from_millis(100);

/// The clients of a test. Dropping this stops them.
#[derive(Debug)]
pub struct Traffic {
    shared: Arc<Shared>,
    endpoints: Vec<Arc<Endpoint>>,
    clients: JoinSet<()>,
    /// The hold that lasts for the whole test, if there is a shop.
    lasting_hold: Option<shop::Basket>,
    log: Arc<CommittedLog>,
    log_copiers: JoinSet<()>,
}

impl Traffic {
    pub fn new() -> Result<Self> {
        Ok(Self::with_recorder(Recorder::new()?))
    }

    fn with_recorder(recorder: Recorder) -> Self {
        let shared = Shared {
            recorder,
            errors: ClientErrors::default(),
            stopped: AtomicBool::new(false),
            pause_factor: AtomicU32::new(SHARED_PAUSE_FACTOR),
        };
        Self {
            shared: Arc::new(shared),
            endpoints: Vec::new(),
            clients: JoinSet::new(),
            lasting_hold: None,
            log: Arc::default(),
            log_copiers: JoinSet::new(),
        }
    }

    /// Starts a light load at every frontend. Its rates depend on the cluster's latency, and little on free processor time.
    pub fn steady(cluster: &Cluster) -> Self {
        let mut traffic = Self::with_recorder(Recorder::with_client(cluster.client().clone()));
        traffic.hurry();
        for name in cluster.names().filter(|name| matches!(name, Name::Frontend(_))) {
            let required = &[Counter::Trades, Counter::Lookups, Counter::Hits];
            let endpoint = traffic.open(name.to_string(), cluster.url_of(name), AllowedFailures::Lost, required);
            clients::spawn_steady(&endpoint, &mut traffic.clients);
        }
        traffic
    }

    /// Shortens the pauses of all clients, for a cluster that has the machine to itself.
    pub fn hurry(&self) {
        self.shared.pause_factor.store(1, Ordering::Relaxed);
    }

    /// Starts clients of all kinds at a frontend.
    pub fn add_frontend(&mut self, name: impl Into<String>, url: String, allowed: AllowedFailures) -> Arc<Endpoint> {
        let endpoint = self.open(name.into(), url, allowed, Counter::FRONTEND);
        clients::spawn_readers(&endpoint, &mut self.clients);
        clients::spawn_traders(&endpoint, &mut self.clients);
        endpoint
    }

    /// Starts clients that look up and list stocks at the catalog.
    pub fn add_catalog(&mut self, name: impl Into<String>, url: String, allowed: AllowedFailures) -> Arc<Endpoint> {
        let endpoint = self.open(name.into(), url, allowed, Counter::CATALOG);
        clients::spawn_readers(&endpoint, &mut self.clients);
        endpoint
    }

    /// Lists two more stocks, and starts clients with baskets, holds, returns and accounts at every frontend.
    pub async fn add_shop(&mut self, catalog_url: &str) -> Result<()> {
        let frontends = self.frontends();
        let opened =
            timeout(WAIT_MAX, shop::open(frontends.first().context("the shop needs a frontend")?, catalog_url));
        self.lasting_hold = Some(opened.await.context("the shop did not open in time")??);
        frontends.iter().for_each(|endpoint| shop::spawn(endpoint, &mut self.clients));
        Ok(())
    }

    fn frontends(&self) -> Vec<Arc<Endpoint>> {
        self.endpoints.iter().filter(|endpoint| endpoint.required.contains(&Counter::Trades)).cloned().collect()
    }

    fn open(
        &mut self,
        name: String,
        url: String,
        allowed: AllowedFailures,
        required: &'static [Counter],
    ) -> Arc<Endpoint> {
        let recorder = self.shared.recorder.for_endpoint(name, url);
        let endpoint = Arc::new(Endpoint::new(recorder, allowed, required, Arc::clone(&self.shared)));
        self.endpoints.push(Arc::clone(&endpoint));
        endpoint
    }

    /// Waits until every frontend has accepted a trade that was sent after this call.
    pub async fn wait_new_trade(&self) -> Result<()> {
        let now = self.shared.recorder.history().now();
        for endpoint in self.frontends() {
            endpoint.wait_trade_after(now).await?;
        }
        Ok(())
    }

    /// Waits until every frontend has accepted a number of new trades.
    pub async fn wait_trades(&self) -> Result<()> {
        self.wait_progress(Counter::Trades).await
    }

    /// Waits for new trades at every frontend, then for new lookups at every endpoint.
    pub async fn wait_trades_and_lookups(&self) -> Result<()> {
        self.wait_trades().await?;
        self.wait_progress(Counter::Lookups).await
    }

    async fn wait_progress(&self, counter: Counter) -> Result<()> {
        let endpoints = self.endpoints.iter().filter(|endpoint| endpoint.required.contains(&counter));
        let wanted: Vec<_> = endpoints.map(|endpoint| (endpoint, endpoint.count(counter) + PROGRESS_MIN)).collect();
        for (endpoint, wanted) in wanted {
            endpoint.wait_count(counter, wanted).await?;
        }
        Ok(())
    }

    /// Awaits a future, but fails as soon as a client reports an error.
    pub async fn fail_fast<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        self.shared.fail_fast(future).await
    }

    /// The recorder that all clients share.
    pub fn recorder(&self) -> &Recorder {
        &self.shared.recorder
    }

    /// Checks that no response so far was older than an earlier one. Clients wait meanwhile.
    pub fn check_history(&self) -> Result<()> {
        Ok(self.shared.recorder.history().check()?)
    }

    /// Copies the log from now on, for [`Self::check_with_oracle`]. This is needed if the replicas purge it.
    pub fn keep_copying_log(&mut self, cluster: &Cluster) {
        for id in REPLICAS {
            let log = Arc::clone(&self.log);
            let client = cluster.client().clone();
            let url = cluster.admin_url(id);
            self.log_copiers.spawn(async move {
                loop {
                    log.copy_from(&client, &url).await;
                    tokio::time::sleep(COPY_LOG_EVERY).await;
                }
            });
        }
    }

    pub fn log(&self) -> &CommittedLog {
        &self.log
    }

    /// Checks every response against the committed log. The clients must have stopped, and no other may have traded.
    pub async fn check_with_oracle(&self, cluster: &Cluster) -> Result<()> {
        let copied = wait_until("the copy of the log is complete", || async {
            let health = self.log.copy_from(cluster.client(), &cluster.admin_url(cluster.leader().await.ok()?)).await?;
            (health.ready && health.committed <= Some(self.log.last_index())).then_some(())
        });
        copied.await?;
        let exchanges = self.shared.recorder.exchanges();
        bazaar_oracle::check(&self.log.commands()?, &exchanges).context(Check::Linearizability)?;
        print_detail(format_args!("{} requests match {} log entries", exchanges.len(), self.log.last_index()));
        Ok(())
    }

    /// The number of the newest accepted order.
    pub fn last_order(&self) -> Result<u64> {
        let newest = self.shared.recorder.newest_order().context("no order was accepted")?;
        newest["number"].as_u64().context("the order has no number")
    }

    /// Waits until each client has done enough, stops them, and checks what they saw: answers never went back in time, each
    /// quantity matches the orders, every accepted order exists, and replicas, catalog and frontend agree.
    pub async fn finish(&mut self, cluster: &Cluster) -> Result<()> {
        self.wait_trades_and_lookups().await?;
        for endpoint in &self.endpoints {
            for counter in endpoint.required {
                endpoint.wait_count(*counter, ANSWERS_MIN).await?;
            }
        }
        let frontends = self.frontends();
        if self.lasting_hold.is_some() {
            for counter in Counter::SHOP {
                frontends[0].wait_count(*counter, 1).await?;
            }
        }
        self.shared.stopped.store(true, Ordering::Relaxed);
        let all_ended = timeout(WAIT_MAX, async {
            while let Some(ended) = self.clients.join_next().await {
                ended?;
            }
            if let Some(hold) = &self.lasting_hold {
                shop::close(&frontends[0], hold).await?;
            }
            anyhow::Ok(())
        });
        self.shared.fail_fast(async { all_ended.await.context("a client did not stop in time")? }).await?;
        self.check_history()?;
        for endpoint in &self.endpoints {
            print_detail(endpoint.summary());
        }
        let orders = quantities::all_orders(cluster).await.context(Check::Quantities)?;
        quantities::check(self.shared.recorder.history(), &orders).context(Check::Quantities)?;
        let records = cluster.folder().join("accepted");
        fs::write(&records, self.shared.recorder.records())?;
        cluster.check(Some(&records)).await.context(Check::Orders).map(drop)
    }
}
