//! Runs a new cluster of the service, and puts load on it with `bazaar bench`.

pub mod bare;
pub mod client;
pub mod load;
pub mod recorded;
pub mod stages;

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bazaar_domain::api::{Data, OrderView, StockView};
use bazaar_service::security::auth::tokens;
use bazaar_tests::{
    Cluster, Name,
    cluster::{LISTED_QUANTITY, REPLICAS},
    wait_until,
};
use futures::future::try_join_all;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::measure::{
    child,
    load_result::LoadResult,
    usage::{Group, Snapshot},
};

pub use load::Load;

/// Room for all ten stocks. The default cache has room for five, so ten stocks in turn would always miss.
pub const CACHE_STOCKS: &str = "BAZAAR_FRONTEND_CACHE_SIZE=16";
/// While the store is filled, orders are counted again after this time at the latest.
const FILL_SLICE_S_MAX: u64 = 30;
/// Far more than any allowed number of orders needs.
const FILL_SLICES_MAX: usize = 10_000;
/// After the store is filled, its compactions must end within this time.
const SETTLE_S_MAX: u64 = 300;
/// CPU time per second of an idle cluster, with a margin.
const SETTLED_CPU_S_MAX: f64 = 0.1;
/// The largest batches fill the store fastest.
const FILL: Load = Load { kind: "batch", connections: 4, batch_size: Some(8_192) };
const TOKEN: &str = "a-token-of-the-usual-length-only-for-this-benchmark";
/// What a browser's `fetch` and a proxy add to a request.
const BROWSER_HEADERS: [&str; 10] = [
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "Accept: application/json, text/plain, */*",
    "Accept-Language: en-US,en;q=0.5",
    "Accept-Encoding: gzip, deflate, br, zstd",
    "Referer: https://shop.example/",
    "Sec-Fetch-Dest: empty",
    "Sec-Fetch-Mode: cors",
    "Sec-Fetch-Site: same-origin",
    "X-Forwarded-For: 203.0.113.7",
    "X-Forwarded-Proto: https",
];

/// A running cluster. Dropping it kills the processes and removes their data.
#[derive(Debug)]
pub struct Bazaar {
    cluster: Cluster,
    /// Further options of `bazaar bench`.
    options: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The Raft term, which grows with every election.
    pub term: u64,
    pub orders: u64,
}

impl Bazaar {
    /// Starts a new cluster and waits until it accepts trades.
    pub async fn start() -> Result<Self> {
        Self::launch(Cluster::prepare("")?, Vec::new()).await
    }

    /// Like [`Self::start`], with TLS and this many stocks. [`Self::load`] then sends a token and the headers of a
    /// browser behind a proxy.
    pub async fn start_secure(stocks: usize) -> Result<Self> {
        // The benchmark's own checks read without a token. A token that is sent is always verified.
        let mut cluster = Cluster::prepare("[auth]\ntokens = \"tokens.toml\"\nanonymous_reads = true\n")?;
        let entry = format!("[[token]]\nname = \"bench\"\nhash = \"{}\"\nscopes = [\"trade\"]\n", tokens::hash(TOKEN));
        std::fs::write(cluster.folder().join("tokens.toml"), entry)?;
        cluster.write_stocks((0..stocks).map(|number| (format!("S{number}"), 15.99, LISTED_QUANTITY)))?;
        cluster.enable_tls()?;
        let mut options = vec![format!("--ca={}", cluster.certificate("authority.pem")), format!("--token={TOKEN}")];
        options.extend(BROWSER_HEADERS.map(|header| format!("--header={header}")));
        Self::launch(cluster, options).await
    }

    async fn launch(mut cluster: Cluster, options: Vec<String>) -> Result<Self> {
        let wrapper = child::wrapper(None);
        let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).chain([CACHE_STOCKS]).collect();
        for name in cluster.names() {
            cluster.launch_wrapped(&wrapper, name, true)?;
        }
        cluster.wait_all_ready().await?;
        Ok(Self { cluster, options })
    }

    /// The processes by their role.
    pub async fn groups(&self) -> Result<Vec<Group>> {
        let leader = self.cluster.leader().await?;
        let followers = REPLICAS.into_iter().filter(|id| *id != leader).map(Name::Replica);
        let roles = [("leader", Name::Replica(leader)), ("catalog", Name::Catalog), ("frontend", Name::Frontend(1))];
        let all = roles.into_iter().chain(["follower_a", "follower_b"].into_iter().zip(followers));
        all.map(|(name, process)| Ok(Group { name, pids: vec![self.cluster.process(process)?.id()] })).collect()
    }

    pub async fn status(&self) -> Result<ClusterStatus> {
        let raft = self.cluster.raft(self.cluster.leader().await?).await?;
        Ok(ClusterStatus { term: raft.term, orders: raft.digest.number })
    }

    /// Puts a load on the frontend, or on the server at `url`.
    pub async fn load(&self, load: Load, duration_s: u64, url: Option<&str>) -> Result<LoadResult> {
        let frontend = self.cluster.url();
        load.run(url.unwrap_or(&frontend), duration_s, &self.options).await
    }

    /// Trades in batches until there are at least this many orders; returns how many there are.
    pub async fn fill(&self, orders: u64) -> Result<u64> {
        let mut duration_s = 1;
        for slice in 0..FILL_SLICES_MAX {
            let found = self.status().await?.orders;
            if found >= orders {
                if slice > 0 {
                    self.settle().await?;
                }
                return Ok(found);
            }
            let result = self.load(FILL, duration_s, None).await?;
            ensure!(result.operations > 0, "cannot add orders: the cluster accepted no trade");
            let left_s = orders.saturating_sub(found + result.operations) as f64 / result.rate_per_s;
            duration_s = (left_s.ceil() as u64).clamp(1, FILL_SLICE_S_MAX);
        }
        bail!("cannot add enough orders in {FILL_SLICES_MAX} runs")
    }

    /// Waits until the replicas have compacted the new orders in the background.
    pub async fn settle(&self) -> Result<()> {
        let groups = self.groups().await?;
        for _ in 0..SETTLE_S_MAX {
            let before = Snapshot::take(&groups)?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            if Snapshot::take(&groups)?.since(&before).cpu_s.values().sum::<f64>() < SETTLED_CPU_S_MAX {
                return Ok(());
            }
        }
        bail!("the cluster is still busy {SETTLE_S_MAX} s after the last order was added")
    }

    /// The size of the newest trade as JSON with its key, without HTTP headers.
    pub async fn trade_bytes(&self) -> Result<usize> {
        let order: OrderView = self.get(&format!("/orders/{}", self.status().await?.orders)).await?;
        Ok(json!({"key": order.key, "name": order.name, "type": order.side, "quantity": 1}).to_string().len())
    }

    /// Checks that all replicas have the same orders and that trade volumes match them. Each order is for one piece.
    pub async fn check_consistency(&self) -> Result<()> {
        wait_until("all replicas have the same orders", || async {
            let views = try_join_all(REPLICAS.map(|id| self.cluster.raft(id))).await;
            views.ok().filter(|views| views.iter().all(|view| view.digest == views[0].digest))
        })
        .await?;
        let orders = self.status().await?.orders;
        let volume: u64 = self.get::<Vec<StockView>>("/stocks").await?.iter().map(|stock| stock.trade_volume).sum();
        ensure!(volume == orders, "there are {orders} orders, but the stocks have a trade volume of {volume}");
        Ok(())
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let (_, body) = self.cluster.get(&format!("{}{path}", self.cluster.url())).await?;
        Ok(serde_json::from_value::<Data<T>>(body)?.data)
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }
}
