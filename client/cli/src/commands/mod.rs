//! The commands of `bazaar`, in the three groups that `bazaar --help` shows.
//!
//! - [`trading`] has what the users of a shop need: stocks, trades, baskets and orders.
//! - [`operations`] sets up, inspects and repairs a cluster.
//! - [`experiments`] puts a cluster under load or faults. It may use the other two groups, but they do not use it.
//!
//! Most commands have the same parts. clap parses an argument struct. A `run` function sends the requests and evaluates
//! the responses. A report holds the result, and is printed as text or as JSON. On failure, `run` returns an error,
//! which determines the exit code.
//!
//! [`trading::account`] is the shortest example: it sends one request, and prints the response.

pub mod experiments;
pub mod operations;
pub mod trading;

/// Upper bound for timeout flags, in seconds: one day.
pub const WAIT_S_MAX: u64 = 86_400;
