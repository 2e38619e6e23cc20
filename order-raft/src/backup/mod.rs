//! Creates a new cluster from a backup file, or from the data directories of stopped replicas. `http/backup.rs` writes
//! the backups.

pub mod recover;
pub(crate) mod replacement;
pub mod restore;
#[cfg(test)]
mod tests;
