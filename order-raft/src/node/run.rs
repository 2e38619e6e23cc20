//! Starts a replica, runs it, and shuts it down in order.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use bazaar_domain::{ReplicaId, config::ClusterConfig, status::events::EventDetails};
use bazaar_service::{
    Auth, Clock, HttpLimits, Tls,
    security::tls::Identity as ProcessIdentity,
    serve, serve_internal,
    server::middleware::edge,
    storage::data_dir::{DataDir, has_marker},
    telemetry::{metrics, metrics::DATA},
};
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use super::{Node, auditor, handover::Handover, maintenance, upgrade};
use crate::{
    catalog_sync::{gate::Gate, task::PublishTask},
    http::{admin, admin::Admin, service},
    leadership::{detector::Detector, frontends::Frontends},
    membership::{
        bootstrap,
        identity::{IDENTITY_FILE, Identity, LOG_FOLDER},
    },
    metrics::METRICS,
    network::{OnSnapshot, PeerIdentity, PeerLiveness, PeerNetwork, PeerServerConfig, Reachability, serve_peers},
    proposer,
    raft::{
        disk_errors,
        disk_errors::DAMAGED,
        events::Events,
        log_store::{LogOwner, LogStore, SYNC_MARK_FILE},
        types::{Member, RaftId},
    },
    startup::{joining, repair, repair::Damaged},
    state_machine::{State, adapter::StateMachine, audit::Audit, store::StateDb},
};

/// Most requests that wait for the intake.
const SUBMISSIONS_MAX: usize = 4_096;
/// Most log entries purged at a time. Each purge writes one range tombstone.
const PURGE_ENTRIES_MAX: u64 = 4_096;
pub const DATA_KIND: &str = "order-replica";
pub const DATA_FORMAT: u32 = 2;
/// How long the other replicas of a new cluster leave the first election to the one with the highest id.
const FIRST_ELECTION_WAIT: Duration = Duration::from_secs(5);

/// A replica's bound listeners.
#[derive(Debug)]
pub struct Listeners {
    /// Trades, reads and health.
    pub service: TcpListener,
    /// Raft messages from the other replicas.
    pub peers: TcpListener,
    /// Administration and metrics.
    pub admin: TcpListener,
}

/// The settings of one replica.
#[derive(Debug, Clone)]
pub struct Options {
    /// The replica's number in the configuration.
    pub id: ReplicaId,
    /// The data directory.
    pub data: PathBuf,
    /// The name of the cluster to start; only for the first start.
    pub bootstrap: Option<String>,
}

