//! Starts a replica, runs it, and shuts it down gracefully.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail};
use bazaar_protocol::{
    ReplicaId,
    config::ClusterConfig,
    status::events::{EventDetails, TransferCause},
};
use bazaar_runtime::{
    Auth, CommonArgs, HttpLimits, Shown, Tls, offload, process::start::restart_now,
    security::tls::Identity as ProcessIdentity, serve, storage::data_dir::DataDir, telemetry::metrics::DATA,
};
use tokio_util::sync::CancellationToken;

use crate::{
    backup::{replacement, switch},
    http::{admin, restore::Restorer, service},
    membership::identity::Identity,
    metrics::METRICS,
    raft::{
        data_dir::{DATA_FORMAT, DATA_KIND, LOG_DIRECTORY, Part, has_lost_marker, recorded_fault},
        fault::Fault,
        log_store::{LogOwner, LogStore},
    },
    replica::start::{Stores, start},
    startup::{
        Listeners, joining,
        repair::Corrupt,
        stopper::{Stopper, fault_before_restart},
    },
    state_machine::{ReplicatedState, index_of, store::LastApplied},
};

/// The settings of one replica.
#[derive(Debug, Clone)]
pub struct Options {
    /// The replica's number in the configuration.
    pub id: ReplicaId,
    /// The data directory.
    pub data: PathBuf,
    /// The other arguments of the process.
    pub common: CommonArgs,
}

/// Runs a replica until `shutdown`.
pub async fn run(
    listeners: Listeners,
    config: Arc<ClusterConfig>,
    options: Options,
    shutdown: CancellationToken,
) -> Result<()> {
    bazaar_runtime::telemetry::begin(&[METRICS, DATA]);
    let data = lock_directory(&options.data)?;
    let path = data.path().to_owned();
    let id = options.id;
    tracing::info!(id, data = %path.shown(), "replica starting");
    offload(move || switch::finish(&path, id)).await.context("cannot finish the restore")?;
    let stopper = Stopper::new(data.path(), &shutdown);
    let stop = shutdown.child_token();
    let result = run_until(stop.clone(), listeners, config, &options, &data, &stopper).await;
    // Only a switch stops the replica without a shutdown.
    if stop.is_cancelled() && !shutdown.is_cancelled() {
        tracing::warn!("restarting to set the data aside");
        return Err(restart_now("")).context("cannot restart; the restore continues at the next start");
    }
    result
}

