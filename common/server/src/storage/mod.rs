//! The directories that a process keeps on disk.

pub mod data_dir;
pub mod disk;
pub mod snapshot_dir;
