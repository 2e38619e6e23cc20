//! Ends the holds whose deadline has passed.
//!
//! Apply never reads a clock, because all replicas must reach the same result. It takes the time from each log entry.
//! So when a hold expires, the leader proposes a *sweep*: an entry that has a timestamp but no operations.
//!
//! Apply alone decides which holds end. A sweep is therefore harmless if a confirmation of the hold gets into the log
//! first, or if it comes from a deposed leader.

use std::{sync::Arc, time::Duration};

use bazaar_runtime::ticks;
use bazaar_shop::Command;

use crate::{node::Node, raft::types::LogCommand};

const SWEEP_EVERY: Duration = Duration::from_millis(100);

/// Proposes a sweep whenever this replica leads and a hold has expired. Only one sweep is in flight at a time, so
/// trades are not starved even if many holds expire together. Never returns.
pub(crate) async fn run(node: Arc<Node>) {
    let mut ticks = ticks(SWEEP_EVERY);
    loop {
        if node.state.has_expired_holds(node.clock.now()) && node.admit().is_ok() && !node.view.is_exhausted() {
            let now = node.clock.now();
            let sweep = Command { version: node.state.cluster_version(), time: now, operations: Vec::new() };
            // One sweep ends a limited number of holds. If some that had expired at `now` remain, sweep again
            // immediately. Holds that have expired since `now` wait for the next tick, or each could get its own entry.
            let written = node.view.raft.client_write(LogCommand::encode(&sweep)).await;
            if written.is_ok() && node.state.has_expired_holds(now) {
                continue;
            }
        }
        ticks.tick().await;
    }
}
