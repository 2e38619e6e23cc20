//! `bazaar`, the command-line client.
//!
//! Each of these modules uses only the ones above it:
//!
//! - [`system`]: all that differs between Linux and macOS.
//! - [`location`]: which cluster a command means.
//! - [`output`]: tables, JSON, charts, errors and exit codes.
//! - [`api`]: typed requests to the processes of a cluster, and their retries.
//! - [`load`]: the load loop that verifies its results.
//! - [`context`]: the global flags, which every command gets.
//! - [`local_cluster`]: starts, stops and kills the processes of a cluster on this machine.
//! - [`commands`]: one module per command, grouped as in `bazaar --help`. A command collects data, prints a report, and
//!   returns an error if something is wrong. Experiments may use the other two groups, but not the reverse.
//! - [`cli`]: the command tree. A new command gets a variant, a place in a group, and a line in `run` there.

pub mod api;
pub mod cli;
pub mod commands;
pub mod context;
pub mod load;
pub mod local_cluster;
pub mod location;
pub mod output;
pub mod system;

pub use cli::main;
