//! The number by which the configuration, messages and people name a replica.

/// The id of an order replica, as in the configuration. Ids start at 1.
pub type ReplicaId = u64;
