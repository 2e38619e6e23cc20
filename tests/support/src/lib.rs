//! What the tests of single services share with those of clusters. It depends on none of the programs, so a change to
//! one service does not compile the others.

pub mod openapi;
pub mod wait;

pub use wait::wait_until;
