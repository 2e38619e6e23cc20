//! A client for the stock bazaar's HTTP API, on tokio and reqwest.
//!
//! Make one [`Bazaar`] and clone it into your tasks. It has one method for each operation of the API. A call goes to a
//! frontend that is ready, and retries through a failover or the loss of a frontend. The bodies of requests and
//! responses are in [`types`].
//!
//! # Changes and their keys
//!
//! Every change takes an idempotency key, and happens at most once for that key. So you may repeat a call, run it in
//! two processes, or drop its future. Derive the key from something that you have saved, such as the id of a cart, or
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
//! A read fails with a [`Failure`], which says why the request has failed. A change fails with an [`Error`], which also
//! says whether the change may have happened. `?` turns a `Failure` into an `Error`.
//!
//! # Time limits
//!
//! A call starts new attempts for 30 seconds; see [`Bazaar::retry_for`]. An attempt can last longer, because the
//! frontend itself waits for a leader. For a strict limit, wrap the call in [`tokio::time::timeout`]. If that ends a
//! change, its outcome is unknown.
//!
//! # The parts
//!
//! Begin reading at `operations.rs`, which says what each method sends. `client.rs` chooses the frontend and repeats
//! attempts, [`retry`] decides when, and [`http`] makes one attempt. [`Pages`] reads lists, and [`Feed`] follows streams.

mod builder;
mod client;
mod error;
mod feed;
pub mod http;
mod operations;
mod pages;
pub mod retry;
mod sse;
pub mod types;

pub use crate::{
    builder::{Builder, SetupError, proxy_from_environment},
    client::{Bazaar, CacheUse, Reply, Transport, new_key},
    error::{Error, Failure},
    feed::Feed,
    pages::Pages,
};

/// Compiles the code in the README with the other examples.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
