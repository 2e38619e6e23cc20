//! A stock, its limits, and the changes that administrators make.

use bazaar_domain::{
    Cents, ListingChange, Rejection, Sellers, Stock, StockName,
    inventory::{AccountPosition, StockRecord},
    limits::STOCK_QUANTITY_MAX,
    operation::{QuantityChange, Update},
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
    listed: Number,
    /// What clients have bought, minus what they have sold.
    pub(crate) bought: Number,
    pub(crate) held: Number,
    pub(crate) volume: Number,
    pub(crate) version: u64,
    max_quantity: Option<u64>,
    pub(crate) sellers: Sellers,
    pub(crate) max_per_account: Option<u64>,
    pub(crate) is_removed: bool,
}

impl ModelStock {
    fn quantity(&self) -> Number {
        self.listed - self.bought - self.held
    }

    pub(crate) fn check_version(&self, required: Option<u64>) -> Result<(), Rejection> {
        let version = self.version;
        if required.unwrap_or(version) == version { Ok(()) } else { Err(Rejection::StockChanged { version }) }
    }

    /// Whether an account can take these units after the `earlier` ones. Negative units are given back.
    pub(crate) fn check_units(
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
        let max = self.max_quantity.map_or(MAX, |max| MAX.min(max.into()));
        match self.quantity() - earlier {
            available if units > available => Err(Rejection::InsufficientQuantity { available: to_u64(available) }),
            available if available - units + self.held > max => Err(Rejection::QuantityLimit { max: to_u64(max) }),
            _ => Ok(()),
        }
    }

    pub(crate) fn to_record(self, name: StockName) -> StockRecord {
        let [quantity, held, trade_volume] = [self.quantity(), self.held, self.volume.min(MAX)].map(to_u64);
        let Self { price, version, max_quantity, is_removed, sellers, max_per_account, .. } = self;
        let stock = Stock {
            name,
            price,
            quantity,
            trade_volume,
            version,
            max_quantity,
            is_removed,
            held,
            sellers,
            max_per_account,
        };
        StockRecord { stock, listed: self.listed.try_into().expect("within the limits of quantity and volume") }
    }

    /// The stock with its new rules, and the units that the update adds.
    fn updated(mut self, update: Update) -> Result<(Self, Number), Rejection> {
        self.check_version(update.version)?;
        self.price = update.price.unwrap_or(self.price);
        self.max_quantity = update.max_quantity.unwrap_or(self.max_quantity);
        self.sellers = update.sellers.unwrap_or(self.sellers);
        self.max_per_account = update.max_per_account.unwrap_or(self.max_per_account);
        let added = match update.quantity {
            None => 0,
            Some(QuantityChange::Set(quantity)) => Number::from(quantity) - self.quantity(),
            Some(QuantityChange::Lower(quantity)) => -Number::from(quantity),
        };
        Ok((self, added))
    }
}

/// `before` is `None` if the stock has never been listed.
pub(crate) fn changed(before: Option<&ModelStock>, change: &ListingChange) -> Result<ModelStock, Rejection> {
    let new = |price, max_quantity, sellers, max_per_account| {
        // A stock that is listed again keeps its history.
        let (listed, bought, volume, version) =
            before.map_or((0, 0, 0, 0), |old| (old.listed, old.bought, old.volume, old.version));
        ModelStock {
            price,
            listed,
            bought,
            held: 0,
            volume,
            version,
            max_quantity,
            sellers,
            max_per_account,
            is_removed: false,
        }
    };
    let (stock, added): (_, Number) = match (before.copied().filter(|stock| !stock.is_removed), change.clone()) {
        (None, ListingChange::List { price, quantity, max_quantity, sellers, max_per_account }) => {
            (new(price, max_quantity, sellers, max_per_account), quantity.into())
        }
        (None, _) => return Err(Rejection::StockNotFound),
        (Some(_), ListingChange::List { .. }) => {
            return Err(Rejection::AlreadyListed);
        }
        (Some(stock), ListingChange::Restock { quantity }) => (stock, quantity.into()),
        (Some(stock), ListingChange::Reprice { price }) => (ModelStock { price, ..stock }, 0),
        (Some(stock), ListingChange::Update(update)) => stock.updated(update)?,
        (Some(stock), ListingChange::Remove) if stock.held > 0 => {
            return Err(Rejection::StockHeld { held: to_u64(stock.held) });
        }
        (Some(stock), ListingChange::Remove) => {
            (ModelStock { max_quantity: None, is_removed: true, ..stock }, -stock.quantity())
        }
    };
    stock.check_units(-added, None, 0)?;
    Ok(ModelStock { listed: stock.listed + added, version: stock.version + 1, ..stock })
}
