//! Tests restoring a cluster from a backup.

use std::{
    fs::{self, File},
    io::Read,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
};

use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::backup::{Archive, Manifest, NullSink, Restored, read_archive};
use bazaar_shop::{
    Cents, Command, Listing, ListingChange, Quantity, Side, Trade,
    apply::{AppliedState, Applier},
    digest::Digest,
};
use openraft::RaftLogReader;

use super::restore::restore;
use crate::{
    membership::{bootstrap::initial_members, identity::Identity},
    raft::{
        data_dir::{DATA_FORMAT, LOG_DIRECTORY},
        log_store::{LogBounds, LogOwner, LogStore, test_entries::log_id},
        types::{RaftId, Vote},
    },
    snapshot_dir::SnapshotDir,
    state_machine::{
        ReplicatedState,
        store::{Faults, LastApplied, Row, StateDb},
    },
};

const TERM: u64 = 7;
const ORDERS: u64 = 30;
const CONFIG: &str = r#"
[[replica]]
id = 1
service = "127.0.0.1:1001"
peers = "127.0.0.1:1002"
admin = "127.0.0.1:1003"
[[replica]]
id = 2
service = "127.0.0.1:1004"
peers = "127.0.0.1:1005"
admin = "127.0.0.1:1006"
"#;

/// A backup, and the rows of the state from which it was taken.
struct Backup {
    directory: tempfile::TempDir,
    manifest: Manifest,
    checkpoint: SnapshotDir,
    rows: Vec<Row>,
}

impl Backup {
    fn take() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let db = StateDb::open(&directory.path().join("db"), Faults::new(None)).unwrap();
        trade(&db);
        let checkpoint = SnapshotDir { path: directory.path().join("checkpoint") };
        db.checkpoint(&checkpoint.path).unwrap();
        let totals = db.totals().unwrap();
        assert_eq!((totals.orders, totals), (ORDERS, db.compute_totals().unwrap()));
        let manifest = Manifest {
            cluster_id: "old".into(),
            replica: 3,
            term: TERM,
            index: ORDERS + 1,
            orders: ORDERS,
            digest: totals.digest.to_string(),
            taken_unix_s: 0,
            data_format: DATA_FORMAT,
            files: checkpoint.files().unwrap(),
        };
        let rows = without_position(&db);
        let backup = Self { directory, manifest, checkpoint, rows };
        backup.write(&backup.manifest);
        backup
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("backup")
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("new").join("data")
    }

    fn write(&self, manifest: &Manifest) {
        let mut bytes = Vec::new();
        Archive::new(manifest, self.checkpoint.clone()).unwrap().read_to_end(&mut bytes).unwrap();
        fs::write(self.file(), bytes).unwrap();
    }

    fn restore(&self) -> anyhow::Result<Restored> {
        restore(&self.file(), &self.data(), &config())
    }

    fn error(&self) -> String {
        format!("{:#}", self.restore().unwrap_err())
    }
}

pub(super) fn config() -> ClusterConfig {
    ClusterConfig::parse(CONFIG).unwrap()
}

fn trade(db: &StateDb) {
    let mut state = AppliedState::default();
    let change = ListingChange::list(Cents::new(100).unwrap(), 1_000);
    let name = "A".parse().unwrap();
    let listing = Command::new(vec![Listing { key: "list".parse().unwrap(), name, change, reference: None }]);
    let buy = |index: u64| {
        let key = format!("key-{index}").parse().unwrap();
        Command::new(vec![Trade::new(key, name, Side::Buy, Quantity::new(1).unwrap())])
    };
    for index in 1..=ORDERS + 1 {
        let mut applier = Applier::new(&mut state, db);
        applier.apply(index, &if index == 1 { listing.clone() } else { buy(index) }).unwrap();
        let changes = applier.changes;
        let position = LastApplied { last_applied: Some(log_id(TERM, index)), ..LastApplied::default() };
        db.commit(&changes, &state, &position).unwrap();
    }
}

pub(super) fn without_position(db: &StateDb) -> Vec<Row> {
    let mut rows = db.dump().unwrap();
    let before = rows.len();
    rows.retain(|(key, _)| key != b"position");
    assert_eq!(rows.len(), before - 1);
    // A restore skips basket ids on purpose.
    rows.retain(|(key, _)| key != b"last-basket");
    rows
}

fn names_in(directory: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn a_restored_replica_has_the_backups_state_and_an_empty_log_after_it() {
    let backup = Backup::take();
    let restored = backup.restore().unwrap();
    assert_eq!(restored.replicas, [1, 2]);
    assert_eq!(names_in(&backup.data()), ["bootstrapped", "cluster-id", "replica-1", "replica-2"]);
    let cluster_id = fs::read_to_string(backup.data().join("cluster-id")).unwrap();
    assert_eq!(cluster_id.trim(), restored.cluster_id);
    let last = log_id(TERM, ORDERS + 1);
    for replica in restored.replicas {
        let root = backup.data().join(format!("replica-{replica}"));
        let identity = Identity::establish(&root, replica, None).unwrap();
        let id = RaftId::initial(replica);
        assert_eq!((identity.cluster_id.as_ref(), identity.raft_id()), (Some(&restored.cluster_id), id));
        assert_eq!((identity.starts, identity.has_log), (1, true));

        let mut log = LogStore::open(&root.join(LOG_DIRECTORY), |fault| panic!("{fault}")).unwrap();
        assert_eq!(log.bounds(), LogBounds { first: None, last: None, purged: Some(last) });
        assert_eq!(log.owner().unwrap(), Some(LogOwner { cluster_id: restored.cluster_id.clone(), id }));
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(TERM, id)));

        let state = ReplicatedState::open(&root).unwrap();
        assert_eq!(without_position(&state.flush_db().unwrap()), backup.rows);
        let position = state.flush_db().unwrap().position().unwrap();
        assert_eq!((position.last_applied, *position.membership.log_id()), (Some(last), Some(last)));
        let members = initial_members(&config());
        assert!(position.membership.nodes().map(|(id, member)| (*id, member.clone())).eq(members.clone()));
        assert!(position.membership.membership().voter_ids().eq(members.into_keys()));
        let checkpoints = names_in(&root.join("snapshots"));
        assert_eq!(checkpoints.len(), 1);
        let checkpoint = root.join("snapshots").join(&checkpoints[0]);
        assert_eq!(StateDb::position_in(&checkpoint).unwrap(), position);
    }
}

