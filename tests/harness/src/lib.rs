//! Runs real clusters in temporary directories, for `tests/smoke`, `tests/e2e`, chaos and the benchmarks.
//!
//! Start at [`cluster`], which starts the replicas, the catalog and the frontends as child processes. Many
//! clusters can run at once, because [`ports`] gives each its own ports.
//!
//! A typical test starts a cluster, puts it under load with [`traffic`], and kills a process or injects disk, clock or
//! network [`faults`]. At the end, `tests/oracle` checks every response that the clients got. [`chaos`] does the same
//! with random faults.
//!
//! Tests wait for a condition with a timeout, never for a fixed time, so they also pass on a busy machine.

pub mod chaos;
pub mod checkout;
pub mod cluster;
pub mod command;
pub mod faults;
pub mod ports;
pub mod process;
pub mod refusal;
pub mod tokens;
pub mod traffic;
pub mod workload;

use std::path::Path;

pub use bazaar_test_support::{openapi, wait, wait_until};
pub use cluster::{Cluster, Name};

/// The root directory of the repository.
pub fn project() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}