/// Runs a replica until `shutdown`.
pub async fn run(
    listeners: Listeners,
    config: Arc<ClusterConfig>,
    options: Options,
    shutdown: CancellationToken,
) -> Result<()> {
    metrics::begin(&[METRICS, DATA]);
    let tls = Tls::load(config.tls.as_ref(), ProcessIdentity::Replica(options.id))?;
    let auth = Auth::load(config.auth.as_ref())?;
    let data = lock_directory(&options.data)?;
    let stores = loop {
        let reason = match repair::recorded_reason(data.path())? {
            Some(reason) => reason,
            None => match open_stores(&listeners, &tls, &auth, &options, &shutdown).await {
                Ok(Some(stores)) => break stores,
                Ok(None) => return Ok(()),
                Err(error) if disk_errors::is_untrusted(&format!("{error:#}")) => format!("{error:#}"),
                Err(error) => return Err(error),
            },
        };
        let damaged = Damaged { id: options.id, data: data.path(), config: &config, tls: &tls, reason: &reason };
        damaged.repair(&listeners, &shutdown).await?;
        if shutdown.is_cancelled() {
            return Ok(());
        }
    };
    // From here on Raft runs, so damage needs a restart.
    let stop_if_damaged = |error: &anyhow::Error| {
        let fault = format!("{error:#}");
        if disk_errors::is_untrusted(&fault) {
            repair::stop_after_fault(data.path(), &fault, &shutdown);
        }
    };
    // Stop the listeners first and the work behind them last, so that open requests get their answers.
    let (listen, work) = (CancellationToken::new(), CancellationToken::new());
    let (node, mut tasks) =
        start(config, data.path(), stores, &work, listeners.peers, &tls).await.inspect_err(stop_if_damaged)?;
    tracing::info!(id = node.id(), cluster = node.cluster_id, "replica started");
    let admin = Admin {
        node: Arc::clone(&node),
        state: Arc::clone(&node.state),
        log: node.log.clone(),
        gate: Arc::clone(&node.gate),
        events: Arc::clone(&node.events),
        data: data.path().to_owned(),
    };
    let serving = async {
        let (service, admin) = (service::routes(Arc::clone(&node), &tls), admin::routes(admin, &tls, &auth));
        let limits = HttpLimits::default();
        let service = serve_internal(tls.internal(listeners.service), service, limits, listen.clone());
        let admin = serve(tls.internal(listeners.admin), edge(admin), limits, listen.clone());
        tokio::try_join!(service, admin).map(drop).context("a listener failed")
    };
    let stopping = async {
        shutdown.cancelled().await;
        node.events.note(node.status().term, EventDetails::Stopping);
        if let Err(error) = node.hand_over("this replica is stopping").await {
            tracing::info!(%error, "stopping without a leadership transfer; the other replicas must elect a leader");
        }
        listen.cancel();
    };
    let result = tokio::select! {
        biased;
        // First, because this error is clearer than the one that Raft reports when an apply fails.
        fault = node.state.failed() => Err(anyhow::anyhow!(fault)),
        result = node.follow_raft(work.clone()) => result,
        (result, ()) = async { tokio::join!(serving, stopping) } => result,
        // A replica without one of its tasks looks healthy but does nothing. Exit, so that another replica can lead.
        Some(ended) = tasks.join_next() => Err(anyhow::anyhow!("a background task stopped unexpectedly: {ended:?}")),
    };
    let result = result.inspect_err(stop_if_damaged);
    work.cancel();
    while tasks.join_next().await.is_some() {}
    let stopped = node.raft.shutdown().await.context("cannot stop Raft");
    result.and(stopped)
}

/// Opens the data directory, and writes its marker again if that is unreadable. The marker holds nothing that the
/// replica must remember.
fn lock_directory(data: &Path) -> Result<DataDir> {
    if has_lost_marker(data) {
        tracing::warn!("the file BAZAAR in {} is damaged or missing; writing it again", data.display());
        DataDir::write_marker(data, DATA_KIND, DATA_FORMAT)?;
    }
    DataDir::open(data, DATA_KIND, DATA_FORMAT)
}

/// Whether the directory has the files of a replica, but no marker that says so.
pub(crate) fn has_lost_marker(data: &Path) -> bool {
    [IDENTITY_FILE, SYNC_MARK_FILE].iter().all(|file| data.join(file).exists()) && !has_marker(data, DATA_KIND)
}

/// The content of a data directory that has passed the checks at the start.
struct Stores {
    identity: Identity,
    log: LogStore,
    state: Arc<State>,
}

/// With a new directory, waits until the replica joins a cluster; returns `None` if `shutdown` comes first.
async fn open_stores(
    listeners: &Listeners,
    tls: &Tls,
    auth: &Auth,
    options: &Options,
    shutdown: &CancellationToken,
) -> Result<Option<Stores>> {
    let data = options.data.as_path();
    let mut identity = Identity::establish(data, options.id, options.bootstrap.as_deref())?;
    if identity.cluster_id.is_none() {
        let joined = joining::wait(listeners, tls, auth, identity, data.to_owned(), shutdown).await?;
        let Some(joined) = joined else { return Ok(None) };
        identity = joined;
    }
    let (folder, shutdown) = (data.to_owned(), shutdown.clone());
    let log =
        LogStore::open(&data.join(LOG_FOLDER), move |fault| repair::stop_after_fault(&folder, &fault, &shutdown))?;
    claim_log(&log, &mut identity, data).await?;
    let state = State::open(data)?;
    check_state_reaches_log(&state, &log, data)?;
    Ok(Some(Stores { identity, log, state }))
}

type Tasks = JoinSet<()>;

