//! A cluster whose old orders are only on disk, and whose reads can fail or hang.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{Cluster, Name, REPLICAS};
use crate::{faults::shim::Reads, wait_until};

/// How many orders such a cluster starts with. Order N has the key `old-N`, and buys one unit of S1.
pub const OLD_ORDERS: u64 = 2_000;

impl Cluster {
    /// Starts a cluster with the shim, in which the old orders are in neither the log nor a cache of RocksDB.
    pub async fn start_cold() -> Result<Self> {
        Self::start_cold_with("").await
    }

    /// Like [`Self::start_cold`], with more lines of configuration.
    pub async fn start_cold_with(settings: &str) -> Result<Self> {
        let mut cluster = Self::prepare(&format!("raft.log_kept_entries = 0\n{settings}"))?;
        cluster.load_shim()?;
        cluster.launch_all().await?;
        let trade = |number| json!({ "key": format!("old-{number}"), "name": "S1", "type": "buy", "quantity": 1 });
        let batch = json!({ "orders": (1..=OLD_ORDERS).map(trade).collect::<Vec<_>>() });
        cluster
            .client()
            .post(format!("{}/orders/batch", cluster.url()))
            .json(&batch)
            .send()
            .await?
            .error_for_status()?;
        for id in REPLICAS {
            let has_orders = || async { cluster.health(id).await.ok().filter(|health| health.orders == OLD_ORDERS) };
            let applied = wait_until("the replica has all orders", has_orders).await?.applied;
            let snapshot = format!("{}/admin/snapshot", cluster.admin_url(id));
            cluster.client().post(snapshot).send().await?.error_for_status()?;
            let has_purged =
                || async { cluster.raft(id).await.ok()?.log.purged.filter(|it| Some(it.index) >= applied) };
            wait_until("the log is purged", has_purged).await?;
        }
        cluster.restart_replicas()?;
        cluster.wait_all_ready().await?;
        Ok(cluster)
    }

    /// Kills all replicas, and launches them again.
    pub fn restart_replicas(&mut self) -> Result<()> {
        REPLICAS.into_iter().for_each(|id| self.kill(Name::Replica(id)));
        REPLICAS.into_iter().try_for_each(|id| self.launch(Name::Replica(id)))
    }

    /// Makes the reads of these replicas fail or hang, or work again.
    pub fn set_reads(&self, ids: &[u64], reads: Reads<'_>) -> Result<()> {
        ids.iter().try_for_each(|id| self.shim()?.set_reads(Name::Replica(*id), reads))
    }

    /// Waits until the cluster is healthy, and fails if that took a repair.
    pub async fn wait_healthy_without_repair(&self) -> Result<()> {
        self.wait_status("Healthy").await?;
        for id in REPLICAS {
            ensure!(self.health(id).await?.corrupt_copies == 0, "replica {id} was repaired");
        }
        Ok(())
    }
}