/// Opens the stores in `data`, and serves until `shutdown`, which a restore can cancel too.
async fn run_until(
    shutdown: CancellationToken,
    listeners: Listeners,
    config: Arc<ClusterConfig>,
    options: &Options,
    data: &DataDir,
    stopper: &Arc<Stopper>,
) -> Result<()> {
    let tls = Tls::of_server(&config, ProcessIdentity::Replica(options.id))?;
    let auth = Auth::load(config.auth.as_ref())?;
    let restorer = Restorer::new(
        config.replica(options.id)?.clone(),
        data.path().to_owned(),
        Some(options.common.clone()),
        shutdown.clone(),
    );
    let corrupt = Corrupt {
        id: options.id,
        data: data.path(),
        config: &config,
        tls: &tls,
        auth: &auth,
        restorer: &restorer,
        listeners: &listeners,
        shutdown: &shutdown,
    };
    let before_restart = fault_before_restart();
    if let Some((_, fault)) = before_restart.as_ref().filter(|(_, fault)| fault.is_incompatible()) {
        return corrupt.wait_for_upgrade(fault).await;
    }
    let stores = match open_stores(&corrupt, stopper, before_restart).await {
        Ok(Some(stores)) => stores,
        Ok(None) => return Ok(()),
        Err(error) => {
            let fault = Fault::within(&error).filter(Fault::is_incompatible).ok_or(error)?;
            return corrupt.wait_for_upgrade(&fault).await;
        }
    };
    // From here on Raft runs, so corruption cannot be repaired in place. `stopper` then saves the state and restarts
    // the server, which then repairs the corruption.
    let state = Arc::clone(&stores.state);
    stopper.protect(&state);
    let stop_if_unusable = |_: &anyhow::Error| stopper.stop_if_unusable(&state);
    // Stop the listeners first and the work behind them last, so that in-flight requests get their responses.
    let listen = CancellationToken::new();
    let work = CancellationToken::new();
    let (replica, mut tasks) =
        start(config, data.path(), stores, &work, listeners.peers, &tls).await.inspect_err(stop_if_unusable)?;
    tracing::info!(id = replica.view.id(), cluster = %replica.view.cluster_id(), "replica started");
    let serving = async {
        let service = service::routes(Arc::clone(&replica), &tls, listen.clone());
        let admin = admin::routes(Arc::clone(&replica), &restorer, &tls, &auth);
        let limits = HttpLimits::default();
        let service = serve(tls.internal(listeners.service), service, limits, listen.clone());
        let admin = serve(tls.internal(listeners.admin), admin, limits, listen.clone());
        tokio::try_join!(service, admin).map(drop).context("a listener failed")
    };
    let stopping = async {
        shutdown.cancelled().await;
        replica.events.note(replica.node.status().term, EventDetails::Stopping);
        if let Err(error) = replica.transfers.transfer_leadership(TransferCause::Stop).await {
            tracing::info!(%error, "stopping without a leadership transfer; the other replicas must elect a leader");
        }
        listen.cancel();
    };
    let result = tokio::select! {
        biased;
        // This branch comes first, because its error is clearer than the one that Raft reports when an apply fails.
        fault = state.failed() => Err(fault.into()),
        ended = &mut tasks.roles => ended.unwrap_or_else(|panic| Err(panic.into())),
        (result, ()) = async { tokio::join!(serving, stopping) } => result,
        // A replica without one of its tasks looks healthy but does nothing. Exit, so that another replica can lead.
        Some(ended) = tasks.jobs.join_next() => Err(anyhow::anyhow!("a background task stopped unexpectedly: {ended:?}")),
    };
    let result = result.inspect_err(stop_if_unusable);
    work.cancel();
    while tasks.jobs.join_next().await.is_some() {}
    let stopped = replica.view.raft.shutdown().await.context("cannot stop Raft");
    result.and(stopped)
}

/// Opens and locks the data directory. If its marker file `BAZAAR` is corrupt or missing, writes it again; the marker
/// holds nothing that the replica must remember.
fn lock_directory(data: &Path) -> Result<DataDir> {
    if has_lost_marker(data) {
        tracing::warn!("the BAZAAR file in {} is corrupt or missing; recreating it", data.shown());
        DataDir::write_marker(data, DATA_KIND, DATA_FORMAT)?;
    }
    DataDir::open(data, DATA_KIND, DATA_FORMAT)
}

/// Opens both parts of the data directory, and repairs those that are corrupt. Returns `None` on shutdown.
/// `failed_read` is the one that has made this process restart, if any.
pub(super) async fn open_stores(
    corrupt: &Corrupt<'_>,
    stopper: &Arc<Stopper>,
    mut failed_read: Option<(Part, Fault)>,
) -> Result<Option<Stores>> {
    let Corrupt { data, shutdown, .. } = *corrupt;
    if recorded_fault(data, Part::State)?.is_none() {
        // The state needs no repair, so a leftover replacement is useless. It may even be what filled the disk.
        replacement::discard(data).await?;
    }
    // If the log is corrupt, the state is opened early, so that other replicas can fetch it during the repair.
    let mut state = None;
    let (identity, mut log) = loop {
        let fault = match unless_corrupt(data, Part::Log, &mut failed_read, open_log(corrupt, stopper)).await? {
            Ok(Some(opened)) => break opened,
            Ok(None) => return Ok(None),
            Err(fault) => fault,
        };
        let offered = match state.take() {
            Some(state) => Ok(state),
            None => unless_corrupt(data, Part::State, &mut failed_read, async { ReplicatedState::open(data) }).await?,
        };
        state = corrupt.replace_log(&fault, offered).await?;
        if shutdown.is_cancelled() {
            return Ok(None);
        }
    };
    let cluster_id = identity.cluster_id.clone().context("the replica has no cluster id")?;
    loop {
        let open = open_state(corrupt, state.take(), &mut log, &identity);
        let fault = match unless_corrupt(data, Part::State, &mut failed_read, open).await? {
            Ok(state) => return Ok(Some(Stores { identity, log, state })),
            Err(fault) => fault,
        };
        corrupt.replace_state(&fault, &cluster_id, log.bounds()).await?;
        if shutdown.is_cancelled() {
            return Ok(None);
        }
    }
}

