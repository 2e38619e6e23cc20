//! Creates the data directories of a new cluster from a backup. A recovery ends with the same steps (`DraftDir`).
//!
//! They are created in a subdirectory and moved into place at the end, so that the target can be a mounted disk.

use std::{
    fs::{self, File},
    io::{self, BufReader},
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context, Result, bail, ensure};
use bazaar_protocol::{ReplicaId, config::ClusterConfig};
use bazaar_runtime::{
    backup::{Manifest, Restored, open_backup, read_archive},
    storage::data_dir::{BOOTSTRAPPED_FILE, CLUSTER_ID_FILE, DataDir, is_from_file_system, make_private},
    telemetry::process::require_space,
};
use bazaar_shop::{Timestamp, apply::AppliedState};
use futures::executor::block_on;

use crate::{
    membership::{
        bootstrap::initial_members,
        identity::{Identity, new_cluster_id},
    },
    raft::{
        data_dir::{DATA_FORMAT, DATA_KIND, LOG_DIRECTORY},
        log_store::{LogOwner, LogStore},
        types::{LogId, RaftId, StoredMembership},
    },
    snapshot_dir::SnapshotDir,
    state_machine::{
        snapshot::{bootstrap_from, current_generation},
        store::{Faults, LastApplied, StateDb},
    },
};

/// More baskets than a cluster can create in a millisecond. A restored cluster starts its basket ids at the current
/// Unix time in milliseconds times this number, which is above all earlier ids. Such ids are exact as JSON numbers
/// until the year 2255.
const BASKETS_PER_MS_MAX: u64 = 1_000;
const DRAFT_DIRECTORY: &str = "restore.partial";

/// Restores a backup: creates the directory `data` with one data directory for each replica in `config`. Together they
/// form a new cluster. `data` must be missing or empty; if this fails, it is unchanged. The path `-` reads the backup
/// from stdin. Blocks.
pub fn restore(backup: &Path, data: &Path, config: &ClusterConfig) -> Result<Restored> {
    let shown = backup.display();
    let input = open_backup(backup).with_context(|| format!("cannot read the backup {shown}"))?;
    let bytes = input.metadata().with_context(|| format!("cannot read the backup {shown}"))?.len();
    let draft = DraftDir::begin(data)?;
    draft.require_space(bytes, config)?;
    let unpacked = draft.state();
    fs::create_dir(&unpacked.path).with_context(|| format!("cannot create {}", unpacked.path.display()))?;
    let verified = read_archive(BufReader::new(input), &mut unpacked.clone())
        .with_context(|| format!("cannot restore the backup {shown}"))?;
    check_content(&unpacked, &verified.manifest).with_context(|| format!("cannot restore the backup {shown}"))?;
    draft.create_cluster(verified.manifest.cluster_id, config)
}

/// The digest over the orders 1 to `number` in a restored replica's data directory. Modifies no files.
pub fn digest_at(data: &Path, number: u64) -> Result<String> {
    let db = StateDb::open_read_only(&current_generation(&data.join("state"))?)?;
    Ok(db.digest_at(number)?.with_context(|| format!("{} has no order {number}", data.display()))?.to_string())
}