#[test]
fn each_restore_creates_a_new_cluster_id() {
    let backup = Backup::take();
    let first = backup.restore().unwrap().cluster_id;
    fs::rename(backup.data(), backup.directory.path().join("first")).unwrap();
    fs::create_dir(backup.data()).unwrap();
    assert_ne!(backup.restore().unwrap().cluster_id, first);
}

/// The directory is not replaced, because it may be a mounted disk.
#[test]
fn a_restore_keeps_an_existing_empty_directory() {
    let backup = Backup::take();
    let disk = backup.directory.path().join("disk");
    fs::create_dir_all(disk.join("lost+found")).unwrap();
    let before = fs::metadata(&disk).unwrap().ino();
    fs::create_dir_all(backup.data().parent().unwrap()).unwrap();
    symlink(&disk, backup.data()).unwrap();
    backup.restore().unwrap();
    assert_eq!(fs::metadata(&disk).unwrap().ino(), before);
    assert_eq!(names_in(&disk), ["bootstrapped", "cluster-id", "lost+found", "replica-1", "replica-2"]);
}

#[test]
fn a_failed_restore_changes_nothing() {
    let backup = Backup::take();
    fs::create_dir_all(backup.data().join("lost+found")).unwrap();
    fs::write(backup.file(), "letters").unwrap();
    assert!(backup.error().contains("not a bazaar backup"), "{}", backup.error());
    assert_eq!(names_in(&backup.data()), ["lost+found"]);
    File::create(backup.file()).unwrap().set_len(1 << 43).unwrap();
    assert!(backup.error().contains(&format!(" to {}", backup.data().display())), "{}", backup.error());
    assert_eq!(names_in(&backup.data()), ["lost+found"]);
}

#[test]
fn a_restore_needs_an_empty_directory() {
    let backup = Backup::take();
    fs::create_dir_all(backup.data()).unwrap();
    fs::write(backup.data().join("letters.txt"), "private").unwrap();
    assert!(backup.error().contains("is not empty"), "{}", backup.error());
    assert_eq!(names_in(&backup.data()), ["letters.txt"]);
    fs::remove_dir_all(backup.data()).unwrap();
    fs::write(backup.data(), "a file").unwrap();
    assert!(backup.error().contains("cannot use the directory"), "{}", backup.error());
}

#[test]
fn an_interrupted_restore_must_be_deleted_first() {
    let backup = Backup::take();
    let partial = backup.data().join("restore.partial");
    fs::create_dir_all(&partial).unwrap();
    assert!(backup.error().contains("restore.partial exists"), "{}", backup.error());
    fs::remove_dir(&partial).unwrap();
    backup.restore().unwrap();
}

#[test]
fn a_corrupt_backup_leaves_nothing_behind() {
    let backup = Backup::take();
    let whole = fs::read(backup.file()).unwrap();
    read_archive(&whole[..], &mut NullSink).unwrap();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    for (bytes, word) in
        [(&whole[..whole.len() - 1], "truncated"), (&flipped, "corrupt"), (b"letters", "not a bazaar backup")]
    {
        fs::write(backup.file(), bytes).unwrap();
        assert!(backup.error().contains(word), "{}", backup.error());
        assert_eq!(names_in(backup.data().parent().unwrap()), Vec::<String>::new());
    }
}

#[test]
fn a_manifest_that_does_not_match_the_files_is_rejected() {
    let backup = Backup::take();
    let wrong = [
        (Manifest { orders: ORDERS + 1, ..backup.manifest.clone() }, "it has 30 orders"),
        (Manifest { digest: Digest::default().to_string(), ..backup.manifest.clone() }, "it has 30 orders"),
        (Manifest { index: ORDERS, ..backup.manifest.clone() }, "it ends at log index 31"),
        (Manifest { data_format: DATA_FORMAT + 1, ..backup.manifest.clone() }, "its data format is"),
    ];
    for (manifest, word) in wrong {
        backup.write(&manifest);
        assert!(backup.error().contains(word), "{}", backup.error());
        assert!(!backup.data().exists());
    }
}

#[test]
fn there_is_one_temporary_checkpoint_at_a_time_and_it_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let state = ReplicatedState::open(directory.path()).unwrap();
    let checkpoint = state.temporary_checkpoint().unwrap().unwrap();
    let path = checkpoint.dir.path.clone();
    assert!(path.exists() && state.temporary_checkpoint().unwrap().is_none());
    drop(checkpoint);
    assert!(!path.exists());
    // Simulate a crash: the checkpoint is not dropped.
    std::mem::forget(state.temporary_checkpoint().unwrap().unwrap());
    drop(state);
    assert!(path.exists());
    ReplicatedState::open(directory.path()).unwrap();
    assert!(!path.exists(), "the next start deletes it");
}
