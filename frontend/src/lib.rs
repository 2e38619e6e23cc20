//! The frontend: the public HTTP server of the stock bazaar.
//!
//! Clients should not have to know which replica leads, or what to do during a failover. And most of their requests are
//! lookups, which should not burden the leader. So the frontend serves lookups from a cache, and forwards trades and
//! order reads to the leader. It has no persistent state, so a cluster can have several frontends.
//!
//! # The parts
//!
//! ```text
//!              ┌─► lookup ────────────────────► catalog
//!              │     │ if the catalog fails
//!              │     ▼
//! client ─► http ─► gateway ──────────────────► leader
//!              │     ▲
//!              │     │ polls for new events
//!              └─► order_stream
//! ```
//!
//! - `http` has the routes. It parses requests, checks permissions, and builds responses.
//! - [`lookup`] reads stocks: from the cache, from the catalog, or from the leader.
//! - [`gateway`] batches requests into calls to the leader and retries them during a failover.
//! - `order_stream` sends new orders and events to subscribers.
//! - `dashboard` shows the state of the cluster at `/ui`.
//!
//! The correctness-critical logic is in two deterministic state machines without I/O, [`lookup::cache`] and
//! [`gateway::state`]. They never read a clock, so tests can run them through any order of events.
//!
//! # Invariants
//!
//! - A lookup never returns a quantity from before an acknowledged trade, unless the client or the configuration
//!   accepts stale values. The cache is therefore used only under a lease from the catalog.
//! - A trade is executed at most once, however often it is sent, because every attempt has the same idempotency key.
//! - If a trade may have been executed, the client is never told that it has failed.
//!
//! # Example
//!
//! A client looks up `GameStart`. That is a cache miss, so the frontend fetches the quantity 100 from the catalog and
//! keeps it. The client then buys 3, and the gateway sends this trade to the leader. Before the leader responds, the
//! catalog makes the frontend drop the cached 100. So any lookup after the trade's response returns 97.
//!
//! # Where to begin
//!
//! [`run`] in `startup.rs` connects all parts. Then follow a trade from `http/writes.rs` into [`gateway`], and a lookup
//! from `http/stocks.rs` into [`lookup`].

mod cli;
mod dashboard;
pub mod gateway;
mod http;
pub mod lookup;
mod memory;
pub mod metrics;
mod order_stream;
mod startup;

pub use crate::{
    cli::main,
    dashboard::control::Playground,
    startup::{Listeners, Options, run},
};
