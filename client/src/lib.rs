//! `bazaar`, the command-line client.
//!
//! Each command has its own module. It collects data, evaluates it with pure functions, prints a report, and returns an
//! error if something is wrong.
//!
//! A module uses only modules of earlier groups. Among the commands, some run others as a whole: `crash` and `sweep` run
//! a `workload`, `crash` ends with a `check`, and `cluster` includes `status` and `members replace`. `recover`
//! reports like `restore`.

// Output and errors.
pub mod chart;
pub mod exit;
pub mod latency;
pub mod output;
pub mod terminal;
pub mod verdicts;

// Requests, and what every command gets.
pub mod access;
pub mod admin;
pub mod api;
pub mod arguments;
mod change;
pub mod context;
pub mod record;
pub mod retry;

// Clusters on this machine, and experiments with them.
pub mod fault_guard;
mod load_clients;
pub mod local_cluster;
mod programs;

// Commands.
pub mod backup;
pub mod bench;
pub mod certs;
pub mod check;
pub mod cluster;
pub mod config;
pub mod crash;
pub mod failover;
pub mod init;
pub mod log;
pub mod manual;
pub mod members;
pub mod orders;
pub mod query;
pub mod ready;
pub mod recover;
pub mod restore;
pub mod status;
pub mod stocks;
pub mod sweep;
pub mod tokens;
pub mod tour;
pub mod trade;
pub mod workload;

pub mod cli;

pub use cli::main;
pub use context::Context;
