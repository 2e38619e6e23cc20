//! A stock, its limits, and the changes that administrators make.

use bazaar_shop::{
    Cents, ListingChange, Rejection, Sellers, Stock, StockName,
    inventory::AccountPosition,
    limits::STOCK_QUANTITY_MAX,
    operation::{QuantityChange, Since, Update},
};

/// Large enough that no calculation here overflows.
pub(crate) type Number = i128;

const MAX: Number = STOCK_QUANTITY_MAX as Number;

pub(crate) fn to_u64(number: Number) -> u64 {
    number.try_into().expect("neither negative nor above MAX")
}

/// A stock. Its quantity is not stored, but computed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ModelStock {
    pub(crate) price: Cents,
    pub(crate) on_hand: Number,
    pub(crate) held: Number,
    pub(crate) volume: Number,
    pub(crate) version: u64,
    max_quantity: Option<u64>,
    pub(crate) sellers: Sellers,
    pub(crate) max_per_account: Option<u64>,
    pub(crate) is_removed: bool,
    pub(crate) is_open: bool,
    counted_version: u64,
}

impl ModelStock {
    /// Whether this many more units fit on the shelf.
    pub(crate) fn has_room_for(&self, units: Number) -> bool {
        !self.is_removed && self.on_hand + units <= MAX
    }

    fn check_maximum(&self, on_hand: Number) -> Result<(), Rejection> {
        let max = self.max_quantity.map_or(MAX, |max| MAX.min(max.into()));
        if on_hand > max { Err(Rejection::QuantityLimit { max: to_u64(max) }) } else { Ok(()) }
    }

    pub(crate) fn check_version(&self, required: Option<u64>) -> Result<(), Rejection> {
        let version = self.version;
        if required.unwrap_or(version) == version { Ok(()) } else { Err(Rejection::StockChanged { version }) }
    }

    /// Whether an account may take these units after the `earlier` ones. Negative units are given back.
    pub(crate) fn check_account(
        &self,
        units: Number,
        position: Option<AccountPosition>,
        earlier: Number,
    ) -> Result<(), Rejection> {
        if let Some(position) = position {
            let owned = Number::from(position.quantity) + earlier;
            let room = self
                .max_per_account
                .map_or(Number::MAX, Number::from)
                .saturating_sub(owned + Number::from(position.held));
            if units > room.max(0) {
                return Err(Rejection::AccountLimit { available: to_u64(room.max(0)) });
            }
            if self.sellers != Sellers::Anyone && -units > owned.max(0) {
                return Err(Rejection::InsufficientPosition { available: to_u64(owned.max(0)) });
            }
        }
        Ok(())
    }

    /// Like [`Self::check_account`], for the shelf.
    pub(crate) fn check_shelf(&self, units: Number, earlier: Number) -> Result<(), Rejection> {
        let available = (self.on_hand - self.held - earlier).max(0);
        if units > available {
            return Err(Rejection::InsufficientQuantity { available: to_u64(available) });
        }
        if units < 0 { self.check_maximum(self.on_hand - earlier - units) } else { Ok(()) }
    }

    pub(crate) fn to_stock(self, name: StockName) -> Stock {
        let [on_hand, held, trade_volume] = [self.on_hand, self.held, self.volume.min(MAX)].map(to_u64);
        let Self {
            price, version, max_quantity, is_removed, sellers, max_per_account, is_open, counted_version, ..
        } = self;
        Stock {
            name,
            price,
            on_hand,
            trade_volume,
            version,
            max_quantity,
            is_removed,
            held,
            sellers,
            max_per_account,
            is_open,
            counted_version,
        }
    }

    /// The stock with its new rules, and the units on hand if the update affects them.
    fn updated(mut self, update: Update) -> Result<(Self, Option<Number>), Rejection> {
        self.check_version(update.version)?;
        self.price = update.price.unwrap_or(self.price);
        self.max_quantity = update.max_quantity.unwrap_or(self.max_quantity);
        self.sellers = update.sellers.unwrap_or(self.sellers);
        self.max_per_account = update.max_per_account.unwrap_or(self.max_per_account);
        self.is_open = update.open.unwrap_or(self.is_open);
        Ok((self, update.quantity.map(|change| self.counted(change)).transpose()?))
    }

