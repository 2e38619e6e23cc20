//! Runs PostgreSQL with a primary and two standbys; one standby must sync each commit.

pub mod pgbench;
pub mod script;
pub mod servers;

pub use servers::Postgres;
