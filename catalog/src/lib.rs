//! The catalog: price, quantity and trading volume of every stock.
//!
//! The order leader publishes the stocks that committed entries have changed. The catalog checks and stores them, and
//! exposes the new values when no frontend can show the old ones any more. [`ledger`] contains the rules, without I/O.
//! [`store`] stores the copy on disk.

mod catalog;
mod cli;
mod http;
mod initial;
mod leader;
mod lease;
pub mod ledger;
pub mod metrics;
mod startup;
pub mod store;

pub use crate::{
    cli::main,
    startup::{Options, run},
};