async fn start(
    config: Arc<ClusterConfig>,
    data: &Path,
    stores: Stores,
    work: &CancellationToken,
    peers: TcpListener,
    tls: &Tls,
) -> Result<(Arc<Node>, Tasks)> {
    let Stores { identity, mut log, state } = stores;
    let clock = Clock::start();
    let cluster_id = identity.cluster_id.clone().context("the replica has no cluster id")?;
    let raft_id = identity.raft_id();
    let is_new = bootstrap::begin_log(&mut log, &identity, &config).await.context("cannot bootstrap the cluster")?;
    let append_timeout = Duration::from_millis(config.raft.election_max_ms);
    let events = Arc::new(Events::open(data));
    let on_snapshot = note_snapshots(Arc::clone(&events));
    let reachability = Arc::new(Reachability::default());
    let new_network = || {
        PeerNetwork::new(cluster_id.clone(), raft_id, append_timeout)
            .with_connector(tls.connector())
            .with_reachability(&reachability)
    };
    let network = new_network().with_snapshot_check(StateDb::verify).with_on_snapshot(Arc::clone(&on_snapshot));
    let raft_config = Arc::new(Config { enable_elect: !is_new, ..raft_config(&config, &cluster_id) }.validate()?);
    let raft = openraft::Raft::new(raft_id, raft_config, network, log.clone(), StateMachine::new(Arc::clone(&state)))
        .await
        .context("cannot start Raft")?;
    // Not earlier: after a crash, Raft first applies the newest entries again, and the members may be in one of them.
    check_members_configured(&state, &config, &identity, data)?;
    let liveness = Arc::new(PeerLiveness::new(Duration::from_millis(config.raft.leader_silence_ms)));
    let check_interval = Duration::from_millis(config.frontend.health_check_interval_ms);
    let frontends = Arc::new(Frontends::new(check_interval));
    let gate = Arc::new(Gate::new(config.leases, Arc::clone(&state), clock));
    let (submissions, submitted) = mpsc::channel(SUBMISSIONS_MAX);
    let node = Arc::new(Node {
        raft_id,
        cluster_id: cluster_id.clone(),
        config: Arc::clone(&config),
        rejoins: identity.rejoins,
        data: data.to_owned(),
        log,
        audit: Arc::new(Audit::new(Arc::clone(&state))),
        raft: raft.clone(),
        state: Arc::clone(&state),
        gate: Arc::clone(&gate),
        events: Arc::clone(&events),
        liveness: Arc::clone(&liveness),
        reachability: Arc::clone(&reachability),
        network: Mutex::new(new_network()),
        frontends: Arc::clone(&frontends),
        submissions,
        catalog_incarnation: watch::Sender::new(0),
        caller: tls.caller(),
        handover: Handover::default(),
        followers: Mutex::default(),
        unchanged_keys: Arc::default(),
        changing_members: tokio::sync::Mutex::new(()),
    });
    node.events.note(node.status().term, EventDetails::Started { starts: identity.starts });
    let publish = PublishTask {
        state,
        gate: Arc::clone(&gate),
        catalog_incarnation: node.catalog_incarnation.subscribe(),
        cluster_id: cluster_id.clone(),
        caller: tls.caller(),
        catalog: config.catalog.service.clone(),
        timeout: config.leases.granted(config.leases.ttl()) * 3,
        clock,
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(proposer::task::run(raft.clone(), Arc::clone(&node.state), gate, submitted, work.clone()));
    tasks.spawn(upgrade::run(Arc::clone(&node), work.clone()));
    tasks.spawn(maintenance::run(Arc::clone(&node), work.clone()));
    // With its own dialers, so that its attempts to reach a replica that is down never delay an election.
    tasks.spawn(auditor::run(Arc::clone(&node), new_network().with_reachability(&Arc::default()), work.clone()));
    // Not among the tasks, because it ends while the replica runs.
    tokio::spawn(work.clone().run_until_cancelled_owned(take_place(Arc::clone(&node), is_new)));
    tasks.spawn(publish.run(work.clone()));
    let peer_server = PeerServerConfig {
        peer: raft.clone(),
        audit: Arc::clone(&node.audit),
        liveness: Arc::clone(&liveness),
        frontends,
        incoming: data.join("incoming"),
        on_snapshot,
    };
    tasks.spawn(Detector::new(raft, liveness, new_network(), events).run(work.clone()));
    tasks.spawn(serve_peers(tls.internal(peers), PeerIdentity { cluster_id, id: raft_id }, peer_server, work.clone()));
    Ok((node, tasks))
}

/// What a replica does once after its start: it rejoins after a repair, or takes part in the first election of a new
/// cluster.
async fn take_place(node: Arc<Node>, is_new: bool) {
    if node.rejoins {
        node.rejoin().await;
    } else if is_new {
        // Frontends check the highest id first, so that replica gets the first chance. The others vote meanwhile.
        if node.config.replicas.iter().all(|replica| replica.id <= node.id()) {
            // This fails only if Raft has stopped. If the others are not up yet, the election timer tries again.
            let _ = node.raft.trigger().elect(true).await;
        } else {
            let wait = node.raft.wait(Some(FIRST_ELECTION_WAIT));
            let _ = wait.metrics(|metrics| metrics.current_leader.is_some(), "the first leader").await;
        }
        node.raft.runtime_config().elect(true);
    }
}

fn note_snapshots(events: Arc<Events>) -> OnSnapshot {
    Arc::new(move |term, event| events.note(term, event))
}

/// Checks that the log belongs to this replica. A replica that lost its log must not vote, because it no longer knows
/// its earlier votes and acknowledgements.
async fn claim_log(log: &LogStore, identity: &mut Identity, data: &Path) -> Result<()> {
    let cluster_id = identity.cluster_id.clone().context("the replica has no cluster id")?;
    let own = LogOwner { cluster_id: cluster_id.clone(), id: identity.raft_id() };
    match log.owner()? {
        Some(owner) if owner == own => {}
        Some(owner) => bail!(
            "the log in {} belongs to replica {} of cluster {}, but identity.json names replica {} of cluster \
             {cluster_id}; {DAMAGED}",
            data.display(),
            owner.id,
            owner.cluster_id,
            own.id
        ),
        None if identity.has_log => bail!(
            "the log in {} is new, but this replica had one before: its votes are lost, and it must not vote; {DAMAGED}",
            data.display()
        ),
        None => log.claim(&own).await?,
    }
    if !identity.has_log {
        identity.note_log(data)?;
    }
    Ok(())
}

/// Checks that the state, or a checkpoint of it, reaches the start of the log. Entries in a gap would be lost.
fn check_state_reaches_log(state: &State, log: &LogStore, data: &Path) -> Result<()> {
    let Some(purged) = log.positions().purged.map(|id| id.index) else { return Ok(()) };
    match state.reaches() {
        Some(reached) if reached >= purged => Ok(()),
        reached => bail!(
            "the state in {} is incomplete: it ends at log index {}, but the log starts after index {purged}; {DAMAGED}",
            data.display(),
            reached.unwrap_or(0),
        ),
    }
}

/// Checks that at least one member, if any is known yet, is in the configuration. Otherwise the directory belongs to
/// another cluster.
fn check_members_configured(state: &State, config: &ClusterConfig, identity: &Identity, data: &Path) -> Result<()> {
    let members: Vec<String> = state.members().map(|member| member.peers).collect();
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

pub(crate) fn initial_members(config: &ClusterConfig) -> BTreeMap<RaftId, Member> {
    let member = |replica: &bazaar_domain::config::ReplicaConfig| Member {
        peers: replica.peers.to_string(),
        service: replica.service.to_string(),
        admin: replica.admin.to_string(),
    };
    config.replicas.iter().map(|replica| (RaftId::initial(replica.id), member(replica))).collect()
}

fn raft_config(config: &ClusterConfig, cluster_id: &str) -> Config {
    let tuning = &config.raft;
    Config {
        cluster_name: cluster_id.to_owned(),
        heartbeat_interval: tuning.heartbeat_ms,
        election_timeout_min: tuning.election_min_ms,
        election_timeout_max: tuning.election_max_ms,
        max_payload_entries: 1_024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_every_entries),
        max_in_snapshot_log_to_keep: tuning.log_kept_entries,
        // A follower that lacks fewer entries than the log keeps gets them from the log, not from a snapshot.
        replication_lag_threshold: tuning.snapshot_every_entries + tuning.log_kept_entries,
        purge_batch_size: tuning.log_kept_entries.clamp(1, PURGE_ENTRIES_MAX),
        install_snapshot_timeout: 600_000,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}
