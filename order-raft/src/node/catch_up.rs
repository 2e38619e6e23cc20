//! Lets any replica wait until it has applied everything that was acknowledged (Raft dissertation, section 6.4).

use bazaar_domain::{
    ApiError, ErrorKind,
    api::{Data, Role},
};
use openraft::ReadPolicy;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::ToSchema;

use super::{Node, READ_TIMEOUT};

/// Everything that was acknowledged before the request is in the log of this cluster up to this index.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ReadIndex {
    cluster_id: String,
    index: u64,
}

impl Node {
    /// Takes the commit index, then confirms with a quorum that this replica still leads. A leader that is cut off may
    /// not know yet that another one acknowledges trades.
    ///
    /// # Errors
    /// `not_leader`, `no_leader` or `no_quorum`.
    pub(crate) async fn read_index(&self) -> Result<ReadIndex, ApiError> {
        // A new leader knows the commit index only once it has committed an entry of its own term (Raft paper, section
        // 8), which `admit` checks. A read changes nothing, so its error has no outcome.
        self.admit().map_err(|error| ApiError { outcome: None, ..error })?;
        match timeout(READ_TIMEOUT, self.raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
            Ok(Ok((read, _))) => Ok(ReadIndex { cluster_id: self.cluster_id.clone(), index: read.index() }),
            _ => {
                Err(ApiError::new(ErrorKind::NoQuorum, "no quorum confirmed that this replica still leads; try again"))
            }
        }
    }

    /// Returns once this replica has applied everything that any leader acknowledged before the call. Its own commit
    /// index does not prove that: it stands still while the replica receives no entries.
    ///
    /// # Errors
    /// As [`Self::read_index`]; `overloaded` if this replica does not catch up within [`READ_TIMEOUT`].
    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        let ReadIndex { index, .. } = if self.status().role == Role::Leader {
            self.read_index().await?
        } else {
            self.read_index_of_leader().await.map_err(|why| ApiError::new(ErrorKind::NoLeader, why))?
        };
        timeout(READ_TIMEOUT, self.wait_applied(index)).await.map_err(|_| {
            let applied = self.state.applied_index();
            let text = format!("this replica is behind, at log index {applied} of {index}; use another replica");
            ApiError::new(ErrorKind::Overloaded, text)
        })
    }

    async fn read_index_of_leader(&self) -> Result<ReadIndex, String> {
        // Raft remembers a leader until the next election. Do not wait for a timeout from one that is gone.
        if !self.hears_leader() {
            return Err(self.why_no_leader());
        }
        let metrics = self.raft_metrics();
        let leader = metrics.current_leader.and_then(|id| metrics.membership_config.membership().get_node(&id));
        let Some(leader) = leader else { return Err(self.why_no_leader()) };
        let url = self.caller.url(&leader.admin, "/admin/read-index");
        match self.caller.get_json::<Data<ReadIndex>>(&url, READ_TIMEOUT).await {
            Ok(Data { data }) if data.cluster_id == self.cluster_id => Ok(data),
            // After a restore, the new cluster has the addresses of the old one.
            Ok(Data { data }) => Err(format!("address {} now belongs to cluster {}", leader.admin, data.cluster_id)),
            Err(error) => Err(format!("the leader at {} did not confirm its log index: {error}", leader.admin)),
        }
    }
}
