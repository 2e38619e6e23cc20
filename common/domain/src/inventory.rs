//! The trade rule: decides whether a trade happens and computes the new state of the stock.
//!
//! Invariant: for every stock, `listed + sold - bought == quantity + held`, where clients sell and buy.

use serde::{Deserialize, Serialize};

use crate::{
    error::{ApiError, CommitStatus, ErrorKind},
    limits::{HOLDS_MAX, STOCK_QUANTITY_MAX, STOCKS_MAX},
    operation::{Line, Listing, ListingChange, QuantityChange, Sellers, Trade, Update},
    values::{Cents, Quantity, Side, StockName},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stock {
    pub name: StockName,
    /// The price per unit.
    pub price: Cents,
    /// What can be bought now.
    pub quantity: u64,
    /// The total quantity bought and sold. It stops counting at [`STOCK_QUANTITY_MAX`].
    pub trade_volume: u64,
    /// 1 when first listed, plus one for each order, each listing change, and each line that is held or released.
    /// It goes on after a removal.
    pub version: u64,
    /// The limit of `quantity + held`, so that a hold can always end. `None` stands for [`STOCK_QUANTITY_MAX`].
    pub max_quantity: Option<u64>,
    pub is_removed: bool,
    /// What open holds have reserved.
    pub held: u64,
    pub sellers: Sellers,
    /// The most that one account may own and hold together.
    pub max_per_account: Option<u64>,
}

/// What one account has of one stock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountPosition {
    /// Bought minus sold and returned. It can be negative if anyone may sell the stock.
    pub quantity: i64,
    pub held: u64,
}

/// A stock as a replica stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StockRecord {
    pub stock: Stock,
    /// The total quantity that was listed or restocked, without what was left when the stock was removed. Negative if
    /// clients had sold more than was listed.
    /// Invariant: `stock.quantity + stock.held == listed + sold by clients - bought by clients`, modulo 2^64.
    pub listed: i64,
}

impl Stock {
    /// A stock without rules, as it is when it is first listed.
    pub fn new(name: StockName, price: Cents, quantity: u64) -> Self {
        Self {
            name,
            price,
            quantity,
            trade_volume: 0,
            version: 1,
            max_quantity: None,
            is_removed: false,
            held: 0,
            sellers: Sellers::Anyone,
            max_per_account: None,
        }
    }

    /// Rejects a stock that has more than its maximum.
    pub fn check_maximum(&self) -> Result<(), Rejection> {
        let max = self.max_quantity.unwrap_or(STOCK_QUANTITY_MAX).min(STOCK_QUANTITY_MAX);
        if self.quantity.saturating_add(self.held) > max { Err(Rejection::QuantityLimit { max }) } else { Ok(()) }
    }

    fn check_version(&self, required: Option<u64>) -> Result<(), Rejection> {
        match required {
            Some(version) if version != self.version => Err(Rejection::StockChanged { version: self.version }),
            _ => Ok(()),
        }
    }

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
        let mut merged: Vec<Self> = changes.into_iter().collect();
        // The sort is stable, and fast because the changes of each entry are sorted already.
        merged.sort_by_key(|change| change.stock.name);
        merged.dedup_by(|later, first| {
            // The first change of a stock gives the previous version, and the last one the new state.
            let is_same = later.stock.name == first.stock.name;
            if is_same {
                first.stock = later.stock;
            }
            is_same
        });
        merged
    }
}

