//! The HTTP server that all listeners share.

mod access;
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
