//! A fake replica for tests, with a real peer server.

use std::{collections::BTreeMap, fs, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Result, bail};
use bazaar_protocol::{config::ClusterConfig, status::events::EventDetails};
use bazaar_runtime::{Clock, security::tls::Connector};
use openraft::{
    RaftNetworkFactory,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{
    net::TcpListener,
    sync::{Semaphore, watch},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

use crate::{
    adapters::network::{PeerClient, PeerNetwork},
    network::{Dialers, PeerServerConfig, Peers, RaftPeer, serve_peers},
    raft::{
        log_store::test_entries::{blank, log_id},
        types::{LogId, Member, RaftId, SnapshotMeta, TypeConfig, Vote},
    },
    snapshot_dir::SnapshotDir,
    state_machine::{ReplicatedState, condition::Condition},
};

pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
pub(super) const CLUSTER: &str = "test-cluster";
pub(super) const SERVER_ID: RaftId = RaftId { replica: 2, incarnation: 0 };

/// The content of each received file, by name.
pub(super) type ReceivedFiles = BTreeMap<String, Vec<u8>>;

#[derive(Clone)]
pub(super) struct TestPeer {
    /// The first log index of each append, in the order in which the appends started.
    pub(super) started: watch::Sender<Vec<u64>>,
    /// Each response to an append takes one permit.
    pub(super) responses: Arc<Semaphore>,
    /// Appends that start at this index return a conflict.
    pub(super) conflict_at: Option<u64>,
    pub(super) grants_pre_votes: bool,
    /// The vote in the response to an append or a snapshot, if it is not that of the sender.
    pub(super) newer_vote: Option<Vote>,
    pub(super) installed: Arc<Mutex<Vec<(SnapshotMeta, ReceivedFiles)>>>,
}

impl TestPeer {
    /// Acknowledges every append immediately.
    pub(super) fn responsive() -> Self {
        let peer = Self::paused();
        peer.responses.add_permits(1_000_000);
        peer
    }

    /// Acknowledges appends only when the test adds permits.
    pub(super) fn paused() -> Self {
        Self {
            started: watch::Sender::new(Vec::new()),
            responses: Arc::new(Semaphore::new(0)),
            conflict_at: None,
            grants_pre_votes: false,
            newer_vote: None,
            installed: Arc::default(),
        }
    }

    pub(super) async fn wait_for_started(&self, appends: usize) -> Vec<u64> {
        let mut started = self.started.subscribe();
        let found = tokio::time::timeout(WAIT_MAX, started.wait_for(|started| started.len() >= appends)).await;
        found.unwrap().unwrap().clone()
    }
}

impl RaftPeer for TestPeer {
    async fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> Result<AppendResult<TypeConfig>> {
        let first = request.entries.first().map_or(0, |entry| entry.log_id.index);
        self.started.send_modify(|started| started.push(first));
        self.responses.acquire().await.unwrap().forget();
        if let Some(vote) = self.newer_vote {
            return Ok(Err(AppendError::HigherVote(vote)));
        }
        if self.conflict_at == Some(first) {
            return Ok(conflict(request.prev_log_id.unwrap()));
        }
        Ok(Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)))
    }

    async fn vote(&self, request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>> {
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn pre_vote(&self, request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>> {
        Ok(VoteResponse::new(request.vote, None, self.grants_pre_votes))
    }

    async fn transfer_leader(
        &self,
        _request: TransferLeaderRequest<TypeConfig>,
    ) -> Result<TransferLeaderResponse<TypeConfig>> {
        bail!("the replica is stopping")
    }

    async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        received: SnapshotDir,
    ) -> Result<SnapshotResponse<TypeConfig>> {
        let files = read_files(&received)?;
        self.installed.lock().push((meta, files));
        Ok(SnapshotResponse::new(self.newer_vote.unwrap_or(vote)))
    }
}

/// The reply from a follower that is missing entry `previous` because its log ends at index 0.
pub(super) fn conflict(previous: LogId) -> AppendResult<TypeConfig> {
    Err(AppendError::Conflict { log_id: previous, hint: Some(ConflictHint::new(vec![log_id(1, 0)])) })
}

fn read_files(dir: &SnapshotDir) -> std::io::Result<ReceivedFiles> {
    let names = dir.files()?.into_iter().map(|file| file.name);
    names.map(|name| Ok((name.clone(), fs::read(dir.path.join(name))?))).collect()
}

pub(super) struct TestServer {
    pub(super) address: SocketAddr,
    pub(super) incoming: TempDir,
    pub(super) peers: Arc<Peers>,
    pub(super) state: Arc<ReplicatedState>,
    pub(super) condition: Arc<Condition>,
    /// What the server has recorded, and in which term.
    pub(super) events: Arc<Mutex<Vec<(u64, EventDetails)>>>,
    _data: TempDir,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl TestServer {
    pub(super) async fn start(peer: TestPeer) -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap(), peer).await
    }

    pub(super) async fn start_at(address: SocketAddr, peer: TestPeer) -> Self {
        // Under `cargo test`, all tests share one process's open file limit, often only 1,024.
        bazaar_runtime::process::open_files::raise_limit(0).unwrap();
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = TempDir::new().unwrap();
        let shutdown = CancellationToken::new();
        let peers = peers(SERVER_ID, CLUSTER);
        let data = TempDir::new().unwrap();
        let state = ReplicatedState::open(data.path()).unwrap();
        let failing = Arc::clone(&state);
        let condition = Arc::new(Condition::new(Arc::clone(&state)));
        let events = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&events);
        let config = PeerServerConfig {
            condition: Arc::clone(&condition),
            raft: peer,
            peers: Arc::clone(&peers),
            on_offer: Box::new(|_| {}),
            on_forgotten: Box::new(move |fault| failing.fail(fault)),
            incoming: incoming.path().to_owned(),
            on_event: Arc::new(move |term, event| recorded.lock().push((term, event))),
        };
        let serving = serve_peers(listener.into(), config, shutdown.clone());
        Self { address, incoming, peers, state, condition, events, _data: data, shutdown, task: tokio::spawn(serving) }
    }

    /// Closes all connections and the port.
    pub(super) async fn stop(self) {
        self.shutdown.cancel();
        tokio::time::timeout(WAIT_MAX, self.task).await.unwrap().unwrap();
    }

    pub(super) fn member(&self) -> Member {
        Member { peers: self.address.to_string(), ..Member::default() }
    }

    pub(super) async fn client(&self) -> PeerClient {
        network(CLUSTER).new_client(SERVER_ID, &self.member()).await
    }

    /// The number of incoming snapshots in flight.
    pub(super) fn incoming_directories(&self) -> usize {
        fs::read_dir(self.incoming.path()).unwrap().count()
    }
}

