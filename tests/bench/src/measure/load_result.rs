//! The result of one load generator run.

use bazaar_load::Measurement;
use serde::Serialize;

/// The figures of a run in which every operation succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct LoadResult {
    pub operations: u64,
    pub rate_per_s: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
    /// The median and the 99th percentile of the lookups alone, in microseconds. `None` if they were not measured.
    pub lookups_us: Option<(u64, u64)>,
}

impl LoadResult {
    pub fn new(results: &Measurement) -> Self {
        let [all, lookups] = [&results.latencies, &results.lookup_latencies].map(|latencies| latencies.summary());
        let micros = |ms: f64| (ms * 1_000.0).round() as u64;
        Self {
            operations: results.operations,
            rate_per_s: results.rate_per_s(),
            p50_ms: all.p50_ms,
            p99_ms: all.p99_ms,
            max_ms: all.max_ms,
            lookups_us: (results.lookup_latencies.count() > 0)
                .then(|| (micros(lookups.p50_ms), micros(lookups.p99_ms))),
        }
    }
}
