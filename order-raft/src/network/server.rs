//! The server side: accepts connections from peers and executes their calls.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail, ensure};
use bazaar_service::{
    process::open_files,
    security::tls::{HandshakeError, Identity, Listener, Peer, Stream, TlsAcceptor},
    server::fair::{Client, Pool, Share},
    telemetry::log_limit::RateLimit,
};
use bytes::Bytes;
use futures::{SinkExt, StreamExt, stream};
use openraft::{
    Raft, Snapshot,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
    },
    storage::RaftStateMachine,
};
use parking_lot::Mutex;
use tokio::{net::TcpStream, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    OnSnapshot, Peers, Promises,
    frame::{
        self, Call, Channel, Frames, Hello, HelloReply, LeaderLost, Leases, PROGRESS_ID, ProbeReply, Reply, Request,
        Response,
    },
    peer_liveness::{PeerLiveness, PeerState},
    snapshot_receive::{IncomingRoot, IncomingSnapshot},
    snapshot_send::SNAPSHOT_IDLE_TIMEOUT,
};
use crate::{
    raft::{
        disk_errors::DAMAGED,
        problems::Problems,
        types::{LogId, RaftId, SnapshotMeta, TypeConfig, Vote},
    },
    snapshot_dir::SnapshotDir,
    state_machine::audit::Audit,
};

/// Each peer needs about five connections. One address can take seven eighths, and the rest must suffice for all peers.
const PEER_CONNECTIONS_MAX: usize = 192;
/// Most concurrent calls per connection.
const CALLS_IN_FLIGHT_MAX: usize = 64;
/// While a large request arrives, the sender hears of it this often.
const PROGRESS_EVERY: Duration = Duration::from_millis(100);
/// Time for the TLS handshake and the hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a failed accept, so that the loop does not spin when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// At most one warning about a connection per interval.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

