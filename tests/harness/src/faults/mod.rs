//! Fault injection for disks, clocks and networks.

pub mod disk;
pub mod network;
pub mod proxy;
pub mod shaper;
pub mod zones;

pub use bazaar_sim::shim;
