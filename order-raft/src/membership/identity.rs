//! The identity of a replica, stored in its data directory.

use std::{fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use bazaar_protocol::{ClusterId, ReplicaId, api::BootstrapPlan};
use bazaar_runtime::{Shown, storage::data_dir::write_durably};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::raft::{
    data_dir::{IDENTITY_FILE, LOG_DIRECTORY, SYNC_MARK_FILE},
    fault::Fault,
    log_store::LogStore,
    types::RaftId,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
// Otherwise a corrupt field name would look like a missing field.
/// Which replica of which cluster a data directory belongs to. It is stored in `identity.json`.
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// `None` until the replica has joined a cluster.
    pub cluster_id: Option<ClusterId>,
    pub replica_id: ReplicaId,
    /// Distinguishes this data directory from earlier ones of the same replica: see [`RaftId`].
    pub incarnation: u64,
    /// The number of starts with this identity.
    pub starts: u64,
    /// Whether the Raft log has been created. If so, a log without an owner means that the real one was lost.
    pub has_log: bool,
    /// The plan to which this replica agreed. The cluster starts when all members have agreed (ADR 0010).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap_plan: Option<BootstrapPlan>,
    /// Whether a repair created this identity. The replica then asks the leader to add it, until it is a voter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rejoins: bool,
}

impl Identity {
    /// An identity that has never started, and has no log yet.
    fn new(replica_id: ReplicaId, incarnation: u64, cluster_id: Option<ClusterId>) -> Self {
        Self { cluster_id, replica_id, incarnation, starts: 0, has_log: false, bootstrap_plan: None, rejoins: false }
    }

    /// Loads the identity from a data directory, checks it against `--id`, and increments the start count.
    ///
    /// In a new directory it creates an identity, with which the replica must wait to join a cluster.
    pub fn establish(data: &Path, replica_id: ReplicaId) -> Result<Self> {
        let file = data.join(IDENTITY_FILE);
        let has_run = [LOG_DIRECTORY, SYNC_MARK_FILE, "state"].iter().any(|name| data.join(name).exists());
        let identity = match fs::read(&file) {
            Ok(bytes) => {
                let found: Self = serde_json::from_slice(&bytes)
                    .map_err(|error| Fault::corrupt(format!("{} is corrupt: {error}", file.shown())))?;
                if found.replica_id != replica_id {
                    // Either the operator passed the wrong directory, or a flipped bit makes the file name another
                    // replica. The log has a second copy, which tells them apart. Only corruption may
                    // trigger a repair: a mistyped option must not set aside the files of a healthy replica.
                    let is_confirmed = LogStore::owner_in(&data.join(LOG_DIRECTORY)).is_none_or(|owner| {
                        owner.id == found.raft_id() && Some(&owner.cluster_id) == found.cluster_id.as_ref()
                    });
                    ensure!(
                        is_confirmed,
                        Fault::corrupt(format!("{} does not identify the Raft log's owner", file.shown()))
                    );
                    bail!(
                        "{} is the data directory of replica {}, not of replica {replica_id}; check --id and --data",
                        data.shown(),
                        found.replica_id
                    );
                }
                // The log is created only after the cluster is recorded, so a log without a cluster id means
                // corruption, not a crash. If the replica waited to join like a new one, it could carry its log into
                // another cluster.
                if found.cluster_id.is_none() && data.join(LOG_DIRECTORY).exists() {
                    bail!(Fault::corrupt(format!(
                        "{} has no cluster id, but the replica has a Raft log",
                        file.shown()
                    )));
                }
                let starts = found.starts.checked_add(1);
                let starts = starts
                    .ok_or_else(|| Fault::corrupt(format!("{} is corrupt: implausible start count", file.shown())))?;
                Self { starts, ..found }
            }
            // The directory has a log, a sync mark or a state, which are all created after the identity file. So that
            // file was lost. Report corruption, because a new identity would not match the log.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && has_run => {
                bail!(Fault::corrupt(format!("{} is missing, but the replica has other files", file.shown())))
            }
            // A first start looks the same as a replaced disk, with which this replica may have voted. So it takes an id
            // that no cluster knows (ADR 0008).
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Self { starts: 1, ..Self::new(replica_id, new_incarnation(), None) }
            }
            Err(error) => bail!(Fault::of_read(&file, error)),
        };
        identity.save(data)?;
        Ok(identity)
    }

    /// Durably creates the identity of a replica that was restored from a backup and has a log.
    pub fn create_restored(data: &Path, id: RaftId, cluster_id: ClusterId) -> Result<Self> {
        let identity = Self { has_log: true, ..Self::new(id.replica, id.incarnation, Some(cluster_id)) };
        identity.save(data)?;
        Ok(identity)
    }

    /// Durably creates a new identity for a replica whose corrupt log was set aside. It has a new incarnation, so the
    /// cluster must add it as a new member.
    pub fn create_rejoining(data: &Path, replica_id: ReplicaId, cluster_id: ClusterId) -> Result<()> {
        Self { rejoins: true, ..Self::new(replica_id, new_incarnation(), Some(cluster_id)) }.save(data)
    }

    /// The identity in a data directory, if it can be read. Read-only.
    pub fn peek(data: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(data.join(IDENTITY_FILE)).ok()?).ok()
    }

    /// This replica's Raft id: its number and incarnation.
    pub fn raft_id(&self) -> RaftId {
        RaftId { replica: self.replica_id, incarnation: self.incarnation }
    }

    /// Durably records that this replica joined a cluster.
    pub fn join(&mut self, data: &Path, cluster_id: ClusterId) -> Result<()> {
        self.change(data, |identity| identity.cluster_id = Some(cluster_id))
    }

    /// Durably records the plan to which this replica agrees.
    pub fn prepare(&mut self, data: &Path, plan: BootstrapPlan) -> Result<()> {
        self.change(data, |identity| identity.bootstrap_plan = Some(plan))
    }

    /// Durably records that the log was created.
    pub fn note_log(&mut self, data: &Path) -> Result<()> {
        self.change(data, |identity| identity.has_log = true)
    }

    /// Applies `change` and saves the identity. If saving fails, the in-memory identity is unchanged.
    fn change(&mut self, data: &Path, change: impl FnOnce(&mut Self)) -> Result<()> {
        let mut changed = self.clone();
        change(&mut changed);
        changed.save(data)?;
        *self = changed;
        Ok(())
    }

    /// Durably writes this identity to the file `identity.json` in the data directory `data`.
    fn save(&self, data: &Path) -> Result<()> {
        let file = data.join(IDENTITY_FILE);
        let text = serde_json::to_vec_pretty(self).expect("an identity is plain JSON");
        write_durably(&file, &text).with_context(|| format!("cannot write {}", file.shown()))
    }
}

