//! The result of one run of a load generator.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// The figures that all load generators report.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct LoadResult {
    /// Operations that succeeded.
    pub operations: u64,
    pub rate_per_s: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub errors: u64,
    /// Transactions per operation that failed because another client had changed the stock; only for etcd trades.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflicts_per_operation: Option<f64>,
}

impl LoadResult {
    /// The result of a run in which every operation succeeded.
    pub fn new(latencies_us: &Histogram<u64>, duration: Duration) -> Self {
        let operations = latencies_us.len();
        let rate_per_s = operations as f64 / duration.as_secs_f64();
        let ms = |quantile| latencies_us.value_at_quantile(quantile) as f64 / 1_000.0;
        Self { operations, rate_per_s, p50_ms: ms(0.5), p99_ms: ms(0.99), errors: 0, conflicts_per_operation: None }
    }
}
