//! The commands for stocks, orders, baskets and accounts.
//!
//! [`query`], [`orders`] and [`account`] read. [`trade`] and [`basket`] write, and [`stocks`] does both. They use the
//! frontend's public API, except that an operator's stock changes go to the catalog.
//!
//! A write can end without a response, and the user must then be able to retry it without trading twice. So every write
//! carries an idempotency key, and the `change` module prints that key whenever the outcome is unknown. For example,
//! the user presses Ctrl-C while `bazaar buy GameStart 3` waits:
//!
//! ```text
//! outcome unknown: interrupted; retry safely with --key 019c5f0c-...
//! ```
//!
//! The same command with that key prints the first attempt's order if there was one, and otherwise makes the trade.
//!
//! Start reading at [`trade::run`].

pub mod account;
pub mod basket;
mod basket_lines;
pub(crate) mod change;
pub mod orders;
mod paged;
pub mod query;
pub mod stocks;
pub mod trade;
