//! Typed HTTP requests to the processes of a cluster.
//!
//! Commands describe what they want, such as "read order 7". The public API is handled by the client library,
//! [`stock_bazaar`] in `client/rust`. This module adds what only the command line needs:
//!
//! - [`access`] finds the certificates and the token. [`operator`] reads the token of the operator's bundle.
//! - [`frontend`] configures the library with them. Start reading there.
//! - [`admin`] has the clients for the replicas and the catalog, which operators use. [`health`] finds the leader.
//! - [`pages`] reads a long list ahead.
//! - [`election`] reports what followed a fault, and [`catch_up`] what followed a rejoin.
//! - `explain` turns a failure into a message that says what to do next.
//!
//! Three rules hold. A token leaves the machine only with TLS, unless the user allows otherwise. A client sends each
//! request once, so the caller decides whether to retry. And a trade carries an idempotency key, which makes a retry
//! safe.

pub mod access;
pub mod admin;
pub mod catch_up;
pub mod election;
mod explain;
pub mod frontend;
pub mod health;
pub mod operator;
pub mod pages;

use std::time::Duration;

/// How long a command waits for an unavailable cluster before it gives up. A failover takes far less. By default, a
/// frontend holds a request just as long, so one that it has given up on is not sent again.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);
