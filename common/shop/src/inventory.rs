//! The trade rule: decides whether a trade happens and computes the new state of the stock.
//!
//! Invariant: for every stock, `on_hand` and `held` are the sums of its changes in the feed.

use serde::{Deserialize, Serialize};

use crate::{
    limits::{BASKET_LINES_MAX, HOLDS_MAX, STOCK_QUANTITY_MAX, STOCKS_MAX},
    operation::{Line, Listing, ListingChange, QuantityChange, Sellers, Trade, Update},
    values::{Cents, Quantity, Side, StockName},
};

/// An item that the shop sells, with its price, units and trading rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stock {
    pub name: StockName,
    /// The price per unit.
    pub price: Cents,
    /// The units that exist and are not sold. Held units count; sold ones do not, even if they are not shipped yet.
    pub on_hand: u64,
    /// The total quantity bought and sold. It saturates at [`STOCK_QUANTITY_MAX`].
    pub trade_volume: u64,
    /// 1 when first listed, plus one for each order, each listing change, and each line that is held or released.
    /// Removing the stock does not reset it.
    pub version: u64,
    /// Sells and managers cannot raise `on_hand` above this; returns can. `None` stands for [`STOCK_QUANTITY_MAX`].
    pub max_quantity: Option<u64>,
    pub is_removed: bool,
    /// The units reserved by open holds. Can exceed `on_hand` if a manager lowered it.
    pub held: u64,
    pub sellers: Sellers,
    /// The maximum number of units that one account may own and hold together, or `None` for no limit.
    pub max_per_account: Option<u64>,
    /// A closed stock accepts no buys, sells or new holds.
    pub is_open: bool,
    /// The version at which a manager last set or changed `on_hand`.
    pub counted_version: u64,
}

/// An account's position in one stock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountPosition {
    /// Bought minus sold and returned. It can be negative if anyone may sell the stock.
    pub quantity: i64,
    /// The units reserved by the account's open holds.
    pub held: u64,
}

impl Stock {
    /// A newly listed stock without rules.
    pub fn new(name: StockName, price: Cents, on_hand: u64) -> Self {
        Self {
            name,
            price,
            on_hand,
            is_open: true,
            counted_version: 1,
            trade_volume: 0,
            version: 1,
            max_quantity: None,
            is_removed: false,
            held: 0,
            sellers: Sellers::Anyone,
            max_per_account: None,
        }
    }

    /// The units that can be bought now: those on hand that no hold has reserved.
    pub fn quantity(&self) -> u64 {
        self.on_hand.saturating_sub(self.held)
    }

    /// The units held in excess of those on hand. 0 unless a manager lowered the stock below its holds.
    pub fn shortfall(&self) -> u64 {
        self.held.saturating_sub(self.on_hand)
    }

    /// Rejects a stock that exceeds its maximum.
    fn check_maximum(&self) -> Result<(), Rejection> {
        let max = self.max_quantity.unwrap_or(STOCK_QUANTITY_MAX).min(STOCK_QUANTITY_MAX);
        if self.on_hand > max { Err(Rejection::QuantityLimit { max }) } else { Ok(()) }
    }

    /// Rejects a request that requires a different stock version.
    fn check_version(&self, required: Option<u64>) -> Result<(), Rejection> {
        match required {
            Some(version) if version != self.version => Err(Rejection::StockChanged { version: self.version }),
            _ => Ok(()),
        }
    }

    /// Whether `change` is a count that does not say when it was taken, and could therefore put sold or reserved units
    /// on sale again. Even a count below the units on hand can do that, if it was taken before the last sale.
    pub fn needs_version_for(&self, change: &ListingChange) -> bool {
        let ListingChange::Update(Update { quantity: Some(count), version: None, .. }) = change else { return false };
        let (counted, current, has_moved) = match *count {
            QuantityChange::Count { on_hand, since: None } => (on_hand, self.on_hand, self.trade_volume > 0),
            // A hold lowers the available units just as a sale does.
            QuantityChange::Available(units) => (units, self.quantity(), self.trade_volume > 0 || self.held > 0),
            QuantityChange::Count { since: Some(_), .. } | QuantityChange::Lower(_) => return false,
        };
        self.is_listed() && has_moved && counted != 0 && counted != current
    }

