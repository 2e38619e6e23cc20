//! Clusters that start from a backup.

use std::path::Path;

use anyhow::Result;
use serde_json::Value;

use super::{Cluster, Name, REPLICAS};

impl Cluster {
    /// Restores a backup on the running replicas, with consent for their clusters. Returns the report of the command.
    pub async fn restore(&self, backup: &Path) -> Result<Value> {
        let mut arguments = vec!["restore".to_owned(), backup.display().to_string()];
        for id in REPLICAS {
            let cluster = self.health(id).await.ok().and_then(|health| health.cluster_id);
            arguments.extend(cluster.map(|cluster| format!("--discard-orders={cluster}")));
        }
        // Output files are appended to, so each restore needs its own.
        let output = format!("restore-{}", std::fs::read_dir(self.directory())?.count());
        self.run_json(&output, &arguments.iter().map(String::as_str).collect::<Vec<_>>()).await
    }

    /// Starts all processes with empty data directories, and restores a backup. Returns the report of the command.
    pub async fn launch_restored(&mut self, backup: &Path) -> Result<Value> {
        self.names().try_for_each(|name| self.launch(name))?;
        for id in REPLICAS {
            self.wait_alive(Name::Replica(id)).await?;
        }
        let restored = self.restore(backup).await?;
        self.wait_all_ready().await?;
        Ok(restored)
    }

    /// Starts a new cluster from a backup. Also returns the report of `bazaar restore`.
    pub async fn start_restored(backup: &Path) -> Result<(Self, Value)> {
        let mut cluster = Self::prepare("")?;
        let restored = cluster.launch_restored(backup).await?;
        Ok((cluster, restored))
    }
}
