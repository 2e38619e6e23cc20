//! Times requests and prints their latencies.
//!
//! Besides the loads, `query`, `buy` and `sell` use this when `-n` repeats a request.

use std::time::{Duration, Instant};

pub use bazaar_load::{Latencies, LatencySummary};
use serde::Serialize;

use super::table::{ResultRow, results_table};

/// The maximum repeat count (`-n`) for a lookup or trade.
pub const REPEATS_MAX: u64 = 10_000_000;

impl ResultRow {
    /// Adds three cells: p50, p90 and p99 latency in milliseconds.
    pub fn percentiles(self, latency: &LatencySummary) -> Self {
        self.cell("P50 MS", ms(latency.p50_ms)).cell("P90 MS", ms(latency.p90_ms)).cell("P99 MS", ms(latency.p99_ms))
    }
}

/// Formats milliseconds with two decimals.
pub fn ms(value: f64) -> String {
    format!("{value:.2}")
}

/// The latencies of a request that was repeated with `-n`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Repeated {
    pub count: u64,
    #[serde(flatten)]
    pub latency: LatencySummary,
}

impl Repeated {
    /// Summarizes the latencies of a repeated request. Returns `None` if there are fewer than two latencies.
    pub fn of(latencies: &Latencies) -> Option<Self> {
        match latencies.count() {
            0 | 1 => None,
            count => Some(Self { count, latency: latencies.summary() }),
        }
    }

    /// Formats the number of requests and their latencies as a table with one row.
    pub fn to_text(&self, colour: bool) -> String {
        let row = ResultRow::default()
            .cell("REQUESTS", self.count)
            .percentiles(&self.latency)
            .cell("MAX MS", ms(self.latency.max_ms));
        results_table([row], colour)
    }
}

/// Returns `main`, the normal output of a command. If the request was repeated, a table of its latencies follows.
pub fn with_repeats(main: String, repeated: Option<&Repeated>, colour: bool) -> String {
    match repeated {
        Some(repeated) => format!("{main}\n\n{}", repeated.to_text(colour)),
        None => main,
    }
}

/// Runs a request and records its latency.
pub async fn timed<T>(latencies: &mut Latencies, request: impl Future<Output = T>) -> T {
    let start = Instant::now();
    let response = request.await;
    latencies.record(start.elapsed().max(Duration::from_micros(1)));
    response
}
