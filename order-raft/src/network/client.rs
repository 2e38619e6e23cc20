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
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
    type_config::{TypeConfigExt, alias::SnapshotOf},
};

use super::{
    OnSnapshot,
    connection::{CallError, CallInFlight, Connection, Link},
    frame::{Call, Channel, Hello, LeaderLost, Reply},
    reachability::Reachability,
    snapshot_send,
};
use crate::{
    raft::types::{LogId, Member, RaftId, TypeConfig, Vote},
    snapshot_dir::SnapshotDir,
    state_machine::Summary,
};

/// Most appends in flight to one follower.
const PIPELINE_APPENDS_MAX: usize = 16;
/// How long the commit index may wait for an append with entries that can carry it to a follower.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(5);
/// Shortest timeout for heartbeats, votes and transfers, even if Raft asks for less.
const CALL_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Raft's pauses after failed calls. Connection attempts have their own pauses, in [`Reachability`].
const BACKOFFS_MS: [u64; 4] = [20, 40, 80, 160];
/// All later pauses.
const BACKOFF_MS_MAX: u64 = 200;
/// Pause after a peer rejected a snapshot. Each attempt reads the whole snapshot, and the cause, such as a full disk,
/// rarely goes away quickly.
const REJECTED_SNAPSHOT_PAUSE: Duration = Duration::from_secs(5);
const SUMMARY_PADDING: &[u8] = &[0; 2_048];

/// Each purpose has its own connection, so that no call waits for one with another purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Purpose {
    Replication,
    Heartbeat,
    Election,
    Snapshot,
}

/// Verifies a snapshot before it is sent. May read all of it.
type SnapshotCheck = fn(&Path) -> Result<(), String>;

/// Creates the clients with which openraft calls the other replicas.
pub struct PeerNetwork {
    cluster_id: String,
    id: RaftId,
    append_timeout: Duration,
    connector: Connector,
    check: SnapshotCheck,
    on_snapshot: OnSnapshot,
    reachability: Arc<Reachability>,
    /// Replaced when the peer's address changes.
    links: HashMap<(RaftId, Purpose), Arc<Link>>,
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
            reachability: Arc::default(),
            links: HashMap::new(),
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

    /// Shares the dialers with other networks of this process. Also records there why peers reject snapshots.
    pub fn with_reachability(self, reachability: &Arc<Reachability>) -> Self {
        Self { reachability: Arc::clone(reachability), ..self }
    }

    fn link(&mut self, target: RaftId, member: &Member, purpose: Purpose) -> Arc<Link> {
        if let Some(link) = self.links.get(&(target, purpose)).filter(|link| link.address() == member.peers) {
            return Arc::clone(link);
        }
        let channel = if purpose == Purpose::Snapshot { Channel::Snapshot } else { Channel::Calls };
        let hello = Hello {
            cluster_id: self.cluster_id.clone(),
            from: self.id,
            to: target,
            channel,
            version: bazaar_domain::version::NEWEST,
        };
        let dialer = self.reachability.dialer(target);
        let link = Arc::new(Link::new(member.peers.clone(), hello, self.connector.clone(), dialer));
        self.links.insert((target, purpose), Arc::clone(&link));
        link
    }

    /// Asks another voter whether it has also lost the leader of this vote. Returns `None` if it does not answer.
    pub fn ask_leader_lost(
        &mut self,
        target: RaftId,
        member: &Member,
        vote: Vote,
        limit: Duration,
    ) -> impl Future<Output = Option<LeaderLost>> + use<> {
        let link = self.link(target, member, Purpose::Election);
        async move {
            match link.call(Call::LeaderLost(vote), limit).await {
                Ok(Reply::LeaderLost(reply)) => Some(reply),
                Ok(_) | Err(_) => None,
            }
        }
    }

    /// Offers the leader to take over, because a frontend reaches this replica but not the leader.
    pub fn offer_to_lead(
        &mut self,
        leader: RaftId,
        member: &Member,
        limit: Duration,
    ) -> impl Future<Output = Result<(), String>> + use<> {
        let link = self.link(leader, member, Purpose::Election);
        async move { link.call(Call::OfferToLead, limit).await.map(drop).map_err(|error| error.to_string()) }
    }

    /// Asks another replica for a summary of its state. `is_first` tells it that this process has just started.
    pub fn ask_summary(
        &mut self,
        target: RaftId,
        member: &Member,
        is_first: bool,
        limit: Duration,
    ) -> impl Future<Output = Result<Summary, String>> + use<> {
        let link = self.link(target, member, Purpose::Election);
        async move {
            match link.call(Call::Summary { is_first, padding: SUMMARY_PADDING.into() }, limit).await {
                Ok(Reply::Summary(summary)) => Ok(*summary),
                Ok(other) => Err(unexpected(&other).to_string()),
                Err(error) => Err(error.to_string()),
            }
        }
    }

