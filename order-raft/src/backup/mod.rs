//! Rebuilds replicas from copies of the state, when Raft alone cannot.
//!
//! Raft brings a follower up to date as long as a quorum works and the follower's own files are intact. This module
//! handles the other cases:
//!
//! | situation | source | module | result |
//! |---|---|---|---|
//! | One replica's state is corrupt. | another replica's state | `replacement.rs` | the same cluster |
//! | Most replicas are permanently lost. | the remaining data directories | [`recover`] | a backup file |
//! | The cluster must go back to a backup. | a backup file | `upload.rs`, `switch.rs` | a new cluster |
//!
//! All three rely on one fact: a state holds only committed entries, so any intact copy is correct up to its log index.
//! A backup is such a copy, with a manifest and checksums; `http/backup.rs` writes it.
//!
//! # Example
//!
//! Two of three machines are destroyed. The third has a state at index 40, and a log that ends at 42. `bazaar recover`
//! copies that state, applies entries 41 and 42, and writes a backup. It also reports that the result may be
//! incomplete: the two lost replicas were a quorum, and could have committed an entry 43 without the third.
//!
//! `bazaar restore` uploads that backup to the survivor and two new replicas. When all have verified it, it tells one
//! after the other to switch. Each restarts as a member of a new cluster, whose log continues at 43.
//!
//! # Invariants
//!
//! - A recovery never modifies its sources, and a switch deletes no data. Either may be the last copy.
//! - The orders in a backup, a fetched state or a recovered state are checked against their digest before use.
//! - A received state is built in a draft directory, and gets its final name only when it is complete and durable.
//! - A new cluster has a new id. A surviving replica of the old cluster therefore cannot mix its log with the new one.
//!
//! Start with `switch.rs`.

pub(crate) mod manifest;
pub mod recover;
pub(crate) mod replacement;
pub(crate) mod switch;
#[cfg(test)]
mod tests;
pub(crate) mod upload;
