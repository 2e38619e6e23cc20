//! Sample data: ten stocks as in `scripts/bench`, and keys as long as a UUID.

use bazaar_domain::{Cents, Command, IdempotencyKey, Quantity, Side, Stock, StockName, Trade};

pub(crate) const STOCKS: u64 = 10;

pub(crate) fn name(stock: u64) -> StockName {
    format!("Stock-{stock}").parse().expect("a valid name")
}

/// A stock with enough pieces for all runs.
pub(crate) fn stock(number: u64) -> Stock {
    let price = Cents::new(1_599).expect("a valid price");
    Stock {
        name: name(number),
        price,
        quantity: 1_000_000_000_000,
        trade_volume: 0,
        version: 1,
        max_quantity: None,
        is_removed: false,
    }
}

/// Keys are unique and ascending, like UUIDv7.
pub(crate) fn trade(number: u64) -> Trade {
    let key = format!("01939a5c-7f00-7000-8000-{number:012x}");
    let key: IdempotencyKey = key.parse().expect("a valid key");
    let side = if number.is_multiple_of(2) { Side::Buy } else { Side::Sell };
    Trade::new(key, name(number % STOCKS), side, Quantity::new(3).expect("a valid quantity"))
}

pub(crate) fn command(first: u64, trades: u64) -> Command {
    Command::new((first..first + trades).map(trade).collect())
}
