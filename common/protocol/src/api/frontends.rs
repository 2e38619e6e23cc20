//! Every frontend keeps a link to every replica. So the replicas know all frontends, and the state of the links to them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A frontend as one replica sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FrontendLink {
    /// The IP address of its host and its public port, as `ip:port`.
    pub address: String,
    pub state: LinkState,
    /// The time since its first health check, in milliseconds.
    pub known_ms: u64,
    /// The round trip in milliseconds, or null if it is not measured yet.
    #[schema(required)]
    pub round_trip_ms: Option<f64>,
}

/// The state of a frontend's link: working (`up`), intermittently unresponsive (`unstable`), closed (`silent`), or
/// closed by a graceful shutdown (`stopped`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum LinkState {
    Up,
    Unstable,
    Silent,
    Stopped,
}
