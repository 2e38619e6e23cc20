//! TLS, certificates and tokens.

mod access;
mod accounts;
pub(crate) mod tls;
