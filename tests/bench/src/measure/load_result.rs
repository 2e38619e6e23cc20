//! The result of one run of a load generator.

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
