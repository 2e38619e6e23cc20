//! Types, configuration and the trade rule, without I/O.
//!
//! All processes share these types. Constructors validate names, keys and quantities, so every existing value is valid.
//! Money is whole cents. Every order replica decides trades with the same pure function, [`inventory::Balances::check`].

pub mod api;
pub mod basket;
pub mod codec;
pub mod config;
pub mod delay_budget;
pub mod digest;
pub mod error;
pub mod feed;
pub mod internal;
pub mod inventory;
pub mod limits;
pub mod operation;
pub mod order;
pub mod query;
pub mod status;
pub mod values;
pub mod version;

pub use crate::{api::cluster_number::ClusterNumber, config::address::Address, values::monotonic_time::MonotonicTime};
pub use error::{ApiError, CommitStatus, ErrorKind};
pub use inventory::{Rejection, Stock, StockChange};
pub use operation::{Command, Listing, ListingChange, Operation, Sellers, Trade};
pub use order::{Order, Outcome};
pub use values::{
    AccountId, Cents, IdempotencyKey, KeyScope, Quantity, Reference, ReplicaId, Side, StockName, Timestamp,
};