/// Runs `open` for one part of the data directory, and classifies its errors. `Ok(Err(fault))` means that the part is
/// corrupt or has diverged. `Err` is any other error, such as a full disk or an invalid option, which leaves the data
/// intact. A `failed_read` in this part is returned once, in place of opening it.
async fn unless_corrupt<T>(
    data: &Path,
    part: Part,
    failed_read: &mut Option<(Part, Fault)>,
    open: impl Future<Output = Result<T>>,
) -> Result<Result<T, Fault>> {
    // An earlier run found corruption. The startup checks might not find it again.
    let failed_read = failed_read.take_if(|(failed, _)| *failed == part).map(|(_, fault)| fault);
    if let Some(fault) = recorded_fault(data, part)?.or(failed_read) {
        return Ok(Err(fault));
    }
    match open.await {
        Ok(opened) => Ok(Ok(opened)),
        // Corruption or divergence becomes `Ok(Err(fault))`. Any other error stays `Err(error)`.
        Err(error) => Fault::within(&error).filter(Fault::is_untrusted).map(Err).ok_or(error),
    }
}

/// Loads the identity and opens the log. With a new directory, it first waits until the replica joins a cluster, and
/// returns `None` if the shutdown comes first.
async fn open_log(corrupt: &Corrupt<'_>, stopper: &Arc<Stopper>) -> Result<Option<(Identity, LogStore)>> {
    let Corrupt { data, listeners, tls, auth, restorer, shutdown, .. } = *corrupt;
    let mut identity = Identity::establish(data, corrupt.id)?;
    if identity.cluster_id.is_none() {
        let joined = joining::wait(listeners, tls, auth, restorer, identity, data.to_owned(), shutdown).await?;
        let Some(joined) = joined else { return Ok(None) };
        identity = joined;
    }
    let stopper = Arc::clone(stopper);
    let log = LogStore::open(&data.join(LOG_DIRECTORY), move |fault| stopper.stop(Part::Log, &fault))?;
    claim_log(&log, &mut identity, data).await?;
    Ok(Some((identity, log)))
}

/// Opens the state, unless the caller has `opened` it already, and makes the log continue where the state ends. The two
/// may not line up at first, because a repair replaces only one of them.
pub(super) async fn open_state(
    &Corrupt { data, config, .. }: &Corrupt<'_>,
    opened: Option<Arc<ReplicatedState>>,
    log: &mut LogStore,
    identity: &Identity,
) -> Result<Arc<ReplicatedState>> {
    let state = opened.map_or_else(|| ReplicatedState::open(data), Ok)?;
    check_state_reaches_log(&state, log, data)?;
    let position = state.summary().position;
    if is_successor_in(&position, identity, config, log) {
        // Stop here for a repair. The periodic comparison with the other replicas would not detect the stale copy,
        // because it looks for this replica among the members in the state.
        log.fail(Fault::corrupt("its data directory is an old copy that predates its replacement"));
    }
    if let Some(last) = position.last_applied {
        log.continue_after(last, identity.raft_id()).await?;
    }
    // Stop using a checkpoint that ends before the last purged entry. A follower that received it could not get the
    // entries in between.
    let purged = log.bounds().purged;
    state.generations.forget_checkpoint_before(purged);
    // Raft does not start with a purged log and no snapshot, so create a checkpoint here, where corruption is returned
    // as an error. If Raft had to ask for one, corruption would make it retry forever.
    if purged.is_some() && state.generations.newest_checkpoint().is_none() {
        state.generations.make_checkpoint(&*state.flush_db()?)?;
    }
    Ok(state)
}

