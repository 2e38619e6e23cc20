//! Decides when the leader should change, and to whom.

pub mod detector;
pub mod followers;
pub mod frontends;
pub mod preference;
pub mod roster;
