//! Runs real clusters in temporary folders, for the end-to-end tests in `tests/`.
//!
//! Tests wait for conditions with a time limit and never for a fixed time. `scripts/test` builds the programs first.

pub mod browser;
pub mod chaos;
pub mod cluster;
pub mod faults;
pub mod networks;
pub mod openapi;
pub mod ports;
pub mod process;
pub mod traffic;
pub mod wait;

use std::{
    fmt::Display,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use bazaar_service::process::output::print_line;

pub use cluster::{Cluster, Name};
pub use wait::wait_until;

/// The root folder of the repository.
pub fn project() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

static SHOWS_DETAILS: AtomicBool = AtomicBool::new(true);

/// Prints what a successful check has covered.
fn print_detail(text: impl Display) {
    if SHOWS_DETAILS.load(Ordering::Relaxed) {
        print_line(text);
    }
}

/// Turns [`print_detail`] off, for runs with many clusters.
fn hide_details() {
    SHOWS_DETAILS.store(false, Ordering::Relaxed);
}