/// Why an operation was rejected. Retries with the same key get the same rejection. Add new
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
    #[error("this stock has rules for accounts; name the account that trades")]
    AccountRequired,
    #[error("limit per account exceeded: it allows {available} more")]
    AccountLimit { available: u64 },
    #[error("insufficient position: the account owns {available}")]
    InsufficientPosition { available: u64 },
    #[error("clients cannot sell this stock; return the order instead")]
    SellingDisabled,
    #[error("cannot remove the stock: holds reserve {held} of it; cancel them, or wait until they end")]
    StockHeld { held: u64 },
    #[error(
        "cannot hold another basket: this client has its share of the {HOLDS_MAX} open holds; try later with a new key"
    )]
    TooManyHolds,
    #[error("basket not found")]
    BasketNotFound,
    #[error("the hold has expired, and nothing was bought; make a new basket")]
    HoldExpired,
    #[error("the basket was cancelled, and nothing was bought; make a new basket")]
    BasketCancelled,
    #[error("the basket is confirmed; return its orders instead")]
    BasketConfirmed,
    #[error("order not found")]
    OrderNotFound,
    #[error("return limit exceeded: {available} of this order can still be returned")]
    ReturnLimit { available: u64 },
    #[error("cannot return a sell; name the number of a buy")]
    NotABuy,
    #[error("only the token that made this basket or order, or one with the scope 'admin', can change it")]
    OtherToken,
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let mut error = Self::new(rejection.kind(), rejection.to_string()).with_outcome(CommitStatus::NotApplied);
        match rejection {
            Rejection::InsufficientQuantity { available }
            | Rejection::AccountLimit { available }
            | Rejection::InsufficientPosition { available }
            | Rejection::ReturnLimit { available } => error.available = Some(available),
            Rejection::NotABuy => error.available = Some(0),
            Rejection::PriceLimit { price } => error.price = Some(price),
            _ => {}
        }
        error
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
            Self::AccountRequired => ErrorKind::AccountRequired,
            Self::AccountLimit { .. } => ErrorKind::AccountLimit,
            Self::InsufficientPosition { .. } => ErrorKind::InsufficientPosition,
            Self::SellingDisabled => ErrorKind::SellingDisabled,
            Self::StockHeld { .. } => ErrorKind::StockHeld,
            Self::TooManyHolds => ErrorKind::TooManyHolds,
            Self::BasketNotFound => ErrorKind::BasketNotFound,
            Self::HoldExpired => ErrorKind::HoldExpired,
            Self::BasketCancelled => ErrorKind::BasketCancelled,
            Self::BasketConfirmed => ErrorKind::BasketConfirmed,
            Self::OrderNotFound => ErrorKind::OrderNotFound,
            Self::ReturnLimit { .. } | Self::NotABuy => ErrorKind::ReturnLimit,
            Self::OtherToken => ErrorKind::Forbidden,
        }
    }
}

/// The ways in which units move between the market, a hold and an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Movement {
    /// From the market to the account for a buy, and back for a sell or a return.
    Trade(Side),
    /// From the market to a hold.
    Hold,
    /// From a hold to the account.
    Confirm,
    /// From a hold to the market.
    Release,
}

/// A stock, and the position in it of the account that trades, if there is one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Balances {
    pub stock: Stock,
    pub position: Option<AccountPosition>,
}

impl Balances {
    /// Decides a trade, and returns the balances after it.
    pub fn trade(self, trade: &Trade) -> Result<Self, Rejection> {
        self.check_listed()?;
        self.stock.check_version(trade.stock_version)?;
        self.check(&trade.line())?;
        Ok(self.moved(Movement::Trade(trade.side), trade.quantity))
    }

    /// The rule for every buy, sell and hold.
    pub fn check(&self, line: &Line) -> Result<(), Rejection> {
        let stock = &self.stock;
        let quantity = line.quantity.get();
        self.check_listed()?;
        if self.position.is_none() && (stock.sellers == Sellers::Owners || stock.max_per_account.is_some()) {
            return Err(Rejection::AccountRequired);
        }
        let is_worse = |limit: Cents| match line.side {
            Side::Buy => stock.price > limit,
            Side::Sell => stock.price < limit,
        };
        if line.limit_price.is_some_and(is_worse) {
            return Err(Rejection::PriceLimit { price: stock.price });
        }
        match line.side {
            Side::Buy => self.check_buy(quantity),
            Side::Sell if stock.sellers == Sellers::Nobody => Err(Rejection::SellingDisabled),
            Side::Sell => self.check_take_back(quantity),
        }
    }

    fn check_listed(&self) -> Result<(), Rejection> {
        if self.stock.is_listed() { Ok(()) } else { Err(Rejection::StockNotFound) }
    }

    fn check_buy(&self, quantity: u64) -> Result<(), Rejection> {
        if let (Some(max), Some(position)) = (self.stock.max_per_account, self.position) {
            // Held units count. Otherwise an account could hold its limit many times, and confirm all of these holds.
            let available = max.saturating_sub_signed(position.quantity).saturating_sub(position.held);
            if quantity > available {
                return Err(Rejection::AccountLimit { available });
            }
        }
        if quantity > self.stock.quantity {
            return Err(Rejection::InsufficientQuantity { available: self.stock.quantity });
        }
        Ok(())
    }

