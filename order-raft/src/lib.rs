//! An order replica: stores every order in RocksDB, replicated through a Raft log.
//!
//! A trade passes through these modules: [`http`] receives the request, the [`proposer`] adds it to a log entry, Raft
//! replicates the entry over the [`network`] to a quorum of [log stores](raft::log_store), the [`state_machine`] applies
//! it, and [`catalog_sync`] tells the catalog and releases the response.
//!
//! Each module imports only those before it: [`metrics`], [`raft`], [`state_machine`], [`membership`], [`backup`],
//! [`network`], [`leadership`], [`catalog_sync`], [`proposer`], [`node`], [`http`], [`startup`].

pub mod backup;
pub mod catalog_sync;
mod cli;
pub mod http;
pub mod leadership;
pub mod membership;
pub mod metrics;
pub mod network;
pub mod node;
pub mod proposer;
pub mod raft;
pub mod startup;
pub mod state_machine;

pub use crate::cli::main;
pub use bazaar_server::storage::snapshot_dir;
