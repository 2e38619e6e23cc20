//! The foundation of a replica: Raft's types, its log on disk, and what the replica reports about them.
//!
//! The protocol itself is in openraft, and the [crate introduction](crate) explains it. Raft is safe only if a replica
//! never forgets a vote that it has cast or an entry that it has acknowledged. This module keeps both on disk, and
//! detects when the disk has lost them.
//!
//! # The parts
//!
//! - [`types`] defines the ids and entries that we use with openraft.
//! - [`log_store`] stores the entries and the vote. [`data_dir`] defines the file layout.
//! - [`fault`] classifies storage errors. The kind decides whether the replica repairs itself or exits.
//! - `waits.rs` measures how long the disk keeps reads waiting.
//! - [`status`] is a summary of Raft's state, and decides whether this replica may accept a request.
//! - [`events`] and [`problems`] record for operators what has happened, and what is wrong now.
//! - [`ports`] lets an operator change the ports of a member.
//!
//! # How the log store keeps an entry
//!
//! An fsync takes far longer than a write, so the two are separate. Suppose that a follower receives entry 42:
//!
//! 1. `LogStore::write_entries` writes the entry to RocksDB without syncing, and to a cache of the newest entries
//!    (`log_store/recent.rs`). From now on the entry can be read.
//! 2. The flusher thread (`log_store/flusher.rs`) syncs RocksDB's write-ahead log. Entries that arrive during this
//!    fsync share the next one. The records overwrite padding, which makes the fsync cheaper (`log_store/padding.rs`).
//! 3. The flusher writes "synced up to entry 42" into a small file beside the database, the *sync mark*
//!    (`log_store/sync_mark.rs`).
//! 4. The flusher tells Raft that the entry is stored, and Raft acknowledges it to the leader.
//!
//! Now the process crashes, and on the next start the log ends with entry 41. If the mark says 41, then entry 42 was
//! never acknowledged, and the replica continues. If the mark says 42, the disk has lost an entry on which the leader
//! may have relied. The log then refuses to open, and [`crate::startup`] starts a repair. The mark itself is synced ten
//! times a second, so after a power failure it may miss the newest entries.
//!
//! # Invariants
//!
//! - The log has no gaps, and starts right after the last purged entry.
//! - A vote or an entry is acknowledged only after its fsync.
//! - The sync mark is never ahead of an intact log. It is raised after a sync, and lowered before a truncation.
//! - A failed write or fsync is never retried, because the disk contents are unknown afterwards.
//!
//! Start with [`status::ReplicaStatus::admit`], and then read `write_entries` and `open` in `log_store/mod.rs`.

pub mod data_dir;
pub mod events;
pub mod fault;
pub mod formats;
pub mod log_store;
pub mod ports;
pub mod problems;
pub(crate) mod records;
pub mod status;
#[cfg(test)]
pub(crate) mod test_options;
pub mod types;
pub(crate) mod waits;
