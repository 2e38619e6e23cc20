//! Moves this replica from its old data to an uploaded backup (ADR 0033).
//!
//! A switch has two halves, with a restart in between. The running replica decides with [`check`], and only records the
//! request with [`begin`]. At its next start, before it opens any database, [`finish`] sets the old files aside and
//! puts the upload in their place. After a crash, the start after that continues where this one stopped.
//!
//! So a replica never returns to its old data once it has been a member of the new cluster. A cluster needs a majority of
//! the replicas, so the old one has stopped by the time that the new one can elect a leader.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use anyhow::{Context, Result, ensure};
use bazaar_protocol::{
    ApiError, ClusterId, ErrorKind, ReplicaId,
    api::restore::{RestorePlan, RestoreView, SetAside, SwitchRequest, Switched},
};
use bazaar_runtime::{
    Shown,
    storage::{
        data_dir::{DataDir, write_durably},
        disk::is_mount_point,
    },
};
use futures::executor::block_on;
use serde::{Deserialize, Serialize};

use super::{recover::count_orders, upload};
use crate::{
    membership::{
        bootstrap::planned_members,
        identity::{Identity, new_incarnation},
    },
    raft::{
        data_dir::{DATA_FORMAT, DATA_KIND, IDENTITY_FILE, LOG_DIRECTORY, files_of_the_cluster},
        log_store::{LogOwner, LogStore},
        types::StoredMembership,
    },
    state_machine::{
        snapshot::Generations,
        store::{Faults, LastApplied, StateDb},
    },
};

/// Holds the [`Pending`] switch, from [`begin`] until the end of [`finish`].
const PENDING_FILE: &str = "switching.json";
/// Holds the last completed switch.
const SWITCHED_FILE: &str = "switched.json";
/// Where the old orders are counted.
const SCRATCH_DIRECTORY: &str = "counting";
/// Counting replays data that may be corrupt enough to crash the process. So the replica gives up after this many tries.
const COUNTS_MAX: u32 = 3;

/// A switch that the replica has agreed to.
#[derive(Debug, Serialize, Deserialize)]
struct Pending {
    plan: Option<RestorePlan>,
    /// The cluster whose data the replica had when it agreed.
    from: Option<ClusterId>,
    /// The name of the subdirectory for that data.
    directory: String,
    /// Whether all old files have moved. From then on, files with the same names are those of the new cluster.
    is_set_aside: bool,
    /// How often the replica has begun to count the old orders.
    counts: u32,
}

/// Checks that the operator has agreed to discard the data of a replica that belongs to the cluster `own`.
pub(crate) fn check_consent(own: Option<&ClusterId>, discard_orders: Option<&ClusterId>) -> Result<(), ApiError> {
    match own {
        Some(own) if discard_orders != Some(own) => {
            let why = format!("it has the data of cluster {own}; to set that aside, add: --discard-orders {own}");
            Err(ApiError::new(ErrorKind::WrongCluster, why))
        }
        _ => Ok(()),
    }
}

/// Decides whether a replica must switch. `Ok(false)` means that it already is what the request asks for. `peers` is
/// the Raft address in its own configuration.
pub(crate) fn check(own: &RestoreView, peers: &str, request: &SwitchRequest) -> Result<bool, ApiError> {
    let cluster = own.cluster_id.as_ref();
    if cluster == request.plan.as_ref().map(|plan| &plan.cluster_id) {
        return Ok(false);
    }
    check_consent(cluster, request.discard_orders.as_ref())?;
    let Some(plan) = &request.plan else { return Ok(true) };
    // The id becomes part of a directory's name.
    if !plan.cluster_id.is_restored() {
        return Err(ApiError::invalid(format!("invalid id for a restored cluster: {:?}", plan.cluster_id)));
    }
    // The frontends and the catalog move only to a later cluster.
    if cluster.is_some_and(|cluster| !plan.cluster_id.is_restored_after(cluster)) {
        return Err(ApiError::new(ErrorKind::WrongCluster, "it belongs to a cluster that was restored later"));
    }
    if !own.upload.as_ref().is_some_and(|upload| plan.names(own.id, upload)) {
        return Err(ApiError::new(ErrorKind::MembershipConflict, "another restore has replaced or used its upload"));
    }
    // With other addresses, the replica would refuse to start after the switch.
    if !plan.members.iter().any(|member| member.id == own.id && member.peers == peers) {
        return Err(ApiError::invalid(format!(
            "its Raft address is {peers}; use the same configuration as the replica"
        )));
    }
    Ok(true)
}

/// Checks that the old files in the data directory `data` can be set aside. Blocks.
pub(crate) fn check_movable(data: &Path) -> Result<()> {
    for path in files_of_the_cluster(data) {
        let is_stuck = !path.is_symlink() && is_mount_point(&path).unwrap_or(false);
        ensure!(
            !is_stuck,
            "{} is a mount point, and cannot be set aside; mount the whole data directory instead",
            path.shown()
        );
    }
    Ok(())
}

/// Durably records a switch away from the cluster `from`. The caller must then restart the replica. Blocks.
pub(crate) fn begin(data: &Path, from: Option<ClusterId>, plan: Option<RestorePlan>) -> Result<()> {
    if plan.is_some() {
        upload::check_intact(data)?;
    }
    let directory = match &plan {
        Some(plan) => format!("before-{}", plan.cluster_id),
        None => format!("before-replacement-{:x}", new_incarnation()),
    };
    save(&data.join(PENDING_FILE), &Pending { plan, from, directory, is_set_aside: false, counts: 0 })
}

/// The last completed switch of the data directory `data`. Blocks.
pub(crate) fn last(data: &Path) -> Option<Switched> {
    serde_json::from_slice(&fs::read(data.join(SWITCHED_FILE)).ok()?).ok()
}