    /// What a sell and a return have in common. Without the check of the position, an owner could sell a ticket and also
    /// return it, which would make two of one.
    pub fn check_take_back(&self, quantity: u64) -> Result<(), Rejection> {
        self.check_listed()?;
        if let Some(position) = self.position
            && self.stock.sellers != Sellers::Anyone
        {
            let available = u64::try_from(position.quantity).unwrap_or(0);
            if quantity > available {
                return Err(Rejection::InsufficientPosition { available });
            }
        }
        Stock { quantity: self.stock.quantity.saturating_add(quantity), ..self.stock }.check_maximum()
    }

    /// Moves units without asking any rule. So the end of a hold cannot fail, whatever has changed since it began.
    ///
    /// # Panics
    /// If the market or the holds have fewer units than leave them.
    #[must_use]
    pub fn moved(mut self, movement: Movement, quantity: Quantity) -> Self {
        let units = quantity.get().cast_signed();
        let (market, held, owned) = match movement {
            Movement::Trade(Side::Buy) => (-units, 0, units),
            Movement::Trade(Side::Sell) => (units, 0, -units),
            Movement::Hold => (-units, units, 0),
            Movement::Confirm => (0, -units, units),
            Movement::Release => (units, -units, 0),
        };
        assert_eq!(market + held + owned, 0, "a movement neither makes nor destroys units");
        let stock = &mut self.stock;
        stock.quantity = stock.quantity.strict_add_signed(market);
        stock.held = stock.held.strict_add_signed(held);
        // The volume is a statistic. If its limit rejected trades, one client could stop a stock for good.
        stock.trade_volume = stock.trade_volume.saturating_add(owned.unsigned_abs()).min(STOCK_QUANTITY_MAX);
        stock.version += 1;
        if let Some(position) = &mut self.position {
            position.quantity = position.quantity.saturating_add(owned);
            position.held = position.held.strict_add_signed(held);
            assert!(position.held <= stock.held, "the holds of an account are among those of the stock");
        }
        self
    }
}

/// Decides a trade without an account, and returns the new state of the stock.
pub fn decide(stock: Option<&Stock>, trade: &Trade) -> Result<Stock, Rejection> {
    let stock = *stock.ok_or(Rejection::StockNotFound)?;
    Ok(Balances { stock, position: None }.trade(trade)?.stock)
}

/// Decides a listing change and returns the new state of the stock. `records` is the number of stocks, including removed
/// ones.
pub fn decide_listing(stock: Option<&Stock>, records: usize, listing: &Listing) -> Result<Stock, Rejection> {
    let listed = stock.copied().filter(Stock::is_listed).ok_or(Rejection::StockNotFound);
    let new = |price, quantity| match stock {
        Some(stock) if stock.is_listed() => Err(Rejection::AlreadyListed),
        Some(removed) => Ok(Stock { trade_volume: removed.trade_volume, ..Stock::new(listing.name, price, quantity) }),
        None if records >= STOCKS_MAX => Err(Rejection::TooManyStocks),
        None => Ok(Stock::new(listing.name, price, quantity)),
    };
    let changed = match listing.change {
        ListingChange::List { price, quantity, max_quantity, sellers, max_per_account } => {
            Stock { max_quantity, sellers, max_per_account, ..new(price, quantity)? }
        }
        ListingChange::Reprice { price } => Stock { price, ..listed? },
        ListingChange::Restock { quantity } => Stock { quantity: listed?.quantity.saturating_add(quantity), ..listed? },
        ListingChange::Update(update) => updated(listed?, update)?,
        ListingChange::Remove => match listed?.held {
            0 => Stock { quantity: 0, max_quantity: None, is_removed: true, ..listed? },
            held => return Err(Rejection::StockHeld { held }),
        },
    };
    changed.check_maximum()?;
    Ok(Stock { version: stock.map_or(0, |stock| stock.version) + 1, ..changed })
}

fn updated(stock: Stock, update: Update) -> Result<Stock, Rejection> {
    stock.check_version(update.version)?;
    let available = stock.quantity;
    let quantity = match update.quantity {
        None => available,
        Some(QuantityChange::Set(quantity)) => quantity,
        Some(QuantityChange::Lower(by)) => {
            available.checked_sub(by).ok_or(Rejection::InsufficientQuantity { available })?
        }
    };
    Ok(Stock {
        quantity,
        price: update.price.unwrap_or(stock.price),
        max_quantity: update.max_quantity.unwrap_or(stock.max_quantity),
        sellers: update.sellers.unwrap_or(stock.sellers),
        max_per_account: update.max_per_account.unwrap_or(stock.max_per_account),
        ..stock
    })
}
