//! Listener, certificate and token tests.

mod auth;
mod calls;
mod limits;
mod tls;
