//! A client for the stock bazaar's HTTP API, on tokio and reqwest.
//!
//! Create one [`Bazaar`] and clone it into your tasks. It has one method per API operation. A call goes to a
//! frontend that is ready, and retries through a failover or the loss of a frontend. Request and response
//! bodies are in [`types`].
//!
//! # Changes and their keys
//!
//! Every change takes an idempotency key, and happens at most once for that key. So you may retry a call, run it in
//! two processes, or drop its future. Derive the key from something that you have saved, such as a cart id, or
//! save the result of [`new_key`] before the call.
//!
//! ```
//! use stock_bazaar::{Bazaar, Error, types::{ErrorKind, Quantity, Side, TradeBody}};
//!
//! # #[tokio::main] async fn main() -> anyhow::Result<()> {
//! # let cluster = bazaar_harness::Cluster::start().await?;
//! # let (url, name) = (cluster.url(), "S1".parse()?);
//! let bazaar = Bazaar::new(&url)?;
//! let trade = TradeBody::new(name, Side::Buy, Quantity::new(2)?);
//! let order = bazaar.create_order(&"cart-17".parse()?, &trade).await?;
//!
//! // The same key gets the same order.
//! let again = bazaar.create_order(&"cart-17".parse()?, &trade).await?;
//! assert!(again.replayed && again.number == order.number);
//!
//! let too_many = TradeBody::new(name, Side::Buy, Quantity::new(1_000_000_000)?);
//! match bazaar.create_order(&"cart-18".parse()?, &too_many).await {
//!     Err(Error::Rejected(error)) => assert_eq!(error.kind, ErrorKind::InsufficientQuantity),
//!     other => panic!("expected a rejection, got {other:?}"),
//! }
//! # Ok(()) }
//! ```
//!
//! # Errors
//!
//! Every method of [`Bazaar`] fails with an [`Error`]. For a change, its variant says whether the change may have
//! happened.
//!
//! # Time limits
//!
//! A call starts new attempts for 30 seconds; see [`Bazaar::retry_for`]. An attempt gives up after 12 to 15 seconds without
//! a response, because the frontend itself waits for a leader. Each such timeout doubles that time for the next attempt
//! of a change. For a strict limit, wrap the call in [`tokio::time::timeout`]. If that cancels a change, its outcome is
//! unknown. A client and its clones make at most 64 concurrent attempts; further calls wait.
//!
//! # Features
//!
//! TLS uses the default rustls provider that your application installed. If there is none, it uses `ring`. To
//! drop that dependency, disable the default `ring` feature and install a provider before you create a client.

// Start reading at `operations.rs`, which says what each method sends. `client.rs` chooses the frontend and
// retries, `retry.rs` decides when, and `http.rs` makes one attempt. `pages.rs` reads lists, and `feed.rs` follows
// streams. Items hidden from the documentation are only for the `bazaar` CLI and may change without notice.

mod builder;
mod client;
mod error;
mod feed;
#[doc(hidden)]
pub mod http;
mod operations;
mod pages;
#[doc(hidden)]
pub mod retry;
mod sse;
#[cfg(test)]
mod tests;
pub mod types;

#[doc(hidden)]
pub use crate::{builder::proxy_from_environment, client::Transport};
pub use crate::{
    builder::{Builder, SetupError},
    client::{Bazaar, CacheUse, Reply, new_key},
    error::{Error, Failure, LastAttempt},
    feed::{Feed, Start},
    pages::Pages,
};

/// Compiles the code in the README with the other examples.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
