//! Types, configuration and the trade rule, without I/O.
//!
//! All processes share these types. Constructors validate names, keys and quantities, so every existing value is valid.
//! Money is whole cents. The order replicas and the catalog decide trades with the same pure function,
//! [`inventory::decide`].

pub mod address;
pub mod api;
pub mod codec;
pub mod command;
pub mod config;
pub mod digest;
pub mod error;
pub mod events;
pub mod failover;
pub mod health;
pub mod internal;
pub mod inventory;
pub mod limits;
pub mod monotonic_time;
pub mod order;
pub mod position;
pub mod raft_view;
mod schemas;
pub mod stocks_file;
pub mod summary;
pub mod values;

pub use address::Address;
pub use command::{Command, Listing, ListingChange, Trade};
pub use error::{ApiError, ErrorKind, TradeFate};
pub use inventory::{Rejection, Stock};
pub use monotonic_time::MonotonicTime;
pub use order::{Order, Outcome};
pub use position::Position;
pub use values::{Cents, IdempotencyKey, KeyScope, Quantity, Reference, ReplicaId, Side, StockName, Timestamp};
