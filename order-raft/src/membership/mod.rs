//! Who a replica is, and how the first members form a cluster.

pub mod bootstrap;
pub mod identity;
pub(crate) mod joining;
