//! One module for each command. It collects data, evaluates it with pure functions, and prints a report.

pub mod experiments;
pub mod operations;
pub mod trading;

/// Upper bound of flags that take a waiting time in seconds: one day.
pub const WAIT_S_MAX: u64 = 86_400;
