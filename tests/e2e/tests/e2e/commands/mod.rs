//! The command `bazaar`, the scripts, and the guides that use them.

mod backup;
mod baskets;
mod follow;
mod guides;
pub(crate) mod local_cluster;
mod scripts;
mod stocks;
mod tour;