pub(super) fn peers(own: RaftId, cluster: &str) -> Arc<Peers> {
    let mut config = ClusterConfig::parse(include_str!("../../../../config/cluster.toml")).unwrap();
    config.raft.leader_silence_ms = WAIT_MAX.as_millis() as u64;
    Peers::new(own, cluster.parse().unwrap(), &config, Clock::start())
}

pub(super) fn network_of(peers: &Arc<Peers>) -> PeerNetwork {
    PeerNetwork::new(Dialers::new(Arc::clone(peers), Connector::default()), Arc::new(|_| Ok(())), Arc::new(|_, _| {}))
}

/// Replica 1's network.
pub(super) fn network(cluster: &str) -> PeerNetwork {
    network_of(&peers(RaftId::initial(1), cluster))
}

/// An append with one entry.
pub(super) fn append(index: u64) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, RaftId::initial(1)),
        prev_log_id: index.checked_sub(1).map(|index| log_id(1, index)),
        entries: vec![blank(1, index)],
        leader_commit: None,
    }
}

pub(super) async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(tokio::time::timeout(WAIT_MAX, waiting).await.is_ok(), "timed out waiting until {what}");
}

impl crate::network::peers::Peer {
    /// Sets the time of the last append from this peer. With `None`, it does not count as a leader that is heard.
    pub(crate) fn set_heard_at(&self, heard_at: Option<std::time::Instant>) {
        self.state().heard_at = heard_at;
    }
}
