//! Runs PostgreSQL with a primary and two standbys; one standby must fsync each commit.

pub mod pgbench;
pub mod script;
pub mod servers;

pub use servers::Postgres;
