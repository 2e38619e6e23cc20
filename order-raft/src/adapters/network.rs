//! `RaftNetworkV2`: sends votes, entries and snapshots to another replica.
//!
//! openraft asks the [`PeerNetwork`] for a [`PeerClient`] for each other member. There are two persistent connections
//! to each one: a *control link* for votes and heartbeats, and a *bulk link* for entries and snapshots. So a large
//! transfer never delays a heartbeat. [`crate::network`] has the messages, and the side that receives them.

use std::{
    future::Future,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::status::events::EventDetails;
use futures::{Stream, StreamExt, stream};
use openraft::{
    RaftNetworkFactory,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError},
    network::{RPCOption, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
    },
    type_config::alias::SnapshotOf,
};

use crate::{
    network::{
        Dialers, Peer, PeerLinks,
        append::{self, AppendItem, Follower},
        call::{PeerError, call},
        messages::{LinkKind, ToPeer},
        snapshot_send::{self, SendingSnapshot},
    },
    raft::{
        events::OnEvent,
        formats::Plain,
        types::{Member, RaftId, TypeConfig, Vote},
    },
    snapshot_dir::SnapshotDir,
};

/// Backoff after a peer rejects a snapshot. Each attempt reads the whole snapshot, and the cause, such as a full disk,
/// rarely goes away quickly.
const REJECTED_SNAPSHOT_PAUSE: Duration = Duration::from_secs(5);

/// A function that verifies the snapshot in a directory before it is sent, and may read all of it. The transfer
/// checksums would not detect that the original is already corrupt.
type SnapshotCheck = Arc<dyn Fn(&Path) -> anyhow::Result<()> + Send + Sync>;

/// Creates the clients with which openraft calls the other replicas.
#[derive(Clone)]
pub struct PeerNetwork {
    pub(crate) dialers: Dialers,
    check: SnapshotCheck,
    on_event: OnEvent,
    /// The backoff before Raft may resend a rejected snapshot.
    pub(crate) rejected_snapshot_pause: Duration,
}

impl PeerNetwork {
    /// `check` verifies each snapshot before it is sent, and `on_event` records that a snapshot was sent or rejected.
    pub fn new(dialers: Dialers, check: SnapshotCheck, on_event: OnEvent) -> Self {
        Self { dialers, check, on_event, rejected_snapshot_pause: REJECTED_SNAPSHOT_PAUSE }
    }

