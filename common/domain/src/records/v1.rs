//! Everything that is special about the data of cluster versions 1 to 3: its layouts, and its rules for apply. Outcomes
//! and their fingerprints need no conversion. Nothing here may change, because data directories and backups contain it.

use serde::{Deserialize, Serialize};

use crate::{
    codec::{DecodeError, decode_body},
    inventory::{Rejection, Stock, StockRecord},
    limits::STOCK_QUANTITY_MAX,
    operation::{Listing, Operation, Trade},
    order::Order,
    values::{Cents, IdempotencyKey, Quantity, Reference, Side, StockName, Timestamp},
    version::ClusterVersion,
};

/// The last version with these layouts. Up to it, apply took keys as they were in the log, with quotes and spaces.
pub const LAST_VERSION: ClusterVersion = 3;
/// A state database without a stored cluster version has this key if it has reached [`LAST_VERSION`].
pub const LAST_VERSION_KEY: &[u8] = b"volume-limit-lifted";
/// The old programs read this key at their start, but not the cluster version. A newer record under it stops them.
/// Otherwise they would add old entries after a new one, which replicas would later apply in different ways.
pub const LOCKOUT_KEY: &[u8] = b"times";
/// The `max_quantity` of a removed stock.
const REMOVED: Option<u64> = Some(0);

/// Versions 1 and 2 rejected a trade that the volume could not count. Their entries must keep their outcomes when they
/// are applied again.
pub fn check_volume(version: ClusterVersion, stock: &Stock, trade: &Trade) -> Result<(), Rejection> {
    if version < 3 && stock.trade_volume > STOCK_QUANTITY_MAX - trade.quantity.get() {
        return Err(Rejection::QuantityLimit { max: STOCK_QUANTITY_MAX });
    }
    Ok(())
}

/// The stock as these versions understood it: one that was listed with a maximum of 0 counted as removed.
pub fn interpret(version: ClusterVersion, stock: Stock) -> Stock {
    if version <= LAST_VERSION { StockV1::from(&stock).into() } else { stock }
}

/// The side of a trade or an order, and in it the fields that version 2 added, unless all of them are `None`.
#[derive(Serialize, Deserialize)]
enum SideWith<T> {
    Buy,
    Sell,
    BuyWith(T),
    SellWith(T),
}

impl<T: Default + PartialEq> SideWith<T> {
    fn new(side: Side, fields: T) -> Self {
        match side {
            Side::Buy if fields == T::default() => Self::Buy,
            Side::Sell if fields == T::default() => Self::Sell,
            Side::Buy => Self::BuyWith(fields),
            Side::Sell => Self::SellWith(fields),
        }
    }

    fn split(self) -> (Side, T) {
        match self {
            Self::Buy => (Side::Buy, T::default()),
            Self::Sell => (Side::Sell, T::default()),
            Self::BuyWith(fields) => (Side::Buy, fields),
            Self::SellWith(fields) => (Side::Sell, fields),
        }
    }
}

#[derive(Deserialize)]
struct TradeV1(IdempotencyKey, StockName, SideWith<(Option<Cents>, Option<u64>, Option<Reference>)>, Quantity);

impl From<TradeV1> for Operation {
    fn from(TradeV1(key, name, side, quantity): TradeV1) -> Self {
        let (side, (limit_price, stock_version, reference)) = side.split();
        Self::Trade(Trade { key, name, side, quantity, limit_price, stock_version, reference, account: None })
    }
}

#[derive(Deserialize)]
enum CommandV1 {
    Trades(Vec<TradeV1>),
    Listings(Vec<Listing>),
}

/// The time and the operations of a log entry. Version 1 had no time.
pub(super) fn decode_command(
    version: ClusterVersion,
    body: &[u8],
) -> Result<(Option<Timestamp>, Vec<Operation>), DecodeError> {
    let (time, command) = match version {
        1 => (None, decode_body(body)?),
        _ => decode_body(body).map(|(time, command)| (Some(time), command))?,
    };
    match command {
        CommandV1::Trades(trades) => Ok((time, trades.into_iter().map(Operation::from).collect())),
        CommandV1::Listings(listings) => Ok((time, listings.into_iter().map(Operation::from).collect())),
    }
}

type OrderSide = SideWith<(Option<Timestamp>, Option<Reference>)>;

#[derive(Serialize, Deserialize)]
pub struct OrderV1(u64, IdempotencyKey, StockName, OrderSide, Quantity, Cents, u64, u64);

impl From<OrderV1> for Order {
    fn from(OrderV1(number, key, name, side, quantity, price, stock_version, log_index): OrderV1) -> Self {
        let (side, (time, reference)) = side.split();
        Self {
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
            account: None,
            basket: None,
            returns: None,
        }
    }
}

impl From<&Order> for OrderV1 {
    fn from(order: &Order) -> Self {
        let Order { number, name, quantity, price, stock_version, log_index, .. } = *order;
        let side = SideWith::new(order.side, (order.time, order.reference.clone()));
        Self(number, order.key.clone(), name, side, quantity, price, stock_version, log_index)
    }
}

#[derive(Serialize, Deserialize)]
pub struct StockV1(StockName, Cents, u64, u64, u64, Option<u64>);

impl From<StockV1> for Stock {
    fn from(StockV1(name, price, quantity, trade_volume, version, max_quantity): StockV1) -> Self {
        let is_removed = max_quantity == REMOVED;
        let max_quantity = if is_removed { None } else { max_quantity };
        Self { trade_volume, version, max_quantity, is_removed, ..Self::new(name, price, quantity) }
    }
}

impl From<&Stock> for StockV1 {
    fn from(stock: &Stock) -> Self {
        let max_quantity = if stock.is_removed { REMOVED } else { stock.max_quantity };
        Self(stock.name, stock.price, stock.quantity, stock.trade_volume, stock.version, max_quantity)
    }
}

/// The listed quantity is an unsigned integer, with negative values in two's complement.
#[derive(Serialize, Deserialize)]
pub struct StockRecordV1(StockV1, u64);

impl From<StockRecordV1> for StockRecord {
    fn from(StockRecordV1(stock, listed): StockRecordV1) -> Self {
        Self { stock: stock.into(), listed: listed.cast_signed() }
    }
}

impl From<&StockRecord> for StockRecordV1 {
    fn from(record: &StockRecord) -> Self {
        Self((&record.stock).into(), record.listed.cast_unsigned())
    }
}
