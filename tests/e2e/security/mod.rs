//! TLS, certificates and tokens.

mod access;
mod accounts;
mod audit;
mod tls;
