//! Writes the applied state of a replica to a backup file, and creates a new cluster from such a file or from the
//! data directories of stopped replicas.

pub mod recover;
pub mod restore;
pub mod serve;
#[cfg(test)]
mod tests;
