//! Clients that put load on a cluster and remember what it acknowledged.

pub mod latency;
pub(crate) mod load_clients;
pub mod record;
pub mod tally;
pub mod trader;
