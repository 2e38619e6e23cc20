//! Load on a cluster: clients that trade and read continuously. At the end, `tests/oracle` checks every response.

mod clients;
mod endpoint;
mod recorder;
mod shop;
pub mod speed;

use std::{
    fs,
    future::Future,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bazaar_oracle::CommittedLog;
use bazaar_runtime::process::output::print_line;
use reqwest::RequestBuilder;
use tokio::{task::JoinSet, time::timeout};

pub use self::endpoint::{AllowedFailures, Endpoint};
use self::endpoint::{ClientErrors, Counter, PROGRESS_MIN, Shared};
use crate::{
    Cluster,
    chaos::Check,
    cluster::REPLICAS,
    traffic::recorder::Recorder,
    wait::{WAIT_MAX, wait_until},
};

/// The minimum number of responses of each kind that a test needs; with fewer it proves nothing.
const RESPONSES_MIN: u64 = 20;
/// Most tests share the machine with several other clusters.
const SHARED_PAUSE_FACTOR: u32 = 4;
const COPY_LOG_EVERY: Duration = Duration::from_millis(50);
/// How many writes the clients may be ahead of the log copy. Replicas must keep far more entries than this, because
/// retries inside the cluster add entries too.
const UNCOPIED_WRITES_MAX: u64 = 200;

/// The clients of a test. Dropping this stops them.
#[derive(Debug)]
pub struct Traffic {
    shared: Arc<Shared>,
    endpoints: Vec<Arc<Endpoint>>,
    clients: JoinSet<()>,
    /// The hold that lasts for the whole test, if there is a shop.
    long_hold: Option<shop::Basket>,
    log: Arc<CommittedLog>,
    log_copiers: JoinSet<()>,
}

impl Traffic {
    pub fn new() -> Result<Self> {
        let shared = Shared {
            recorder: Recorder::new()?,
            errors: ClientErrors::default(),
            stopped: AtomicBool::new(false),
            pause_factor: AtomicU32::new(SHARED_PAUSE_FACTOR),
        };
        Ok(Self {
            shared: Arc::new(shared),
            endpoints: Vec::new(),
            clients: JoinSet::new(),
            long_hold: None,
            log: Arc::default(),
            log_copiers: JoinSet::new(),
        })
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
        self.long_hold = Some(opened.await.context("the shop did not open in time")??);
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
        let now = Instant::now();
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

    /// Tells the oracle about a write that the test is about to send directly. Otherwise the oracle would report its
    /// log entry as one that no client requested.
    pub fn announce(&self, request: &RequestBuilder) -> Result<()> {
        let exchange = self.shared.recorder.begin(request)?;
        self.shared.recorder.history().exchanges.push(exchange);
        Ok(())
    }

    /// Copies the log from now on, which is needed if the replicas purge it. If the copy falls behind, new writes wait for
    /// it. So a busy machine slows the clients down, and loses no entry.
    pub fn keep_copying_log(&mut self, cluster: &Cluster) {
        self.shared.recorder.history().decided_writes_max = Some(UNCOPIED_WRITES_MAX);
        for id in REPLICAS {
            let log = Arc::clone(&self.log);
            let recorder = self.shared.recorder.clone();
            let client = cluster.client().clone();
            let url = cluster.admin_url(id);
            self.log_copiers.spawn(async move {
                loop {
                    let decided = recorder.history().decided_writes;
                    let health = log.copy_from(&client, &url).await;
                    if health.is_some_and(|health| health.ready && health.committed <= Some(log.last_index())) {
                        let mut history = recorder.history();
                        history.decided_writes_max =
                            history.decided_writes_max.max(Some(decided + UNCOPIED_WRITES_MAX));
                    }
                    tokio::time::sleep(COPY_LOG_EVERY).await;
                }
            });
        }
    }

    /// Checks every response against the committed log. The clients must have stopped.
    async fn check_with_oracle(&self, cluster: &Cluster) -> Result<()> {
        let copied = wait_until("the log copy is complete", || async {
            let health = self.log.copy_from(cluster.client(), &cluster.admin_url(cluster.leader().await.ok()?)).await?;
            (health.ready && health.last_log_index <= Some(self.log.last_index())).then_some(())
        });
        copied.await?;
        let started = Instant::now();
        let exchanges = &self.shared.recorder.history().exchanges;
        bazaar_oracle::check(&self.log.commands()?, exchanges).context(Check::Linearizability)?;
        print_line(format_args!(
            "{} requests match {} log entries (checked in {:.1?})",
            exchanges.len(),
            self.log.last_index(),
            started.elapsed()
        ));
        Ok(())
    }

    /// Cancels the clients after an error that ends the run early. A wrong response may have come before the error, and
    /// is the more important finding. So this adds it to the error if the oracle finds one.
    pub(crate) async fn diagnose(&mut self, cluster: &Cluster, error: anyhow::Error) -> anyhow::Error {
        self.clients.shutdown().await;
        if Check::of(&error).is_some_and(Check::is_client_guarantee) {
            return error;
        }
        match self.check_with_oracle(cluster).await {
            Err(found) if Check::of(&found).is_some() => found.context(format!("{error:#}; before that")),
            _ => error,
        }
    }

    /// Writes the requests, the accepted orders and the copy of the log into a directory.
    pub(crate) fn save(&self, directory: &Path) -> Result<()> {
        let history = self.shared.recorder.history();
        let requests: String = history.exchanges.iter().map(|exchange| format!("{exchange}\n")).collect();
        fs::write(directory.join("requests"), requests)?;
        fs::write(directory.join("accepted"), history.records())?;
        Ok(fs::write(directory.join("committed"), self.log.to_json_lines())?)
    }

    /// The number of the newest accepted order.
    pub fn last_order(&self) -> Result<u64> {
        self.shared.recorder.history().newest_order().context("no order was accepted")
    }

    /// Stops the clients and checks what they saw: the oracle accepts every response, every accepted order exists, and
    /// replicas, catalog and frontend agree. A test that sends its own writes must [`Self::announce`] them.
    pub async fn finish(&mut self, cluster: &Cluster) -> Result<()> {
        if let Err(error) = self.stop().await {
            return Err(self.diagnose(cluster, error).await);
        }
        for endpoint in &self.endpoints {
            print_line(endpoint.summary());
        }
        self.check_with_oracle(cluster).await?;
        let records = cluster.directory().join("accepted");
        fs::write(&records, self.shared.recorder.history().records())?;
        cluster.check(Some(&records)).await.context(Check::Orders).map(drop)
    }

    /// Waits until each client has done enough, stops them, and reads the final state.
    async fn stop(&mut self) -> Result<()> {
        self.wait_trades_and_lookups().await?;
        for endpoint in &self.endpoints {
            for counter in endpoint.required {
                endpoint.wait_count(*counter, RESPONSES_MIN).await?;
            }
        }
        let frontends = self.frontends();
        if self.long_hold.is_some() {
            for counter in Counter::SHOP {
                frontends[0].wait_count(*counter, 1).await?;
            }
        }
        self.shared.stopped.store(true, Ordering::Relaxed);
        let all_ended = timeout(WAIT_MAX, async {
            while let Some(ended) = self.clients.join_next().await {
                ended?;
            }
            if let Some(hold) = &self.long_hold {
                shop::close(&frontends[0], hold).await?;
            }
            clients::read_all_orders(&frontends[0]).await.context(Check::Responses)
        });
        self.shared.fail_fast(async { all_ended.await.context("a client did not stop in time")? }).await
    }
}
