//! Commands that set up, inspect and repair a cluster.

pub mod backup;
pub mod certs;
pub mod check;
pub mod cluster;
pub mod config;
pub mod init;
pub mod log;
pub mod members;
pub mod ready;
pub mod setup;
pub mod status;
pub mod tokens;
