//! The HTTP server that all listeners share.

pub(crate) mod connections;
pub(crate) mod drain;
pub mod error;
pub mod extract;
pub mod fair;
pub mod fast_path;
pub(crate) mod framing;
pub mod middleware;
pub(crate) mod rewound;
pub mod serve;
pub(crate) mod write_timeout;
