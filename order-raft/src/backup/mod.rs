//! Rebuilds replicas from copies of the state, when Raft alone cannot.
//!
//! Raft brings a follower up to date as long as a quorum works and the follower's own files are intact. This module
//! handles the other cases:
//!
//! | situation | source | module | result |
//! |---|---|---|---|
//! | One replica's state is corrupt. | another replica's state | `replacement.rs` | the same cluster |
//! | Most replicas are permanently lost. | the remaining data directories | [`recover`] | a new cluster |
//! | All data is lost. | a backup file | [`restore`] | a new cluster |
//!
//! All three rely on one fact: a state holds only committed entries, so any intact copy is correct up to its log index.
//! A backup is such a copy, with a manifest and checksums; `http/backup.rs` writes it.
//!
//! # Example
//!
//! Two of three machines are destroyed. The third has a state at index 40, and a log that ends at 42. `bazaar recover`
//! copies that state, applies entries 41 and 42, and writes a data directory for each replica of a new cluster, whose
//! log continues at 43. It also reports that the result may be incomplete: the two lost replicas were a quorum, and
//! could have committed an entry 43 without the third.
//!
//! # Invariants
//!
//! - Restore and recovery never modify their sources, which may be the last copies.
//! - The orders in a backup, a fetched state or a recovered state are checked against their digest before use.
//! - The result is built in a draft directory, and gets its final name only when it is complete and durable.
//! - A new cluster has a new id. A surviving replica of the old cluster therefore cannot mix its log with the new one.
//!
//! Start with [`restore::restore`]. A recovery ends with the same steps.

pub mod recover;
pub(crate) mod replacement;
pub mod restore;
#[cfg(test)]
mod tests;
