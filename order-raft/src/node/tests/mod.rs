//! Tests a real in-process leader against fake followers that the test controls.
//!
//! Leases last an hour here, so the leader is still waiting out earlier leaders' leases when a test ends. An entry
//! is therefore released only when the test reports it as exposed, as the catalog would.

mod access;
mod admission;
mod catalog;
mod clients;
mod detector;
mod jobs;
mod leadership;
mod limits;
mod log_purge;
mod membership;
mod operations;
mod quorum;
mod release;
pub(crate) mod scenes;
mod transfers;
mod unfinalized;
mod view;

use std::{fmt::Debug, net::SocketAddr, path::PathBuf, pin::Pin};

use anyhow::{Result, bail};
use bazaar_protocol::{
    Address, ReplicaId,
    api::{BootstrapPlan, InitialMember},
    config::{ClusterConfig, ReplicaConfig},
};
use bazaar_runtime::{Auth, Clock, HttpLimits, Tls, serve, storage::disk::Room};
use bazaar_shop::{Cents, Command, Listing, ListingChange, Side, operation::NewBasket, order::Decision};
use futures::future::join_all;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::*;
use crate::{
    http::{admin, restore::Restorer, service},
    jobs::leases::grant,
    leadership::view::lag_entries,
    membership::identity::Identity,
    network::{PeerServerConfig, Peers, RaftPeer, serve_peers},
    raft::{
        log_store::{LogStore, test_entries::blank},
        types::{LogCommand, Member, RaftId, SnapshotMeta, TypeConfig, Vote},
    },
    replica::{
        Replica,
        start::{Stores, Tasks, start},
    },
    snapshot_dir::SnapshotDir,
    state_machine::{
        condition::Condition,
        tests::{key, listing, open_for_tasks, trade},
    },
};

/// The id of a restored cluster, which accepts a stock version only together with its id.
pub(crate) const CLUSTER: &str = "restored-c";
/// Higher than every follower id, so that this replica starts the first election immediately.
pub(crate) const LEADER: ReplicaId = 9;
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);
const HOUR_MS: u64 = 3_600_000;

pub(crate) async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(tokio::time::timeout(WAIT_MAX, waiting).await.is_ok(), "timed out waiting until {what}");
}

/// Fails the test instead of waiting forever.
pub(crate) async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_MAX, future).await.expect("the response arrives")
}

/// Buys one unit of the stock that [`Cluster::start`] lists.
pub(crate) fn buy(key: impl ToString) -> Operation {
    trade(&key.to_string(), "A", Side::Buy, 1).into()
}

/// Holds one unit of the stock that [`Cluster::start`] lists.
pub(crate) fn hold(seconds: u32) -> Operation {
    hold_with_key("hold", seconds)
}

fn hold_with_key(text: &str, seconds: u32) -> Operation {
    Operation::Basket(NewBasket {
        key: key(text),
        lines: vec![trade("k", "A", Side::Buy, 1).line()],
        account: None,
        is_account_implied: false,
        reference: None,
        hold_seconds: Some(seconds),
    })
}

/// The order numbers that `decisions` created. Panics on any other decision.
pub(crate) fn order_numbers(decisions: &[Decision]) -> Vec<u64> {
    let number = |decision: &Decision| match decision {
        Decision::Ordered { number, .. } => *number,
        other => panic!("{other:?}"),
    };
    decisions.iter().map(number).collect()
}

/// Which appends a follower acknowledges. Unless noted, the others wait until that changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RespondsTo {
    All,
    Heartbeats,
    Nothing,
    /// It rejects those that follow an entry, as if its log were empty.
    StartOfLog,
}

/// Fakes a follower's Raft. It grants every vote and stores nothing.
#[derive(Clone)]
struct FakeRaft(watch::Sender<RespondsTo>);

