//! Rejects unsafe counts and confirmations in a cluster whose log cannot do that yet.
//!
//! Below [`REQUIRES_VERSIONS`], apply accepts a count that overwrites a sale, and confirms a changed hold without its
//! version, because replicas of the previous release decide the same entries. An operator may wait days before
//! finalizing, and restoring an old backup lowers the version again. So until then, the leader checks these rules on its
//! applied state, and gives an operation that breaks them a version that matches nothing. Every release rejects that.
//!
//! Unlike apply, this check cannot see a sale or a change that is still on its way through the log.

use std::sync::Arc;

use bazaar_protocol::{
    ApiError, CommitStatus, ErrorKind,
    api::{cluster_number::NO_VERSION, listings::is_undated_count},
};
use bazaar_shop::{
    Listing, ListingChange, Operation,
    operation::{BasketAction, BasketRequest, Update},
    version::{ClusterVersion, REQUIRES_VERSIONS},
};
use tokio::task::spawn_blocking;

use super::Node;

/// Whether apply could accept one of these operations only because the cluster has an old `version`.
pub(super) fn needs_screening(version: ClusterVersion, operations: &[Operation]) -> bool {
    let lacks_version = |operation: &Operation| match operation {
        Operation::Listing(listing) => is_undated_count(&listing.change),
        Operation::OnBasket(request) => request.action == BasketAction::Confirm { version: None },
        _ => false,
    };
    version < REQUIRES_VERSIONS && operations.iter().any(lacks_version)
}

impl Node {
    /// Returns the operations, of which those that need a version now have one that matches nothing.
    pub(super) async fn screen(&self, operations: Vec<Operation>) -> Result<Vec<Operation>, ApiError> {
        let state = Arc::clone(&self.state);
        let read = spawn_blocking(move || state.lacking_versions(&operations).map(|lacking| (lacking, operations)));
        let Ok(Ok((lacking, mut operations))) = read.await else {
            let failed = ApiError::new(ErrorKind::NoLeader, "the leader has changed or failed; try again");
            return Err(failed.with_outcome(CommitStatus::NotApplied));
        };
        for index in lacking {
            if let Operation::Listing(Listing { change: ListingChange::Update(Update { version, .. }), .. })
            | Operation::OnBasket(BasketRequest { action: BasketAction::Confirm { version }, .. }) =
                &mut operations[index]
            {
                *version = Some(NO_VERSION);
            }
        }
        Ok(operations)
    }
}
