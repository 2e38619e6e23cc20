//! The layouts of trades, orders and stocks, in files and in messages.
//!
//! In cluster version 4, each of them ended with an option or a Boolean, which postcard writes like the variant 0 or 1 of
//! an enum. A third variant holds the fields of version 5, and is used only if one of them is set. So everything that
//! version 4 can express keeps its bytes: digests stay valid, and old and new programs understand each other during an
//! upgrade. To add a field, add another variant.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    inventory::Stock,
    operation::{Sellers, Trade},
    order::Order,
    values::Reference,
};

/// The end of a trade or an order. `T` has the fields of version 5.
#[derive(Serialize, Deserialize)]
enum Tail<T> {
    Plain,
    Reference(Reference),
    V5(Option<Reference>, T),
}

impl<T: Default + PartialEq> Tail<T> {
    fn new(reference: Option<Reference>, fields: T) -> Self {
        if fields == T::default() {
            reference.map_or(Self::Plain, Self::Reference)
        } else {
            Self::V5(reference, fields)
        }
    }

    fn split(self) -> (Option<Reference>, T) {
        match self {
            Self::Plain => (None, T::default()),
            Self::Reference(reference) => (Some(reference), T::default()),
            Self::V5(reference, fields) => (reference, fields),
        }
    }
}

impl Serialize for Trade {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            // The inherent function, which `Trade` derives.
            return Self::serialize(self, serializer);
        }
        let Self { key, name, side, quantity, limit_price, stock_version, reference, account } = self;
        let tail = Tail::new(reference.clone(), account.as_ref());
        (key, name, side, quantity, limit_price, stock_version, tail).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Trade {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return Self::deserialize(deserializer);
        }
        let (key, name, side, quantity, limit_price, stock_version, tail) = Deserialize::deserialize(deserializer)?;
        let (reference, account) = Tail::split(tail);
        Ok(Self { key, name, side, quantity, limit_price, stock_version, reference, account })
    }
}

impl Serialize for Order {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { number, key, name, side, quantity, price, stock_version, log_index, time, .. } = self;
        let tail = Tail::new(self.reference.clone(), (self.account.as_ref(), self.basket, self.returns));
        (number, key, name, side, quantity, price, stock_version, log_index, time, tail).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Order {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (number, key, name, side, quantity, price, stock_version, log_index, time, tail) =
            Deserialize::deserialize(deserializer)?;
        let (reference, (account, basket, returns)) = Tail::split(tail);
        Ok(Self {
            number,
            key,
            name,
            side,
            quantity,
            price,
            stock_version,
            log_index,
            time,
            reference,
            account,
            basket,
            returns,
        })
    }
}

#[derive(Serialize, Deserialize)]
enum StockTail {
    Listed,
    Removed,
    V5 { is_removed: bool, held: u64, sellers: Sellers, max_per_account: Option<u64> },
}

impl Serialize for Stock {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let tail = match (self.is_removed, self.held, self.sellers, self.max_per_account) {
            (false, 0, Sellers::Anyone, None) => StockTail::Listed,
            (true, 0, Sellers::Anyone, None) => StockTail::Removed,
            (is_removed, held, sellers, max_per_account) => {
                StockTail::V5 { is_removed, held, sellers, max_per_account }
            }
        };
        (&self.name, self.price, self.quantity, self.trade_volume, self.version, self.max_quantity, tail)
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Stock {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (name, price, quantity, trade_volume, version, max_quantity, tail) =
            Deserialize::deserialize(deserializer)?;
        let stock = Self { trade_volume, version, max_quantity, ..Self::new(name, price, quantity) };
        Ok(match tail {
            StockTail::Listed => stock,
            StockTail::Removed => Self { is_removed: true, ..stock },
            StockTail::V5 { is_removed, held, sellers, max_per_account } => {
                Self { is_removed, held, sellers, max_per_account, ..stock }
            }
        })
    }
}
