//! Tests of listeners, certificates and tokens.

mod auth;
mod calls;
mod limits;
mod tls;
