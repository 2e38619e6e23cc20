//! The results of a run, as tables and as JSON.

pub mod document;
pub mod point;
pub mod progress;
pub mod table;