    /// Whether the stock is on the market (not removed). A removed stock keeps its record, so that its versions
    /// continue if it is relisted.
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
    /// Coalesces changes, given in log order, into one per stock, sorted by name.
    pub fn merge(changes: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut merged: Vec<Self> = changes.into_iter().collect();
        // The sort is stable, and fast because each entry's changes are already sorted.
        merged.sort_by_key(|change| change.stock.name);
        merged.dedup_by(|later, first| {
            // A stock's first change gives the previous version, and the last one the new state.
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
    #[error("this stock requires an account")]
    AccountRequired,
    #[error("per-account limit exceeded: this account can buy {available} more")]
    AccountLimit { available: u64 },
    #[error("insufficient position: the account owns {available}")]
    InsufficientPosition { available: u64 },
    #[error(
        "clients cannot sell this stock; return the order instead, or allow sells with 'bazaar stocks set NAME \
         --sellers owners' (or anyone)"
    )]
    SellingDisabled,
    #[error("cannot remove the stock: {held} on hold; cancel the holds or wait for them to end")]
    StockHeld { held: u64 },
    #[error(
        "cannot hold another basket: this client has used its share of the {HOLDS_MAX} open holds; try later with \
         a new key"
    )]
    TooManyHolds,
    #[error("basket not found")]
    BasketNotFound,
    #[error("the hold has expired, and nothing was bought; create a new basket")]
    HoldExpired,
    #[error("the basket was cancelled, and nothing was bought; create a new basket")]
    BasketCancelled,
    #[error("the basket is already confirmed by another request, so this one changed nothing")]
    BasketConfirmed,
    #[error("order not found")]
    OrderNotFound,
    #[error("return limit exceeded: {available} of this order can still be returned")]
    ReturnLimit { available: u64 },
    #[error("cannot return a sell; specify the order number of a buy")]
    NotABuy,
    #[error("only the token that created this basket or order, or one with the scope 'admin', can change it")]
    OtherToken,
    #[error("the stock is closed")]
    StockClosed,
    #[error("with kept and added units at different prices, the hold would have more than {BASKET_LINES_MAX} lines")]
    TooManyLines,
    #[error(
        "the hold has a different version, so nothing was bought; void any payment for an earlier version, and \
         confirm with the version that the customer pays for"
    )]
    BasketChanged,
    #[error(
        "only the token that created this hold can confirm it with a version; an admin can confirm it without one, \
         unless it has changed"
    )]
    VersionOfOtherToken,
}

/// The ways in which units move between a stock, its holds and an account. The *shelf* is the stock's `on_hand`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Movement {
    /// From the shelf to the account for a buy, and back for a sell or a return.
    Trade(Side),
    /// A return whose units leave the account but are not put back on the shelf, for example because they are broken.
    Discard,
    /// Reserves units on the shelf.
    Hold,
    /// Reserved units go to the account.
    Confirm,
    /// Ends a reservation.
    Release,
}

/// A stock and the trading account's position in it, if any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Balances {
    pub stock: Stock,
    pub position: Option<AccountPosition>,
}

impl Balances {
    /// Decides a trade and returns the resulting balances.
    pub fn trade(self, trade: &Trade) -> Result<Self, Rejection> {
        self.check_listed()?;
        self.stock.check_version(trade.stock_version)?;
        self.check(&trade.line())?;
        Ok(self.moved(Movement::Trade(trade.side), trade.quantity))
    }

