//! Raft's types, its log on disk, and what a replica reports about them.

pub mod data_dir;
pub mod events;
pub mod fault;
pub mod log_store;
pub mod ports;
pub mod problems;
pub(crate) mod record_types;
mod runtime;
pub mod status;
pub mod types;
