//! Distant machines and narrow links, with TLS and tokens. `scripts/check/chaos` judges the speed on such networks.

use std::time::Duration;

use anyhow::{Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    networks::{
        alone,
        catch_up::{self, Transfer},
        prepare, separate, three_machines,
    },
    wait_until,
};

/// Longer than leases and elections. Without trades, only heartbeats keep the leader in contact with its followers.
const IDLE_TIME: Duration = Duration::from_millis(1_500);
const MISSED_ORDERS: u64 = 20_000;
/// The missed orders take several seconds, which is longer than any timeout between replicas.
const NARROW_KBIT_PER_S: u64 = 3_000;
/// An order in a batch, and a single trade with its own messages and packet headers.
const ORDER_BYTES: u64 = 70;
const TRADE_BYTES: u64 = 400;

/// Trades three times. A lookup after each trade must show it.
async fn trade_and_look_up(cluster: &Cluster, stock: &str) -> Result<()> {
    for version in 2..5 {
        let key = format!("{stock}-{version}");
        wait_until(format!("trade {key} is accepted"), || async {
            cluster.trade(&key, stock, "buy", 1).await.ok().filter(|(status, _)| status.is_success())
        })
        .await?;
        let shown = wait_until("a lookup succeeds", || async { cluster.stock(stock).await.ok() }).await?;
        ensure!(shown["version"] == version, "expected version {version}, got {shown}");
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn machines_200_ms_apart_bootstrap_trade_and_fail_over() -> Result<()> {
    let mut cluster = prepare(None, "")?;
    separate(&cluster, &three_machines(1), 200)?;
    cluster.launch_all().await?;
    trade_and_look_up(&cluster, "S0").await?;
    cluster.kill(Name::Replica(cluster.leader().await?));
    trade_and_look_up(&cluster, "S1").await?;
    ensure!(cluster.network()?.link_counts().affected > 0, "no packet was delayed");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn trades_go_on_when_only_the_leader_is_far_away() -> Result<()> {
    let mut cluster = prepare(None, "")?;
    cluster.launch_all().await?;
    separate(&cluster, &alone(&cluster, Name::Replica(cluster.leader().await?)), 60)?;
    tokio::time::sleep(IDLE_TIME).await;
    trade_and_look_up(&cluster, "S0").await
}

async fn catches_up_without_sending_everything_twice(transfer: Transfer) -> Result<()> {
    let mut cluster = prepare(None, transfer.config())?;
    cluster.launch_all().await?;
    let result = catch_up::run(&mut cluster, transfer, MISSED_ORDERS, NARROW_KBIT_PER_S).await?;
    let missed_bytes = result.snapshot_bytes.unwrap_or(MISSED_ORDERS * ORDER_BYTES);
    ensure!(result.is_finished && result.sent_bytes < 2 * missed_bytes + result.trades * TRADE_BYTES, "{result}");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_behind_a_narrow_link_catches_up_by_log() -> Result<()> {
    catches_up_without_sending_everything_twice(Transfer::Log).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_behind_a_narrow_link_catches_up_by_snapshot() -> Result<()> {
    catches_up_without_sending_everything_twice(Transfer::Snapshot).await
}
