//! Passes operations to the node, whether they arrived over a link or in an HTTP request.

use std::time::Instant;

use bazaar_protocol::{ApiError, internal::Submitted, limits::BATCH_TRADES_MAX};
use bazaar_runtime::{RequestContext, telemetry::request_log};
use bazaar_shop::Operation;

use crate::node::Node;

/// Checks the number of operations, submits them, and logs a warning if the response was slow.
pub(super) async fn submit(node: &Node, operations: Vec<Operation>) -> Result<Submitted, ApiError> {
    if operations.is_empty() || operations.iter().map(Operation::weight).sum::<usize>() > BATCH_TRADES_MAX {
        return Err(ApiError::invalid(format!("send 1 to {BATCH_TRADES_MAX} trades at a time")));
    }
    let count = operations.len();
    let started = Instant::now();
    let submitted = node.submit(operations).await?;
    let context = RequestContext::current();
    let request = context.as_ref().map(|context| context.id.as_str());
    let index = submitted.log_index;
    let elapsed = started.elapsed();
    if request_log::is_slow(elapsed) && request_log::may_log() {
        tracing::warn!(request, index, count, took_ms = elapsed.as_millis() as u64, "slow response to trades");
    } else {
        tracing::debug!(request, index, count, "responded to trades");
    }
    Ok(submitted)
}
