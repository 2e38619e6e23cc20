//! The driver of `scripts/bench`, which measures the service and compares it with PostgreSQL and etcd.
//!
//! All measured programs are child processes of the driver and end with it.

pub mod args;
pub mod bazaar;
pub mod etcd;
pub mod measure;
pub mod peers;
pub mod plan;
pub mod postgres;
pub mod report;
pub mod run;
pub mod service;
pub mod shop;
