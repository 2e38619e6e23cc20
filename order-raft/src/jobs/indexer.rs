//! Adds new orders and events to the search index. Every replica does this locally and asynchronously after apply, so
//! that trades do not wait for the index.

use std::{sync::Arc, time::Duration};

use bazaar_runtime::ticks;
use tokio_util::sync::CancellationToken;

use crate::state_machine::ReplicatedState;

/// How often the index is extended under load. With a longer interval, more orders share one index row, but a query
/// finds more unindexed orders.
const INDEX_EVERY: Duration = Duration::from_millis(500);

/// Extends the index until `shutdown`. A running step finishes first, because a repair may move the database as soon as
/// this function returns.
pub(crate) async fn run(state: Arc<ReplicatedState>, shutdown: CancellationToken) {
    let mut ticks = ticks(INDEX_EVERY);
    let mut applied = state.watch_applied();
    while !shutdown.is_cancelled() {
        let state = Arc::clone(&state);
        // `Ok(Ok(true))` means that the step succeeded and more is left to index. Errors are ignored here, because the
        // database reports its own faults, which stop or repair the replica.
        let has_more = matches!(tokio::task::spawn_blocking(move || state.extend_index()).await, Ok(Ok(true)));
        if !has_more {
            // Wait for a newly applied entry, and then for the next tick, so that several entries share one step.
            shutdown.run_until_cancelled(applied.changed()).await;
            shutdown.run_until_cancelled(ticks.tick()).await;
        }
    }
}
