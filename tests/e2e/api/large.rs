//! A cluster with the maximum number of stocks or the maximum volume.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, wait_until};
use bazaar_shop::limits::{STOCK_QUANTITY_MAX, STOCKS_MAX, TRADE_QUANTITY_MAX};
use futures::future::try_join_all;
use serde_json::json;

/// Concurrent readers per listener.
const READERS: usize = 4;

/// A process's user CPU time in clock ticks, for its main thread and in total.
fn user_ticks(pid: u32) -> Result<[u64; 2]> {
    let read = |path: String| -> Result<u64> {
        let stat = fs::read_to_string(path)?;
        let (_, after_name) = stat.rsplit_once(") ").context("the process has no name")?;
        Ok(after_name.split(' ').nth(11).context("the field utime is missing")?.parse()?)
    };
    Ok([read(format!("/proc/{pid}/task/{pid}/stat"))?, read(format!("/proc/{pid}/stat"))?])
}

/// Leadership and leases have sub-second deadlines, but listing all stocks may take longer. The main thread sends
/// heartbeats and renews leases, so it must offload that work. A busy machine can cause an election anyway, so the test
/// checks which thread did the work rather than the term.
#[tokio::test]
async fn reading_all_stocks_leaves_the_thread_of_heartbeats_and_leases_free() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.write_stocks((0..STOCKS_MAX).map(|number| (format!("S{number}"), 15.99, 1_000)))?;
    for name in cluster.names() {
        cluster.launch(name)?;
    }
    cluster.init().await?;
    // Wait in steps, because a single wait for all of them would time out on a slow machine.
    for stock in (0..STOCKS_MAX).step_by(5_000).map(|number| format!("S{number}")) {
        wait_until(format!("{stock} is listed"), || async { cluster.stock(&stock).await.ok() }).await?;
    }
    cluster.wait_all_ready().await?;
    cluster.wait_status(&format!("{STOCKS_MAX} of at most {STOCKS_MAX} stocks")).await?;
    let leader = cluster.leader().await?;
    for (name, url) in [
        (Name::Replica(leader), format!("{}/admin/inventory", cluster.admin_url(leader))),
        // This needs no lease, which the catalog could lose on a busy machine.
        (Name::Catalog, format!("{}/stocks?consistency=stale", cluster.url_of(Name::Catalog))),
    ] {
        let count_stocks = async |_| -> Result<usize> {
            let response = cluster.client().get(&url).send().await?.error_for_status()?;
            Ok(response.text().await?.matches("\"name\"").count())
        };
        let pid = cluster.process(name)?.id();
        let before = user_ticks(pid)?;
        let found = try_join_all((0..READERS).map(count_stocks)).await?;
        let after = user_ticks(pid)?;
        ensure!(
            found == [STOCKS_MAX; READERS],
            "expected {STOCKS_MAX} stocks in each response of {name}, got {found:?}"
        );
        let [main, total] = [after[0] - before[0], after[1] - before[1]];
        println!("{name}: the main thread has used {main} of {total} ticks");
        ensure!(2 * main < total, "the main thread of {name} has done most of the work: {main} of {total} ticks");
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "long"), ignore = "needs --long")]
async fn a_stock_with_a_full_volume_can_be_traded() -> Result<()> {
    const BATCH: u64 = 2_000;
    let cluster = Cluster::start().await?;
    let trade = |number: u64| {
        let side = if number.is_multiple_of(2) { "sell" } else { "buy" };
        json!({"key": number.to_string(), "name": "S1", "type": side, "quantity": TRADE_QUANTITY_MAX})
    };
    for batch in 0..STOCK_QUANTITY_MAX / TRADE_QUANTITY_MAX / BATCH {
        let orders: Vec<_> = (batch * BATCH..(batch + 1) * BATCH).map(trade).collect();
        let request = cluster.client().post(format!("{}/orders/batch", cluster.url()));
        request.json(&json!({ "orders": orders })).send().await?.error_for_status()?;
    }
    let (status, response) = cluster.trade("later", "S1", "buy", 1).await?;
    ensure!(status == 200, "{response}");
    ensure!(cluster.stock("S1").await?["trade_volume"] == STOCK_QUANTITY_MAX, "the volume is not at its maximum");
    cluster.check(None).await.map(drop)
}
