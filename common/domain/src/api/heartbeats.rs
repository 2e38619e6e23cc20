//! Every frontend sends heartbeats to every replica. So the replicas know all frontends, and the state of the links to
//! them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Takes a [`Heartbeat`] as a record, and returns its padding.
pub const HEARTBEAT_PATH: &str = "/heartbeat";
/// The pause between the response to a heartbeat and the next one.
pub const HEARTBEAT_PAUSE: Duration = Duration::from_millis(500);
/// A frontend that has sent no heartbeat for this long does not reach the replica.
pub const SILENCE_MAX: Duration = Duration::from_millis(2_500);

/// A `GET` that returns the replica's health as soon as it accepts trades in another term than `?known_term=`, or else
/// after [`LEADERSHIP_WAIT`].
pub const LEADERSHIP_PATH: &str = "/leadership";
pub const LEADERSHIP_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The IP address of the frontend's host, with the port of its public listener.
    pub address: std::net::SocketAddr,
    /// A random number that tells a restarted frontend from the earlier one.
    pub incarnation: u64,
    /// `None` until the frontend has measured it.
    pub round_trip: Option<Duration>,
    /// The frontend is shutting down, so its silence will not be a fault.
    pub is_last: bool,
    /// Fills a packet in each direction, so that a link that drops large packets fails.
    pub padding: String,
}

/// A frontend as one replica sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FrontendLink {
    /// The IP address of its host and its public port, as `ip:port`.
    pub address: String,
    pub state: LinkState,
    /// The time since its first heartbeat, in milliseconds.
    pub known_ms: u64,
    /// The round trip in milliseconds, or null if it is not measured yet.
    #[schema(required)]
    pub round_trip_ms: Option<f64>,
}

/// How the heartbeats of a frontend arrive: regularly (`up`), with repeated gaps (`unstable`), not at all (`silent`), or
/// not since it has shut down (`stopped`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum LinkState {
    Up,
    Unstable,
    Silent,
    Stopped,
}
