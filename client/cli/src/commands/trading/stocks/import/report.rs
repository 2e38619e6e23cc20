//! What an import prints.

use std::collections::BTreeMap;

use bazaar_shop::{Cents, Listing, ListingChange, StockName};
use serde::Serialize;
use stock_bazaar::new_key;

use crate::{
    commands::trading::stocks::shortfall_text,
    output::{Report, abridged, counted, hint},
};

/// A report line lists at most this many stocks.
const NAMES_SHOWN_MAX: usize = 10;
/// A report or an error explains at most this many rejected stocks, and this many prices that differ.
pub(super) const EXPLAINED_MAX: usize = 10;

/// What an import did to each stock in the file, or would do with `--dry-run`.
#[derive(Debug, Default, Serialize)]
pub(super) struct ImportReport {
    pub(super) dry_run: bool,
    pub(super) added: Vec<StockName>,
    /// For each updated stock, its changes, such as `price 9.99 -> 10.49`.
    pub(super) updated: BTreeMap<StockName, Vec<String>>,
    /// For each stock with more units held than on hand, the difference.
    pub(super) shortfalls: BTreeMap<StockName, u64>,
    /// For each stock that could not be imported, the reason.
    pub(super) rejected: BTreeMap<StockName, String>,
    /// The stocks in the file that already existed and were not changed.
    pub(super) unchanged: Vec<StockName>,
    /// The unchanged stocks for which the file has a different price.
    pub(super) other_prices: Vec<OtherPrice>,
    /// The unchanged stocks for which the file has a different quantity.
    pub(super) other_quantities: Vec<StockName>,
    /// The unchanged stocks for which the file has a different `max_quantity`.
    pub(super) unapplied_max_quantities: Vec<StockName>,
    /// The unchanged stocks for which the file has different `sellers`, `max_per_account` or `is_open`.
    pub(super) other_rules: Vec<StockName>,
    /// The removed stocks for which the file lacks a price or a quantity. They stay removed.
    pub(super) removed: Vec<StockName>,
    /// The new stocks that were not added, because `--column quantity=` ignores their quantities.
    pub(super) skipped: Vec<StockName>,
    /// Notes about the file, such as the columns that were ignored.
    notes: Vec<String>,
    /// The command that applies the file's prices and rules.
    #[serde(skip)]
    update_command: String,
}

impl ImportReport {
    pub(super) fn new(dry_run: bool, notes: Vec<String>, update_command: String) -> Self {
        Self { dry_run, notes, update_command, ..Self::default() }
    }
}

/// A stock whose current `price` differs from the price in the imported file.
#[derive(Debug, Serialize)]
pub(super) struct OtherPrice {
    pub(super) name: StockName,
    pub(super) price: Cents,
    pub(super) price_in_file: Cents,
}

impl Report for ImportReport {
    fn to_text(&self, _colour: bool) -> String {
        let updates = self.updated.iter().map(|(name, values)| format!("{name}: {}", values.join(", ")));
        let mut lines: Vec<String> = updates.collect();
        for (what, stocks) in [
            (if self.dry_run { "would add" } else { "added" }, &self.added),
            (if self.dry_run { "would update" } else { "updated" }, &self.updated.keys().copied().collect()),
            ("already listed and not changed:", &self.unchanged),
            ("removed, and not added again:", &self.removed),
            ("different quantity in the file, not applied:", &self.other_quantities),
            ("max_quantity in the file, not applied:", &self.unapplied_max_quantities),
            ("different rules in the file, not applied:", &self.other_rules),
            ("new, and not added:", &self.skipped),
        ] {
            if !stocks.is_empty() {
                lines.push(format!("{what} {}", named(stocks)));
            }
        }
        if !self.skipped.is_empty() {
            lines.push("to add new stocks, import the file with its quantities and without --update".into());
        }
        for &OtherPrice { name, price, price_in_file } in self.other_prices.iter().take(EXPLAINED_MAX) {
            let reprice = Listing::new(new_key(), name, ListingChange::Reprice { price: price_in_file });
            let command = hint::change_stock(&reprice);
            lines.push(format!("{name} costs {price}, but {price_in_file} in the file; to change it, run: {command}"));
        }
        if self.other_prices.len() > EXPLAINED_MAX {
            let more = self.other_prices.len() - EXPLAINED_MAX;
            lines.push(format!("and {more} more; to apply the file's prices and rules, run: {}", self.update_command));
        }
        lines.extend(self.shortfalls.iter().map(|(name, units)| shortfall_text(*name, *units)));
        let rejected = self.rejected.iter().map(|(name, reason)| format!("cannot import {name}: {reason}"));
        lines.extend(rejected.take(EXPLAINED_MAX));
        if self.rejected.len() > EXPLAINED_MAX {
            lines.push(format!("and {} more, which --output json lists", self.rejected.len() - EXPLAINED_MAX));
        }
        lines.join("\n")
    }
}

/// Counts the stocks and lists the first few, for example as `2 stocks (lamp, mug)`.
pub(super) fn named(stocks: &[StockName]) -> String {
    format!("{} ({})", counted(stocks.len() as u64, "stock"), abridged(stocks.iter(), NAMES_SHOWN_MAX, ", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_exceeds_the_limit_is_counted_instead_of_explained() {
        for more in [0, 1] {
            let mut report = ImportReport::default();
            for number in 0..EXPLAINED_MAX + more {
                let name = format!("S{number}").parse().unwrap();
                let price = Cents::new(1).unwrap();
                report.other_prices.push(OtherPrice { name, price, price_in_file: price });
                report.rejected.insert(name, "no".into());
            }
            let text = report.to_text(false);
            assert_eq!(
                (text.lines().count(), text.matches("and 1 more").count()),
                (2 * (EXPLAINED_MAX + more), 2 * more)
            );
        }
    }
}
