//! The interface through which the peer server passes calls to this replica's Raft.

use anyhow::Result;
use openraft::{
    Raft, Snapshot,
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
    },
    storage::RaftStateMachine,
};

use crate::{
    raft::types::{SnapshotMeta, TypeConfig, Vote},
    snapshot_dir::SnapshotDir,
};

/// The calls that a replica accepts from its peers. If a call fails, the calling peer receives the error message.
/// openraft's `Raft` implements this trait, and tests use a fake.
pub trait RaftPeer: Clone + Send + Sync + 'static {
    /// Handles log entries or a heartbeat. Calls start in the order in which the leader sent them.
    fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> impl Future<Output = Result<AppendResult<TypeConfig>>> + Send;

    /// Handles a candidate's request for this replica's vote.
    fn vote(&self, request: VoteRequest<TypeConfig>) -> impl Future<Output = Result<VoteResponse<TypeConfig>>> + Send;

    /// Tells a candidate whether this replica would vote for it, without changing the term or the vote.
    fn pre_vote(
        &self,
        request: VoteRequest<TypeConfig>,
    ) -> impl Future<Output = Result<VoteResponse<TypeConfig>>> + Send;

    /// Handles a leader's announcement of its successor. If this replica is the successor, it starts an election.
    fn transfer_leader(
        &self,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> impl Future<Output = Result<TransferLeaderResponse<TypeConfig>>> + Send;

    /// Installs a snapshot that is complete, verified and durable. The directory is deleted afterwards, so files to
    /// keep must be moved out of it.
    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        received: SnapshotDir,
    ) -> impl Future<Output = Result<SnapshotResponse<TypeConfig>>> + Send;
}

impl<SM> RaftPeer for Raft<TypeConfig, SM>
where
    SM: RaftStateMachine<TypeConfig, SnapshotData = SnapshotDir>,
{
    async fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> Result<AppendResult<TypeConfig>> {
        Ok(self.append_entries(request).await?)
    }

    async fn vote(&self, request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>> {
        Ok(Raft::vote(self, request).await?)
    }

    async fn pre_vote(&self, request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>> {
        Ok(Raft::pre_vote(self, request).await?)
    }

    async fn transfer_leader(
        &self,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> Result<TransferLeaderResponse<TypeConfig>> {
        Ok(self.handle_transfer_leader(request).await?)
    }

    async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        received: SnapshotDir,
    ) -> Result<SnapshotResponse<TypeConfig>> {
        Ok(self.install_full_snapshot(vote, Snapshot { meta, snapshot: received }).await?)
    }
}
