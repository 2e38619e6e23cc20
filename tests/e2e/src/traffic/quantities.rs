//! Compares every quantity that clients saw with the orders.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context, Result, ensure};
use reqwest::StatusCode;
use serde_json::Value;

use crate::{
    Cluster,
    cluster::{LISTED_QUANTITY, STOCKS},
    print_detail,
    traffic::history::History,
    wait_until,
};

const PAGE_ORDERS: u64 = 1_000;
/// The version of a stock that was never traded.
pub const LISTED_VERSION: u64 = 1;

/// The quantity of each version of one stock.
type Versions = BTreeMap<u64, i64>;

/// Checks that each quantity is the listed one plus all sells and minus all buys up to its version, and that no order took
/// more than there was.
pub fn check(history: &History, orders: &[Value]) -> Result<()> {
    let expected = expected(orders)?;
    let shown = history.quantities();
    for ((stock, version), quantity) in &shown {
        let listed = (*version == LISTED_VERSION).then_some(i64::try_from(LISTED_QUANTITY)?);
        let known = expected.get(stock.as_str()).and_then(|versions| versions.get(version).copied()).or(listed);
        ensure!(
            Some(i64::try_from(*quantity)?) == known,
            "{stock} at version {version}: clients saw the quantity {quantity}, but the orders give {known:?}"
        );
    }
    print_detail(format_args!(
        "{} observations, {} orders and {} quantities match",
        history.len(),
        orders.len(),
        shown.len()
    ));
    Ok(())
}

/// All orders, oldest first.
pub async fn all_orders(cluster: &Cluster) -> Result<Vec<Value>> {
    let mut orders = Vec::new();
    let mut after = 0;
    loop {
        let url = format!("{}/orders?after={after}&limit={PAGE_ORDERS}", cluster.url());
        // Refused during an election.
        let page = wait_until(format!("{url} answers 200"), || async {
            let (status, page) = cluster.get(&url).await.ok()?;
            (status == StatusCode::OK).then_some(page)
        })
        .await?;
        orders.extend(page["data"].as_array().with_context(|| format!("no orders in {page}"))?.iter().cloned());
        match page["next_after"].as_u64() {
            Some(next) => after = next,
            None => return Ok(orders),
        }
    }
}

/// The quantity of each traded stock at each version, computed from the orders.
fn expected(orders: &[Value]) -> Result<HashMap<&str, Versions>> {
    let listed = i64::try_from(LISTED_QUANTITY)?;
    let mut stocks: HashMap<&str, Versions> = HashMap::new();
    // Holds change the stocks of the shop without orders.
    for order in orders.iter().filter(|order| STOCKS.iter().any(|name| order["name"] == *name)) {
        let version = order["stock_version"].as_u64().context("an order has no stock_version")?;
        let quantity = order["quantity"].as_i64().context("an order has no quantity")?;
        let change = if order["type"] == "sell" { quantity } else { -quantity };
        let versions = stocks.entry(order["name"].as_str().context("an order has no name")?).or_default();
        let (last, before) =
            versions.last_key_value().map_or((LISTED_VERSION, listed), |(last, quantity)| (*last, *quantity));
        ensure!(version == last + 1, "expected an order with stock_version {}, got {order}", last + 1);
        ensure!(before + change >= 0, "order takes more than the {before} available: {order}");
        versions.insert(version, before + change);
    }
    Ok(stocks)
}