impl RaftPeer for FakeRaft {
    async fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> Result<AppendResult<TypeConfig>> {
        let gets_response = |responds_to: &RespondsTo| match responds_to {
            RespondsTo::All | RespondsTo::StartOfLog => true,
            RespondsTo::Heartbeats => request.entries.is_empty(),
            RespondsTo::Nothing => false,
        };
        let responds_to = *self.0.subscribe().wait_for(gets_response).await?;
        if let (RespondsTo::StartOfLog, Some(missing)) = (responds_to, request.prev_log_id) {
            return Ok(Err(AppendError::Conflict { log_id: missing, hint: None }));
        }
        Ok(Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)))
    }

    async fn vote(&self, request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>> {
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn pre_vote(&self, request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>> {
        self.vote(request).await
    }

    async fn transfer_leader(
        &self,
        _request: TransferLeaderRequest<TypeConfig>,
    ) -> Result<TransferLeaderResponse<TypeConfig>> {
        bail!("a fake cannot lead")
    }

    async fn install(&self, _: Vote, _: SnapshotMeta, _: SnapshotDir) -> Result<SnapshotResponse<TypeConfig>> {
        bail!("a fake needs no snapshot")
    }
}

/// A real peer server in front of a [`FakeRaft`].
struct Follower {
    id: RaftId,
    address: SocketAddr,
    responds_to: watch::Sender<RespondsTo>,
    condition: Arc<Condition>,
    peers: Arc<Peers>,
}

impl Follower {
    /// `empty` is the state that the follower reports. It never changes, so all followers can share one.
    fn start(
        id: RaftId,
        listener: TcpListener,
        config: &ClusterConfig,
        (directory, empty): &(PathBuf, Arc<ReplicatedState>),
    ) -> Self {
        let address = listener.local_addr().unwrap();
        let responds_to = watch::Sender::new(RespondsTo::All);
        let condition = Arc::new(Condition::new(Arc::clone(empty)));
        let peers = Peers::new(id, CLUSTER.parse().unwrap(), config, Clock::start());
        let server = PeerServerConfig {
            raft: FakeRaft(responds_to.clone()),
            peers: Arc::clone(&peers),
            condition: Arc::clone(&condition),
            on_offer: Box::new(|_| {}),
            on_forgotten: Box::new(|_| {}),
            incoming: directory.join("incoming"),
            on_event: Arc::new(|_, _| {}),
        };
        tokio::spawn(serve_peers(listener.into(), server, CancellationToken::new()));
        Self { id, address, responds_to, condition, peers }
    }

    fn respond_to(&self, responds_to: RespondsTo) {
        self.responds_to.send_replace(responds_to);
    }
}

async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// A leader with all its tasks and listeners, plus followers numbered from 1.
pub(crate) struct Cluster {
    pub(crate) replica: Arc<Replica>,
    pub(crate) node: Arc<Node>,
    pub(crate) state: Arc<ReplicatedState>,
    pub(crate) config: Arc<ClusterConfig>,
    followers: Vec<Follower>,
    /// The number of tasks watching the gate when no response is waiting.
    idle_watchers: usize,
    _stop: DropGuard,
    _tasks: Tasks,
    empty: (PathBuf, Arc<ReplicatedState>),
}

impl Cluster {
    /// Returns once the leader has listed a million units of stock A and released that entry.
    pub(crate) async fn start(followers: u64) -> Self {
        Self::start_with_version(followers, bazaar_shop::version::NEWEST).await
    }

    pub(crate) async fn start_with_version(followers: u64, version: ClusterVersion) -> Self {
        Self::start_with(followers, version, |_| {}).await
    }

    async fn start_with(followers: u64, version: ClusterVersion, configure: fn(&mut ClusterConfig)) -> Self {
        // Under `cargo test`, all tests share one process's open file limit, often only 1,024.
        bazaar_runtime::process::open_files::raise_limit(0).unwrap();
        let [service, peers, admin] = [listen().await, listen().await, listen().await];
        let section = |id, [service, peers, admin]: [SocketAddr; 3]| {
            format!("[[replica]]\nid = {id}\nservice = '{service}'\npeers = '{peers}'\nadmin = '{admin}'\n")
        };
        let mut text = section(LEADER, [&service, &peers, &admin].map(|listener| listener.local_addr().unwrap()));
        let listeners = join_all((0..followers).map(|_| listen())).await;
        for (id, listener) in (1..).zip(&listeners) {
            let unused = |port| SocketAddr::from(([127, 0, 0, 1], port + id as u16));
            text += &section(id, [unused(10), listener.local_addr().unwrap(), unused(20)]);
        }
        let mut config = ClusterConfig::parse(&text).unwrap();
        config.leases.ttl_ms = HOUR_MS;
        // The leader keeps its leadership however slow the machine is.
        config.raft.election_timeout_ms = HOUR_MS;
        config.raft.leader_silence_ms = HOUR_MS;
        configure(&mut config);
        let config = Arc::new(config);
        let empty = open_for_tasks();
        let start_follower = |(id, listener)| Follower::start(RaftId::initial(id), listener, &config, &empty);
        let followers = (1..).zip(listeners).map(start_follower).collect();

        let (data, state) = open_for_tasks();
        let path = data.as_path();
        let mut identity = Identity::create_restored(path, RaftId::initial(LEADER), CLUSTER.parse().unwrap()).unwrap();
        let member = |replica: &ReplicaConfig| InitialMember {
            id: replica.id,
            incarnation: RaftId::initial(replica.id).incarnation,
            service: replica.service.to_string(),
            peers: replica.peers.to_string(),
            admin: replica.admin.to_string(),
        };
        let members = config.replicas.iter().map(member).collect();
        identity.prepare(path, BootstrapPlan { cluster_id: CLUSTER.parse().unwrap(), members }).unwrap();
        let log = LogStore::open(&path.join("raft"), |_| {}).unwrap();
        let stores = Stores { identity, log, state: Arc::clone(&state) };
        let work = CancellationToken::new();
        let tls = Tls::default();
        let (replica, tasks) = start(Arc::clone(&config), path, stores, &work, peers, &tls).await.unwrap();
        let node = Arc::clone(&replica.node);
        for (listener, routes) in [
            (service, service::routes(Arc::clone(&replica), &tls, work.clone())),
            (admin, admin::routes(Arc::clone(&replica), &restorer(path), &tls, &Auth::load(None).unwrap())),
        ] {
            tokio::spawn(serve(listener, routes, HttpLimits::default(), work.clone()));
        }
        wait_until("the replica leads", || node.admit().is_ok()).await;

        let idle_watchers = node.gate.watchers();
        let _stop = work.drop_guard();
        let cluster = Self { replica, node, state, config, followers, idle_watchers, _stop, _tasks: tasks, empty };
        let change = ListingChange::list(Cents::new(100).unwrap(), 1_000_000);
        let list = Command::new(vec![Listing { change, ..listing("A", 0) }]);
        cluster.release(
            cluster.write_command(&Command { version, time: cluster.node.clock.now(), ..list }).await.log_index,
        );
        cluster
    }

    /// The status that the follower at this zero-based index reports to the leader.
    pub(crate) fn condition_of(&self, follower: usize) -> &Condition {
        &self.followers[follower].condition
    }

    /// The follower at this zero-based index stores no more entries, but still responds to heartbeats.
    pub(crate) fn stall(&self, follower: usize) {
        self.followers[follower].respond_to(RespondsTo::Heartbeats);
    }

    /// Lets Raft learn that replica 1, which has never connected to this replica, leads in the next term. Returns its vote.
    pub(crate) async fn depose(&self) -> Vote {
        let vote = Vote::new_committed(self.node.status().term + 1, RaftId::initial(1));
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        in_time(self.node.view.raft.append_entries(heartbeat)).await.unwrap().unwrap();
        wait_until("the replica follows", || self.node.status().leader == Some(1)).await;
        vote
    }

    /// Runs `call`, and lets a leader of the next term overwrite the entry that it appends. The followers must stall.
    async fn overwrite_entry_of<T>(&self, call: impl Future<Output = T>) -> T {
        let Replica { log, view, .. } = &*self.replica;
        let before = log.bounds().last.unwrap();
        let overwrite = async {
            wait_until("the entry is appended", || log.bounds().last > Some(before)).await;
            let term = view.status().term + 1;
            let vote = Vote::new_committed(term, RaftId::initial(1));
            let entries = vec![blank(term, before.index + 1)];
            let request = AppendEntriesRequest { vote, prev_log_id: Some(before), entries, leader_commit: None };
            in_time(view.raft.append_entries(request)).await.unwrap().unwrap();
        };
        tokio::join!(in_time(call), overwrite).0
    }

    /// Releases the entries up to `index`.
    pub(crate) fn release(&self, index: u64) {
        self.node.gate.exposed(index);
    }

    /// Commits and applies one entry. This bypasses the proposer, so it does not wait for the release.
    pub(crate) async fn write(&self, operations: Vec<Operation>) -> Submitted {
        self.write_command(&Command { time: self.node.clock.now(), ..Command::new(operations) }).await
    }

    pub(crate) async fn write_command(&self, command: &Command) -> Submitted {
        let written = in_time(self.node.view.raft.client_write(LogCommand::encode(command))).await.unwrap();
        Submitted { log_index: written.log_id.index, decisions: written.data }
    }

    /// Writes `count` entries concurrently. The Nth entry, counting from 1, has a buy with key N.
    pub(crate) async fn write_entries(&self, count: u64) -> Vec<Submitted> {
        join_all((1..=count).map(|key| self.write(vec![buy(key)]))).await
    }

    /// Polls `response` until it blocks at the gate. Panics if it completes instead.
    async fn run_to_gate(&self, response: Pin<&mut impl Future<Output: Debug>>) {
        tokio::select! {
            biased;
            early = response => panic!("the response did not wait for its release: {early:?}"),
            () = wait_until("the response waits", || self.node.gate.watchers() > self.idle_watchers) => {}
        }
    }

    /// Starts another follower and adds it as a learner. Returns once it has caught up.
    async fn add_learner(&self, id: RaftId) -> Follower {
        let learner = Follower::start(id, listen().await, &self.config, &self.empty);
        let member = Member { peers: learner.address.to_string(), ..Member::default() };
        in_time(self.node.view.raft.add_learner(id, member, false)).await.unwrap();
        self.wait_for_catch_up(id).await;
        learner
    }

    async fn wait_for_catch_up(&self, id: RaftId) {
        let has_caught_up = || {
            let report = self.node.view.raft_metrics();
            report.last_log_index == Some(self.state.applied_index()) && lag_entries(&report, id) == Some(0)
        };
        wait_until("the follower has the whole log", has_caught_up).await;
    }

    /// Fills these followers' disks and waits until the leader notices.
    async fn fill_disks(&self, followers: &[&Follower]) {
        for follower in followers {
            *follower.condition.room.lock() = Room::Reserve;
        }
        let is_full = |it: &&Follower| self.node.view.peers.get(it.id).status().is_some_and(|status| status.is_full());
        wait_until("the leader knows of the full disks", || followers.iter().all(is_full)).await;
    }
}

/// For the restore routes of a replica that never switches.
fn restorer(data: &std::path::Path) -> Arc<Restorer> {
    let address: Address = "unused:1".parse().unwrap();
    let replica = ReplicaConfig { id: LEADER, service: address.clone(), peers: address.clone(), admin: address };
    Restorer::new(replica, data.to_owned(), None, CancellationToken::new())
}
