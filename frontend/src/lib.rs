//! The public HTTP server. It answers lookups from a cache and forwards trades and order reads to the leader.
//!
//! [`cache`] and [`gateway::machine`] are state machines without I/O; the other modules do the I/O around them.

mod cli;
mod dashboard;
pub mod gateway;
mod http;
pub mod lookup;
mod memory;
pub mod metrics;
mod order_stream;
mod startup;

pub use crate::{
    cli::main,
    dashboard::control::Playground,
    startup::{Listeners, Options, run},
};
