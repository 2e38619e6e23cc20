//! Takes a replica from its data directory, which may be new or corrupt, to a running node.
//!
//! A replica must not take part in Raft until it knows that its files are its own and complete. The data directory has
//! two parts, which are checked and repaired separately. The *log* holds the replica's votes and entries, which no
//! other replica can vouch for. The *state* holds the applied orders, which are the same on every replica.
//!
//! [`run`] goes through these steps:
//!
//! 1. It locks the data directory, finishes a restore that it has agreed to, and reads the identity. With a new
//!    directory, the replica waits in [`joining`] until it becomes a member of a cluster.
//! 2. It opens the log. If that is corrupt, `repair.rs` waits until a leader confirms that a quorum works without this
//!    replica. Then it sets the log aside, and the replica rejoins under a new Raft id.
//! 3. It opens the state. If that is corrupt, `repair.rs` fetches another replica's state.
//! 4. It makes the log continue where the state ends, starts Raft, and serves requests.
//!
//! While the replica waits in one of the first three steps, its listeners respond with what it is waiting for.
//!
//! # Example
//!
//! A running follower finds a checksum mismatch in its log. It writes the reason to the `CORRUPT` file, saves its
//! state, and restarts. It then finds that file in step 2. Once the leader has confirmed its quorum, the log moves to
//! the directory `corrupt-1`. The replica keeps its state, and asks the leader to add its new Raft id.
//!
//! # Invariants
//!
//! - A replica that has lost a part of its log never votes under the same Raft id again.
//! - Only corruption starts a repair. A full disk or an invalid option terminates the process and leaves the files in
//!   place.
//! - A repair keeps the corrupt files, and resumes after a crash.
//! - A replica whose orders differ from those of the majority waits for an operator, because it may have the only copy
//!   of some orders.
//!
//! Start with [`run::run`].

pub mod joining;
pub(crate) mod repair;
pub mod run;
mod stopper;
#[cfg(test)]
mod tests;

use tokio::net::TcpListener;

/// A replica's bound listeners.
#[derive(Debug)]
pub struct Listeners {
    /// Trades, reads and health.
    pub service: TcpListener,
    /// Raft messages from the other replicas.
    pub peers: TcpListener,
    /// Administration and metrics.
    pub admin: TcpListener,
}
