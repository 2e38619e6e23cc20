//! The process lifecycle, from argument parsing to exit.
//!
//! All servers start and stop alike, so that operators and scripts can treat them alike. Start with
//! [`start::main_with`]: it sets up the log, the open file limit ([`open_files`]) and the runtime, and then runs the
//! server's own code. With `--check`, that code only tests whether the server could start (`check.rs`).
//!
//! While a server runs, it follows three rules:
//!
//! - Runtime threads never do slow work, because they must respond to heartbeats in time. `offload.rs` moves such work
//!   to other threads.
//! - Leases and timeouts use the monotonic [`clock`], so changing the system time does not affect them.
//! - If an essential background task ends, the process exits ([`supervise`]). It must not look healthy while it does no
//!   work.
//!
//! For example, SIGTERM cancels the token that the server's code has received. The listeners drain their in-flight
//! requests, the code returns, and `main_with` flushes the log and exits with code 0. Had the code returned an error,
//! `main_with` would print it on one line and exit with code 1.
//!
//! The servers share three modules with the CLI: [`location`] finds the configuration and the data, [`defaults`] writes
//! a configuration if there is none, and [`output`] writes to stdout.

pub(crate) mod check;
pub mod clock;
pub mod defaults;
pub mod location;
pub mod occupant;
pub(crate) mod offload;
pub mod open_files;
pub mod output;
pub mod start;
pub mod supervise;