    /// Checks whether a buy, a sell or a hold is allowed, and returns the first rule that it violates. The stock must
    /// be listed and open, the price within the client's limit, and the quantity within the stock and account limits.
    pub fn check(&self, line: &Line) -> Result<(), Rejection> {
        let stock = &self.stock;
        let quantity = line.quantity.get();
        self.check_listed()?;
        if !stock.is_open {
            return Err(Rejection::StockClosed);
        }
        if self.position.is_none() && (stock.sellers == Sellers::Owners || stock.max_per_account.is_some()) {
            return Err(Rejection::AccountRequired);
        }
        line.check_limit(line.price.unwrap_or(stock.price))?;
        match line.side {
            Side::Buy => self.check_buy(quantity),
            Side::Sell if stock.sellers == Sellers::Nobody => Err(Rejection::SellingDisabled),
            Side::Sell => {
                self.check_owned(quantity)?;
                Stock { on_hand: stock.on_hand.saturating_add(quantity), ..*stock }.check_maximum()
            }
        }
    }

    /// Rejects a removed stock as if it did not exist.
    fn check_listed(&self) -> Result<(), Rejection> {
        if self.stock.is_listed() { Ok(()) } else { Err(Rejection::StockNotFound) }
    }

    /// Rejects a buy that would exceed the per-account limit or the available units.
    fn check_buy(&self, quantity: u64) -> Result<(), Rejection> {
        if let (Some(max), Some(position)) = (self.stock.max_per_account, self.position) {
            // Held units count. Otherwise an account could hold its limit many times, and confirm all of these holds.
            let available = max.saturating_sub_signed(position.quantity).saturating_sub(position.held);
            if quantity > available {
                return Err(Rejection::AccountLimit { available });
            }
        }
        if quantity > self.stock.quantity() {
            return Err(Rejection::InsufficientQuantity { available: self.stock.quantity() });
        }
        Ok(())
    }

    /// Rejects a sell or a return of more units than the account owns, unless anyone may sell the stock. Without this
    /// check, an owner could sell a ticket and also return it, and the shop would then have that ticket twice.
    fn check_owned(&self, quantity: u64) -> Result<(), Rejection> {
        if let Some(position) = self.position
            && self.stock.sellers != Sellers::Anyone
        {
            let available = u64::try_from(position.quantity).unwrap_or(0);
            if quantity > available {
                return Err(Rejection::InsufficientPosition { available });
            }
        }
        Ok(())
    }

    /// Decides a return of `quantity` units. Returns the new balances, and whether the units were put back on sale.
    ///
    /// A return succeeds even if the stock is closed, removed or at its maximum. It is rejected only if the stock
    /// requires sellers to own their units, and the account no longer does.
    pub fn take_back(self, quantity: Quantity, restock: bool) -> Result<(Self, bool), Rejection> {
        self.check_owned(quantity.get())?;
        let restock = restock && self.stock.is_listed() && self.stock.on_hand + quantity.get() <= STOCK_QUANTITY_MAX;
        Ok((self.moved(if restock { Movement::Trade(Side::Sell) } else { Movement::Discard }, quantity), restock))
    }

    /// Decides the purchase of held units and returns the new balances. It is rejected only if a manager lowered the
    /// stock so far that too few units exist. In that case, the holds that are confirmed first get the units.
    pub fn confirm(self, quantity: Quantity) -> Result<Self, Rejection> {
        if quantity.get() > self.stock.on_hand {
            return Err(Rejection::InsufficientQuantity { available: self.stock.on_hand });
        }
        Ok(self.moved(Movement::Confirm, quantity))
    }