    /// Creates a client for the replica `target`, whose addresses are in `member`. The client sends its appends over
    /// the `appends` link, and keeps both links to the replica open while it exists.
    fn client(&self, target: RaftId, member: &Member, appends: LinkKind) -> PeerClient {
        PeerClient {
            network: self.clone(),
            target,
            peer: self.dialers.peers.get(target),
            appends,
            _connection: self.dialers.connect(target, member),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = PeerClient;

    /// Creates the client with which Raft sends log entries, snapshots and vote requests to `target`.
    async fn new_client(&mut self, target: RaftId, member: &Member) -> PeerClient {
        self.client(target, member, LinkKind::Bulk)
    }

    /// Creates the client for heartbeats to `target`. They use the control link, so they never wait behind entries.
    async fn new_heartbeat_client(&mut self, target: RaftId, member: &Member) -> PeerClient {
        self.client(target, member, LinkKind::Control)
    }
}

/// Calls one other replica. A call ends with its reply or with its link, which closes when it stays silent. We ignore
/// the timeout in Raft's `RPCOption`, because it is too short for distant peers and slow disks.
pub struct PeerClient {
    network: PeerNetwork,
    target: RaftId,
    peer: Arc<Peer>,
    /// The link that carries this client's appends: the control link for heartbeats, and the bulk link for entries.
    appends: LinkKind,
    _connection: Arc<PeerLinks>,
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotDir;

    /// Sends a single append to the peer, and waits for the reply.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.follower().await?.append(request).await?)
    }

    /// Sends the appends that Raft produces in `input`, and returns their results in order. A client on the control
    /// link sends only the first one, as a heartbeat. A client on the bulk link pipelines them.
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendItem>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // In an idle cluster, the first request may not come for a long time. The link may close and reopen
            // meanwhile, so wait for the request first, and only then take the link.
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            let follower = self.follower().await?;
            let results: BoxStream<'s, AppendItem> = match self.appends {
                LinkKind::Control => stream::iter([Ok(append::heartbeat(follower, first).await?)]).boxed(),
                LinkKind::Bulk => append::replicate(follower, first, input).boxed(),
            };
            Ok(results)
        })
    }

    /// Asks the peer to vote for this replica.
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // Hold back this replica's election timer while the election makes progress.
        self.network.dialers.peers.note_voting();
        let link = self.peer.wait_for_link(LinkKind::Control).await?;
        let Plain(response) = call(&link, |caller| ToPeer::Vote(request, caller)).await?;
        Ok(response)
    }

    /// Asks the peer whether it would vote for this replica. Unlike a real vote, a pre-vote does not change the term.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let link = self.peer.wait_for_link(LinkKind::Control).await?;
        let Plain(response) = call(&link, |caller| ToPeer::PreVote(request, caller)).await?;
        // Raft may now start the election, and syncs its own vote before it calls `vote`. Hold back the election timer
        // now, or it could expire during that sync and start yet another election.
        if response.vote_granted {
            self.network.dialers.peers.note_voting();
        }
        Ok(response)
    }

    /// Verifies a snapshot, sends it to a follower that needs purged entries, and waits until the follower has
    /// installed it. Raft aborts the transfer by completing `cancel`. If the snapshot is corrupt or rejected, the error
    /// is returned only after a backoff, which delays Raft's next attempt.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotDir>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // Connect before the check: it reads the whole snapshot, and Raft retries several times per second while the
        // peer is down.
        tokio::pin!(cancel);
        let link = tokio::select! {
            biased;
            closed = &mut cancel => return Err(closed.into()),
            link = self.peer.wait_for_link(LinkKind::Bulk) => link.map_err(RPCError::from)?,
        };
        let sending = SendingSnapshot::to(&self.peer);
        let check = Arc::clone(&self.network.check);
        let path = snapshot.snapshot.path.clone();
        let checked = tokio::task::spawn_blocking(move || check(&path)).await;
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let began = Instant::now();
        let sent = match checked.unwrap_or_else(|panic| Err(panic.into())) {
            // Only a verified snapshot is sent. If it is corrupt, then by the time Raft retries, there is a new
            // checkpoint, or this replica has transferred leadership.
            Err(corruption) => Err(PeerError::Failed(corruption.to_string())),
            Ok(()) => tokio::select! {
                biased;
                closed = &mut cancel => return Err(closed.into()),
                sent = snapshot_send::send(&link, vote, snapshot.meta, snapshot.snapshot) => sent,
            },
        };
        drop(sending);
        if let Err(PeerError::Closed) = sent {
            self.peer.state().note_broken_snapshot(vote.leader_id.term);
        }
        // The peer rejected the snapshot, or the files cannot be read here. Notify the operator once, and back off
        // before resending everything.
        if let Err(PeerError::Failed(why)) = &sent {
            self.note_refusal(vote, why);
            tokio::select! {
                closed = cancel => return Err(closed.into()),
                () = tokio::time::sleep(self.network.rejected_snapshot_pause) => {}
            }
        }
        let response = sent.map_err(RPCError::from)?;
        self.note_installed(vote, index, began);
        Ok(response)
    }

    /// Tells the peer that this leader is transferring leadership, and to whom. If the peer is the successor, it starts
    /// an election.
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let link = self.peer.wait_for_link(LinkKind::Control).await?;
        let Plain(response) = call(&link, |caller| ToPeer::TransferLeader(request, caller)).await?;
        Ok(response)
    }
}

impl PeerClient {
    /// Returns a handle for sending appends to the peer. If the append link is closed, waits for the next dial attempt
    /// and fails if that attempt fails.
    async fn follower(&self) -> Result<Follower, PeerError> {
        let link = self.peer.wait_for_link(self.appends).await?;
        Ok(Follower { peers: Arc::clone(&self.network.dialers.peers), peer: Arc::clone(&self.peer), link })
    }

    /// Records why the peer did not get a snapshot, unless the reason is the same as last time.
    fn note_refusal(&self, vote: Vote, why: &str) {
        let to = self.target;
        let PeerNetwork { dialers: Dialers { peers, .. }, on_event, .. } = &self.network;
        let problem = format!("cannot send a snapshot to replica {}: {why}", to.replica);
        let is_new = peers.refusals.note(to, &problem);
        if is_new {
            on_event(vote.leader_id.term, EventDetails::SnapshotRefused { by: to.replica, reason: problem });
        }
    }

    /// Records that the peer has installed the snapshot up to `index`. The leader then keeps the later entries for it.
    fn note_installed(&self, vote: Vote, index: u64, began: Instant) {
        let to = self.target;
        let PeerNetwork { dialers: Dialers { peers, .. }, on_event, .. } = &self.network;
        self.peer.state().note_installed_snapshot();
        peers.refusals.end(&to);
        let took_ms = began.elapsed().as_millis() as u64;
        on_event(vote.leader_id.term, EventDetails::SnapshotSent { to: to.replica, index, took_ms });
    }
}
