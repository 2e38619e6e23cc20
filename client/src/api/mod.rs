//! Typed requests to the processes of a cluster.

pub mod access;
pub mod admin;
mod explain;
pub mod frontend;
pub mod operator;
pub mod retry;
pub(crate) mod sse;