    fn client(&mut self, target: RaftId, member: &Member, purpose: Purpose) -> PeerClient {
        PeerClient {
            id: self.id,
            purpose,
            append_timeout: self.append_timeout,
            check: self.check,
            on_snapshot: Arc::clone(&self.on_snapshot),
            reachability: Arc::clone(&self.reachability),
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
    id: RaftId,
    purpose: Purpose,
    append_timeout: Duration,
    check: SnapshotCheck,
    on_snapshot: OnSnapshot,
    reachability: Arc<Reachability>,
    appends: Arc<Link>,
    elections: Arc<Link>,
    snapshots: Arc<Link>,
}

impl PeerClient {
    fn append_limit(&self, option: &RPCOption) -> Duration {
        match self.purpose {
            // A late heartbeat is useless, and the next one should not wait for it.
            Purpose::Heartbeat => call_limit(option),
            // Even an append without entries waits for those before it.
            Purpose::Replication | Purpose::Election | Purpose::Snapshot => self.append_timeout,
        }
    }

    async fn election_call(
        &self,
        call: Call,
        action: RPCTypes,
        option: &RPCOption,
    ) -> Result<Reply, RPCError<TypeConfig>> {
        let route = Route { from: self.id, to: self.elections.target(), action };
        self.elections.call(call, call_limit(option)).await.map_err(|error| route.rpc_error(error))
    }
}

fn call_limit(option: &RPCOption) -> Duration {
    option.soft_ttl().max(CALL_TIMEOUT_MIN)
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotDir;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let route = Route { from: self.id, to: self.appends.target(), action: RPCTypes::AppendEntries };
        let called = self.appends.call(Call::Append(request), self.append_limit(&option)).await;
        match called.map_err(|error| route.rpc_error(error))? {
            Reply::Append(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendItem>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let limit = self.append_limit(&option);
        let route = Route { from: self.id, to: self.appends.target(), action: RPCTypes::AppendEntries };
        let (link, purpose) = (Arc::clone(&self.appends), self.purpose);
        Box::pin(async move {
            // After a failure, Raft pauses by delaying the first request. So connect only when that request is here.
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            let connection = link.connection(limit).await.map_err(|error| route.rpc_error(error))?;
            // Send each append without waiting for the reply to the one before (Raft dissertation, section 10.2.2).
            // They share one connection, so they arrive in order, and `buffered` returns the replies in order.
            let replies = stream::once(future::ready(first))
                .chain(skip_empty_appends(input))
                .then(move |request| start_append(Arc::clone(&connection), request))
                .map(move |append| append.reply(limit, route, purpose))
                .buffered(PIPELINE_APPENDS_MAX);
            let stream: BoxStream<'s, AppendItem> = Box::pin(until_incomplete(Box::pin(replies)));
            Ok(stream)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.election_call(Call::Vote(request), RPCTypes::Vote, &option).await? {
            Reply::Vote(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.election_call(Call::PreVote(request), RPCTypes::Vote, &option).await? {
            Reply::Vote(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotDir>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let route = Route { from: self.id, to: self.snapshots.target(), action: RPCTypes::InstallSnapshot };
        // Connect before the check: it reads the whole snapshot, and Raft retries several times per second while the
        // peer is down.
        tokio::pin!(cancel);
        let connected = tokio::select! {
            biased;
            closed = &mut cancel => return Err(closed.into()),
            connected = self.snapshots.own_connection() => connected,
        };
        connected.map_err(|error| route.rpc_error(error))?;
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
            sent = snapshot_send::send(&self.snapshots, vote, snapshot.meta, snapshot.snapshot) => sent,
        };
        // The peer accepted a connection a moment ago, so it has probably rejected the snapshot, or the files cannot be
        // read here. Tell the operator once, and do not read and send everything again right away.
        if let Err(CallError::Unreachable(why)) = &sent {
            let problem = format!("cannot send a snapshot to replica {}: {why}", route.to.replica);
            if self.reachability.refusals.note(route.to, &problem) {
                let event = EventDetails::SnapshotRefused { by: route.to.replica, reason: problem };
                (self.on_snapshot)(vote.leader_id.term, event);
            }
            tokio::select! {
                closed = cancel => return Err(closed.into()),
                () = tokio::time::sleep(REJECTED_SNAPSHOT_PAUSE) => {}
            }
        }
        let response = sent.map_err(|error| route.rpc_error(error))?;
        self.reachability.refusals.end(&route.to);
        let took_ms = began.elapsed().as_millis() as u64;
        (self.on_snapshot)(vote.leader_id.term, EventDetails::SnapshotSent { to: route.to.replica, index, took_ms });
        Ok(response)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.election_call(Call::TransferLeader(request), RPCTypes::TransferLeader, &option).await? {
            Reply::TransferLeader(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let pauses = BACKOFFS_MS.into_iter().chain(iter::repeat(BACKOFF_MS_MAX));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}

pub type AppendItem = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Drops appends without entries if another append follows soon. They only tell the follower the commit index, which each
/// later append repeats. Raft needs no reply to them, because a reply acknowledges all earlier appends.
fn skip_empty_appends(
    input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send {
    stream::unfold(input.fuse(), |mut input| async move {
        let mut request = input.next().await?;
        let deadline = tokio::time::Instant::now() + COMMIT_DELAY_MAX;
        while request.entries.is_empty()
            && let Ok(Some(next)) = tokio::time::timeout_at(deadline, input.next()).await
        {
            request = next;
        }
        Some((request, input))
    })
}

/// An append in the pipeline.
struct Append {
    connection: Arc<Connection>,
    previous: Option<LogId>,
    last: Option<LogId>,
    /// When it was sent; `None` without entries.
    sent: Option<Instant>,
    call: Result<CallInFlight, CallError>,
}

async fn start_append(connection: Arc<Connection>, request: AppendEntriesRequest<TypeConfig>) -> Append {
    let previous = request.prev_log_id;
    // An accepted append without entries still proves that the logs match up to `previous` (Raft paper, section 5.3).
    let last = request.entries.last().map(|entry| entry.log_id).or(previous);
    let sent = if request.entries.is_empty() { None } else { Some(Instant::now()) };
    Append { previous, last, sent, call: connection.start(Call::Append(request)).await, connection }
}

impl Append {
    /// Waits for the reply. The flag tells whether the peer accepted all entries, so that the next append can follow.
    async fn reply(self, limit: Duration, route: Route, purpose: Purpose) -> (AppendItem, bool) {
        let reply = match self.call {
            Ok(call) => call.reply(limit).await,
            Err(error) => Err(error),
        };
        // A heartbeat names the last entry that the follower has acknowledged. So a conflict means that the follower's
        // log went backwards, and that it must not vote. Raft gets an error, or it would count the follower for its quorum.
        if purpose == Purpose::Heartbeat
            && let (Ok(Reply::Append(AppendEntriesResponse::Conflict)), Some(entry)) = (&reply, self.previous)
        {
            // If this message is lost, the next heartbeat repeats it.
            let _ = self.connection.start(Call::Forgotten(entry)).await;
            let text = format!("replica {} has lost log entry {}", route.to.replica, entry.index);
            return (Err(route.rpc_error(CallError::Unreachable(text))), false);
        }
        match reply {
            Ok(Reply::Append(response)) => {
                if let Some(sent) = self.sent {
                    crate::metrics::REPLICATE_SECONDS.histogram().record(sent.elapsed());
                }
                append_item(response, self.previous, self.last)
            }
            Ok(other) => (Err(unexpected(&other)), false),
            Err(error) => (Err(route.rpc_error(error)), false),
        }
    }
}

/// Converts the reply to an append for openraft. The flag tells whether the peer accepted all entries.
pub fn append_item(
    response: AppendEntriesResponse<TypeConfig>,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> (AppendItem, bool) {
    let is_complete = match &response {
        AppendEntriesResponse::Success => true,
        // If the follower took only a part, the appends behind this one would leave a gap in its log.
        AppendEntriesResponse::PartialSuccess(accepted) => *accepted == last,
        // The peer knows a later term. Raft steps down when it gets this result (Raft paper, section 5.1).
        AppendEntriesResponse::HigherVote(_) => false,
        // The follower lacks the entry `previous`. Raft tries again from an earlier one (section 5.3).
        AppendEntriesResponse::Conflict if previous.is_some() => false,
        // Every log matches at its beginning, so only a faulty peer sends this. openraft must not see it, because it
        // expects a conflict to have a log id.
        AppendEntriesResponse::Conflict => {
            let error = NetworkError::from_string("the peer reports a conflict before the first log entry");
            return (Err(error.into()), false);
        }
    };
    (Ok(response.into_stream_result(previous, last)), is_complete)
}

/// Ends a pipeline after the first append that was not accepted completely. The later ones cannot succeed.
fn until_incomplete(
    replies: impl Stream<Item = (AppendItem, bool)> + Send + Unpin,
) -> impl Stream<Item = AppendItem> + Send {
    stream::unfold(Some(replies), |replies| async move {
        let mut replies = replies?;
        let (item, is_complete) = replies.next().await?;
        let rest = if is_complete { Some(replies) } else { None };
        Some((item, rest))
    })
}

/// Describes a call in openraft's errors.
#[derive(Debug, Clone, Copy)]
struct Route {
    from: RaftId,
    to: RaftId,
    action: RPCTypes,
}

impl Route {
    fn rpc_error(self, error: CallError) -> RPCError<TypeConfig> {
        match error {
            // Raft pauses before it calls an unreachable peer again, but not after a lost connection.
            CallError::Unreachable(_) => Unreachable::new(&error).into(),
            CallError::Broken(_) => NetworkError::new(&error).into(),
            CallError::Timeout(timeout) => {
                Timeout { action: self.action, id: self.from, target: self.to, timeout }.into()
            }
        }
    }
}

fn unexpected(reply: &Reply) -> RPCError<TypeConfig> {
    NetworkError::from_string(format!("unexpected reply from the peer: {reply:?}")).into()
}
