//! The peer protocol: Raft messages and snapshots, in frames over TCP.
//!
//! Every connection starts with a [hello](frame::Hello), which checks the cluster and the replica on both sides. After
//! it, requests and replies are matched by id, and many can be in flight. Appends, heartbeats, elections, probes and
//! snapshots use separate connections, so that none waits for another. `docs/timeouts.md` lists the timeouts.

use std::sync::Arc;

use bazaar_domain::status::events::EventDetails;

pub mod append;
mod client;
mod connection;
pub mod frame;
mod peer_liveness;
mod peers;
mod promises;
mod server;
pub mod snapshot_receive;
mod snapshot_send;
#[cfg(test)]
mod tests;

/// Called with the term and the event when a snapshot was sent, rejected or installed.
pub type OnSnapshot = Arc<dyn Fn(u64, EventDetails) + Send + Sync>;

pub use self::{
    client::{PeerClient, PeerNetwork},
    frame::LeaderLost,
    peer_liveness::{PeerLiveness, PeerState},
    peers::Peers,
    promises::Promises,
    server::{PeerIdentity, PeerServerConfig, RaftPeer, serve_peers},
};
