//! What processes report about themselves, and what follows from it for the cluster.

pub mod events;
pub mod failover;
pub mod frontends;
pub mod health;
pub mod raft_view;
pub mod summary;
