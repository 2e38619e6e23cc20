//! Runs local processes and measures their resource usage.

pub mod child;
pub mod load_result;
pub mod machine;
pub mod procfs;
pub mod repeat;
pub mod usage;
pub mod zones;
