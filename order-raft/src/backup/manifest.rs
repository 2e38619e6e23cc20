//! Describes a state in the manifest of a backup, and checks a received state against its manifest.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use bazaar_protocol::{ClusterId, ReplicaId};
use bazaar_runtime::backup::{FORMAT, Manifest};
use bazaar_shop::version::{self, ClusterVersion};

use crate::{raft::data_dir::DATA_FORMAT, snapshot_dir::SnapshotDir, state_machine::store::StateDb};

/// Builds the manifest for a `checkpoint` of this cluster and replica. Reads all its files, so it blocks.
pub(crate) fn describe(checkpoint: &SnapshotDir, cluster_id: &ClusterId, replica: ReplicaId) -> Result<Manifest> {
    let db = StateDb::open_read_only(&checkpoint.path)?;
    let last_applied = db.position()?.last_applied.context("the checkpoint has no log position")?;
    let totals = db.totals()?;
    let events = totals.orders + db.other_events()?;
    let cluster_version = cluster_version(&db)?;
    drop(db);
    Ok(Manifest {
        format: FORMAT,
        cluster_id: cluster_id.to_owned(),
        replica,
        term: last_applied.leader_id.term,
        index: last_applied.index,
        orders: totals.orders,
        events,
        digest: totals.digest.to_string(),
        is_piped_recovery: false,
        taken_unix_s: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        data_format: DATA_FORMAT,
        cluster_version,
        release: env!("CARGO_PKG_VERSION").into(),
        files: checkpoint.files().context("cannot read the checkpoint")?,
    })
}

/// The cluster version of a state. Fails if this binary does not support it.
fn cluster_version(db: &StateDb) -> Result<ClusterVersion> {
    // A state that has applied no command has stored none.
    Ok(db.version()?.max(version::FIRST))
}

/// Checks that this binary can read the records in a backup.
pub(super) fn check_format(manifest: &Manifest) -> Result<()> {
    let found = manifest.data_format;
    ensure!(found == DATA_FORMAT, "its data format is {found}, but this version needs format {DATA_FORMAT}");
    Ok(())
}

/// Checks that the files match the manifest, including the digest over all orders, and that this binary can use them.
pub(super) fn check_content(unpacked: &SnapshotDir, manifest: &Manifest) -> Result<()> {
    check_format(manifest)?;
    let db = StateDb::open_read_only(&unpacked.path)?;
    // The CLI decides by the manifest whether a restore would finalize an upgrade.
    let (found, stated) = (cluster_version(&db)?, manifest.cluster_version);
    ensure!(found == stated, "corrupt: it has cluster version {found}, but its manifest says {stated}");
    let Some(last_applied) = db.position()?.last_applied else { bail!("corrupt: it has no log position") };
    let term = last_applied.leader_id.term;
    let index = last_applied.index;
    ensure!(
        (term, index) == (manifest.term, manifest.index),
        "corrupt: it ends at log index {index}, term {term}, but its manifest says index {}, term {}",
        manifest.index,
        manifest.term
    );
    let totals = db.compute_totals()?;
    ensure!(
        totals == db.totals()? && (totals.orders, &totals.digest.to_string()) == (manifest.orders, &manifest.digest),
        "corrupt: it has {} orders with digest {}, but its manifest says {} orders with digest {}",
        totals.orders,
        totals.digest,
        manifest.orders,
        manifest.digest
    );
    Ok(())
}
