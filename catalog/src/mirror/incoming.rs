//! Checks what a leader publishes, so that the mirror only moves forward and misses no change (lease rule R9).
//!
//! Requests can be delayed, duplicated, or from a deposed leader. None of that makes their content wrong, because
//! committed entries never change (Raft, figure 3, State Machine Safety). So the checks need no term.

use bazaar_protocol::{
    ApiError,
    internal::{InventorySnapshot, PublishBatch},
};
use bazaar_shop::{
    Stock, StockChange,
    limits::{STOCK_QUANTITY_MAX, STOCKS_MAX},
};

use super::{BatchVerdict, Change, Mirror, StockUpdate};

/// The maximum stock version. JSON numbers are exact up to this value, and a million changes per second would need
/// centuries to reach it.
const STOCK_VERSION_MAX: u64 = 1 << 53;

impl Mirror {
    /// Decides what to do with a batch from the leader. The batch is applied only if it starts at exactly the mirror's
    /// log index, and if each change continues the version of its stock (lease rule R9).
    ///
    /// # Errors
    /// `invalid_request` if the batch contradicts itself.
    ///
    /// # Panics
    /// If a change is pending.
    pub fn check_batch(&self, batch: &PublishBatch) -> Result<BatchVerdict, ApiError> {
        assert!(self.pending.is_none(), "a batch is compared with the applied stocks, so they must be exposed");
        let PublishBatch { previous, through, changes } = batch;
        if previous > through || (previous == through && !changes.is_empty()) {
            let text = format!("invalid batch: it starts after index {previous} and ends at {through}");
            return Err(ApiError::invalid(text));
        }
        if !changes.is_sorted_by(|first, second| first.stock.name < second.stock.name) {
            return Err(ApiError::invalid("invalid batch: expected one change for each stock, sorted by name"));
        }
        if *previous != self.applied {
            // A batch that starts later leaves a gap, for example after a crash that lost writes. Stocks that changed
            // only in the gap would stay stale. A batch that starts earlier was duplicated or reordered. Its changes
            // are merged, so the new part cannot be checked on its own. In both cases the mirror is unchanged, and the
            // reply tells the leader where to start.
            return Ok(BatchVerdict::Apply(self.empty_change()));
        }
        let mut records = self.stocks.len();
        for change in changes {
            if change.previous_version.is_none() {
                records += 1;
            }
            if !self.is_continued_by(change) || !is_in_range(&change.stock) || records > STOCKS_MAX {
                // The mirror and the leader disagree at the same log index, so other stocks may be wrong, too. Applying
                // nothing keeps the mirror below `through`, so the leader's inventory will be accepted as newer. If
                // that inventory is lost, the next batch ends up here again, even after a restart or an election.
                return Ok(BatchVerdict::NeedsInventory(*change));
            }
        }
        let update = StockUpdate::Changed(changes.iter().map(|change| change.stock).collect());
        Ok(BatchVerdict::Apply(Change { through: *through, update }))
    }

    /// Returns a no-op change for a skipped batch.
    ///
    /// A restarted catalog exposes nothing until all earlier leases expire (lease rule R6), and this change waits for
    /// that like any other. The reply then tells the leader what is exposed, so the leader need not ask again.
    pub fn empty_change(&self) -> Change {
        Change { through: self.applied, update: StockUpdate::Changed(Vec::new()) }
    }

    /// Whether `change` directly follows the mirror: its previous version must equal the mirror's version of that stock
    /// (`None` for a new stock), and its new version must be higher.
    fn is_continued_by(&self, change: &StockChange) -> bool {
        // Removed stocks count, because their versions continue when they are relisted.
        let own = self.record(change.stock.name).map(|stock| stock.version);
        change.previous_version == own && change.stock.version > own.unwrap_or(0)
    }

    /// Whether `inventory` should replace the mirror. It does only if its log index is higher, so that lookups never
    /// regress to older values.
    ///
    /// # Errors
    /// `invalid_request` if it has too many stocks or a number that is out of range.
    pub fn accepts_inventory(&self, inventory: &InventorySnapshot) -> Result<bool, ApiError> {
        let count = inventory.stocks.len();
        if count > STOCKS_MAX {
            let text = format!("the inventory has {count} stocks, but at most {STOCKS_MAX} are allowed");
            return Err(ApiError::invalid(text));
        }
        if let Some(Stock { name, .. }) = inventory.stocks.iter().find(|stock| !is_in_range(stock)) {
            return Err(ApiError::invalid(format!("invalid inventory: stock {name} has a value out of range")));
        }
        Ok(inventory.index > self.applied)
    }
}

/// Whether the quantities and the version of a stock are within their limits.
fn is_in_range(stock: &Stock) -> bool {
    stock.on_hand.max(stock.held).max(stock.trade_volume) <= STOCK_QUANTITY_MAX && stock.version <= STOCK_VERSION_MAX
}
