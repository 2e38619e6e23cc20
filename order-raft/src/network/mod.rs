//! How replicas talk to each other. `bazaar_server::link` explains the transport; this is what travels over it.
//!
//! Each replica dials each other member twice, and keeps both links open whoever leads. It sends its calls over the links
//! that it has dialed, and answers over those that it has accepted:
//!
//! ```text
//!             control: votes, heartbeats   -->
//! replica A   <--  replies, B's status           replica B
//!             bulk: entries, snapshots     -->
//!             <--  replies
//! ```
//!
//! The [messages] are Raft's, with two additions:
//!
//! - The replica that has accepted a control link sends its [status](messages::PeerStatus) over it, five times a second
//!   and at once when it loses its leader. Everything that replicas know about each other beyond Raft comes from
//!   there: clocks, versions, whether their orders agree, and whether a majority has lost the leader.
//! - Each append says for how long a lease may rest on its acknowledgement, and each reply says when the leases of
//!   earlier leaders end ([`Promises`]).
//!
//! [`PeerNetwork`] is the dialing side and implements openraft's network. [`serve_peers`] is the accepting side. Both
//! record what they learn in [`Peers`], which the rest of the replica reads.

pub mod append;
mod call;
mod client;
mod formats;
pub mod messages;
mod peers;
mod promises;
mod raft_peer;
mod server;
pub mod snapshot_receive;
mod snapshot_send;
#[cfg(test)]
mod tests;
mod votes;

pub use self::{
    client::{PeerClient, PeerLinks, PeerNetwork},
    peers::{Liveness, Peers},
    promises::Promises,
    raft_peer::RaftPeer,
    server::{PeerServerConfig, serve_peers},
};
