//! An order replica: stores every order in RocksDB, replicated through a Raft log.
//!
//! A trade passes through these modules: [`http`] receives the request, [`intake`] adds it to a log entry, Raft
//! replicates the entry to a quorum of [`log_store`]s, [`state_machine`] applies it, [`publish`] sends it to the
//! catalog, and [`gate`] releases the answer.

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
pub use bazaar_service::storage::snapshot_dir;
pub use node::run;
pub use run::{Listeners, Options, run};