    /// Returns the balances after moving `quantity` units, with the stock's version incremented. The caller must check
    /// the rules first.
    ///
    /// # Panics
    /// If the movement takes more units than are on hand or held.
    #[must_use]
    pub fn moved(mut self, movement: Movement, quantity: Quantity) -> Self {
        let units = quantity.get().cast_signed();
        // What the movement adds to the units on hand, to the held units, and to the units that the account owns.
        let (on_hand, held, owned) = match movement {
            Movement::Trade(Side::Buy) => (-units, 0, units),
            Movement::Trade(Side::Sell) => (units, 0, -units),
            Movement::Discard => (0, 0, -units),
            Movement::Hold => (0, units, 0),
            Movement::Confirm => (-units, -units, units),
            Movement::Release => (0, -units, 0),
        };
        let stock = &mut self.stock;
        stock.on_hand = stock.on_hand.strict_add_signed(on_hand);
        stock.held = stock.held.strict_add_signed(held);
        // The volume is only a statistic, so it saturates. If reaching the limit rejected trades instead, one client
        // could block a stock forever.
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

impl Line {
    /// Rejects a price above the line's limit for a buy, or below it for a sell.
    pub fn check_limit(&self, price: Cents) -> Result<(), Rejection> {
        let is_worse = |limit: Cents| if self.side == Side::Buy { price > limit } else { price < limit };
        if self.limit_price.is_some_and(is_worse) { Err(Rejection::PriceLimit { price }) } else { Ok(()) }
    }
}

/// Decides a trade without an account and returns the updated stock.
pub fn decide(stock: Option<&Stock>, trade: &Trade) -> Result<Stock, Rejection> {
    let stock = *stock.ok_or(Rejection::StockNotFound)?;
    Ok(Balances { stock, position: None }.trade(trade)?.stock)
}

/// Decides a request to list, change or remove a stock, and returns the updated stock. `records` is the total number of
/// stocks, including removed ones.
pub fn decide_listing(stock: Option<&Stock>, records: usize, listing: &Listing) -> Result<Stock, Rejection> {
    // `listed` is the stock for changes that need it on the market. `new` builds the stock for a request to list it.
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
        ListingChange::Restock { quantity } => Stock { on_hand: listed?.on_hand.saturating_add(quantity), ..listed? },
        ListingChange::Update(update) => updated(listed?, update)?,
        ListingChange::Remove => match listed?.held {
            0 => Stock { on_hand: 0, max_quantity: None, is_removed: true, ..listed? },
            held => return Err(Rejection::StockHeld { held }),
        },
    };
    // Returns can leave a stock above its maximum, and a manager must still be able to reprice or lower it. So the
    // maximum is checked only for a new stock, for added units, and when the maximum itself changes.
    if stock.is_none_or(|before| changed.on_hand > before.on_hand || changed.max_quantity != before.max_quantity) {
        changed.check_maximum()?;
    }
    let version = stock.map_or(0, |stock| stock.version) + 1;
    // `counted_version` records when a manager last changed the units, so other changes preserve it.
    let keeps_units =
        matches!(listing.change, ListingChange::Reprice { .. } | ListingChange::Update(Update { quantity: None, .. }));
    Ok(Stock { version, counted_version: if keeps_units { changed.counted_version } else { version }, ..changed })
}

/// Returns the stock with the fields of `update` applied. The caller checks the maximum and increments the version.
fn updated(stock: Stock, update: Update) -> Result<Stock, Rejection> {
    stock.check_version(update.version)?;
    let on_hand = match update.quantity {
        None => stock.on_hand,
        // The manager wants no units to be available, so only the held ones stay. `min` ensures that no units are
        // created if fewer exist than are held.
        Some(QuantityChange::Available(0)) => stock.on_hand.min(stock.held),
        Some(QuantityChange::Available(quantity)) => quantity.saturating_add(stock.held),
        Some(QuantityChange::Count { on_hand, since: None }) => on_hand,
        Some(QuantityChange::Count { on_hand, since: Some(since) }) => {
            // The count was taken at `since.version`. Reject it if a manager changed the units after that. Otherwise
            // importing the same count twice would apply its difference twice.
            if !(stock.counted_version..=stock.version).contains(&since.version) {
                return Err(Rejection::StockChanged { version: stock.version });
            }
            // The counted units, adjusted for sales and returns since the count.
            on_hand.saturating_add(stock.on_hand).saturating_sub(since.on_hand)
        }
        Some(QuantityChange::Lower(by)) => {
            stock.on_hand.checked_sub(by).ok_or(Rejection::InsufficientQuantity { available: stock.on_hand })?
        }
    };
    Ok(Stock {
        on_hand,
        is_open: update.open.unwrap_or(stock.is_open),
        price: update.price.unwrap_or(stock.price),
        max_quantity: update.max_quantity.unwrap_or(stock.max_quantity),
        sellers: update.sellers.unwrap_or(stock.sellers),
        max_per_account: update.max_per_account.unwrap_or(stock.max_per_account),
        ..stock
    })
}
