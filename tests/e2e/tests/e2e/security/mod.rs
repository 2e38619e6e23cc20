//! TLS, certificates and tokens.

mod access;
pub(crate) mod tls;
