//! One module for each command. It collects data, evaluates it with pure functions, and prints a report.

pub mod experiments;
pub mod operations;
pub mod trading;
