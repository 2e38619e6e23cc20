//! The driver of `scripts/bench`, which measures the service and compares it with PostgreSQL and etcd.
//!
//! All measured programs are child processes of the driver and end with it.

pub mod args;
pub mod bazaar;
pub mod child;
pub mod document;
pub mod etcd;
pub mod goals;
pub mod load_result;
pub mod machine;
pub mod peers;
pub mod plan;
pub mod point;
pub mod postgres;
pub mod procfs;
pub mod progress;
pub mod repeat;
pub mod run;
pub mod service;
pub mod table;
pub mod usage;
