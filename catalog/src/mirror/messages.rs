//! The input and output types of the mirror.

use std::collections::BTreeMap;

use bazaar_protocol::{
    MonotonicTime,
    internal::{InvalidatedStocks, InventorySnapshot},
};
use bazaar_shop::{Stock, StockChange, StockName};

/// The inventory as stored on disk.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InventoryCopy {
    /// The last log index applied to the mirror.
    pub applied: u64,
    pub stocks: BTreeMap<StockName, Stock>,
}

/// The result of [`super::Mirror::check_batch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchVerdict {
    /// Store and expose this change. It is empty if the batch does not start at the mirror's log index.
    Apply(Change),
    /// This change is invalid, or does not continue the version in the mirror. Ask the leader for the inventory.
    NeedsInventory(StockChange),
}

/// A validated change to the mirror, ready to be stored and then exposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The log index of the mirror after the change.
    pub through: u64,
    pub update: StockUpdate,
}

impl Change {
    /// Returns the change that removes all stocks and resets the log index to 0.
    pub fn to_empty() -> Self {
        Self { through: 0, update: StockUpdate::All(BTreeMap::new()) }
    }
}

impl From<InventorySnapshot> for Change {
    /// Returns the change that replaces all stocks with those of `inventory`.
    fn from(inventory: InventorySnapshot) -> Self {
        let stocks = inventory.stocks.into_iter().map(|stock| (stock.name, stock)).collect();
        Self { through: inventory.index, update: StockUpdate::All(stocks) }
    }
}

/// The stocks that a [`Change`] writes: some of them, or all.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum StockUpdate {
    /// New and changed stocks, sorted by name. All others are unchanged.
    Changed(Vec<Stock>),
    /// A new inventory.
    All(BTreeMap<StockName, Stock>),
}

impl StockUpdate {
    /// The stocks that no cache may keep. Any stock may differ in a new inventory, or be missing from it.
    pub(super) fn invalidates(&self) -> InvalidatedStocks {
        match self {
            Self::Changed(stocks) => InvalidatedStocks::Named(stocks.iter().map(|stock| stock.name).collect()),
            Self::All(_) => InvalidatedStocks::All,
        }
    }

    /// Whether this update may change the stock `name`. A full inventory may change any stock.
    pub(super) fn contains(&self, name: StockName) -> bool {
        match self {
            Self::Changed(stocks) => stocks.binary_search_by_key(&name, |stock| stock.name).is_ok(),
            Self::All(_) => true,
        }
    }
}

/// The result of [`super::Mirror::advance`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Advance {
    /// No change is pending any more. If a new inventory was exposed, this holds the old one, so that the caller can
    /// free its memory after releasing the lock.
    Exposed(Option<BTreeMap<StockName, Stock>>),
    /// The change is waiting for acknowledgements. Call `advance` again no later than this.
    Waits(MonotonicTime),
}
