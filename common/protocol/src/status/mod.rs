//! What processes report about themselves, and what follows from those reports for the cluster.
//!
//! Each process knows only its own state and its own links. To say whether the cluster works, or what happened during a
//! failover, a caller must query several processes and combine their reports. The CLI and the dashboard both do that.
//! They send the requests themselves, and share the types and the reasoning in this module.
//!
//! # How the parts work together
//!
//! - [`health`] decides whether the cluster accepts trades. [`frontends`] prepares one of its inputs: it finds the
//!   frontends in the reports of the replicas and the catalog.
//! - [`raft_view`] is the Raft state and the log of one replica. It also compares the logs of several replicas, to tell
//!   whether an entry is committed.
//! - [`events`] are the elections, votes and snapshots that a replica records. [`failover`] combines them into an
//!   election timeline, and [`incidents`] into the history of the cluster. [`summary`] condenses repeated measurements,
//!   and [`time`] writes times and durations.
//!
//! # Invariants
//!
//! - Nothing here sends a request or reads a clock. The same reports always give the same result.
//! - Reports are taken at slightly different times, and some may be missing. Where they disagree, the leader with the
//!   highest term and the log with the highest commit index take precedence.
//!
//! # Example: the leader, replica 3, is killed
//!
//! ```text
//! health, at once      Unavailable: no leader: 2 voting replicas reachable; replica 3 is down (refused), ...
//! events of replica 2  LeaderLost at 20 ms, Elected at 25 ms, Ready at 28 ms
//! failover             replica 2 noticed, asked for votes, got replica 1's, and leads term 8
//! health, afterwards   Degraded: replica 2 leads term 8; cannot lose another replica; replica 3 is down (refused)
//! ```
//!
//! Start reading at [`health`].

pub mod events;
pub mod failover;
pub mod frontends;
pub mod health;
pub mod incidents;
pub mod raft_view;
pub mod summary;
pub mod time;
