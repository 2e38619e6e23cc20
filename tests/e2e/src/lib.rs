//! Runs real clusters in temporary folders, for the end-to-end tests in `tests/`.
//!
//! Tests wait for conditions with a time limit and never for a fixed time. `scripts/test` builds the programs first.

pub mod browser;
pub mod chaos;
pub mod cluster;
pub mod faults;
pub mod openapi;
pub mod ports;
pub mod process;
pub mod traffic;
pub mod wait;

use std::path::Path;

pub use cluster::{Cluster, Name};
pub use wait::wait_until;

/// The root folder of the repository.
pub fn project() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}
