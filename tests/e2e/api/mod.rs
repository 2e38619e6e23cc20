//! What clients of the HTTP API see.

mod bad_input;
pub(crate) mod baskets;
mod behaviours;
mod exactly_once;
mod installs;
mod large;
mod packages;
mod rust_client;
mod shop_day;
mod stock_keeping;
mod stocks;
pub(crate) mod stream;
mod tickets;
