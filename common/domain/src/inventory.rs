//! The trade rule: decides whether a trade happens and computes the new state of the stock.
//!
//! Invariant: for every stock, `listed + sold - bought == quantity >= 0`, where clients sell and buy.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    error::{ApiError, CommitStatus, ErrorKind},
    limits::{STOCK_QUANTITY_MAX, STOCKS_MAX},
    operation::{Listing, ListingChange, Trade},
    values::{Cents, Side, StockName},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stock {
    pub name: StockName,
    /// The price per unit.
    pub price: Cents,
    pub quantity: u64,
    /// The total quantity bought and sold. It stops counting at [`STOCK_QUANTITY_MAX`].
    pub trade_volume: u64,
    /// 1 when first listed, plus one for each accepted trade or listing change of this stock, also after a removal.
    pub version: u64,
    /// Sells and restocks that would exceed it are rejected. `None` stands for [`STOCK_QUANTITY_MAX`].
    pub max_quantity: Option<u64>,
    pub is_removed: bool,
}

/// A stock as a replica stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StockRecord {
    pub stock: Stock,
    /// The total quantity that was listed or restocked, without what was left when the stock was removed. Negative if
    /// clients had sold more than was listed.
    /// Invariant: `stock.quantity == listed + sold by clients - bought by clients`, modulo 2^64.
    pub listed: i64,
}

impl Stock {
    /// Whether clients find the stock. A removed one keeps its record, so that no version is used again when it is listed
    /// again.
    pub fn is_listed(&self) -> bool {
        !self.is_removed
    }
}

/// The new state of a stock after one or more operations. The leader publishes these to the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StockChange {
    /// The stock's version before the operations; `None` if it had never been listed.
    pub previous_version: Option<u64>,
    pub stock: Stock,
}

impl StockChange {
    /// Combines changes that are in log order into one for each stock, sorted by name.
    pub fn merge(changes: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut merged = BTreeMap::new();
        for change in changes {
            // The first change of a stock gives the previous version, and the last one the new state.
            merged.entry(change.stock.name).or_insert(change).stock = change.stock;
        }
        merged.into_values().collect()
    }
}

/// Why a trade or a listing change was rejected. Retries with the same key get the same rejection. Add new
/// variants at the end, because their position is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    #[error("stock not found")]
    StockNotFound,
    #[error("insufficient quantity: {available} available")]
    InsufficientQuantity { available: u64 },
    /// The quantity would exceed the stock's maximum.
    #[error("quantity limit exceeded: the maximum is {max}")]
    QuantityLimit { max: u64 },
    #[error("the stock is already listed; change its price or quantity instead")]
    AlreadyListed,
    #[error("cannot list another stock: the limit is {STOCKS_MAX} stocks")]
    TooManyStocks,
    /// The price is worse for the client than the trade's limit.
    #[error("limit price not met: the current price is {price}")]
    PriceLimit { price: Cents },
    #[error("the stock has changed: its version is {version}")]
    StockChanged { version: u64 },
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        Self::new(rejection.kind(), rejection.to_string()).with_outcome(CommitStatus::NotApplied)
    }
}

impl Rejection {
    pub fn kind(self) -> ErrorKind {
        match self {
            Self::StockNotFound => ErrorKind::StockNotFound,
            Self::InsufficientQuantity { .. } => ErrorKind::InsufficientQuantity,
            Self::QuantityLimit { .. } => ErrorKind::QuantityLimit,
            Self::AlreadyListed => ErrorKind::AlreadyListed,
            Self::TooManyStocks => ErrorKind::TooManyStocks,
            Self::PriceLimit { .. } => ErrorKind::PriceLimit,
            Self::StockChanged { .. } => ErrorKind::StockChanged,
        }
    }
}

/// Decides a trade and returns the new state of the stock.
pub fn decide(stock: Option<&Stock>, trade: &Trade) -> Result<Stock, Rejection> {
    let stock = stock.filter(|stock| stock.is_listed()).ok_or(Rejection::StockNotFound)?;
    if trade.stock_version.is_some_and(|version| version != stock.version) {
        return Err(Rejection::StockChanged { version: stock.version });
    }
    let is_worse = |limit: Cents| match trade.side {
        Side::Buy => stock.price > limit,
        Side::Sell => stock.price < limit,
    };
    if trade.limit_price.is_some_and(is_worse) {
        return Err(Rejection::PriceLimit { price: stock.price });
    }
    let traded = trade.quantity.get();
    let quantity = match trade.side {
        Side::Buy => {
            stock.quantity.checked_sub(traded).ok_or(Rejection::InsufficientQuantity { available: stock.quantity })?
        }
        Side::Sell => add_quantity(stock, traded)?,
    };
    // The volume is a statistic. If its limit rejected trades, one client could stop a stock for good.
    let trade_volume = stock.trade_volume.saturating_add(traded).min(STOCK_QUANTITY_MAX);
    Ok(Stock { quantity, trade_volume, version: stock.version + 1, ..*stock })
}

/// Decides a listing change and returns the new state of the stock. `records` is the number of stocks, including removed
/// ones.
pub fn decide_listing(stock: Option<&Stock>, records: usize, listing: &Listing) -> Result<Stock, Rejection> {
    match (&listing.change, stock.filter(|stock| stock.is_listed())) {
        (ListingChange::List { .. }, Some(_)) => Err(Rejection::AlreadyListed),
        (ListingChange::List { .. }, None) if stock.is_none() && records >= STOCKS_MAX => Err(Rejection::TooManyStocks),
        (ListingChange::List { price, quantity, max_quantity }, None) => {
            let max = max_quantity.unwrap_or(STOCK_QUANTITY_MAX).min(STOCK_QUANTITY_MAX);
            if *quantity > max {
                return Err(Rejection::QuantityLimit { max });
            }
            Ok(Stock {
                name: listing.name,
                price: *price,
                quantity: *quantity,
                trade_volume: stock.map_or(0, |removed| removed.trade_volume),
                version: stock.map_or(0, |removed| removed.version) + 1,
                max_quantity: *max_quantity,
                is_removed: false,
            })
        }
        (_, None) => Err(Rejection::StockNotFound),
        (ListingChange::Reprice { price }, Some(stock)) => {
            Ok(Stock { price: *price, version: stock.version + 1, ..*stock })
        }
        (ListingChange::Restock { quantity }, Some(stock)) => {
            Ok(Stock { quantity: add_quantity(stock, *quantity)?, version: stock.version + 1, ..*stock })
        }
        (ListingChange::Remove, Some(stock)) => {
            Ok(Stock { quantity: 0, max_quantity: None, is_removed: true, version: stock.version + 1, ..*stock })
        }
    }
}

fn add_quantity(stock: &Stock, added: u64) -> Result<u64, Rejection> {
    let max = stock.max_quantity.unwrap_or(STOCK_QUANTITY_MAX).min(STOCK_QUANTITY_MAX);
    stock.quantity.checked_add(added).filter(|quantity| *quantity <= max).ok_or(Rejection::QuantityLimit { max })
}
