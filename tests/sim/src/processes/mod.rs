//! The simulated processes: the real state machines, with tasks around them that run in virtual time.

pub mod catalog;
pub mod frontend;
pub mod replica;
pub mod slot;
