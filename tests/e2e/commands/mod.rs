//! The command `bazaar`, and the guides that use it.

mod backup;
mod baskets;
mod follow;
mod guides;
pub(crate) mod local_cluster;
mod stocks;
mod tour;