/// A random 48-bit incarnation. It is never 0, which the members of existing clusters may have.
pub(crate) fn new_incarnation() -> u64 {
    let (random, _) = Uuid::new_v4().as_u64_pair();
    (random >> 16).max(1)
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::Identity;
    use crate::raft::{
        fault::{Fault, FaultKind},
        log_store::{LogOwner, LogStore},
        types::RaftId,
    };

    /// Makes `data` the directory of replica 2 of the cluster `c`.
    fn member(data: &Path) -> Identity {
        let mut identity = Identity::establish(data, 2).unwrap();
        identity.join(data, "c".parse().unwrap()).unwrap();
        identity
    }

    #[test]
    fn a_new_directory_waits_to_join_with_a_new_incarnation() {
        let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [one, other] = directories.each_ref().map(|directory| Identity::establish(directory.path(), 1).unwrap());
        assert_eq!((&one.cluster_id, one.has_log, one.rejoins), (&None, false, false));
        assert_ne!(one.raft_id(), other.raft_id());
        let again = Identity::establish(directories[0].path(), 1).unwrap();
        assert_eq!(again.raft_id(), one.raft_id(), "a restart keeps the incarnation");
    }

    #[test]
    fn an_identity_survives_and_counts_its_starts() {
        let directory = tempfile::tempdir().unwrap();
        let first = member(directory.path());
        let second = Identity::establish(directory.path(), 2).unwrap();
        assert_eq!((first.starts, second.starts), (1, 2));
        assert_eq!((second.cluster_id.as_deref(), second.incarnation), (Some("c"), first.incarnation));
    }

    #[test]
    fn a_restored_identity_has_a_log_and_the_incarnation_of_its_plan() {
        let directory = tempfile::tempdir().unwrap();
        let id = RaftId { replica: 2, incarnation: 7 };
        Identity::create_restored(directory.path(), id, "c".parse().unwrap()).unwrap();
        let expected = Identity {
            cluster_id: "c".parse().ok(),
            replica_id: 2,
            incarnation: 7,
            starts: 1,
            has_log: true,
            bootstrap_plan: None,
            rejoins: false,
        };
        assert_eq!(Identity::establish(directory.path(), 2).unwrap(), expected);
    }

    #[test]
    fn a_flipped_bit_is_detected_here_or_by_comparing_the_logs_owner() {
        let directory = tempfile::tempdir().unwrap();
        let intact = member(directory.path());
        let file = directory.path().join("identity.json");
        let bytes = fs::read(&file).unwrap();
        for (position, bit) in (0..bytes.len()).flat_map(|position| (0..8).map(move |bit| (position, bit))) {
            let mut flipped = bytes.clone();
            flipped[position] ^= 1 << bit;
            fs::write(&file, &flipped).unwrap();
            if let Ok(read) = Identity::establish(directory.path(), 2) {
                // `claim_log` compares these two with the log's owner.
                let same_owner = (&read.cluster_id, read.incarnation) == (&intact.cluster_id, intact.incarnation);
                assert!(!same_owner || read.has_log == intact.has_log, "byte {position}, bit {bit}: {read:?}");
                assert!(read.cluster_id.is_some(), "byte {position}, bit {bit}: {read:?}");
            }
        }
    }

    #[test]
    fn an_identity_that_cannot_be_parsed_is_corruption_that_names_the_file_and_the_reason() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("identity.json");
        fs::write(&file, "{}").unwrap();
        let reason = serde_json::from_str::<Identity>("{}").unwrap_err();
        let fault = Fault::within(&Identity::establish(directory.path(), 2).unwrap_err()).unwrap();
        assert_eq!(
            (fault.kind, fault.message),
            (FaultKind::Corrupt, format!("{} is corrupt: {reason}", file.display()))
        );
    }

    #[test]
    fn an_implausible_start_count_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let mut last = member(directory.path());
        last.change(directory.path(), |identity| identity.starts = u64::MAX).unwrap();
        let refused = Identity::establish(directory.path(), 2).unwrap_err().to_string();
        assert!(refused.contains("identity.json is corrupt"), "{refused}");
    }

    #[test]
    fn a_log_without_an_identity_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("raft")).unwrap();
        let refused = Identity::establish(directory.path(), 2).unwrap_err().to_string();
        assert!(refused.contains("identity.json is missing"), "{refused}");
    }

    #[test]
    fn a_replica_that_joined_a_cluster_stays_in_it() {
        let directory = tempfile::tempdir().unwrap();
        let mut joining = Identity::establish(directory.path(), 2).unwrap();
        joining.join(directory.path(), "c".parse().unwrap()).unwrap();
        let again = Identity::establish(directory.path(), 2).unwrap();
        assert_eq!((again.cluster_id.as_deref(), again.incarnation), (Some("c"), joining.incarnation));
    }

    #[test]
    fn a_change_that_cannot_be_written_has_no_effect() {
        let directory = tempfile::tempdir().unwrap();
        let mut waiting = Identity::establish(directory.path(), 2).unwrap();
        let error = waiting.join(&directory.path().join("gone"), "c".parse().unwrap()).unwrap_err().to_string();
        assert_eq!(error, format!("cannot write {}", directory.path().join("gone/identity.json").display()));
        assert_eq!(
            waiting,
            Identity::establish(directory.path(), 2).map(|found| Identity { starts: 1, ..found }).unwrap()
        );
    }

    #[test]
    fn the_directory_of_another_replica_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        member(directory.path());
        let replica = Identity::establish(directory.path(), 3).unwrap_err().to_string();
        let data = directory.path().display();
        assert_eq!(
            replica,
            format!("{data} is the data directory of replica 2, not of replica 3; check --id and --data")
        );
        Identity::establish(directory.path(), 2).expect("the mistake has changed nothing");
    }

    /// Only corruption may set the files aside.
    #[tokio::test]
    async fn the_owner_of_the_log_tells_a_mistyped_id_from_a_corrupt_identity() {
        let corrupt = "does not identify the Raft log's owner";
        for (replica, cluster, kind, text) in [
            (2, "c", None, "check --id and --data"),
            (3, "c", Some(FaultKind::Corrupt), corrupt),
            (2, "d", Some(FaultKind::Corrupt), corrupt),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let id = RaftId { replica, ..member(directory.path()).raft_id() };
            let log = LogStore::open(&directory.path().join("raft"), |_| {}).unwrap();
            log.claim(&LogOwner { id, cluster_id: cluster.parse().unwrap() }).await.unwrap();
            log.close().await.unwrap();
            let error = Identity::establish(directory.path(), 3).unwrap_err();
            assert!(error.to_string().ends_with(text), "{id} of {cluster}: {error}");
            assert_eq!(Fault::within(&error).map(|fault| fault.kind), kind);
        }
    }

    #[test]
    fn a_log_without_a_cluster_is_corruption() {
        let directory = tempfile::tempdir().unwrap();
        Identity::establish(directory.path(), 2).unwrap();
        fs::create_dir(directory.path().join("raft")).unwrap();
        let fault = Fault::within(&Identity::establish(directory.path(), 2).unwrap_err()).unwrap();
        assert!(fault.kind == FaultKind::Corrupt && fault.message.contains("has no cluster id"), "{fault}");
    }

    #[test]
    fn an_identity_that_cannot_be_read_is_neither_replaced_nor_corrupt() {
        let directory = tempfile::tempdir().unwrap();
        // In the second round, the replica has run before.
        for name in ["identity.json", "raft"] {
            fs::create_dir(directory.path().join(name)).unwrap();
            let fault = Fault::within(&Identity::establish(directory.path(), 2).unwrap_err()).unwrap();
            assert!(fault.kind == FaultKind::Io && fault.message.starts_with("cannot read"), "{fault}");
        }
    }
}
