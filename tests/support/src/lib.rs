//! Helpers shared by single-service and cluster tests.
//!
//! - [`wait_until`] polls for a condition, so that no test has to sleep for a fixed time.
//! - [`openapi`] checks that a response matches the OpenAPI description of its listener.
//! - [`certificates`] writes the files that a listener with TLS and its clients need.
//!
//! This crate depends on none of the binaries, so testing one service does not compile the others.

pub mod certificates;
pub mod openapi;
pub mod wait;

pub use wait::wait_until;
