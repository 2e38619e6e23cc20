//! What processes say to each other.

pub mod api;
pub mod config;
pub mod delay_budget;
pub mod error;
pub mod internal;
pub mod limits;
pub mod monotonic_time;
pub mod query;
pub mod status;
pub mod text;

pub use crate::{
    api::cluster_number::ClusterNumber,
    config::address::Address,
    error::{ApiError, CommitStatus, ErrorKind},
    monotonic_time::MonotonicTime,
};

/// Replica ids start at 1.
pub type ReplicaId = u64;
