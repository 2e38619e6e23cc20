//! Implements openraft's network interface.

use std::{
    collections::HashMap,
    future::Future,
    iter,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_domain::status::events::EventDetails;
use bazaar_service::security::tls::Connector;
use futures::{Stream, StreamExt, future, stream};
use openraft::{
    RPCTypes, RaftNetworkFactory, StorageError,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError},
    network::{Backoff, RPCOption, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
    },
    type_config::{TypeConfigExt, alias::SnapshotOf},
};
use parking_lot::Mutex;

use super::{
    OnSnapshot,
    append::{self, AppendItem},
    connection::{CallError, Connection, Endpoint, Link, unexpected},
    frame::{Call, Channel, Hello, LeaderLost, Leases, ProbeReply, Reply},
    peers::{Peer, Peers},
    snapshot_send::{self, SNAPSHOT_INSTALL_TIMEOUT},
};
use crate::{
    raft::types::{Member, RaftId, TypeConfig, Vote},
    snapshot_dir::SnapshotDir,
    state_machine::Summary,
};

/// Shortest timeout for votes and transfers, even if Raft asks for less.
const CALL_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Raft's pauses after failed calls. Connection attempts have their own pauses, in [`Peers`].
const BACKOFFS_MS: [u64; 4] = [20, 40, 80, 160];
/// All later pauses.
const BACKOFF_MS_MAX: u64 = 200;
/// Pause after a peer rejected a snapshot. Each attempt reads the whole snapshot, and the cause, such as a full disk,
/// rarely goes away quickly.
const REJECTED_SNAPSHOT_PAUSE: Duration = Duration::from_secs(5);
/// How often an open connection is tested, so that an election does not find it dead.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(1);
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);
const SUMMARY_PADDING: &[u8] = &[0; 2_048];

/// Each purpose has its own connection, so that no call waits for one with another purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Purpose {
    Replication,
    Heartbeat,
    Election,
    /// Its padded calls block their connection on a link that loses large packets.
    Audit,
    Probe,
    Snapshot,
}

/// Verifies a snapshot before it is sent. May read all of it.
type SnapshotCheck = fn(&Path) -> Result<(), String>;

type Links = HashMap<(RaftId, Purpose), Arc<Link>>;

/// Calls the other replicas, and creates the clients with which openraft does. Clones share their connections.
#[derive(Clone)]
pub struct PeerNetwork {
    cluster_id: String,
    id: RaftId,
    append_timeout: Duration,
    connector: Connector,
    check: SnapshotCheck,
    on_snapshot: OnSnapshot,
    peers: Arc<Peers>,
    /// Replaced when the peer's address changes.
    links: Arc<Mutex<Links>>,
}

impl PeerNetwork {
    /// The network of replica `id`. `append_timeout` must leave a follower time for a slow fsync; use the longest
    /// election timeout.
    pub fn new(cluster_id: String, id: RaftId, append_timeout: Duration) -> Self {
        Self {
            cluster_id,
            id,
            append_timeout,
            connector: Connector::default(),
            check: |_| Ok(()),
            on_snapshot: Arc::new(|_, _| {}),
            peers: Arc::default(),
            links: Arc::default(),
        }
    }

    pub fn with_connector(self, connector: Connector) -> Self {
        Self { connector, ..self }
    }

    /// Verifies snapshots before they are sent. The checksums of the transfer cannot detect that the original is
    /// corrupt.
    pub fn with_snapshot_check(self, check: SnapshotCheck) -> Self {
        Self { check, ..self }
    }

    pub fn with_on_snapshot(self, on_snapshot: OnSnapshot) -> Self {
        Self { on_snapshot, ..self }
    }

    pub fn peers(&self) -> Arc<Peers> {
        Arc::clone(&self.peers)
    }

    /// Closes the connections to all other peers, once their calls have ended.
    pub fn retain(&self, is_member: impl Fn(RaftId) -> bool) {
        self.links.lock().retain(|(id, _), _| is_member(*id));
    }

    /// Fails the appends that are under way to a follower, so that Raft decides anew what to send it.
    pub fn interrupt_replication(&self, follower: RaftId) {
        if let Some(link) = self.links.lock().get(&(follower, Purpose::Replication)) {
            link.close();
        }
    }

