//! The HTTP server that all listeners share.
//!
//! A listener may face clients that are slow, broken or hostile. No such client may exhaust the process's connections
//! or memory, or starve other clients. When a request fails, its client must learn whether a trade may have happened.
//! This module provides both, so that a handler only has to do its own job.
//!
//! # The path of a request
//!
//! 1. [`serve`] accepts the connection, within the client's share of connections (`connections.rs`). It closes
//!    connections that are idle, or whose client does not read (`write_timeout.rs`).
//! 2. [`middleware`] gives the request an id, and checks its headers (`framing.rs`), its sender (`access.rs`) and its
//!    query parameters ([`routes`]).
//! 3. The handler reads the body with the extractors of [`extract`], which limit its size and its time. If the handler
//!    needs a queue slot or a lot of memory, it takes a share of a [`fair::Pool`].
//! 4. [`error`] turns a failure into a JSON response. The middleware logs slow and failed requests, and discards any
//!    unread part of the body (`drain.rs`).
//!
//! [`probes`] and [`listings`] have handlers that several servers use.
//!
//! # Invariants
//!
//! - One client never gets all of a limited resource.
//! - If the end of a request is ambiguous, the connection closes after the response. No second request can hide in the
//!   first one.
//! - A rejected write is reported as not applied only if no earlier attempt with the same idempotency key can have
//!   succeeded.
//!
//! # Example
//!
//! A client posts a trade with an idempotency key and an expired token. The middleware rejects the request with status
//! 401, and the handler never runs. The error says that the outcome is unknown, because an earlier attempt with this
//! key may have been executed. The unread body is discarded in the background, so the client can use the connection
//! again.
//!
//! Start with `HttpService::call` in [`middleware`], which has all steps of a request in order.

pub mod access;
pub mod blocking;
pub(crate) mod connections;
pub(crate) mod drain;
pub mod error;
pub mod extract;
pub mod fair;
pub(crate) mod framing;
pub mod listings;
pub mod middleware;
pub mod probes;
pub mod routes;
pub mod serve;
pub(crate) mod write_timeout;

/// JSON with a trailing newline, so that a shell shows its prompt below the output of `curl`.
///
/// # Panics
/// If the value cannot be serialized. All response types can.
pub fn json_line<T: serde::Serialize>(value: &T) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("a response can be serialized");
    line.push(b'\n');
    line
}
