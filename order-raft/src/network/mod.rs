//! How replicas talk to each other. [`bazaar_runtime::link`] explains the transport; this is what travels over it.
//!
//! openraft decides what to send, and leaves the sending to us. Three requirements shape this module. A heartbeat must
//! not wait behind a large transfer, or the followers would elect another leader. Reads and leases need to know exactly
//! when a follower last accepted its leader. And replicas must learn things about each other that Raft does not carry.
//!
//! # Links and messages
//!
//! Each replica dials each other member twice, and keeps both links open regardless of who leads. It sends its calls
//! over the links that it has dialed, and responds over those that it has accepted:
//!
//! ```text
//!             control: votes, heartbeats   -->
//! replica A   <--  replies, B's status           replica B
//!             bulk: entries, snapshots     -->
//!             <--  replies
//! ```
//!
//! The [messages] are Raft's, in our own wire formats, with two main additions:
//!
//! - The replica that has accepted a control link sends its [status](messages::PeerStatus) over it, five times a second
//!   and immediately when it loses its leader. From the statuses, replicas learn each other's clocks and versions,
//!   whether their orders agree, and whether a majority has lost the leader.
//! - A leader grants the catalog a lease only as far as a quorum backs it. So each append asks the follower to back
//!   leases for a certain time, and each reply says when earlier leaders' leases expire ([`Promises`]).
//!
//! # The parts
//!
//! [`Dialers`] is the dialing side. [`crate::adapters::network`] implements openraft's network interface over its
//! links, with [`append`] and `snapshot_send`. [`serve_peers`] is the accepting side. It passes the calls to Raft
//! through [`RaftPeer`], and collects snapshots with [`snapshot_receive`]. Both sides record what they learn in
//! [`Peers`], which the rest of the replica reads.
//!
//! # Invariants
//!
//! - An acknowledgement counts from the send time of the acknowledged message. So a leader never believes that a
//!   follower has accepted it more recently than it has.
//! - A follower records its promise before Raft sees the append, so it never acknowledges a lease that it does not know
//!   of.
//! - A replica accepts only links addressed to its own incarnation. With a new disk, it cannot vote under its old
//!   identity.
//! - Raft sees a received snapshot only when all its files are complete, synced and verified.
//!
//! # Example: one append
//!
//! ```text
//!  0 ms  The leader notes the time, and sends entry 42 over the bulk link. It asks for a lease of 700 ms.
//!  1 ms  The follower promises to back leases until 701 ms, plus a margin for clock drift. Its Raft stores the entry.
//!  3 ms  The entry is synced, and the follower replies.
//!  4 ms  The leader records that the follower accepted it at 0 ms or later, and backs leases until 700 ms.
//!        Then it passes the reply to Raft. With three replicas and the leader's own copy, entry 42 is committed.
//! ```
//!
//! Start with [`messages`]. Then follow an append from `Follower::append` in [`append`] to `Server::append` in
//! `server`. `docs/internals/openraft.md` explains what we add to openraft, and why that is safe.

pub mod append;
pub(crate) mod call;
mod dial;
mod formats;
pub mod messages;
mod peers;
mod promises;
mod raft_peer;
mod server;
pub mod snapshot_receive;
pub(crate) mod snapshot_send;
#[cfg(test)]
mod tests;
mod votes;

pub(crate) use self::peers::Peer;
pub use self::{
    dial::{Dialers, PeerLinks},
    peers::{Liveness, Peers},
    promises::Promises,
    raft_peer::RaftPeer,
    server::{PeerServerConfig, serve_peers},
};
