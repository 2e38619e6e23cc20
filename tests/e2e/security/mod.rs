//! TLS, certificates and tokens.

mod access;
mod accounts;
mod tls;
