//! The catalog: the server that keeps a copy of every stock, serves lookups, and keeps the frontend caches coherent.
//!
//! Frontends serve most lookups from their caches. Yet lookups must be linearizable: once a trade is acknowledged, no
//! lookup may return the quantity from before it, even if a process has crashed or a message was lost. The catalog
//! ensures this with *leases*: permissions to serve lookups for a limited time. It gets its own lease from the order
//! leader, and grants leases to the frontends. `docs/internals/leases.md` has the whole design.
//!
//! # How the parts work together
//!
//! - [`mirror`] has the copy of the stocks and all lease rules, without I/O.
//! - `catalog` wraps the mirror in locks, tasks and timers, and serves the frontend links.
//! - `lease` keeps a link to every replica. The leader's changes and grants arrive there.
//! - [`store`] keeps the copy on disk, so that a restart seldom needs the whole inventory from the leader.
//! - `http` is the listener. `leader` sends stock changes to the order leader, both from operators and from `initial`,
//!   which lists the first stocks.
//!
//! # Invariants
//!
//! - The order log is the source of truth. The catalog never originates a stock change, and its mirror can be deleted.
//! - Without a lease, the catalog serves only lookups that accept a stale value.
//! - Lookups see a change only when no cache can return the old value any more.
//!
//! # An example
//!
//! A client buys 3 of 100 units, and one frontend has the stock in its cache.
//!
//! ```text
//! leader   -> catalog    log entry 42 has left 97 units      lookups still return 100
//! catalog  -> frontend   drop this stock
//! frontend -> catalog    dropped                             lookups now return 97
//! catalog  -> leader     entry 42 is exposed                 the leader responds to the client
//! ```
//!
//! If the frontend does not respond, the catalog waits until the frontend's lease expires. Between machines, the
//! leader *announces* the stock before the commit, so that the frontend has dropped it by then.
//!
//! # Where to begin reading
//!
//! Read the introduction of [`mirror`], and then `Catalog::expose` in `catalog/mod.rs`. [`run`] starts all parts.

mod catalog;
mod cli;
mod http;
mod initial;
mod leader;
mod lease;
pub mod metrics;
pub mod mirror;
mod startup;
pub mod store;

pub use crate::{
    cli::main,
    startup::{Options, run},
};
