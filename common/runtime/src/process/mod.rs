//! The life of a process, from its arguments to its exit.
//!
//! All servers start and stop alike, so that operators and scripts can treat them alike. Begin with
//! [`start::main_with`]: it sets up the log, the limit of open files ([`open_files`]) and the runtime, and then runs
//! the server's own code. With `--check`, that code only tests whether the server could start (`check.rs`).
//!
//! While a server runs, it follows three rules:
//!
//! - The threads of the runtime never do slow work, because they must answer heartbeats in time. `offload.rs` moves
//!   such work to other threads.
//! - Leases and timeouts use the monotonic [`clock`], so setting the time of the machine does not affect them.
//! - If an essential background task ends, the process exits ([`supervise`]). It must not look healthy while it does no
//!   work.
//!
//! For example, SIGTERM cancels the token that the server's code has received. The listeners finish their open
//! requests, the code returns, and `main_with` flushes the log and exits with code 0. Had the code returned an error,
//! `main_with` would print it on one line and exit with code 1.
//!
//! [`output`] writes to standard output, for the servers and for the command `bazaar`.

pub(crate) mod check;
pub mod clock;
pub(crate) mod offload;
pub mod open_files;
pub mod output;
pub mod start;
pub mod supervise;
