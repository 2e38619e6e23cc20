//! Operator commands for setting up, inspecting and repairing a cluster.
//!
//! - **Setting up.** [`cluster`] runs everything on this machine. For several machines, [`setup`] writes the files for
//!   each host, and [`init`] forms the cluster. [`certs`] and [`tokens`] create credentials, and [`config`] validates
//!   the configuration. [`deploy`] decides for the installation scripts.
//! - **Inspecting.** [`ready`] asks one process, [`status`] asks all of them, [`check`] verifies the data, and [`log`]
//!   shows the Raft log.
//! - **Repairing.** [`members`] adds, removes and replaces replicas. [`backup`] saves and restores the data.
//!   [`finalize`] ends an upgrade.
//!
//! Most of these commands talk directly to the replicas, at the addresses in the configuration. So they also work while
//! no frontend is running.

pub mod backup;
pub mod certs;
pub mod check;
pub mod cluster;
pub mod config;
pub mod deploy;
pub mod finalize;
pub mod init;
pub mod log;
pub mod members;
pub mod ready;
pub mod setup;
pub mod status;
pub mod tokens;
