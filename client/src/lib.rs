//! `bazaar`, the command-line client.
//!
//! Each command has its own module. It collects data, evaluates it with pure functions, prints a report, and returns an
//! error if something is wrong.
//!
//! A module uses only modules of earlier groups. Among the commands, some run others as a whole: `crash` and `sweep` run
//! a `workload`, `crash` ends with a `check`, and `cluster` includes `status` and `members replace`. `recover`
//! reports like `restore`.

// Output and errors.
pub mod api;
pub mod commands;
pub mod load;
pub mod output;

// Requests, and what every command gets.
pub mod context;

// Clusters on this machine, and experiments with them.
pub mod local_cluster;

// Commands.

pub mod cli;

pub use cli::main;