    /// Whether the update says when it was counted, or cannot offer a unit that a customer has taken.
    fn is_safe(&self, update: Update) -> bool {
        let for_sale = (self.on_hand - self.held).max(0);
        update.version.is_some()
            || match update.quantity {
                Some(QuantityChange::Count { on_hand, since: None }) => {
                    self.volume == 0 || [0, self.on_hand].contains(&on_hand.into())
                }
                Some(QuantityChange::Available(units)) => {
                    self.volume + self.held == 0 || [0, for_sale].contains(&units.into())
                }
                _ => true,
            }
    }

    fn counted(&self, change: QuantityChange) -> Result<Number, Rejection> {
        match change {
            QuantityChange::Available(0) if self.held > self.on_hand => Ok(self.on_hand),
            QuantityChange::Available(quantity) => Ok(Number::from(quantity) + self.held),
            QuantityChange::Count { on_hand, since: None } => Ok(on_hand.into()),
            QuantityChange::Count { on_hand: counted, since: Some(Since { version, on_hand: then }) } => {
                if version < self.counted_version || version > self.version {
                    return Err(Rejection::StockChanged { version: self.version });
                }
                let sold_since = Number::from(then) - self.on_hand;
                Ok((Number::from(counted) - sold_since).max(0))
            }
            QuantityChange::Lower(by) if Number::from(by) > self.on_hand => {
                Err(Rejection::InsufficientQuantity { available: to_u64(self.on_hand) })
            }
            QuantityChange::Lower(by) => Ok(self.on_hand - Number::from(by)),
        }
    }
}

/// `before` is `None` if the stock has never been listed.
pub(crate) fn changed(
    before: Option<&ModelStock>,
    change: &ListingChange,
    is_strict: bool,
) -> Result<ModelStock, Rejection> {
    let version = before.map_or(1, |old| old.version + 1);
    let (stock, counted) = match (before.copied().filter(|stock| !stock.is_removed), change.clone()) {
        (None, ListingChange::List { price, quantity, max_quantity, sellers, max_per_account }) => {
            // A relisted stock keeps its history.
            let volume = before.map_or(0, |old| old.volume);
            let new = ModelStock {
                price,
                on_hand: 0,
                held: 0,
                volume,
                version,
                max_quantity,
                sellers,
                max_per_account,
                is_removed: false,
                is_open: true,
                counted_version: version,
            };
            (new, Some(quantity.into()))
        }
        (None, _) => return Err(Rejection::StockNotFound),
        (Some(_), ListingChange::List { .. }) => return Err(Rejection::AlreadyListed),
        (Some(stock), ListingChange::Restock { quantity }) => (stock, Some(stock.on_hand + Number::from(quantity))),
        (Some(stock), ListingChange::Reprice { price }) => (ModelStock { price, ..stock }, None),
        (Some(stock), ListingChange::Update(update)) if is_strict && !stock.is_safe(update) => {
            return Err(Rejection::StockChanged { version: stock.version });
        }
        (Some(stock), ListingChange::Update(update)) => stock.updated(update)?,
        (Some(stock), ListingChange::Remove) if stock.held > 0 => {
            return Err(Rejection::StockHeld { held: to_u64(stock.held) });
        }
        (Some(stock), ListingChange::Remove) => (ModelStock { max_quantity: None, is_removed: true, ..stock }, Some(0)),
    };
    let on_hand = counted.unwrap_or(stock.on_hand);
    if on_hand > stock.on_hand || before.is_some_and(|old| old.max_quantity != stock.max_quantity) {
        stock.check_maximum(on_hand)?;
    }
    let counted_version = if counted.is_some() { version } else { stock.counted_version };
    Ok(ModelStock { on_hand, version, counted_version, ..stock })
}