/// Whether this replica has been replaced, according to a state that is newer than its log. That is the case if the
/// state's membership does not include it, but has another incarnation with the same number and address.
fn is_successor_in(state: &LastApplied, identity: &Identity, config: &ClusterConfig, log: &LogStore) -> bool {
    // No leader has reached this replica since it gave up its log, so that other incarnation is its predecessor.
    if identity.rejoins && log.bounds().last.is_none() && !log.vote().is_some_and(|vote| vote.is_committed()) {
        return false;
    }
    let id = identity.raft_id();
    let end = log.bounds().last.or(log.bounds().purged);
    let address = config.replica(id.replica).ok().map(|replica| replica.peers.to_string());
    // The three conditions: the state is ahead of the log, `id` is not a member, and another member has its place.
    end.is_some_and(|end| end.index < index_of(state.last_applied))
        && state.membership.membership().get_node(&id).is_none()
        && state
            .membership
            .nodes()
            .any(|(other, member)| other.replica == id.replica && Some(&member.peers) == address.as_ref())
}

/// Checks that the log belongs to this replica. A replica that lost its log must not vote, because it no longer knows
/// its earlier votes and acknowledgements.
async fn claim_log(log: &LogStore, identity: &mut Identity, data: &Path) -> Result<()> {
    let cluster_id = identity.cluster_id.clone().context("the replica has no cluster id")?;
    let own = LogOwner { cluster_id: cluster_id.clone(), id: identity.raft_id() };
    match log.owner()? {
        Some(owner) if owner == own => {}
        // The files come from different directories. The votes in this log are those of another replica.
        Some(owner) => bail!(Fault::corrupt(format!(
            "the log in {} belongs to replica {} of cluster {}, but identity.json specifies replica {} of cluster \
             {cluster_id}",
            data.shown(),
            owner.id,
            owner.cluster_id,
            own.id
        ))),
        // RocksDB has created an empty log in place of a lost one.
        None if identity.has_log => bail!(Fault::corrupt(format!(
            "the log in {} is new, but this replica had one before: its votes are lost, and it must not vote",
            data.shown()
        ))),
        // This is the first start, or the first start crashed before this point. Raft has never run.
        None => log.claim(&own).await?,
    }
    // Record that the log exists only after its owner is durable. In the other order, a crash in between would look
    // like a lost log.
    if !identity.has_log {
        identity.note_log(data)?;
    }
    Ok(())
}

