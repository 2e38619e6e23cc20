//! Dials the other replicas, and implements openraft's network interface.

use std::{
    collections::BTreeMap,
    future::Future,
    path::Path,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use bazaar_protocol::status::events::EventDetails;
use bazaar_runtime::{
    link::{Dialer, LinkSender},
    security::tls::{Connector, Identity},
};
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
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::{
    append::{self, AppendItem, Follower},
    call::{PeerError, call},
    messages::{LinkKind, PeerHello, ToPeer},
    peers::{DialFailure, Peer, Peers},
    snapshot_send,
};
use crate::{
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

/// Creates the clients with which openraft calls the other replicas. Clones share their links.
#[derive(Clone)]
pub struct PeerNetwork {
    peers: Arc<Peers>,
    connector: Connector,
    check: SnapshotCheck,
    on_event: OnEvent,
    /// The backoff before Raft may resend a rejected snapshot.
    pub(super) rejected_snapshot_pause: Duration,
    /// The links to each peer. The references are weak, so the links close when their last user drops them.
    connections: Arc<Mutex<BTreeMap<RaftId, Weak<PeerLinks>>>>,
}

/// Keeps both links to a peer open until it is dropped.
pub struct PeerLinks {
    address: String,
    _dialers: [AbortOnDropHandle<()>; 2],
}

impl PeerNetwork {
    /// Creates a network without any links yet. `check` verifies each snapshot before it is sent, and `on_event`
    /// records that a snapshot was sent or rejected.
    pub fn new(peers: Arc<Peers>, connector: Connector, check: SnapshotCheck, on_event: OnEvent) -> Self {
        Self {
            peers,
            connector,
            check,
            on_event,
            rejected_snapshot_pause: REJECTED_SNAPSHOT_PAUSE,
            connections: Arc::default(),
        }
    }

    /// Keeps both links to a member open for as long as the result exists. Callers for the same member and address
    /// share the links.
    pub fn connect(&self, to: RaftId, member: &Member) -> Arc<PeerLinks> {
        let member = self.peers.ports.apply(to, member);
        let mut connections = self.connections.lock();
        let existing = connections.get(&to).and_then(Weak::upgrade);
        if let Some(connection) = existing.filter(|connection| connection.address == member.peers) {
            return connection;
        }
        let from = self.peers.own;
        let dialers = [LinkKind::Control, LinkKind::Bulk].map(|kind| {
            let hello = PeerHello { from, to, kind };
            let dialing = stay_connected(Arc::clone(&self.peers), self.connector.clone(), hello, member.peers.clone());
            AbortOnDropHandle::new(tokio::spawn(dialing))
        });
        let connection = Arc::new(PeerLinks { address: member.peers.clone(), _dialers: dialers });
        connections.insert(to, Arc::downgrade(&connection));
        connection
    }

    /// Creates a client for the replica `target`, whose addresses are in `member`. The client sends its appends over
    /// the `appends` link, and keeps both links to the replica open while it exists.
    fn client(&self, target: RaftId, member: &Member, appends: LinkKind) -> PeerClient {
        PeerClient {
            network: self.clone(),
            target,
            peer: self.peers.get(target),
            appends,
            _connection: self.connect(target, member),
        }
    }
}

/// Keeps one link to the peer at `address` open, redialing whenever the link closes or a dial fails. Publishes the
/// result of each dial in the peer's record, and stores each status that the peer sends. Never returns.
async fn stay_connected(peers: Arc<Peers>, connector: Connector, hello: PeerHello, address: String) {
    let peer = peers.get(hello.to);
    let from = Identity::Replica(hello.from.replica);
    let mut dialer = Dialer::new(connector, from, Identity::Replica(hello.to.replica), address.clone());
    loop {
        match dialer.dial(hello, Some(&peers.cluster)).await {
            Ok(mut link) => {
                peer.dialed(hello.kind).send_replace(Some(Ok(link.sender())));
                while let Some((status, _)) = link.receive().await {
                    peer.state().status = Some((status, Instant::now()));
                    peers.changed.notify_waiters();
                }
            }
            Err(error) => {
                let text = format!("replica {} at {address} cannot be reached: {error}", hello.to.replica);
                peer.dialed(hello.kind).send_replace(Some(Err(DialFailure { error, text })));
                peers.changed.notify_waiters();
            }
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

impl PeerClient {
    /// Returns the link of this kind if it is open. Otherwise waits for the next dial attempt and returns that result.
    async fn link(&self, kind: LinkKind) -> Result<LinkSender<ToPeer>, PeerError> {
        let mut dialed = self.peer.dialed(kind).subscribe();
        if let Some(link) = self.peer.link(kind) {
            return Ok(link);
        }
        dialed.changed().await.expect("the peer holds the sender");
        let result = dialed.borrow().clone().expect("a dial has ended");
        result.map_err(|failure| PeerError::Unreachable(failure.text))
    }

    /// Returns a handle for sending appends to the peer. If the append link is closed, waits for the next dial attempt
    /// and fails if that attempt fails.
    async fn follower(&self) -> Result<Follower, PeerError> {
        let link = self.link(self.appends).await?;
        Ok(Follower { peers: Arc::clone(&self.network.peers), peer: Arc::clone(&self.peer), link })
    }
}

/// While this guard exists, the peer counts as receiving a snapshot, so the leader keeps the log entries that it needs
/// next.
struct SendingSnapshot<'a> {
    peer: &'a Peer,
}

impl<'a> SendingSnapshot<'a> {
    /// Marks `peer` as receiving a snapshot, until the returned guard is dropped.
    fn to(peer: &'a Peer) -> Self {
        peer.state().snapshots += 1;
        Self { peer }
    }
}

impl Drop for SendingSnapshot<'_> {
    fn drop(&mut self) {
        self.peer.state().snapshots -= 1;
    }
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
        self.network.peers.note_voting();
        let link = self.link(LinkKind::Control).await?;
        let Plain(response) = call(&link, |caller| ToPeer::Vote(request, caller)).await?;
        Ok(response)
    }

    /// Asks the peer whether it would vote for this replica. Unlike a real vote, a pre-vote does not change the term.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let link = self.link(LinkKind::Control).await?;
        let Plain(response) = call(&link, |caller| ToPeer::PreVote(request, caller)).await?;
        // Raft may now start the election, and syncs its own vote before it calls `vote`. Hold back the election timer
        // now, or it could expire during that sync and start yet another election.
        if response.vote_granted {
            self.network.peers.note_voting();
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
        let PeerNetwork { peers, check, on_event, .. } = &self.network;
        let to = self.target;
        // Connect before the check: it reads the whole snapshot, and Raft retries several times per second while the
        // peer is down.
        tokio::pin!(cancel);
        let link = tokio::select! {
            biased;
            closed = &mut cancel => return Err(closed.into()),
            link = self.link(LinkKind::Bulk) => link.map_err(RPCError::from)?,
        };
        let sending = SendingSnapshot::to(&self.peer);
        let check = Arc::clone(check);
        let path = snapshot.snapshot.path.clone();
        let checked = tokio::task::spawn_blocking(move || check(&path)).await;
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let began = Instant::now();
        let sent = match checked {
            // The check found the snapshot corrupt, so it is not sent. When Raft retries, there is a new checkpoint, or
            // this replica has transferred leadership.
            Ok(Err(corruption)) => Err(PeerError::Failed(corruption.to_string())),
            _ => tokio::select! {
                biased;
                closed = &mut cancel => return Err(closed.into()),
                sent = snapshot_send::send(&link, vote, snapshot.meta, snapshot.snapshot) => sent,
            },
        };
        drop(sending);
        // The peer rejected the snapshot, or the files cannot be read here. Notify the operator once, and back off
        // before resending everything.
        if let Err(PeerError::Failed(why)) = &sent {
            let problem = format!("cannot send a snapshot to replica {}: {why}", to.replica);
            let is_new = peers.refusals.note(to, &problem);
            if is_new {
                on_event(vote.leader_id.term, EventDetails::SnapshotRefused { by: to.replica, reason: problem });
            }
            tokio::select! {
                closed = cancel => return Err(closed.into()),
                () = tokio::time::sleep(self.network.rejected_snapshot_pause) => {}
            }
        }
        let response = sent.map_err(RPCError::from)?;
        self.peer.state().installed_at = Some(Instant::now());
        peers.refusals.end(&to);
        let took_ms = began.elapsed().as_millis() as u64;
        on_event(vote.leader_id.term, EventDetails::SnapshotSent { to: to.replica, index, took_ms });
        Ok(response)
    }

    /// Tells the peer that this leader is transferring leadership, and to whom. If the peer is the successor, it starts
    /// an election.
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let link = self.link(LinkKind::Control).await?;
        let Plain(response) = call(&link, |caller| ToPeer::TransferLeader(request, caller)).await?;
        Ok(response)
    }
}
