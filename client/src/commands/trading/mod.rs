//! Commands for stocks, orders, baskets and accounts.

pub mod account;
pub mod basket;
pub(crate) mod change;
pub mod orders;
pub mod query;
pub mod stocks;
pub mod trade;
