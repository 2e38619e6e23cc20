//! The driver of `scripts/measure/bench`, which measures the service and compares it with PostgreSQL.
//!
//! All measured programs are child processes of the driver and end with it.

pub mod args;
pub mod bazaar;
pub mod market;
pub mod measure;
pub mod plan;
pub mod postgres;
pub mod report;
pub mod run;
pub mod shop;
