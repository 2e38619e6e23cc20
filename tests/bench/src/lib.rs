//! The driver of `scripts/measure/bench`, which measures the service and compares it with PostgreSQL.
//!
//! `plan.rs` lists the measurements, each of which is one row of the report. Start at `run.rs`, which measures
//! the selected rows, each on a new cluster. The modules `bazaar` and `postgres` start the two systems, `load.rs` puts
//! load on them, and `report` writes the tables. `docs/internals/performance.md` has the results.
//!
//! All measured processes are children of the driver and exit with it.

pub mod args;
pub mod bazaar;
pub mod load;
pub mod measure;
pub mod plan;
pub mod postgres;
pub mod report;
pub mod run;
