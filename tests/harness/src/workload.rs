//! Runs `bazaar workload` in the background of a test.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};

use crate::{Cluster, cluster::wait_success, process::Process, wait_until};

/// More requests than a test can send, so that the load outlasts the test's faults on every machine.
const ENDLESS: &str = "100000000";

/// Clients that look up and trade until they are stopped. Dropping it kills them.
#[derive(Debug)]
pub struct Workload {
    process: Process,
    /// The file with the acknowledged orders.
    records: PathBuf,
}

impl Workload {
    /// Starts the clients and waits until they trade.
    pub async fn start(cluster: &Cluster) -> Result<Self> {
        let records = cluster.directory().join("acknowledged");
        let path = records.to_str().context("the path is not UTF-8")?;
        let arguments = [
            "workload",
            "--all-stocks",
            "--requests",
            ENDLESS,
            "--deadline-s=3600",
            "--retry-s=60",
            "--clients=8",
            "--prob=0.5",
            "--records",
            path,
        ];
        let workload = Self { process: cluster.start_bazaar("workload", &arguments)?, records };
        workload.trade_more().await?;
        Ok(workload)
    }

    fn acknowledged(&self) -> usize {
        fs::read_to_string(&self.records).unwrap_or_default().lines().count()
    }

    /// Waits until far more trades are acknowledged than can be in flight now.
    pub async fn trade_more(&self) -> Result<()> {
        self.wait_trades(100).await
    }

    /// Waits until this many more trades are acknowledged. Fails only if the clients stall, however slow the machine is.
    pub async fn wait_trades(&self, more: usize) -> Result<()> {
        let wanted = self.acknowledged() + more;
        let mut seen = 0;
        while seen < wanted {
            let progress = || async move { Some(self.acknowledged()).filter(|now| *now > seen) };
            seen = wait_until("the workload completes another trade", progress)
                .await
                .with_context(|| self.process.output())?;
        }
        Ok(())
    }

    /// Kills the clients. Returns the file with their orders, for [`Cluster::check`].
    pub fn kill(mut self) -> PathBuf {
        self.process.kill();
        self.records
    }

    /// Stops the clients, which then read their orders back. No request may have failed. Returns the file with their
    /// orders, for [`Cluster::check`].
    pub async fn stop(self) -> Result<PathBuf> {
        self.process.signal("TERM")?;
        let report = wait_success(self.process).await?;
        ensure!(report.contains("mismatches: 0"), "{report}");
        Ok(self.records)
    }

    /// Like [`Self::stop`], and checks that all replicas have every acknowledged order.
    pub async fn finish(self, cluster: &Cluster) -> Result<()> {
        let records = self.stop().await?;
        cluster.check(Some(&records)).await.map(drop)
    }
}