/// The calls that a replica accepts from its peers. The peer receives the text of an error. Tests use a fake.
pub trait RaftPeer: Clone + Send + Sync + 'static {
    /// The newest vote that the replica knows, and the end of its log.
    fn position(&self) -> impl Future<Output = Result<(Vote, Option<LogId>)>> + Send;

    /// Handles log entries or a heartbeat. Calls start in the order in which the leader sent them.
    fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> impl Future<Output = Result<AppendEntriesResponse<TypeConfig>>> + Send;

    fn vote(&self, request: VoteRequest<TypeConfig>) -> impl Future<Output = Result<VoteResponse<TypeConfig>>> + Send;

    fn pre_vote(
        &self,
        request: VoteRequest<TypeConfig>,
    ) -> impl Future<Output = Result<VoteResponse<TypeConfig>>> + Send;

    fn transfer_leader(
        &self,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> impl Future<Output = Result<TransferLeaderResponse<TypeConfig>>> + Send;

    /// Installs a snapshot that is complete, verified and durable. The folder is deleted afterwards, so files to keep
    /// must be moved out of it.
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
    async fn position(&self) -> Result<(Vote, Option<LogId>)> {
        Ok(self.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await?)
    }

    async fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> Result<AppendEntriesResponse<TypeConfig>> {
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

/// This replica's identity. Connections that are meant for another replica are rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    pub cluster_id: String,
    pub id: RaftId,
}

impl PeerIdentity {
    fn check(&self, hello: &Hello) -> Result<()> {
        let Hello { cluster_id, to, .. } = hello;
        // Terms and log ids of two clusters look alike, so Raft itself would accept the other cluster's entries.
        ensure!(*cluster_id == self.cluster_id, "wrong cluster: this is '{}', not '{cluster_id}'", self.cluster_id);
        // This includes the incarnation. A replica with a new disk has the address of the old one, but must not vote or
        // acknowledge in its name (ADR 0008).
        ensure!(*to == self.id, "wrong replica: this is {}, not {to}", self.id);
        ensure!(hello.version >= bazaar_domain::version::OLDEST, "its program is too old; upgrade it");
        Ok(())
    }
}

pub struct PeerServerConfig<P> {
    /// This replica.
    pub peer: P,
    pub liveness: Arc<PeerLiveness>,
    pub peers: Arc<Peers>,
    pub promises: Arc<Mutex<Promises>>,
    pub audit: Arc<Audit>,
    /// Called when another replica offers to lead.
    pub on_offer: Box<dyn Fn(RaftId) + Send + Sync>,
    /// The folder for received snapshots. It must be on the file system of the state that they replace.
    pub incoming: PathBuf,
    pub on_snapshot: OnSnapshot,
}

/// Shared by all connections.
struct Server<P> {
    identity: PeerIdentity,
    peer: P,
    liveness: Arc<PeerLiveness>,
    peers: Arc<Peers>,
    promises: Arc<Mutex<Promises>>,
    audit: Arc<Audit>,
    on_offer: Box<dyn Fn(RaftId) + Send + Sync>,
    incoming: IncomingRoot,
    on_snapshot: OnSnapshot,
    /// Why this replica rejects the snapshots of a peer.
    refusals: Problems<RaftId>,
    warnings: RateLimit,
}

/// Serves the other replicas until `shutdown`.
pub async fn serve_peers<P: RaftPeer>(
    listener: Listener,
    identity: PeerIdentity,
    config: PeerServerConfig<P>,
    shutdown: CancellationToken,
) {
    let PeerServerConfig { peer, liveness, peers, promises, audit, on_offer, incoming, on_snapshot } = config;
    let incoming = IncomingRoot::new(incoming);
    clear(incoming.clone()).await;
    let (refusals, warnings) = (Problems::default(), RateLimit::new(1, WARN_INTERVAL));
    let server = Arc::new(Server {
        identity,
        peer,
        liveness,
        peers,
        promises,
        audit,
        on_offer,
        incoming,
        on_snapshot,
        refusals,
        warnings,
    });
    let slots = Pool::new(open_files::percent(25).min(PEER_CONNECTIONS_MAX));
    let connections = TaskTracker::new();
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        // By address, so that a stranger's unfinished handshakes cannot lock out the replicas.
        match accepted.map(|stream| (slots.try_take_one(&Client::of(&stream)), stream)) {
            Ok((Some(slot), stream)) => {
                let acceptor = listener.acceptor();
                connections.spawn(serve_connection(Arc::clone(&server), stream, acceptor, slot, shutdown.clone()));
            }
            Ok((None, _)) => server.warn("rejected a connection: too many peer connections are open"),
            Err(error) => {
                server.warn(&format!("cannot accept a connection: {error}"));
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    connections.close();
    connections.wait().await;
}

async fn clear(incoming: IncomingRoot) {
    let cleared = tokio::task::spawn_blocking(move || incoming.clear()).await.map_err(io::Error::other);
    if let Err(error) = cleared.and_then(|cleared| cleared) {
        tracing::error!(%error, "cannot clear the folder for received snapshots");
    }
}

/// Runs the TLS handshake, if TLS is on. Returns the identity in the peer's certificate.
async fn accept_tls(stream: TcpStream, acceptor: Option<TlsAcceptor>) -> io::Result<(Stream, Option<Peer>)> {
    let Some(acceptor) = acceptor else { return Ok((Stream::Left(stream), None)) };
    match acceptor.accept(stream).await {
        Ok((stream, peer)) => Ok((Stream::Right(Box::new(stream)), peer)),
        Err(HandshakeError::Plain(_)) => Err(io::Error::other("the peer does not use TLS")),
        Err(HandshakeError::Failed(error)) => Err(error),
    }
}

/// Checks that the certificate belongs to the replica in the hello.
fn check_certificate(certified: Option<Peer>, hello: &Hello) -> Result<()> {
    if let Some(Peer(identity)) = certified {
        let replica = hello.from.replica;
        ensure!(
            identity == Identity::Replica(replica),
            "the certificate belongs to {identity}, not to replica {replica}"
        );
    }
    Ok(())
}

async fn serve_connection<P: RaftPeer>(
    server: Arc<Server<P>>,
    stream: TcpStream,
    acceptor: Option<TlsAcceptor>,
    _slot: Share,
    shutdown: CancellationToken,
) {
    let from = stream.peer_addr().map_or_else(|_| "an unknown address".to_owned(), |address| address.to_string());
    let result = tokio::select! {
        () = shutdown.cancelled() => return,
        result = server.serve(stream, acceptor) => result,
    };
    match result {
        Err(error) if is_disconnect(&error) => tracing::debug!(%error, from, "a peer disconnected"),
        Err(error) => server.warn(&format!("closed a connection from {from}: {error}")),
        Ok(()) => {}
    }
}

/// Disconnects are common, because peers crash and networks fail. They need no warning.
fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, TimedOut, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | NotConnected | TimedOut | UnexpectedEof)
}

impl<P: RaftPeer> Server<P> {
    fn warn(&self, text: &str) {
        if let Some(suppressed) = self.warnings.allows() {
            tracing::warn!(suppressed, "peer listener: {text}");
        }
    }

    async fn serve(&self, stream: TcpStream, acceptor: Option<TlsAcceptor>) -> io::Result<()> {
        frame::prepare(&stream)?;
        match timeout(HELLO_TIMEOUT, self.handshake(stream, acceptor)).await {
            Err(_) => Err(io::Error::other(format!("no hello within {HELLO_TIMEOUT:?}"))),
            Ok(Err(error)) => Err(error),
            Ok(Ok((Hello { from, channel: Channel::Calls | Channel::Probes, .. }, frames))) => {
                // The detector takes the end of a peer's last such connection as a sign that the peer has died.
                let _connected = self.liveness.connected(from);
                self.peers.get(from).dialer.is_back.notify_waiters();
                self.serve_calls(frames, from).await
            }
            Ok(Ok((Hello { from, channel: Channel::Snapshot, .. }, frames))) => self.serve_snapshot(frames, from).await,
        }
    }

    async fn handshake(&self, stream: TcpStream, acceptor: Option<TlsAcceptor>) -> io::Result<(Hello, Frames)> {
        let (stream, certified) = accept_tls(stream, acceptor).await?;
        let mut frames = frame::framed(stream);
        let first = frames.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        let hello: Hello = frame::decode(&first).map_err(|error| {
            io::Error::other(format!("cannot read the hello ({error}); if it is from a replica, upgrade that replica"))
        })?;
        if let Err(fault) = self.identity.check(&hello).and_then(|()| check_certificate(certified, &hello)) {
            frames.send(frame::encode(&HelloReply::Refused(fault.to_string()))).await?;
            return Err(io::Error::other(format!("rejected replica {}: {fault}", hello.from)));
        }
        frames.send(frame::encode(&HelloReply::Welcome)).await?;
        // Only now, so that a caller that fails the checks cannot make this replica buffer large frames.
        frame::allow_large(&mut frames);
        Ok((hello, frames))
    }

    /// Calls start in the order in which they arrive, run concurrently, and are answered in the same order.
    async fn serve_calls(&self, frames: Frames, from: RaftId) -> io::Result<()> {
        // On a narrow link, one frame can take minutes. Without these progress reports, the sender would give up and
        // begin again. Only a leader sends such frames, and they crowd out its heartbeats.
        let progress = stream::unfold(Arc::clone(&frames.codec().progress), |progress| async move {
            progress.notified().await;
            self.liveness.heard_leader(from);
            tokio::time::sleep(PROGRESS_EVERY).await;
            Some((Ok(frame::encode(&Response { id: PROGRESS_ID, reply: Ok(Reply::Ack) })), progress))
        });
        let (sink, requests) = frames.split();
        let replies = requests
            .map(|frame| frame::decode::<Request>(&frame?))
            .map(|request| async move {
                let Request { id, call } = request?;
                let reply = self.execute(call, from).await.map_err(|fault| fault.to_string());
                Ok::<Bytes, io::Error>(frame::encode(&Response { id, reply }))
            })
            .buffered(CALLS_IN_FLIGHT_MAX)
            // The other stream never ends, so this one must end both.
            .chain(stream::iter([Err(io::ErrorKind::UnexpectedEof.into())]));
        stream::select(replies.boxed(), progress.boxed()).forward(sink).await
    }

    async fn execute(&self, call: Call, from: RaftId) -> Result<Reply> {
        match call {
            Call::Append(request) => {
                // Record the message before Raft stores it, or a slow disk here would look like a silent leader.
                self.liveness.heard_leader(from);
                self.promises.lock().give(request.vote.leader_id.term, Instant::now());
                if let Some(committed) = request.leader_commit {
                    self.audit.heard_commit(committed.index);
                }
                Ok(Reply::Append(self.peer.append(request).await?))
            }
            Call::Vote(request) => Ok(Reply::Vote(self.peer.vote(request).await?)),
            // A pre-vote changes no term, so a replica that was cut off cannot depose a working leader when it returns
            // (Raft dissertation, section 9.6).
            Call::PreVote(request) => Ok(Reply::Vote(self.peer.pre_vote(request).await?)),
            Call::TransferLeader(request) => Ok(Reply::TransferLeader(self.peer.transfer_leader(request).await?)),
            Call::LeaderLost(vote) => {
                let (own, last_log_id) = self.peer.position().await?;
                // With another vote, the two replicas do not mean the same leader, or an election has begun. Agreeing
                // is not a vote and promises nothing, so nothing is stored (ADR 0007).
                let agrees = own == vote && self.liveness.state(vote.leader_id.voted_for) != PeerState::Alive;
                Ok(Reply::LeaderLost(LeaderLost { agrees, last_log_id }))
            }
            Call::Probe(leases) => {
                let mut promises = self.promises.lock();
                let earlier_leases = leases.map(|Leases { term, duration }| {
                    promises.announce(term, duration);
                    promises.remaining_before(term, Instant::now())
                });
                Ok(Reply::Probe(ProbeReply { quorum_round_trip: self.peers.quorum_round_trip(), earlier_leases }))
            }
            Call::OfferToLead => {
                (self.on_offer)(from);
                Ok(Reply::Ack)
            }
            // The leader may have counted this replica for a commit. Without the entry, it could elect a leader that
            // lacks it too, which breaks Leader Completeness (Raft paper, section 5.4.3). So it stops voting and is
            // repaired (ADR 0014).
            Call::Forgotten(entry) => {
                let (index, leader) = (entry.index, from.replica);
                self.audit.state.fail(&format!(
                    "its log lacks entry {index}, which it has acknowledged to replica {leader}: the data directory is an \
                     old copy, or the disk has lost writes; {DAMAGED}"
                ));
                Ok(Reply::Ack)
            }
            Call::Summary { is_first, .. } => {
                // The caller may be damaged too, and would take a reply as a promise that this replica stays.
                ensure!(!self.audit.is_leaving.load(Ordering::SeqCst), "this replica is leaving for a repair");
                // The peer did not answer because it was down. Do not report that as a broken link.
                if is_first && let Some(peer) = self.audit.peers().get_mut(&from) {
                    peer.unanswered_since = None;
                }
                Ok(Reply::Summary(Box::new(self.audit.state.summary())))
            }
            Call::SnapshotBegin(_) | Call::SnapshotChunk(_) | Call::SnapshotEnd => {
                bail!("snapshots need a separate connection")
            }
        }
    }

    /// Receives one snapshot. The first error is reported to the sender and ends the transfer.
    async fn serve_snapshot(&self, mut frames: Frames, from: RaftId) -> io::Result<()> {
        let mut incoming = None;
        loop {
            let next = timeout(SNAPSHOT_IDLE_TIMEOUT, frames.next()).await;
            let next = next.map_err(|_| {
                io::Error::other(format!("the sender of a snapshot sent nothing for {SNAPSHOT_IDLE_TIMEOUT:?}"))
            })?;
            let Some(frame) = next else { return Ok(()) };
            let Request { id, call } = frame::decode(&frame?)?;
            let reply = self.handle_snapshot_call(call, &mut incoming, from).await.map_err(|fault| fault.to_string());
            let fault = reply.as_ref().err().cloned();
            frames.send(frame::encode(&Response { id, reply })).await?;
            if let Some(why) = fault {
                // The peer retries, so log each reason once.
                if self.refusals.note(from, &why) {
                    tracing::error!("cannot install the snapshot from replica {from}: {why}");
                }
                return Ok(());
            }
        }
    }

    /// Runs file operations on a blocking thread; an error names the folder for received snapshots.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = tokio::task::spawn_blocking(work).await?;
        result.map_err(|error| anyhow!("{}: {error}", self.incoming.path().display()))
    }

    async fn handle_snapshot_call(
        &self,
        call: Call,
        incoming: &mut Option<IncomingSnapshot>,
        from: RaftId,
    ) -> Result<Reply> {
        // A transfer is one offer, its chunks, and the end (InstallSnapshot in the Raft paper, section 7). The snapshot
        // is put back only after a successful step, so any error drops it, which deletes its files.
        match (call, incoming.take()) {
            (Call::SnapshotBegin(offer), None) => {
                let root = self.incoming.clone();
                *incoming = Some(self.run_blocking(move || IncomingSnapshot::begin(&root, *offer)).await?);
                Ok(Reply::SnapshotAccepted)
            }
            (Call::SnapshotChunk(chunk), Some(mut snapshot)) => {
                let written = self.run_blocking(move || snapshot.write_chunk(&chunk).map(|()| snapshot)).await?;
                *incoming = Some(written);
                Ok(Reply::SnapshotAccepted)
            }
            (Call::SnapshotEnd, Some(snapshot)) => {
                let received = self.run_blocking(move || snapshot.finish()).await?;
                let (term, event) = received.event();
                // Only here does Raft see the snapshot. It ignores one from a deposed leader, or one that is not ahead
                // of what this replica has committed.
                let response = received.install(self.peer.clone()).await?;
                self.refusals.end(&from);
                (self.on_snapshot)(term, event);
                Ok(Reply::SnapshotInstalled(response))
            }
            _ => bail!("unexpected message in a snapshot transfer"),
        }
    }
}
