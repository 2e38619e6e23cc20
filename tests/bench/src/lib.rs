//! The driver of `scripts/measure/bench`, which measures the service and compares it with PostgreSQL.
//!
//! `plan.rs` lists the measurements, each of which is one row of the report. Begin reading at `run.rs`, which measures
//! the selected rows, each on a new cluster. The modules `bazaar` and `postgres` start the two systems, `load.rs` puts
//! load on them, and `report` writes the tables. `docs/internals/performance.md` has the results.
//!
//! All measured programs are child processes of the driver and end with it.

pub mod args;
pub mod bazaar;
pub mod load;
pub mod measure;
pub mod plan;
pub mod postgres;
pub mod report;
pub mod run;
