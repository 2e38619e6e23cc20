//! Compares a row of a file with the stock that the cluster has, and decides what to send.

use std::collections::{HashMap, HashSet};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::{
    api::StockView,
    config::stocks_file::{Purpose, Row},
};
use bazaar_shop::{
    Listing, ListingChange, Stock, StockName,
    inventory::decide_listing,
    operation::{QuantityChange, Update},
};
use stock_bazaar::new_key;

use super::report::{ImportReport, OtherPrice};
use crate::commands::trading::stocks::count::Movement;

/// A row has a quantity that could overwrite a sale, and the user has not said when it was counted.
#[derive(Debug, thiserror::Error)]
#[error("the quantity needs --counted-at")]
pub(super) struct UndatedCount;

/// What the cluster has before the import.
pub(super) struct Existing {
    /// The listed and the removed stocks.
    pub(super) stocks: HashMap<StockName, StockView>,
    pub(super) removed: HashSet<StockName>,
    /// What has happened since `--counted-at`, if the user has passed that.
    pub(super) movements: Option<HashMap<StockName, Movement>>,
    /// Whether the user has asked to ignore the quantities, without which no stock can be added.
    pub(super) skips_new: bool,
}

impl Existing {
    /// Returns the change to send for a row, or `None` if none is needed, and records the result in the `report`. Fails
    /// if the cluster would reject the change, or if it could put sold units on sale again.
    pub(super) fn plan(&self, row: &Row, purpose: Purpose, report: &mut ImportReport) -> Result<Option<Listing>> {
        let name = row.name;
        match self.stocks.get(&name) {
            Some(stock) if !self.removed.contains(&name) => return self.update(row, stock, purpose, report),
            Some(_) if row.to_list().is_none() => {
                report.removed.push(name);
                return Ok(None);
            }
            Some(removed) => self.check_relisting(row, removed)?,
            None if self.skips_new => {
                report.skipped.push(name);
                return Ok(None);
            }
            None => name.check_listable()?,
        }
        let change = row.to_list().context("a new stock needs a price and a quantity")?;
        let listing = Listing::new(new_key(), name, change);
        decide_listing(None, 0, &listing)?;
        report.added.push(name);
        Ok(Some(listing))
    }

    fn movement(&self, name: StockName) -> Option<Movement> {
        self.movements.as_ref()?.get(&name).copied()
    }

    /// The file that once listed a stock still has the units that were sold before its removal.
    fn check_relisting(&self, row: &Row, removed: &StockView) -> Result<()> {
        if removed.trade_volume > 0 && !matches!(row.values.quantity, Some(QuantityChange::Count { on_hand: 0, .. })) {
            ensure!(self.movements.is_some(), UndatedCount);
            let is_outdated = self.movement(row.name).is_some();
            ensure!(!is_outdated, "it was removed or changed after --counted-at; count it again, or delete its row");
        }
        Ok(())
    }

    fn update(
        &self,
        row: &Row,
        stock: &StockView,
        purpose: Purpose,
        report: &mut ImportReport,
    ) -> Result<Option<Listing>> {
        let name = row.name;
        let StockView { price, on_hand, trade_volume, version, held, sellers, max_quantity, max_per_account, .. } =
            *stock;
        let old = Stock {
            trade_volume,
            version,
            held,
            sellers,
            max_quantity,
            max_per_account,
            is_open: stock.open,
            ..Stock::new(name, price, on_hand)
        };
        if purpose == Purpose::Update
            && self.movements.is_none()
            && old.needs_version_for(&ListingChange::Update(row.values))
        {
            bail!(UndatedCount);
        }
        let count = match row.values.quantity {
            // The change names a version, so it does not undo the trades that happen during the import either.
            Some(QuantityChange::Count { on_hand: counted, .. }) => {
                self.movement(name).unwrap_or_else(|| Movement::none(stock)).needed_change(counted)?
            }
            _ => None,
        };
        let update = Update {
            price: row.values.price.filter(|new| *new != price),
            quantity: count,
            max_quantity: row.values.max_quantity.filter(|new| *new != max_quantity),
            sellers: row.values.sellers.filter(|new| *new != sellers),
            max_per_account: row.values.max_per_account.filter(|new| *new != max_per_account),
            open: row.values.open.filter(|new| *new != stock.open),
            ..Update::default()
        };
        if purpose == Purpose::Add || update == Update::default() {
            report.unchanged.push(name);
            report.other_prices.extend(update.price.map(|price_in_file| OtherPrice { name, price, price_in_file }));
            report.other_quantities.extend(update.quantity.map(|_| name));
            report.unapplied_max_quantities.extend(update.max_quantity.map(|_| name));
            if update.sellers.is_some() || update.max_per_account.is_some() || update.open.is_some() {
                report.other_rules.push(name);
            }
            return Ok(None);
        }
        let listing = Listing::new(new_key(), name, ListingChange::Update(update));
        // Apply the change locally with the replicas' rules to get the new values or the rejection reason. The 1 is the
        // total number of stocks, which matters only for adding one.
        let new = decide_listing(Some(&old), 1, &listing)?;
        report.updated.insert(name, differences(&old, &new));
        if report.dry_run && new.shortfall() > 0 {
            report.shortfalls.insert(name, new.shortfall());
        }
        Ok(Some(listing))
    }
}

/// Returns the change that closes the stock of a `row` that `listing` adds, if the file says that it is closed.
pub(super) fn closing(row: &Row, listing: &Listing) -> Option<Listing> {
    let close = ListingChange::Update(Update { open: Some(false), ..Update::default() });
    let is_needed = row.is_closed() && matches!(listing.change, ListingChange::List { .. });
    is_needed.then(|| Listing { key: new_key(), change: close, ..listing.clone() })
}

/// Describes each value that differs between two states of a stock, for example as `price 9.99 -> 10.49`.
fn differences(old: &Stock, new: &Stock) -> Vec<String> {
    let maximum = |max: Option<u64>| max.map_or_else(|| "none".into(), |max| max.to_string());
    let changed = [
        difference("price", old.price, new.price),
        difference("on_hand", old.on_hand, new.on_hand),
        difference("max_quantity", maximum(old.max_quantity), maximum(new.max_quantity)),
        difference("sellers", old.sellers, new.sellers),
        difference("max_per_account", maximum(old.max_per_account), maximum(new.max_per_account)),
        difference("is_open", old.is_open, new.is_open),
    ];
    changed.into_iter().flatten().collect()
}

fn difference<T: PartialEq + std::fmt::Display>(field: &str, old: T, new: T) -> Option<String> {
    (old != new).then(|| format!("{field} {old} -> {new}"))
}
