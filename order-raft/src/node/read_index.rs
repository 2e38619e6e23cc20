//! Raft's ReadIndex: linearizable reads, which see every acknowledged trade, without a log entry (Raft dissertation,
//! section 6.4). The leader notes its commit index, and confirms with a quorum that it still leads. A replica that has
//! applied that index may then read its own state.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{
    ApiError, ClusterId, ErrorKind,
    api::{Data, Role},
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::ToSchema;

use super::{Node, READ_TIMEOUT};

/// Everything that was acknowledged before the request is in the log of this cluster up to this index.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ReadIndex {
    #[schema(value_type = String)]
    cluster_id: ClusterId,
    index: u64,
    /// The index of the leader's last entry, which may not be committed yet.
    last: u64,
}

impl Node {
    /// Confirms that this replica still leads in `term`: sends a heartbeat, and waits until a quorum has acknowledged a
    /// message that was sent after this call started. Returns the commit index from the start of the call, or `None` if
    /// the wait times out or the term is over. This replica must already have committed an entry of `term`.
    pub(super) async fn confirm_leadership(&self, term: u64) -> Option<u64> {
        let began = Instant::now();
        // Read the term from Raft's own state, because the metrics may not show yet that this replica has voted for
        // another candidate.
        let state = self.view.raft.with_raft_state(|state| {
            (
                state.vote_ref().leader_id.term,
                state.local_committed().copied(),
                Arc::clone(state.membership_state.effective()),
            )
        });
        let (state, ()) = tokio::join!(state, self.view.send_heartbeats());
        let (current, committed, members) = state.ok()?;
        if current != term {
            return None;
        }
        let work = Duration::from_millis(self.view.config.raft.election_timeout_max_ms());
        let limit = members.voter_ids().map(|id| self.view.peers.get(id).timeout(work)).max()?;
        let confirmed = self.view.wait_acknowledged(limit, || self.view.quorum_ack(term, &members) > Some(began));
        let mut leads = self.gate.watch_term();
        tokio::select! {
            is_confirmed = confirmed => if is_confirmed { committed.map(|id| id.index) } else { None },
            _ = leads.wait_for(|leads| *leads != Some(term)) => None,
        }
    }

    /// Takes the commit index, then confirms with a quorum that this replica still leads. A partitioned leader may not
    /// know yet that another one is acknowledging trades.
    ///
    /// # Errors
    /// `not_leader`, `no_leader` or `no_quorum`.
    pub(crate) async fn read_index(&self) -> Result<ReadIndex, ApiError> {
        // A new leader knows the commit index only once it has committed an entry of its own term (Raft paper, section
        // 8), which `admit` checks. A read changes nothing, so its error has no outcome.
        let status = self.admit().map_err(|error| ApiError { outcome: None, ..error })?;
        match timeout(READ_TIMEOUT, self.confirm_leadership(status.term)).await {
            Ok(Some(index)) => Ok(ReadIndex {
                cluster_id: self.view.cluster_id().clone(),
                index,
                last: status.last_log_index.unwrap_or(index),
            }),
            _ => Err(ApiError::new(
                ErrorKind::NoQuorum,
                "cannot confirm this replica's leadership with a quorum; try again",
            )),
        }
    }

    /// Returns once this replica has applied everything that any leader acknowledged before the call. Its own commit
    /// index does not prove that: it does not advance while the replica receives no entries.
    ///
    /// # Errors
    /// As [`Self::read_index`]; `overloaded` if this replica does not catch up within [`READ_TIMEOUT`].
    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        self.catch_up_to(|leader| leader.index).await
    }

    /// Like [`Self::catch_up`], but also waits for the entries that the leader has not committed yet.
    pub(crate) async fn catch_up_with_log(&self) -> Result<(), ApiError> {
        self.catch_up_to(|leader| leader.last).await
    }

    async fn catch_up_to(&self, target: fn(ReadIndex) -> u64) -> Result<(), ApiError> {
        let leads = self.view.status().role == Role::Leader;
        let index = target(if leads { self.read_index().await? } else { self.read_index_of_leader().await? });
        timeout(READ_TIMEOUT, self.wait_applied(index)).await.map_err(|_| {
            let applied = self.state.applied_index();
            let text = format!("this replica is behind, at log index {applied} of {index}; use another replica");
            ApiError::new(ErrorKind::Overloaded, text)
        })
    }

    /// Asks the leader, over its admin API, for a commit index that a quorum has confirmed. A follower that has applied
    /// that index has every trade that was acknowledged before the call. Fails with `no_leader` if no leader of this
    /// cluster responds.
    async fn read_index_of_leader(&self) -> Result<ReadIndex, ApiError> {
        let no_leader = |why: String| Err(ApiError::new(ErrorKind::NoLeader, why));
        // Raft remembers a leader until the next election. Avoid waiting for a dead one to time out.
        if !self.view.hears_leader() {
            return no_leader(self.view.why_no_leader());
        }
        let metrics = self.view.raft_metrics();
        let leader = metrics.current_leader.and_then(|id| self.view.addresses(&metrics, id));
        let Some(leader) = leader else { return no_leader(self.view.why_no_leader()) };
        let url = self.caller.url(&leader.admin, "/admin/read-index");
        match self.caller.get_json::<Data<ReadIndex>>(&url, READ_TIMEOUT).await {
            Ok(Data { data }) if data.cluster_id == *self.view.cluster_id() => Ok(data),
            // Another cluster responded, so its index means nothing here. That happens after a restore, because the new
            // cluster reuses the old addresses.
            Ok(Data { data }) => {
                no_leader(format!("address {} now belongs to cluster {}", leader.admin, data.cluster_id))
            }
            Err(error) => no_leader(format!("the leader at {} did not confirm its log index: {error}", leader.admin)),
        }
    }
}
