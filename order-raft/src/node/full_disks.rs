//! What a leader still does for its clients while the disks are full.
//!
//! All replicas store the same data, so their disks fill together. While no quorum has free space, the leader rejects
//! new writes, as etcd does under its NOSPACE alarm. The reserve on each disk covers everything else.

use std::sync::Arc;

use bazaar_protocol::{ApiError, CommitStatus, ErrorKind, internal::Submitted};
use bazaar_shop::{Operation, order::Decision};
use tokio::task::spawn_blocking;

use super::Node;

impl Node {
    /// Handles operations while the disks are full. A retried operation gets its stored outcome. An operation that ends
    /// a hold still goes into the log, because its customer may have paid. All others get [`Decision::NoSpace`].
    pub(super) async fn submit_without_space(&self, operations: Vec<Operation>) -> Result<Submitted, ApiError> {
        let retry = || ApiError::new(ErrorKind::NoLeader, "the leader has changed or failed; try again");
        let state = Arc::clone(&self.state);
        // `known` has an element for each operation: its decision, or `None` if it ends a hold and needs the log.
        let read = spawn_blocking(move || state.decide_without_log(&operations).map(|known| (known, operations))).await;
        let Ok(Ok(((known, log_index), operations))) = read else {
            return Err(retry().with_outcome(CommitStatus::NotApplied));
        };
        // A stored outcome is final, so it needs no quorum. But the response must wait until no cache can show a
        // quantity from before that outcome.
        self.gate.pass(log_index).await.map_err(|_| retry().with_outcome(CommitStatus::NotApplied))?;
        let ends = operations.into_iter().zip(&known).filter(|(_, known)| known.is_none());
        let ends: Vec<Operation> = ends.map(|(operation, _)| operation).collect();
        let logged = if ends.is_empty() || self.view.is_exhausted() {
            Submitted { log_index, decisions: Vec::new() }
        } else {
            self.propose(ends).await?
        };
        // Merge the decisions from the log into the gaps of `known`. A gap that remains could not be logged.
        let mut decided = logged.decisions.into_iter();
        let decisions = known.into_iter().map(|known| known.or_else(|| decided.next()).unwrap_or(Decision::NoSpace));
        Ok(Submitted { log_index: logged.log_index, decisions: decisions.collect() })
    }
}