/// Checks that the state, or a checkpoint of it, reaches the start of the log. Entries in a gap would be lost.
fn check_state_reaches_log(state: &ReplicatedState, log: &LogStore, data: &Path) -> Result<()> {
    // The state has no write-ahead log, so it may be behind after a crash, and Raft applies the rest again (ADR 0005).
    // A log that was never purged can rebuild all of it.
    let Some(purged) = log.bounds().purged.map(|id| id.index) else { return Ok(()) };
    match state.last_included_index() {
        Some(reached) if reached >= purged => Ok(()),
        reached => bail!(Fault::corrupt(format!(
            "the state in {} is incomplete: it ends at log index {}, but the log starts after index {purged}",
            data.shown(),
            reached.unwrap_or(0),
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::storage::RaftLogStorage;

    use super::*;
    use crate::raft::{
        log_store::test_entries::{blank, log_id},
        types::{Member, RaftId, StoredMembership, Vote},
    };

    #[tokio::test]
    async fn a_replica_that_waits_to_rejoin_does_not_take_its_predecessor_for_a_successor() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        Identity::create_rejoining(data, 1, "c".parse().unwrap()).unwrap();
        let identity = Identity::peek(data).unwrap();
        let mut log = LogStore::open(&data.join(LOG_DIRECTORY), |_| {}).unwrap();
        log.continue_after(log_id(1, 10), identity.raft_id()).await.unwrap();

        // A repair of the state then fetches a newer one, which lists another incarnation.
        let config = ClusterConfig::parse(include_str!("../../../config/cluster.toml")).unwrap();
        let other = RaftId::initial(1);
        let member = Member { peers: config.replica(1).unwrap().peers.to_string(), ..Member::default() };
        let members = openraft::Membership::new(vec![[other].into()], BTreeMap::from([(other, member)])).unwrap();
        let state = LastApplied { last_applied: Some(log_id(1, 20)), membership: StoredMembership::new(None, members) };
        assert!(!is_successor_in(&state, &identity, &config, &log));

        let founder = Identity { rejoins: false, ..identity.clone() };
        assert!(is_successor_in(&state, &founder, &config, &log), "it has no predecessor");
        let own = founder.raft_id();
        for (situation, applied, members) in [
            ("the log is as new as the state", 10, &[(other, 1)][..]),
            ("both incarnations are members", 20, &[(other, 1), (own, 1)]),
            ("the other incarnation has another address", 20, &[(other, 2)]),
            ("another replica has its address", 20, &[(RaftId::initial(2), 1)]),
        ] {
            let at =
                |replica| Member { peers: config.replica(replica).unwrap().peers.to_string(), ..Member::default() };
            let nodes = BTreeMap::from_iter(members.iter().map(|(id, replica)| (*id, at(*replica))));
            let membership = StoredMembership::new(None, openraft::Membership::new(vec![], nodes).unwrap());
            let state = LastApplied { last_applied: Some(log_id(1, applied)), membership };
            assert!(!is_successor_in(&state, &founder, &config, &log), "{situation}");
        }
        log.write_entries([blank(1, 11)]).unwrap();
        assert!(is_successor_in(&state, &identity, &config, &log), "a leader had sent it an entry");
        log.truncate_after(Some(log_id(1, 10))).await.unwrap();
        log.save_vote(&Vote::new_committed(2, RaftId::initial(2))).await.unwrap();
        assert!(is_successor_in(&state, &identity, &config, &log), "a leader had admitted it");
    }

    /// The startup checks would not find the bad block, and the replica would restart each time that it reached it.
    #[tokio::test]
    async fn the_failed_read_before_a_restart_keeps_its_part_from_opening_once() {
        let data = tempfile::tempdir().unwrap();
        let fault = Fault::unreadable("1.sst".as_ref(), "EIO");
        let mut failed_read = Some((Part::State, fault.clone()));
        for (part, expected) in [(Part::Log, Ok(())), (Part::State, Err(fault)), (Part::State, Ok(()))] {
            assert_eq!(unless_corrupt(data.path(), part, &mut failed_read, async { Ok(()) }).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn the_identity_names_a_log_only_after_that_log_has_its_owner() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let mut identity = Identity::establish(data, 1).unwrap();
        identity.join(data, "c".parse().unwrap()).unwrap();
        let open = || LogStore::open(&data.join(LOG_DIRECTORY), |_| {}).unwrap();
        let failed = open();
        failed.fail(Fault::corrupt("no write succeeds"));
        assert_eq!(claim_log(&failed, &mut identity, data).await.unwrap_err().to_string(), "no write succeeds");
        assert!(!Identity::peek(data).unwrap().has_log, "the next start would take the log for lost");
        drop(failed);

        let log = open();
        for _ in 0..2 {
            claim_log(&log, &mut identity, data).await.unwrap();
            assert!(Identity::peek(data).unwrap().has_log);
        }
        for mut stranger in [
            Identity { incarnation: identity.incarnation + 1, ..identity.clone() },
            Identity { cluster_id: "other".parse().ok(), ..identity.clone() },
        ] {
            let mixed = Fault::within(&claim_log(&log, &mut stranger, data).await.unwrap_err()).unwrap();
            assert!(mixed.is_untrusted() && mixed.message.contains("but identity.json specifies"), "{mixed}");
        }
        let other = tempfile::tempdir().unwrap();
        let empty = LogStore::open(&other.path().join(LOG_DIRECTORY), |_| {}).unwrap();
        let lost = Fault::within(&claim_log(&empty, &mut identity, data).await.unwrap_err()).unwrap();
        assert!(lost.is_untrusted() && lost.message.ends_with("its votes are lost, and it must not vote"), "{lost}");
    }

    #[test]
    fn a_lost_marker_is_written_again_only_in_the_directory_of_a_replica() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        std::fs::write(data.join("identity.json"), "").unwrap();
        assert!(lock_directory(data).is_err() && !data.join("BAZAAR").exists());
        std::fs::write(data.join("synced"), "").unwrap();
        lock_directory(data).unwrap();
        assert!(!has_lost_marker(data));
    }
}
