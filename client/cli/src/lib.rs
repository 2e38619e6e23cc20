//! `bazaar`, the command-line client: it trades, and operates and benchmarks a cluster.
//!
//! The CLI has no data of its own. It locates the selected cluster, sends HTTP requests to its processes,
//! and prints the result as text for people or as JSON for scripts. It can also start a whole cluster on this machine.
//!
//! # The parts
//!
//! Each of these modules uses only the ones above it:
//!
//! - [`system`]: everything that differs between Linux and macOS.
//! - [`output`]: tables, JSON, charts, errors and exit codes.
//! - [`api`]: typed requests to the processes of a cluster, through the client library in `client/rust`.
//! - [`load`]: trading clients that verify what they read, with their statistics and tables.
//! - [`context`]: the global flags, which every command gets.
//! - [`local_cluster`]: starts, stops and kills the processes of a cluster on this machine.
//! - [`commands`]: one module per command, grouped as in `bazaar --help`.
//! - [`cli`]: the command tree and dispatch.
//!
//! # Invariants
//!
//! - A command, and any command that it suggests, acts on the cluster that the user has selected.
//! - If the outcome of a trade is unknown, the error says so and includes the idempotency key for a safe retry.
//! - A command that waits for the cluster says so, and gives up after one timeout, however much work remains. It then
//!   says how to bring the cluster back.
//! - A token leaves the machine only with TLS, unless the user allows otherwise.
//! - Results go to stdout. Notes and errors go to stderr, and the exit code indicates the kind of failure.
//!
//! # An example
//!
//! The user types `bazaar buy GameStart 3`.
//!
//! 1. [`cli::main`] parses the arguments.
//! 2. [`context::Context`] finds `config/cluster.toml`, and takes the frontend's address from it.
//! 3. [`commands::trading::trade::run`] generates an idempotency key, and sends the trade through
//!    [`api::frontend::Frontend`].
//! 4. [`output`] prints the order. If the trade failed, it prints the reason and chooses the exit code.
//!
//! Start reading at [`cli::main`], and follow these steps.

pub mod api;
pub mod cli;
pub mod commands;
pub mod context;
pub mod load;
pub mod local_cluster;
pub mod output;
pub mod system;
#[cfg(test)]
mod testing;

pub use cli::main;
