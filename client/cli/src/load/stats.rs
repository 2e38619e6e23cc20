//! Request counts and latencies.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;

use super::latency::Latencies;

/// The number of errors of each kind. The key describes the kind, for example `status 503 no_leader`.
pub type Errors = BTreeMap<String, u64>;

/// Counts and latencies of a group of requests, such as all lookups of a workload.
#[derive(Debug, Default, Serialize)]
pub struct RequestStats {
    /// The number of requests that have a latency. A request counts once, however often it was retried.
    pub count: u64,
    /// The number of failures. A request that succeeds on retry is not a failure.
    pub failed: u64,
    /// The number of retries.
    pub retries: u64,
    /// How long each request took, including its retries.
    #[serde(flatten)]
    pub latencies: Latencies,
}

impl RequestStats {
    /// Counts a completed request, successful or not.
    pub fn record(&mut self, latency: Duration) {
        self.count += 1;
        self.latencies.record(latency);
    }
}

/// The rate of `count` events in `elapsed_s` seconds. The time is clamped to at least 1 ms so that the result is always
/// finite.
pub fn per_second(count: u64, elapsed_s: f64) -> f64 {
    count as f64 / elapsed_s.max(0.001)
}
