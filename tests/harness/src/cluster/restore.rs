//! Clusters that start from a backup.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{Cluster, Name, REPLICAS};

impl Cluster {
    /// Restores a backup into the data directories of the replicas. Returns the report of `bazaar restore`.
    pub async fn restore(&self, backup: &Path) -> Result<Value> {
        let data = self.directory().join("restored");
        let restore = async |cluster: &str| {
            let arguments =
                ["restore", &backup.to_string_lossy(), "--data", &data.to_string_lossy(), "--discard-orders", cluster];
            self.run_json("restore", &arguments).await
        };
        // If a process still knows the old cluster, the error says which id to confirm.
        let restored = match restore("unknown").await {
            Ok(restored) => restored,
            Err(error) => {
                let refusal = format!("{error:#}");
                let cluster = refusal.split("--discard-orders ").nth(1).and_then(|rest| rest.split('"').next());
                restore(cluster.ok_or(error)?).await?
            }
        };
        ensure!(
            data.join("bootstrapped").exists() && data.join("cluster-id").exists(),
            "files that `bazaar cluster` needs are missing"
        );
        for name in REPLICAS.map(Name::Replica) {
            fs::rename(data.join(name.directory()), self.data(name))?;
        }
        Ok(restored)
    }

    /// Starts a new cluster from a backup. Also returns the report of `bazaar restore`.
    pub async fn start_restored(backup: &Path) -> Result<(Self, Value)> {
        let mut cluster = Self::prepare("")?;
        let restored = cluster.restore(backup).await?;
        for name in cluster.names() {
            cluster.launch(name, false)?;
        }
        cluster.wait_all_ready().await?;
        Ok((cluster, restored))
    }
}
