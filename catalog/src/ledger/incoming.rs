//! Checks what a leader publishes before it enters the copy (R9).
//!
//! Requests can be late, repeated, or from a leader that has been replaced. None of that makes their content wrong,
//! because committed entries never change (Raft, figure 3, State Machine Safety). So the checks need no term.

use bazaar_protocol::{
    ApiError,
    internal::{InventorySnapshot, PublishBatch},
};
use bazaar_shop::{
    Stock, StockChange,
    limits::{STOCK_QUANTITY_MAX, STOCKS_MAX},
};

use super::{BatchVerdict, Change, Ledger, StockUpdate};

/// JSON numbers are exact up to here. It allows a million changes per second for centuries.
const STOCK_VERSION_MAX: u64 = 1 << 53;

impl Ledger {
    /// Decides what to do with a published batch (R9).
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
            // only in the gap would stay old. A batch that starts earlier was repeated or overtaken. Its changes are
            // merged, so the new part cannot be checked on its own. In both cases the copy stays as it is, and the reply
            // tells the leader where to start.
            return Ok(BatchVerdict::Apply(self.empty_change()));
        }
        let mut records = self.stocks.len();
        for change in changes {
            if change.previous_version.is_none() {
                records += 1;
            }
            if !self.is_continued_by(change) || !is_in_range(&change.stock) || records > STOCKS_MAX {
                // The copy and the leader disagree at the same log index, so other stocks may be wrong, too. Applying
                // nothing keeps the copy below `through`. Then the leader's inventory is newer (R9), and if it gets
                // lost, the next batch ends up here again, also after a restart or an election.
                return Ok(BatchVerdict::NeedsInventory(*change));
            }
        }
        let update = StockUpdate::Changed(changes.iter().map(|change| change.stock).collect());
        Ok(BatchVerdict::Apply(Change { through: *through, update }))
    }

    /// A change that leaves the copy as it is. Like any other, it is exposed only after the silence at the start (R6).
    /// So the reply to a skipped batch still tells the leader what is exposed, and the leader need not ask again.
    pub fn empty_change(&self) -> Change {
        Change { through: self.applied, update: StockUpdate::Changed(Vec::new()) }
    }

    /// Whether a change starts at the version in the copy, and raises it.
    fn is_continued_by(&self, change: &StockChange) -> bool {
        // Removed stocks count, because their versions go on when they are listed again.
        let own = self.record(change.stock.name).map(|stock| stock.version);
        change.previous_version == own && change.stock.version > own.unwrap_or(0)
    }

    /// Whether an inventory replaces the copy. Only a newer one does (R9).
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
            return Err(ApiError::invalid(format!("invalid inventory: a number of stock {name} is out of range")));
        }
        Ok(inventory.index > self.applied)
    }
}

fn is_in_range(stock: &Stock) -> bool {
    stock.on_hand.max(stock.held).max(stock.trade_volume) <= STOCK_QUANTITY_MAX && stock.version <= STOCK_VERSION_MAX
}
