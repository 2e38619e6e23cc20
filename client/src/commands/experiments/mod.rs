//! Commands that measure a cluster, or break it on purpose.

pub mod bench;
pub mod failover;
pub mod stocks;
pub mod sweep;
pub mod tour;
pub mod workload;
