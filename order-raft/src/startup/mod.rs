//! Takes a replica from its data directory, which may be new or damaged, to a running node.

pub mod joining;
pub(crate) mod repair;
pub mod run;