/// Carries out the recorded switch of replica `id`, if there is one. No database may be open. Blocks.
pub(crate) fn finish(data: &Path, id: ReplicaId) -> Result<()> {
    let file = data.join(PENDING_FILE);
    let mut pending: Pending = match fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return upload::discard_draft(data),
        read => serde_json::from_slice(&read?).with_context(|| format!("{} is corrupt", file.shown()))?,
    };
    let has_upload = |plan: &RestorePlan| upload::stored(data).is_some_and(|upload| plan.names(id, &upload));
    if !pending.is_set_aside {
        // The replica was empty and needed no consent, but `bazaar init` or a leader reached it before it restarted.
        if pending.from.is_none() && Identity::peek(data).is_some_and(|identity| identity.cluster_id.is_some()) {
            tracing::warn!("not restoring the backup, because this replica has joined a cluster meanwhile");
            return remove_durably(data, &file);
        }
        // The replica crashed after it had agreed, and the operator has abandoned the restore. Nothing has moved yet.
        if pending.plan.as_ref().is_some_and(|plan| !has_upload(plan)) && !data.join(&pending.directory).exists() {
            tracing::warn!("not restoring the backup, because its upload has been deleted");
            return remove_durably(data, &file);
        }
        set_aside(data, &pending)?;
        pending.is_set_aside = true;
    }
    pending.counts += 1;
    save(&file, &pending)?;
    let Pending { plan, from, directory, counts, .. } = pending;
    // If the upload was deleted even later, the replica starts empty, and can then be replaced.
    let is_installed = Identity::peek(data).is_some();
    let plan = plan.filter(|plan| is_installed || has_upload(plan));
    let restored = plan.as_ref().map(|plan| install(data, id, plan)).transpose()?;
    let directory = data.join(directory);
    let set_aside = from.map(|cluster_id| {
        tracing::warn!("the data of cluster {cluster_id} is now in {}", directory.shown());
        let counted = restored
            .as_ref()
            .filter(|_| counts <= COUNTS_MAX)
            .map(|db| count_orders(&directory, db, &data.join(SCRATCH_DIRECTORY)));
        // Corrupt data is a common reason for a restore, so this must not fail the switch.
        let orders = counted.and_then(|it| it.inspect_err(|error| tracing::warn!("cannot count it: {error:#}")).ok());
        SetAside { cluster_id, directory: directory.shown(), orders }
    });
    save(&data.join(SWITCHED_FILE), &Switched { plan, set_aside })?;
    upload::discard(data)?;
    remove_durably(data, &file)
}

/// Moves the old cluster's files into a subdirectory. The data directory itself may be a mount point.
fn set_aside(data: &Path, pending: &Pending) -> Result<()> {
    if pending.from.is_none() {
        return remove_durably(data, &data.join(IDENTITY_FILE));
    }
    // It becomes a data directory, so that `bazaar recover` and `bazaar log --data` can read it.
    let target = DataDir::open(&data.join(&pending.directory), DATA_KIND, DATA_FORMAT)?;
    for from in files_of_the_cluster(data).filter(|path| path.symlink_metadata().is_ok()) {
        let to = target.path().join(from.file_name().expect("it is inside the data directory"));
        fs::rename(&from, &to).with_context(|| format!("cannot rename {} to {}", from.shown(), to.shown()))?;
    }
    Ok([target.path(), data].into_iter().try_for_each(|changed| File::open(changed)?.sync_all())?)
}

/// Makes the upload the state of a first member of `plan`, with an empty log that continues after it. Each step can be
/// repeated. Returns the state.
fn install(data: &Path, id: ReplicaId, plan: &RestorePlan) -> Result<StateDb> {
    let generation = Generations::open(data)?.current()?;
    if !generation.exists() {
        let uploaded = upload::state(data);
        fs::rename(&uploaded, &generation).with_context(|| format!("cannot move {}", uploaded.shown()))?;
    }
    File::open(generation.parent().expect("it is inside the data directory"))?.sync_all()?;
    let db = StateDb::open(&generation, Faults::new(None))?;
    let last = db.position()?.last_applied.context("the backup has no log position")?;
    let members = planned_members(&plan.members);
    let own = members.keys().copied().find(|member| member.replica == id).context("the plan lacks this replica")?;
    // The new members count as set by the last entry of the backup.
    let membership = openraft::Membership::new(vec![members.keys().copied().collect()], members)?;
    let position = LastApplied { last_applied: Some(last), membership: StoredMembership::new(Some(last), membership) };
    db.bootstrap_at(&position, plan.last_basket.max(db.load()?.last_basket))?;

    // The fatal fault callback can be a no-op, because the calls below also return each failure as an error.
    let mut log = LogStore::open(&data.join(LOG_DIRECTORY), |_fault| {})?;
    let owner = LogOwner { cluster_id: plan.cluster_id.clone(), id: own };
    block_on(log.continue_after(last, own)).context("cannot write the Raft log")?;
    block_on(log.claim(&owner)).context("cannot write the Raft log")?;
    block_on(log.close()).context("cannot write the Raft log")?;
    Identity::create_restored(data, own, owner.cluster_id)?;
    Ok(db)
}

fn save(file: &Path, record: &impl Serialize) -> Result<()> {
    write_durably(file, &serde_json::to_vec_pretty(record)?).with_context(|| format!("cannot write {}", file.shown()))
}

/// Deletes a `file` of the directory `data`, if it exists.
fn remove_durably(data: &Path, file: &Path) -> Result<()> {
    if file.exists() {
        fs::remove_file(file).with_context(|| format!("cannot delete {}", file.shown()))?;
    }
    Ok(File::open(data)?.sync_all()?)
}
