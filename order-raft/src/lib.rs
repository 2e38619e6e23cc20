//! An order replica: stores every order in RocksDB, replicated through a Raft log.
//!
//! A trade passes through these modules: [`http`] receives the request, [`intake`] adds it to a log entry, Raft
//! replicates the entry to a quorum of [`log_store`]s, [`state_machine`] applies it, [`publish`] sends it to the
//! catalog, and [`gate`] releases the answer.

pub mod admin;
pub mod audit;
pub mod backup;
pub mod bootstrap;
mod command_line;
mod describe;
pub mod detector;
pub mod disk;
pub mod events;
pub mod followers;
pub mod frontends;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzzed;
pub mod gate;
pub mod http;
pub mod identity;
pub mod intake;
pub mod intake_task;
pub mod joining;
pub mod log_store;
pub mod metrics;
pub mod network;
pub mod node;
pub mod preference;
pub mod problems;
pub mod publish;
pub mod publish_task;
pub mod raft_types;
pub mod release;
mod repair;
pub mod replica_status;
pub mod state_machine;

pub use bazaar_service::storage::snapshot_dir;
pub use command_line::main;
use node::run;
pub use run::{Listeners, Options, run};
