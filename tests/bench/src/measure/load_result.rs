//! The result of one run of a load generator.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// The figures of a run in which every operation succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct LoadResult {
    pub operations: u64,
    pub rate_per_s: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The median and the 99th percentile of the lookups alone, in microseconds. `None` if they were not measured.
    pub lookups_us: Option<(u64, u64)>,
}

impl LoadResult {
    pub fn new(latencies_us: &Histogram<u64>, duration: Duration) -> Self {
        let operations = latencies_us.len();
        let rate_per_s = operations as f64 / duration.as_secs_f64();
        let ms = |quantile| latencies_us.value_at_quantile(quantile) as f64 / 1_000.0;
        Self { operations, rate_per_s, p50_ms: ms(0.5), p99_ms: ms(0.99), lookups_us: None }
    }
}
