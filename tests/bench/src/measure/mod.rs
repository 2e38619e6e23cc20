//! Runs programs on this machine, and measures what they use.

pub mod child;
pub mod load_result;
pub mod machine;
pub mod procfs;
pub mod repeat;
pub mod usage;
pub mod zones;