/// Checks that the files match the manifest, including the digest over all orders.
pub(super) fn check_content(unpacked: &SnapshotDir, manifest: &Manifest) -> Result<()> {
    ensure!(
        manifest.data_format == DATA_FORMAT,
        "its data format is {}, but this version needs format {DATA_FORMAT}",
        manifest.data_format
    );
    let db = StateDb::open_read_only(&unpacked.path)?;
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

/// The membership of the new cluster, as if the last entry of the backup had set it. The new log starts after that
/// entry.
fn initial_membership(config: &ClusterConfig, last_applied: LogId) -> StoredMembership {
    let members = initial_members(config);
    let voters = members.keys().copied().collect();
    let membership = openraft::Membership::new(vec![voters], members).expect("every voter is a member");
    StoredMembership::new(Some(last_applied), membership)
}

/// The name of a replica's data directory within the new cluster's directory.
fn replica_directory(replica: ReplicaId) -> String {
    format!("replica-{replica}")
}

/// Creates the data directory of one replica below `root`: a copy of `state`, an empty log that continues after
/// `last_applied`, and an identity.
fn make_replica(
    root: &Path,
    replica: ReplicaId,
    cluster_id: &str,
    last_applied: LogId,
    state: &SnapshotDir,
) -> Result<()> {
    let data = DataDir::open(&root.join(replica_directory(replica)), DATA_KIND, DATA_FORMAT)?;
    bootstrap_from(data.path(), state)?;
    let owner = LogOwner { cluster_id: cluster_id.to_owned(), id: RaftId::initial(replica) };
    // The fatal fault callback can be a no-op, because the calls below also return each failure as an error.
    let mut log = LogStore::open(&data.path().join(LOG_DIRECTORY), |_fault| {})?;
    block_on(log.continue_after(last_applied, owner.id)).context("cannot write its Raft log")?;
    block_on(log.claim(&owner)).context("cannot write its Raft log")?;
    block_on(log.close()).context("cannot write its Raft log")?;
    Identity::create_restored(data.path(), replica, cluster_id.to_owned())?;
    Ok(())
}

/// The directory in which a restore or a recovery builds the new cluster. It is deleted on drop, but remains after a
/// crash.
pub(super) struct DraftDir {
    data: PathBuf,
    path: PathBuf,
    /// Whether the directory `data` was created for this draft. If so, a failure removes it again.
    is_new: bool,
}

impl DraftDir {
    /// Creates the draft directory inside `data`, which must be missing or empty.
    pub(super) fn begin(data: &Path) -> Result<Self> {
        let shown = data.display();
        let path = data.join(DRAFT_DIRECTORY);
        let is_new = match fs::read_dir(data) {
            Ok(entries) => {
                for entry in entries {
                    let name = entry?.file_name();
                    if name == DRAFT_DIRECTORY {
                        let path = path.display();
                        bail!("{path} exists; if no other restore is running, delete it and try again");
                    }
                    ensure!(is_from_file_system(&name), "{shown} is not empty; choose a new directory");
                }
                false
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(error).with_context(|| format!("cannot use the directory {shown}")),
        };
        make_private(data).with_context(|| format!("cannot create {shown}"))?;
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self { data: data.to_owned(), path, is_new })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Where the caller puts the state database of the new cluster.
    pub(super) fn state(&self) -> SnapshotDir {
        SnapshotDir { path: self.path.join("unpacked") }
    }

    /// Checks that the disk has space for a state of this size, and for a copy for each replica.
    pub(super) fn require_space(&self, state_bytes: u64, config: &ClusterConfig) -> Result<()> {
        require_space(&self.data, state_bytes.saturating_mul(config.replicas.len() as u64 + 1))
            .with_context(|| format!("cannot write the new cluster to {}", self.data.display()))
    }

    /// Creates a data directory for each replica of `config`, with a copy of [`Self::state`] and a new cluster id, and
    /// moves them into place. `from_cluster_id` identifies the old cluster in the result.
    pub(super) fn create_cluster(self, from_cluster_id: String, config: &ClusterConfig) -> Result<Restored> {
        let state = self.state();
        let db = StateDb::open(&state.path, Faults::new(None))?;
        let last = db.position()?.last_applied.context("the state has no log position")?;
        // Loading also checks that this binary supports the data version.
        let AppliedState { totals, last_basket, .. } = db.load()?;
        // Clients may still have the ids of baskets created after the backup, and must not confirm someone else's
        // basket with them. The time is beyond the ids of every earlier cluster, including one restored from the same
        // backup.
        let last_basket = last_basket.max(Timestamp::of(SystemTime::now()).millis() * BASKETS_PER_MS_MAX);
        db.bootstrap_at(
            &LastApplied { last_applied: Some(last), membership: initial_membership(config, last) },
            last_basket,
        )?;
        drop(db);
        let cluster_id = new_cluster_id();
        for replica in &config.replicas {
            make_replica(&self.path, replica.id, &cluster_id, last, &state)
                .with_context(|| format!("cannot create the data directory of replica {}", replica.id))?;
        }
        fs::remove_dir_all(&state.path).with_context(|| format!("cannot delete {}", state.path.display()))?;
        let write = |file, content: &str| {
            let path = self.path.join(file);
            fs::write(&path, content).with_context(|| format!("cannot write {}", path.display()))
        };
        write(CLUSTER_ID_FILE, &format!("{cluster_id}\n"))?;
        write(BOOTSTRAPPED_FILE, "")?;
        let replicas: Vec<ReplicaId> = config.replicas.iter().map(|replica| replica.id).collect();
        let directories = replicas.iter().map(|replica| replica_directory(*replica));
        // Move these two files last: without them, an incomplete restore is not used as a cluster.
        let names: Vec<String> = directories.chain([CLUSTER_ID_FILE, BOOTSTRAPPED_FILE].map(str::to_owned)).collect();
        self.finish(&names)?;
        let term = last.leader_id.term;
        let index = last.index;
        let digest = totals.digest.to_string();
        Ok(Restored { cluster_id, replicas, from_cluster_id, term, index, orders: totals.orders, digest })
    }

    /// Makes the draft durable, and then moves the files and directories `names` into the target directory, in that
    /// order.
    fn finish(self, names: &[String]) -> Result<()> {
        sync_all(&self.path).with_context(|| format!("cannot sync {}", self.path.display()))?;
        for (moved, name) in names.iter().enumerate() {
            let from = self.path.join(name);
            let to = self.data.join(name);
            if let Err(error) = fs::rename(&from, &to) {
                // Another process may have created this file. Undo the earlier renames.
                for name in &names[..moved] {
                    let _ = fs::rename(self.data.join(name), self.path.join(name));
                }
                return Err(error).with_context(|| format!("cannot rename {} to {}", from.display(), to.display()));
            }
        }
        let parent = self.data.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let synced =
            [self.data.as_path(), parent].into_iter().try_for_each(|directory| File::open(directory)?.sync_all());
        synced.with_context(|| format!("cannot sync {}", self.data.display()))
    }
}

impl Drop for DraftDir {
    /// Deletes what is left in the draft directory. After a failure, also deletes the target if `begin` created it.
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(directory = %self.path.display(), %error, "cannot delete an unfinished restore");
        }
        if self.is_new {
            // If the restore succeeded, the directory is not empty, and this fails as intended.
            let _ = fs::remove_dir(&self.data);
        }
    }
}

/// Syncs a file, or a directory with its content.
fn sync_all(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            sync_all(&entry?.path())?;
        }
    }
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_is_synced_before_it_is_moved_into_place() {
        let data = tempfile::tempdir().unwrap();
        let draft = DraftDir::begin(data.path()).unwrap();
        let expected = format!("cannot sync {}", draft.path.display());
        fs::create_dir(draft.path.join("replica-1")).unwrap();
        // Only the sync opens the files, and it cannot open this one.
        std::os::unix::fs::symlink("nowhere", draft.path.join("replica-1/file")).unwrap();
        assert_eq!(draft.finish(&["replica-1".into()]).unwrap_err().to_string(), expected);
        assert_eq!(fs::read_dir(data.path()).unwrap().count(), 0);
    }
}