    fn link(&self, target: RaftId, member: &Member, purpose: Purpose) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&(target, purpose)).filter(|link| link.endpoint.address == member.peers) {
            return Arc::clone(link);
        }
        let (channel, work_max) = match purpose {
            Purpose::Snapshot => (Channel::Snapshot, SNAPSHOT_INSTALL_TIMEOUT),
            Purpose::Probe => (Channel::Probes, self.append_timeout),
            _ => (Channel::Calls, self.append_timeout),
        };
        let hello = Hello {
            cluster_id: self.cluster_id.clone(),
            from: self.id,
            to: target,
            channel,
            version: bazaar_domain::version::NEWEST,
        };
        let (address, connector, peer) = (member.peers.clone(), self.connector.clone(), self.peers.get(target));
        let link = Arc::new(Link::new(Endpoint { address, hello, connector, peer, work_max }));
        links.insert((target, purpose), Arc::clone(&link));
        link
    }

    /// Keeps the connections open that this replica needs to become the peer's leader. With TLS, each would take three
    /// round trips to open. Never returns.
    pub async fn keep_connected(&self, target: RaftId, member: &Member) {
        let links = [Purpose::Election, Purpose::Replication, Purpose::Heartbeat]
            .map(|purpose| self.link(target, member, purpose));
        future::join_all(links.map(|link| async move {
            loop {
                if let Ok(connection) = link.connection().await {
                    while tokio::time::timeout(KEEP_ALIVE_EVERY, connection.closed()).await.is_err() {
                        // Any call without an effect will do. Without a reply, the connection closes itself.
                        let _ = connection.call(Call::LeaderLost(Vote::new(0, self.id))).await;
                    }
                }
                tokio::time::sleep(RECONNECT_PAUSE).await;
            }
        }))
        .await;
    }

    /// Measures the round trip to a peer. Returns `None` if it does not respond.
    pub async fn probe(&self, target: RaftId, member: &Member, leases: Option<Leases>) -> Option<ProbeReply> {
        let link = self.link(target, member, Purpose::Probe);
        let connection = link.connection().await.ok()?;
        let sent = Instant::now();
        let Ok(Reply::Probe(reply)) = connection.call(Call::Probe(leases)).await else { return None };
        link.endpoint.peer.sample(sent);
        Some(reply)
    }

    /// Asks another voter whether it has also lost the leader of this vote. Returns `None` if it does not answer.
    /// Here and below, the time for the network is added to `limit`.
    pub async fn ask_leader_lost(
        &self,
        target: RaftId,
        member: &Member,
        vote: Vote,
        limit: Duration,
    ) -> Option<LeaderLost> {
        match self.link(target, member, Purpose::Election).call(Call::LeaderLost(vote), limit).await {
            Ok(Reply::LeaderLost(reply)) => Some(reply),
            Ok(_) | Err(_) => None,
        }
    }

    /// Offers the leader to take over, because a frontend reaches this replica but not the leader.
    pub async fn offer_to_lead(&self, leader: RaftId, member: &Member, limit: Duration) -> Result<(), String> {
        let link = self.link(leader, member, Purpose::Election);
        link.call(Call::OfferToLead, limit).await.map(drop).map_err(|error| error.to_string())
    }

    /// Asks another replica for a summary of its state. `is_first` tells it that this process has just started.
    pub async fn ask_summary(
        &self,
        target: RaftId,
        member: &Member,
        is_first: bool,
        limit: Duration,
    ) -> Result<Summary, String> {
        let link = self.link(target, member, Purpose::Audit);
        let reply = link.call(Call::Summary { is_first, padding: SUMMARY_PADDING.into() }, limit).await;
        link.endpoint.peer.state().receives_large_packets = reply.is_ok();
        match reply {
            Ok(Reply::Summary(summary)) => Ok(*summary),
            Ok(other) => Err(unexpected(&other).to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    fn client(&self, target: RaftId, member: &Member, purpose: Purpose) -> PeerClient {
        PeerClient {
            purpose,
            check: self.check,
            on_snapshot: Arc::clone(&self.on_snapshot),
            peers: self.peers(),
            appends: self.link(target, member, purpose),
            elections: self.link(target, member, Purpose::Election),
            snapshots: self.link(target, member, Purpose::Snapshot),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: RaftId, member: &Member) -> PeerClient {
        self.client(target, member, Purpose::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: RaftId, member: &Member) -> PeerClient {
        self.client(target, member, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: RaftId, member: &Member) -> PeerClient {
        self.client(target, member, Purpose::Snapshot)
    }
}

/// Calls one other replica.
pub struct PeerClient {
    purpose: Purpose,
    check: SnapshotCheck,
    on_snapshot: OnSnapshot,
    peers: Arc<Peers>,
    appends: Arc<Link>,
    elections: Arc<Link>,
    snapshots: Arc<Link>,
}

/// Makes one of Raft's calls. `extract` fails for a reply of the wrong kind.
async fn call<T>(
    link: &Link,
    action: RPCTypes,
    call: Call,
    option: &RPCOption,
    extract: fn(Reply) -> Result<T, CallError>,
) -> Result<T, RPCError<TypeConfig>> {
    let reply = link.call(call, option.soft_ttl().max(CALL_TIMEOUT_MIN)).await;
    reply.and_then(extract).map_err(|error| link.rpc_error(action, error))
}

fn vote_response(reply: Reply) -> Result<VoteResponse<TypeConfig>, CallError> {
    match reply {
        Reply::Vote(response) => Ok(response),
        other => Err(unexpected(&other)),
    }
}

/// Counts a snapshot as being sent to the peer until it is dropped.
struct SendingSnapshot<'a>(&'a Peer);

impl<'a> SendingSnapshot<'a> {
    fn to(peer: &'a Peer) -> Self {
        let mut state = peer.state();
        state.snapshots += 1;
        state.stalled_at = None;
        Self(peer)
    }
}

impl Drop for SendingSnapshot<'_> {
    fn drop(&mut self) {
        self.0.state().snapshots -= 1;
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotDir;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let extract = |reply| match reply {
            Reply::Append(response) => Ok(response),
            other => Err(unexpected(&other)),
        };
        call(&self.appends, RPCTypes::AppendEntries, Call::Append(request), &option, extract).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendItem>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // After a failure, Raft pauses by delaying the first request. So connect only when that request is here.
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            let failed = |error| self.appends.rpc_error(RPCTypes::AppendEntries, error);
            if self.purpose == Purpose::Heartbeat {
                return Ok(stream::iter([append::heartbeat(&self.appends, first).await.map_err(failed)]).boxed());
            }
            let results: BoxStream<'s, AppendItem> =
                append::replicate(Arc::clone(&self.appends), first, input).await.map_err(failed)?;
            Ok(results)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let (vote, own) = (request.vote, request.last_log_id);
        let response = call(&self.elections, RPCTypes::Vote, Call::Vote(request), &option, vote_response).await?;
        // Two logs that end in the same term are prefixes of the log of that term's leader (Raft paper, section 5.3).
        // The voter has synced its log along with its vote, and only a later leader can make it remove entries.
        if response.vote_granted
            && response.vote == vote
            && let (Some(own), Some(other)) = (own, response.last_log_id)
            && own.leader_id == other.leader_id
        {
            self.elections.endpoint.peer.state().common_log = Some((vote.leader_id.term, own.index.min(other.index)));
        }
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        call(&self.elections, RPCTypes::Vote, Call::PreVote(request), &option, vote_response).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotDir>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (endpoint, to) = (&self.snapshots.endpoint, self.snapshots.target());
        let failed = |error| self.snapshots.rpc_error(RPCTypes::InstallSnapshot, error);
        // Connect before the check: it reads the whole snapshot, and Raft retries several times per second while the
        // peer is down.
        tokio::pin!(cancel);
        let connected = tokio::select! {
            biased;
            closed = &mut cancel => return Err(closed.into()),
            connected = Connection::open(endpoint) => connected,
        };
        connected.map_err(failed)?;
        let sending = SendingSnapshot::to(&endpoint.peer);
        let (check, path) = (self.check, snapshot.snapshot.path.clone());
        if let Ok(Err(damage)) = tokio::task::spawn_blocking(move || check(&path)).await {
            // This stops the replica. Another one then leads and sends its own snapshot.
            let damage = TypeConfig::err_from_string(damage);
            return Err(StorageError::read_snapshot(Some(snapshot.meta.signature()), damage).into());
        }
        let (index, began) = (snapshot.meta.last_log_id.map_or(0, |id| id.index), Instant::now());
        let sent = tokio::select! {
            biased;
            closed = &mut cancel => return Err(closed.into()),
            sent = snapshot_send::send(endpoint, vote, snapshot.meta, snapshot.snapshot) => sent,
        };
        drop(sending);
        // The peer accepted a connection a moment ago, so it has probably rejected the snapshot, or the files cannot be
        // read here. Tell the operator once, and do not read and send everything again right away.
        if let Err(CallError::Unreachable(why)) = &sent {
            let problem = format!("cannot send a snapshot to replica {}: {why}", to.replica);
            if self.peers.refusals.note(to, &problem) {
                let event = EventDetails::SnapshotRefused { by: to.replica, reason: problem };
                (self.on_snapshot)(vote.leader_id.term, event);
            }
            tokio::select! {
                closed = cancel => return Err(closed.into()),
                () = tokio::time::sleep(REJECTED_SNAPSHOT_PAUSE) => {}
            }
        }
        let response = sent.map_err(failed)?;
        endpoint.peer.state().installed_at = Some(Instant::now());
        self.peers.refusals.end(&to);
        let took_ms = began.elapsed().as_millis() as u64;
        (self.on_snapshot)(vote.leader_id.term, EventDetails::SnapshotSent { to: to.replica, index, took_ms });
        Ok(response)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let extract = |reply| match reply {
            Reply::TransferLeader(response) => Ok(response),
            other => Err(unexpected(&other)),
        };
        call(&self.elections, RPCTypes::TransferLeader, Call::TransferLeader(request), &option, extract).await
    }

    fn backoff(&self) -> Option<Backoff> {
        let pauses = BACKOFFS_MS.into_iter().chain(iter::repeat(BACKOFF_MS_MAX));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}
