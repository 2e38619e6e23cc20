//! TLS, tokens, and the checks that a listener is protected.

pub(crate) mod args;
pub mod auth;
pub(crate) mod reload;
pub mod tls;
