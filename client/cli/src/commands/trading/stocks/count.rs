//! Counts that were taken at an earlier moment: `--counted-at`.
//!
//! The service corrects a count by the sales and returns since a given state of the stock (`since`). This module finds
//! the state that a stock had at a moment, by undoing the events after that moment.

use std::{collections::HashMap, time::SystemTime};

use anyhow::{Result, bail, ensure};
use bazaar_protocol::{ClusterId, api::StockView, limits::PAGE_ORDERS_MAX};
use bazaar_shop::{
    StockName, Timestamp,
    operation::{QuantityChange, Since},
};
use stock_bazaar::types::EventFilter;

use crate::{api::frontend::explained, context::Context};

/// Why a count with `--counted-at` is refused.
pub(super) const OUTDATED: &str = "it was added, counted, restocked or lowered after --counted-at; count it again";

/// Parses the value of `--counted-at`. A time in the future, as from a wrong time zone, would overwrite every sale.
pub(super) fn parse_moment(text: &str) -> Result<Timestamp, String> {
    let now = Timestamp::of(SystemTime::now());
    match text.parse::<Timestamp>() {
        Ok(moment) if moment.millis() <= now.millis() => Ok(moment),
        Ok(_) => Err(format!("that is in the future, because it is {now} now; check the time zone")),
        Err(_) => {
            Err("expected a time with its zone, such as 2026-03-01T18:00:00+01:00 or 2026-03-01T17:00:00Z".into())
        }
    }
}

/// What has happened to the units of one stock since a moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Movement {
    /// A version that the stock had at that moment, or later but before its units changed.
    version: u64,
    /// The units on hand now.
    on_hand: u64,
    /// The units that customers have added, or taken if negative.
    traded: i64,
    /// The same for managers.
    managed: i64,
    /// Whether a manager has added, counted, restocked or lowered the stock, so that nobody knows if the count
    /// includes that.
    is_outdated: bool,
}

impl Movement {
    /// For a count of the stock as it is now.
    pub(super) fn none(stock: &StockView) -> Self {
        Self { version: stock.version, on_hand: stock.on_hand, traded: 0, managed: 0, is_outdated: false }
    }

    /// The stock at the moment.
    fn then(&self) -> Since {
        Since { version: self.version, on_hand: self.on_hand.saturating_sub_signed(self.traded + self.managed) }
    }

    /// The change that records `counted` units as of the moment. The service rejects it if the count is outdated.
    pub(super) fn change(&self, counted: u64) -> QuantityChange {
        QuantityChange::Count { on_hand: counted, since: Some(self.then()) }
    }

    /// Like [`Self::change`], but `None` if the stock already agrees with the count, so that a rerun changes nothing.
    /// Fails if the count is outdated.
    pub(super) fn needed_change(&self, counted: u64) -> Result<Option<QuantityChange>> {
        if counted == self.then().on_hand || counted.saturating_add_signed(self.traded) == self.on_hand {
            return Ok(None);
        }
        ensure!(!self.is_outdated, "{OUTDATED}, or delete its quantity from the file");
        Ok(Some(self.change(counted)))
    }
}

/// Reads what has happened to `stocks` between `moment` and the state in which they were read from `cluster`. A stock
/// without such events is not in the result.
pub(super) async fn movements(
    context: &Context,
    moment: Timestamp,
    stocks: &HashMap<StockName, StockView>,
    cluster: Option<&ClusterId>,
) -> Result<HashMap<StockName, Movement>> {
    let explain = |failure| explained(&context.frontend, &failure);
    if !context.wait_for(context.frontend.sees_all_orders()).await.map_err(explain)? {
        bail!("--counted-at must read the orders of all accounts; use a --token that is not bound to one");
    }
    let name = stocks.keys().next().copied().filter(|_| stocks.len() == 1);
    let filter = EventFilter { name, account: None, after: None, since: Some(moment) };
    let mut pages = context.frontend.of_cluster(cluster).list_events(&filter);
    let mut found = HashMap::new();
    while let Some(events) =
        context.wait_for(pages.next_page(PAGE_ORDERS_MAX)).await.map_err(|it| explain(it.into()))?
    {
        for event in events {
            // Only orders and the changes of managers move units on hand, and each concerns one stock.
            let version = event.order.map(|order| order.stock_version).or(event.stock.as_ref().map(|it| it.version));
            let (Some(version), [change]) = (version, &event.changes[..]) else { continue };
            // An event that is newer than the reading is not part of its units. The service accounts for that one.
            let Some(stock) = stocks.get(&change.name).filter(|stock| version <= stock.version) else { continue };
            let first = Movement { version: version - 1, ..Movement::none(stock) };
            let movement = found.entry(stock.name).or_insert(first);
            if event.stock.is_none() {
                movement.traded += change.on_hand;
            } else {
                movement.managed += change.on_hand;
                // A count that confirms the number outdates ours too, but its event looks like that of a new price or
                // rule, which does not. Only the service can reject that case.
                movement.is_outdated |= change.on_hand != 0 || version == 1;
            }
        }
    }
    Ok(found)
}
