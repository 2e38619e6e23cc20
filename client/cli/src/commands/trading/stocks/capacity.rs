//! Checks that a cluster has room for the stocks of an import.
//!
//! A stock counts towards the limit even after it is removed, so an import that stopped at the limit would leave the
//! cluster full for good.

use std::collections::HashSet;

use bazaar_shop::{StockName, limits::STOCKS_MAX};

use super::ChangeTarget;
use crate::{
    api::{admin::Replica, health::first_leader},
    context::Context,
    output::counted,
};

/// Fails, with the reason, if the `added` stocks do not fit beside the `listed` ones and those that were removed.
pub(super) async fn check(
    context: &Context,
    target: &ChangeTarget,
    listed: usize,
    added: &[StockName],
) -> Result<(), String> {
    if added.is_empty() {
        return Ok(());
    }
    // Only the replicas show removed stocks, and only to an operator.
    let removed = if target.is_catalog { removed_stocks(context).await } else { None };
    let removed = removed.unwrap_or_default();
    let room = STOCKS_MAX.saturating_sub(listed + removed.len());
    let new = added.iter().filter(|name| !removed.contains(name)).count();
    if new <= room {
        return Ok(());
    }
    Err(format!(
        "it has {}, but the cluster has room for {room} more; the limit is {STOCKS_MAX}, including removed stocks",
        counted(new as u64, "new stock")
    ))
}

/// The names of the removed stocks, or `None` if the leader does not tell.
async fn removed_stocks(context: &Context) -> Option<HashSet<StockName>> {
    let replicas = Replica::all(&context.cluster().ok()?, context.frontend.caller());
    let inventory = async { first_leader(&replicas).await.ok()?.inventory().await.ok() };
    let inventory = context.printer.wait_for("the removed stocks", inventory).await?;
    Some(inventory.stocks.iter().filter(|stock| stock.removed).map(|stock| stock.name).collect())
}
