//! Logs, metrics and traces.

pub mod log_limit;
pub(crate) mod logs;
pub mod metrics;
pub mod process;
pub mod request_context;
pub mod request_log;
pub mod traces;
pub mod warnings;
