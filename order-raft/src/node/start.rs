//! Starts Raft and the tasks around it.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use bazaar_protocol::{api::is_restored_after, config::ClusterConfig, status::events::EventDetails};
use bazaar_runtime::{Clock, Tls, storage::data_dir::CLUSTER_ID_FILE};
use openraft::{Config, SnapshotPolicy, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use super::{
    Node, capacity, catch_up, divergence, indexer, leader_duties, peer_links, repair, scrub, sweeper,
    transfer::TransferState, upgrade,
};
use crate::{
    catalog_sync::{gate::Gate, holder::CatalogHolder, task::PublishTask},
    leadership::{detector::Detector, frontends::Frontends},
    membership::{bootstrap, claims::ClusterClaims, identity::Identity},
    network::{PeerNetwork, PeerServerConfig, Peers, serve_peers},
    proposer,
    raft::{
        events::{Events, OnEvent},
        log_store::{LogStore, view::recorded_log},
    },
    state_machine::{
        ReplicatedState,
        adapter::{OrderRaft, StateMachine},
        condition::Condition,
    },
};

/// The capacity of the proposer's queue. Further requests are rejected as overloaded.
pub(super) const SUBMISSIONS_MAX: usize = 4_096;
/// The head start that the replica with the highest id gets in a new cluster's first election.
const FIRST_ELECTION_WAIT: Duration = Duration::from_secs(5);

/// The contents of a data directory that passed the startup checks.
pub(crate) struct Stores {
    pub(crate) identity: Identity,
    pub(crate) log: LogStore,
    pub(crate) state: Arc<ReplicatedState>,
}

/// A running node, and the parts of it that the admin routes and the shutdown need.
pub(crate) struct Started {
    pub(crate) node: Arc<Node>,
    /// The node's tasks. None exits until the `work` token passed to [`start`] is cancelled.
    pub(crate) tasks: JoinSet<()>,
    pub(crate) raft: OrderRaft,
    pub(crate) gate: Arc<Gate>,
    pub(crate) events: Arc<Events>,
}

/// Starts Raft on the opened `stores`, builds the `Node` around it, and spawns all background tasks, which run until
/// `work` is cancelled. The other replicas connect to `listener`, so from now on this replica votes. `data` is the data
/// directory.
pub(crate) async fn start(
    config: Arc<ClusterConfig>,
    data: &Path,
    stores: Stores,
    work: &CancellationToken,
    listener: TcpListener,
    tls: &Tls,
) -> Result<Started> {
    let Stores { identity, mut log, state } = stores;
    let clock = Clock::start();
    let cluster_id = identity.cluster_id.clone().context("the replica has no cluster id")?;
    let raft_id = identity.raft_id();
    let is_new = bootstrap::begin_log(&mut log, &identity, &config).await.context("cannot bootstrap the cluster")?;
    let events = Arc::new(Events::open(data));
    let noted = Arc::clone(&events);
    let on_event: OnEvent = Arc::new(move |term, event| noted.note(term, event));
    let peers = Peers::new(raft_id, cluster_id.clone(), &config, clock);
    let checked = Arc::clone(&state);
    let check = Arc::new(move |path: &Path| Ok(checked.check_checkpoint(path)?));
    let network = PeerNetwork::new(Arc::clone(&peers), tls.connector(), check, Arc::clone(&on_event));
    let raft_config = Arc::new(raft_config(&config, &cluster_id).validate()?);
    let raft_log = log.reporting_to(Arc::clone(&on_event));
    let raft =
        openraft::Raft::new(raft_id, raft_config, network.clone(), raft_log, StateMachine::new(Arc::clone(&state)))
            .await
            .context("cannot start Raft")?;
    // Raft's metrics are empty until its task has run. Wait for that, or the stored snapshot, leader and members would
    // be recorded as events.
    raft.with_raft_state(|_| ()).await.context("cannot start Raft")?;
    let metrics = raft.metrics();
    events.record_logs(move || recorded_log(&metrics.borrow_watched()));
    // The members are read only after Raft has started. After a crash, Raft first replays the newest entries, and the
    // membership may be in one of them.
    peers.ports.load(state.summary().position.membership.nodes(), &config);
    check_members_configured(&state, &config, &peers, &identity, data)?;
    let frontends = Arc::new(Frontends::new());
    let gate = Arc::new(Gate::new(config.leases, Arc::clone(&state), clock));
    let (catalog, links) = CatalogHolder::new(config.leases, clock);
    let (submissions, submitted) = mpsc::channel(SUBMISSIONS_MAX);
    let node = Arc::new(Node {
        raft_id,
        cluster_id: cluster_id.clone(),
        config: Arc::clone(&config),
        rejoins: identity.rejoins,
        data: data.to_owned(),
        log,
        condition: Arc::new(Condition::new(Arc::clone(&state))),
        comparisons: Mutex::default(),
        raft: raft.clone(),
        state: Arc::clone(&state),
        gate: Arc::clone(&gate),
        events: Arc::clone(&events),
        peers: Arc::clone(&peers),
        reported: watch::Sender::new(None),
        frontends: Arc::clone(&frontends),
        submissions,
        catalog: Arc::clone(&catalog),
        clock: Arc::default(),
        caller: tls.caller(),
        transfer: TransferState::default(),
        timer_lag: Mutex::default(),
        followers: Mutex::default(),
        absent_after: watch::Sender::default(),
        found_in_term: 0.into(),
        heard_warnings: Mutex::default(),
        claims: ClusterClaims::default(),
        changing_members: tokio::sync::Mutex::new(()),
    });
    node.note_absence(EventDetails::Started { starts: identity.starts });
    let granter = Arc::clone(&node);
    let leader = Arc::clone(&node);
    let publish = PublishTask {
        log: node.log.clone(),
        state,
        gate: Arc::clone(&gate),
        holder: Arc::clone(&catalog),
        grant: Box::new(move |acknowledged_until| granter.grant(acknowledged_until)),
        quorum_acked_at: Box::new(move || leader.admit().ok()?.quorum_ack),
        clock,
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(proposer::task::run(
        raft.clone(),
        Arc::clone(&node.state),
        gate,
        catalog,
        Arc::clone(&node.clock),
        submitted,
        work.clone(),
    ));
    tasks.spawn(run_maintenance(Arc::clone(&node), work.clone()));
    tasks.spawn(leader_duties::run(Arc::clone(&node), work.clone()));
    tasks.spawn(peer_links::run(Arc::clone(&node), network, work.clone()));
    tasks.spawn(check_data(Arc::clone(&node), work.clone()));
    tasks.spawn(repair::run(Arc::clone(&node), work.clone()));
    // This future is not added to `tasks`, because it may finish while the replica keeps running.
    if node.rejoins {
        let rejoining = Arc::clone(&node);
        tokio::spawn(work.clone().run_until_cancelled_owned(async move { rejoining.rejoin().await }));
    }
    tasks.spawn(observe_absences(Arc::clone(&node), work.clone()));
    tasks.spawn(publish.run(links, work.clone()));
    let log = node.log.clone();
    let peer_server = PeerServerConfig {
        peer: raft.clone(),
        peers: Arc::clone(&peers),
        condition: Arc::clone(&node.condition),
        on_offer: Box::new(move |from| frontends.offered(from)),
        on_forgotten: Box::new(move |fault| log.fail(fault)),
        incoming: data.join("incoming"),
        on_event,
    };
    // Frontends try the replica with the highest id first. So in a new cluster, that replica starts an election
    // immediately, while the others delay theirs.
    let mut first_election_at = None;
    if is_new && !node.rejoins {
        if config.replicas.iter().all(|replica| replica.id <= node.id()) {
            // If the others are not up yet, the election timer retries.
            let with_pre_vote = true;
            raft.trigger().elect(with_pre_vote).await.context("cannot start the first election")?;
        } else {
            // If its first attempt fails, that replica's timer needs up to twice the maximum timeout to retry.
            let retry = 2 * Duration::from_millis(config.raft.election_timeout_max_ms());
            first_election_at = Some(Instant::now() + FIRST_ELECTION_WAIT + retry);
        }
    }
    tasks.spawn(Detector::new(raft, peers, events, first_election_at).run(work.clone()));
    tasks.spawn(serve_peers(tls.internal(listener), peer_server, work.clone()));
    Ok(Started { tasks, raft: node.raft.clone(), gate: Arc::clone(&node.gate), events: Arc::clone(&node.events), node })
}

/// Runs the background jobs that maintain the state and monitor disk space, until `shutdown`.
async fn run_maintenance(node: Arc<Node>, shutdown: CancellationToken) {
    let timed =
        async { tokio::join!(upgrade::raise_version(&node), sweeper::sweep_holds(&node), capacity::watch(&node)) };
    tokio::join!(shutdown.run_until_cancelled(timed), indexer::extend_index(&node, &shutdown));
}

/// Runs the jobs that detect divergent or corrupt data, until `shutdown`.
async fn check_data(node: Arc<Node>, shutdown: CancellationToken) {
    shutdown.run_until_cancelled(async { tokio::join!(divergence::watch(&node), scrub::repeat(&node)) }).await;
}

/// Records this replica's absences and catch-ups as events, until `shutdown`.
async fn observe_absences(node: Arc<Node>, shutdown: CancellationToken) {
    shutdown.run_until_cancelled(async { tokio::join!(catch_up::note_signals(&node), catch_up::record(&node)) }).await;
}

/// Checks that at least one member, if any is known yet, is in the configuration. Otherwise the directory belongs to
/// another cluster.
fn check_members_configured(
    state: &ReplicatedState,
    config: &ClusterConfig,
    peers: &Peers,
    identity: &Identity,
    data: &Path,
) -> Result<()> {
    // Two clusters on one host differ only in their ports. So all ports may change at once only if something else shows
    // that this is the right directory: `bazaar cluster` keeps the id of its first cluster beside it.
    let noted = std::fs::read_to_string(data.with_file_name(CLUSTER_ID_FILE));
    let own = identity.cluster_id.as_deref().unwrap_or_default();
    let members: Vec<String> = if noted.is_ok_and(|first| own == first.trim() || is_restored_after(own, first.trim())) {
        let position = state.summary().position;
        position.membership.nodes().map(|(id, stored)| peers.ports.apply(*id, stored).peers.clone()).collect()
    } else {
        state.members().map(|member| member.peers).collect()
    };
    let configured = |peers: &String| config.replicas.iter().any(|replica| replica.peers.to_string() == *peers);
    if members.is_empty() || members.iter().any(configured) {
        return Ok(());
    }
    bail!(
        "the data directory {} belongs to cluster {}, but none of that cluster's replicas ({}) is in the configuration; \
         use that cluster's configuration or another data directory, or 'bazaar recover' if all addresses have changed",
        data.display(),
        identity.cluster_id.as_deref().unwrap_or("none"),
        members.join(", ")
    )
}

/// Builds openraft's configuration from the `[raft]` settings, and disables what this crate implements itself.
fn raft_config(config: &ClusterConfig, cluster_id: &str) -> Config {
    let tuning = &config.raft;
    Config {
        cluster_name: cluster_id.to_owned(),
        heartbeat_interval: bazaar_protocol::config::RaftTuning::HEARTBEAT_MS,
        election_timeout_min: tuning.election_timeout_ms,
        election_timeout_max: tuning.election_timeout_max_ms(),
        max_payload_entries: 1_024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_every_entries),
        // `log_purge` purges the log instead, because it knows which followers are catching up.
        max_in_snapshot_log_to_keep: u64::MAX,
        // Backoff after failed calls to a follower. It is capped at 200 ms, so a returning follower gets entries
        // quickly.
        backoff: Some("20ms 40ms 80ms 160ms ...200ms".to_owned()),
        // A replica increments its term only if it could win, so it does not depose the leader when it returns from a
        // partition (Raft dissertation, section 9.6).
        enable_pre_vote: Some(true),
        // The `Detector` decides when the timer may start an election.
        enable_elect: false,
        // Otherwise a restarted leader would start an election immediately, without a pre-vote, and could disrupt its
        // successor's election. It never resumes its old term, regardless of this setting.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}
