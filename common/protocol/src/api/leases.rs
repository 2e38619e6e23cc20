//! Lease holder status, as reported by the granter.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The catalog as the leader sees it, or a frontend as the catalog sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HolderStatus {
    /// The round trip of its connection in microseconds, or null if it has none.
    #[schema(required)]
    pub round_trip_micros: Option<u64>,
    /// A human-readable description of its problem, or null if it has none.
    #[schema(required)]
    pub problem: Option<String>,
    /// Whether the problem is that its messages arrive late. The cause can be at either end of the link, or in between.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_slow: bool,
}

impl HolderStatus {
    /// The status of a holder without a connection.
    pub fn disconnected(problem: &str) -> Self {
        Self { problem: Some(problem.to_owned()), ..Self::default() }
    }

    /// The round trip in milliseconds, or `None` if the holder has no connection.
    pub fn round_trip_ms(&self) -> Option<f64> {
        self.round_trip_micros.map(|micros| micros as f64 / 1_000.0)
    }
}

/// A frontend in the catalog's `GET /frontends`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FrontendStatus {
    /// Its public listener, as `ip:port`. For a wildcard listener, the IP address that it uses to reach the catalog.
    pub public: String,
    pub link: HolderStatus,
}
