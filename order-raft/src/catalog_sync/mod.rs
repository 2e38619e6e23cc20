//! Keeps the catalog up to date, and holds back responses until no cache can contradict them.

pub mod gate;
pub mod holder;
pub mod lease;
pub mod publisher;
pub mod task;
