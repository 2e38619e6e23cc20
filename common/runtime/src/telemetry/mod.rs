//! Tells operators what a process is doing, through logs, metrics, traces and warnings.
//!
//! A request passes through several processes, and often shares a message with other requests. To follow it, each task
//! knows the id and the trace of the request that it serves ([`request_context`]), and passes both on with every call.
//!
//! - [`request_log`] logs slow and failed requests, and `logs.rs` writes all log lines.
//! - [`metrics`] declares the metrics, and [`process`] reads those that come from the operating system.
//! - [`traces`] sends the spans of requests to an OpenTelemetry collector.
//! - [`warnings`] keeps the conditions that need an operator soon, such as a disk that is filling up.
//!
//! Telemetry must never block the server. So log lines go through a bounded queue to a separate thread, and lines that
//! a client can cause are rate-limited ([`log_limit`]). Dropped lines are counted.
//!
//! For example, a slow trade with the id `abc` goes to the leader in one call with two later trades. The call has the
//! id `abc+2`. The frontend's log line names both ids, so the operator can find the call in the leader's log.
//!
//! Start with [`request_context::RequestContext`].

pub mod log_limit;
pub(crate) mod logs;
pub mod metrics;
pub mod process;
pub mod request_context;
pub mod request_log;
pub mod traces;
pub mod warnings;

/// Starts the metrics of a server, with its own in `tables`. Call it at startup: values recorded earlier can be lost.
pub fn begin(tables: &[&[&'static metrics::Metric]]) {
    process::record_start();
    metrics::register(tables);
    warnings::begin();
}
