//! Request counts and latencies.

use std::time::Duration;

use serde::Serialize;

use super::latency::Latencies;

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
