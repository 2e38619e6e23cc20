//! The `bazaar` CLI, and the guides that use it.

mod backup;
mod baskets;
mod certs;
mod cluster_table;
mod exports;
mod follow;
mod guides;
mod hints;
mod installed;
mod isolation;
mod laptop;
pub(crate) mod local_cluster;
mod outages;
mod stocks;
mod terminal;
mod tour;
