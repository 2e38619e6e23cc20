//! What the `bazaar` command does for each of millions of orders or stocks.
//!
//! The CLI is compiled without optimization, which keeps the first build short. This crate is optimized. Generic code is
//! compiled in the crate that uses it, so the CLI must reach the hot loops through functions that are not generic.
//!
//! - [`format`](mod@format) writes the items of a list as a table, as JSON or as CSV.
//! - [`check`] has the rules of `bazaar check` for orders, events and stocks.
//! - [`saved`] reads the stocks from a response that has been saved in a [`scratch_file`].

pub mod check;
pub mod format;
pub mod saved;

use bazaar_protocol::api::{Data, StockView, admin::Inventory};
use stock_bazaar::{Failure, http::BufferedResponse};
use tempfile::SpooledTempFile;

/// A scratch file stays in memory up to this size.
pub const SCRATCH_MEMORY_BYTES_MAX: usize = 4 << 20;

/// Creates a file without a name, for data that may not fit into memory. It stays in memory anyway if the temporary
/// directory is not writable, as in many containers.
pub fn scratch_file() -> SpooledTempFile {
    SpooledTempFile::new(if tempfile::tempfile().is_ok() { SCRATCH_MEMORY_BYTES_MAX } else { usize::MAX })
}

/// Parses a response to `GET /stocks`.
pub fn parse_stocks(response: &BufferedResponse) -> Result<Vec<StockView>, Failure> {
    Ok(response.json::<Data<_>>()?.data)
}

/// Parses a response to `GET /admin/inventory`.
pub fn parse_inventory(response: &BufferedResponse) -> Result<Inventory, Failure> {
    Ok(response.json::<Data<_>>()?.data)
}
