//! Commands for stocks and orders.

pub(crate) mod change;
pub mod orders;
pub mod query;
pub mod stocks;
pub mod trade;
