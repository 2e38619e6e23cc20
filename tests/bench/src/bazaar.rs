//! Runs a new cluster with the default settings. Like PostgreSQL in the comparison, it has no TLS and no tokens.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::{LISTED_QUANTITY, REPLICAS},
    faults::zones::NearPort,
    wait_until,
};
use bazaar_load::Target;
use bazaar_protocol::api::{Data, StockView};
use futures::future::try_join_all;
use serde::de::DeserializeOwned;

use crate::{
    load,
    measure::{child, repeat::Timing, usage::Group, zones},
    plan::STOCKS,
};

/// A running cluster. Dropping it kills the processes and removes their data.
#[derive(Debug)]
pub struct Bazaar {
    // Fields are dropped in this order: the processes must exit before their disks are removed.
    cluster: Cluster,
    _disks: Vec<zones::Disk>,
    _near: Option<NearPort>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The Raft term, which grows with every election.
    pub term: u64,
    pub orders: u64,
}

impl Bazaar {
    /// Starts a new cluster for a measurement with this timing, and waits until it accepts trades.
    pub async fn start(timing: Timing) -> Result<Self> {
        // Declared first, so that an error drops the disks last.
        let _disks;
        let mut cluster = Cluster::prepare("")?;
        // A quick run must pass on a busy machine too, where the default timeouts can cause an election.
        if timing != Timing::QUICK {
            cluster = cluster.with_product_timeouts()?;
        }
        cluster.write_stocks((0..STOCKS).map(|number| (format!("S{number}"), 15.99, LISTED_QUANTITY)))?;
        let sale = [("Ticket", LISTED_QUANTITY), ("SoldOut", 0)].map(|(name, quantity)| {
            format!("[[stock]]\nname = '{name}'\nprice = 49\nquantity = {quantity}\nmax_per_account = 4\n")
        });
        let file = cluster.directory().join("stocks.toml");
        fs::write(&file, fs::read_to_string(&file)? + &sale.concat())?;
        let servers = REPLICAS.map(Name::Replica).into_iter().chain([Name::Catalog]);
        _disks = zones::disks_for(servers.map(|name| cluster.data(name))).await?;
        let wrapper = child::wrapper(None);
        let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
        for name in cluster.names() {
            cluster.launch_wrapped(&wrapper, name)?;
        }
        cluster.init().await?;
        cluster.wait_all_ready().await?;
        let port = cluster.url().parse::<reqwest::Url>()?.port().context("the frontend has no port")?;
        Ok(Self { cluster, _disks, _near: zones::near_clients(port)? })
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

    /// Describes the leader's peak memory and its disk usage, for `docs/reference/limits.md`.
    pub async fn footprint(&self) -> Result<String> {
        let leader = Name::Replica(self.cluster.leader().await?);
        let first_number = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
        let status = fs::read_to_string(format!("/proc/{}/status", self.cluster.process(leader)?.id()))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let memory_mib = peak.and_then(first_number).context("/proc has no peak memory")? / 1_024;
        // Snapshots are hard links, which `du` counts once.
        let usage = Command::new("du").arg("-sm").arg(self.cluster.data(leader)).output()?.stdout;
        let disk_mib = first_number(str::from_utf8(&usage)?).context("du printed no size")?;
        let orders = self.status().await?.orders;
        Ok(format!("with {orders} orders, the leader had used {memory_mib} MiB of memory, and {disk_mib} MiB of disk"))
    }

    /// Checks that all replicas have the same orders and that trade volumes match them. Each order is for one unit.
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

    pub fn target(&self) -> Result<Target> {
        load::target(&self.cluster.url())
    }
}
