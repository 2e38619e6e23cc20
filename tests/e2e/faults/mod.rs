//! The guarantees hold while processes crash, hang or are partitioned.

mod caches;
mod clocks;
mod crashes;
mod failover;
mod histories;
mod holders;
mod limits;
mod networks;
mod partitions;
mod quorum;
mod shim;
