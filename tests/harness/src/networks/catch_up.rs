//! A follower that has missed orders catches up over a narrow link, while a client trades.

use std::{
    fmt,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bazaar_protocol::status::events::EventDetails;
use serde_json::json;

use super::{
    next,
    probe::{self, Probe},
};
use crate::{
    Cluster, Name,
    cluster::REPLICAS,
    faults::{network::Direction, shaper::LinkFault},
    wait_until,
};

pub(super) const ORDERS_PER_BATCH: u64 = 100;

/// How the follower gets what it has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transfer {
    Log,
    Snapshot,
}

impl Transfer {
    /// The settings that the cluster needs.
    pub fn config(self) -> &'static str {
        match self {
            Self::Log => "",
            Self::Snapshot => "raft.log_kept_entries = 10",
        }
    }
}

#[derive(Debug)]
pub struct CatchUp {
    /// `false` if the follower was still behind after a minute.
    pub is_finished: bool,
    took: Duration,
    /// All that the other replicas sent to the follower, including packet headers and new trades.
    pub sent_bytes: u64,
    /// The size of the snapshot that the follower installed.
    pub snapshot_bytes: Option<u64>,
    /// Trades that were accepted meanwhile.
    pub trades: u64,
}

impl fmt::Display for CatchUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let result = if self.is_finished { "caught up" } else { "still behind" };
        write!(f, "{result} after {:.1?} and {} new writes", self.took, self.trades)?;
        write!(f, "; {:.1} MB sent", self.sent_bytes as f64 / 1e6)?;
        self.snapshot_bytes.map_or(Ok(()), |bytes| write!(f, " for a snapshot of {:.1} MB", bytes as f64 / 1e6))
    }
}

/// Kills a follower of a running cluster, places orders, and starts the follower again behind a narrow link.
pub async fn run(cluster: &mut Cluster, transfer: Transfer, orders: u64, kbit_per_s: u64) -> Result<CatchUp> {
    let follower = cluster.follower().await?;
    cluster.kill(Name::Replica(follower));
    let first_missed = cluster.health(cluster.leader().await?).await?.last_log_index.map(|index| index + 1);
    for _ in 0..orders / ORDERS_PER_BATCH {
        // Random keys, which cannot be compressed.
        let key = || format!("{:032x}", rand::random::<u128>());
        let batch = (0..ORDERS_PER_BATCH).map(|_| json!({ "key": key(), "name": "S1", "type": "buy", "quantity": 1 }));
        let body = json!({ "orders": batch.collect::<Vec<_>>() });
        probe::send(cluster.client().post(format!("{}/orders/batch", cluster.url())).json(&body)).await?;
    }
    if transfer == Transfer::Snapshot {
        for id in [next(follower), next(next(follower))] {
            wait_until(format!("replica {id} has purged its log"), || async {
                cluster.client().post(format!("{}/admin/snapshot", cluster.admin_url(id))).send().await.ok()?;
                (cluster.raft(id).await.ok()?.log.first > first_missed).then_some(())
            })
            .await?;
        }
    }
    narrow(cluster, follower, kbit_per_s)?;
    cluster.launch(Name::Replica(follower), false)?;
    let load = Probe::start(probe::trade(cluster));
    let mut result = watch(cluster, follower, load, async |id| cluster.health(id).await.ok()?.applied).await?;
    if result.is_finished {
        result.snapshot_bytes = cluster.events(follower).await?.into_iter().find_map(|event| match event {
            EventDetails::SnapshotInstalled { bytes, .. } => Some(bytes),
            _ => None,
        });
        let is_as_planned = result.snapshot_bytes.is_some() == (transfer == Transfer::Snapshot);
        ensure!(is_as_planned, "expected a transfer by {transfer:?}, but the follower {result}");
    }
    Ok(result)
}

/// Narrows the links from the other replicas to the follower.
pub(super) fn narrow(cluster: &Cluster, follower: u64, kbit_per_s: u64) -> Result<()> {
    let all = REPLICAS.map(Name::Replica);
    cluster.network()?.disturb(&[Name::Replica(follower)], Direction::In, &all, LinkFault::Narrow { kbit_per_s })
}

/// Waits until the follower has applied all that another replica had applied a moment earlier.
pub(super) async fn watch(
    cluster: &Cluster,
    follower: u64,
    load: Probe,
    applied: impl AsyncFn(u64) -> Option<u64>,
) -> Result<CatchUp> {
    let started = Instant::now();
    let finished = wait_until("the follower has caught up", || async {
        let goal = applied(next(follower)).await?;
        tokio::time::sleep(Duration::from_millis(100)).await;
        (applied(follower).await? >= goal).then_some(())
    });
    Ok(CatchUp {
        is_finished: finished.await.is_ok(),
        took: started.elapsed(),
        sent_bytes: cluster.network()?.link_counts().bytes,
        snapshot_bytes: None,
        trades: load.gaps(started).len() as u64 - 1,
    })
}
