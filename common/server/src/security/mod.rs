//! TLS, tokens, and the checks that a listener is protected.

pub(crate) mod args;
pub mod audit;
pub mod auth;
pub mod other_sites;
pub(crate) mod reload;
pub mod tls;
