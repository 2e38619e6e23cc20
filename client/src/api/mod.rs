//! Typed HTTP requests to the processes of a cluster.
//!
//! Commands describe what they want, such as "read order 7", and this module deals with URLs, credentials and timeouts:
//!
//! - [`access`] finds the certificates and the token. [`operator`] reads the token of the operator's bundle.
//! - [`frontend`] is the client for the public API. Begin reading there.
//! - [`admin`] has the clients for the replicas and the catalog, which operators use.
//! - [`retry`] repeats a request that may succeed later.
//! - `explain` turns a failure into a message that says what to do next.
//! - `sse` parses the streams of orders and events.
//!
//! Three rules hold. A token leaves the machine only with TLS, unless the user allows otherwise. A client sends each
//! request once, so the caller decides about retries. And a trade carries an idempotency key, which makes a retry safe.
//!
//! For example, a caller wraps a trade in [`retry::retrying`], and the frontend dies before it answers. The client
//! notes the failure. If it knows other frontends, the next attempt probes them and goes to one that is ready. That
//! attempt has the same key, so it gets the first attempt's order if there was one.

pub mod access;
pub mod admin;
mod explain;
pub mod frontend;
pub mod operator;
pub mod retry;
pub(crate) mod sse;
