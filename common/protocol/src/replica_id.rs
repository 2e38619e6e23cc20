//! The number that identifies a replica in the configuration, in messages and to operators.

/// The id of an order replica, as in the configuration. Ids start at 1.
pub type ReplicaId = u64;
