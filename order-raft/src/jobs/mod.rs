//! The background jobs of a replica: all work that no request starts.
//!
//! | module | job |
//! |---|---|
//! | [`roles`] | Passes a change of Raft's role on to the gate, the frontends and the event log. |
//! | [`peer_links`] | Keeps the links to all members open, and measures round trips, disks and clocks. |
//! | [`leases`] | Uses these measurements to grant leases, and to shorten a new leader's wait for old ones. |
//! | [`leader_duties`] | Watches the followers, and transfers leadership if another replica should lead. |
//! | [`catch_up`] | Records how this replica catches up after an absence. |
//! | [`log_purge`] | Deletes log entries that a snapshot covers. |
//! | [`sweeper`] | Ends expired holds. |
//! | [`indexer`] | Indexes new orders for searches. |
//! | [`capacity`] | Watches the disk space. |
//! | [`divergence`] | Compares this replica's orders with those of the other voters. |
//! | [`scrub`], [`repair`] | Find corrupt files, and choose a safe moment to repair them. |
//!
//! Each job is given the handles that it needs, in `replica/start.rs`. [`leases`] and [`log_purge`] have no task of
//! their own; other tasks call them.
//!
//! # Invariants
//!
//! - The jobs share one thread with Raft. Slow work must move to a blocking thread, or heartbeats will be late.
//! - A job runs until the replica stops, except for the last step of a repair. If one ends earlier, the process exits, so that another replica can lead.

pub(crate) mod capacity;
pub(crate) mod catch_up;
pub(crate) mod divergence;
pub(crate) mod indexer;
pub(crate) mod leader_duties;
pub(crate) mod leases;
pub(crate) mod log_purge;
pub(crate) mod peer_links;
pub(crate) mod repair;
pub(crate) mod roles;
pub(crate) mod scrub;
pub(crate) mod sweeper;
