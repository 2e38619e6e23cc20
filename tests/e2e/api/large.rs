//! A cluster with the highest number of stocks, or the highest volume.

use std::{fmt::Write as _, fs};

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name};
use bazaar_shop::limits::{STOCK_QUANTITY_MAX, STOCKS_MAX, TRADE_QUANTITY_MAX};
use futures::future::try_join_all;
use serde_json::json;

/// Simultaneous readers of each listener.
const READERS: usize = 4;

/// Leadership and leases have deadlines below a second, but a response with all stocks may take longer.
#[tokio::test]
async fn reading_all_stocks_causes_no_election() -> Result<()> {
    let mut cluster = Cluster::prepare("")?.with_product_timeouts()?;
    let mut stocks = String::new();
    for number in 0..STOCKS_MAX {
        writeln!(stocks, "[[stock]]\nname = \"S{number}\"\nprice = 15.99\nquantity = 1000")?;
    }
    fs::write(cluster.folder().join("stocks.toml"), stocks)?;
    cluster.launch_all().await?;
    let leader = cluster.leader().await?;
    let health = format!("{}/health", cluster.url_of(Name::Replica(leader)));
    let before = cluster.get(&health).await?.1;
    let inventory = format!("{}/admin/inventory", cluster.admin_url(leader));
    let list = format!("{}/stocks", cluster.url_of(Name::Catalog));
    let stocks_at = async |url: &String| -> Result<usize> {
        let answer = cluster.client().get(url).send().await?.error_for_status()?;
        Ok(answer.text().await?.matches("\"name\"").count())
    };
    let found = try_join_all([&inventory, &list].into_iter().cycle().take(2 * READERS).map(stocks_at)).await?;
    ensure!(found == [STOCKS_MAX; 2 * READERS], "expected {STOCKS_MAX} stocks in each answer, got {found:?}");
    let after = cluster.get(&health).await?.1;
    ensure!(after["data"]["term"] == before["data"]["term"], "an election took place: {before} became {after}");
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
    let (status, answer) = cluster.trade("later", "S1", "buy", 1).await?;
    ensure!(status == 200, "{answer}");
    ensure!(cluster.stock("S1").await?["trade_volume"] == STOCK_QUANTITY_MAX, "the volume is not at its maximum");
    cluster.check(None).await.map(drop)
}
