//! The life of a process: arguments, startup checks, background tasks and exit.

pub(crate) mod check;
pub mod clock;
pub(crate) mod offload;
pub mod open_files;
pub mod output;
pub mod start;
pub mod supervise;
