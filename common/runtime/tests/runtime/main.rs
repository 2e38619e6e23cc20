//! Listener, certificate and token tests.

mod auth;
mod calls;
mod limits;
mod text_files;
mod tls;
