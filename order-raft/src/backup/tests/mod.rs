//! Tests the two steps of a restore on one replica: the upload and the switch.

mod replacement;
mod restore;

use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
};

use bazaar_protocol::{
    ErrorKind,
    api::{
        InitialMember,
        restore::{RestorePlan, RestoreView, SwitchRequest, Upload},
    },
};
use bazaar_runtime::{
    backup::{Archive, Manifest, Reader},
    storage::data_dir::DataDir,
};
use bazaar_shop::{
    Cents, Command, Listing, ListingChange, Quantity, Side, Trade,
    apply::{AppliedState, Applier},
    digest::Digest,
};
use openraft::RaftLogReader;
use tempfile::TempDir;

use super::{manifest::describe, switch, upload};
use crate::{
    membership::{bootstrap::planned_members, identity::Identity},
    raft::{
        data_dir::{DATA_FORMAT, DATA_KIND, LOG_DIRECTORY},
        log_store::{LogBounds, LogOwner, LogStore, test_entries::log_id},
        types::{RaftId, Vote},
    },
    snapshot_dir::{SnapshotDir, SnapshotFile},
    state_machine::{
        ReplicatedState,
        store::{Faults, LastApplied, Row, StateDb},
    },
};

const TERM: u64 = 7;
const ORDERS: u64 = 30;
const LAST_BASKET: u64 = 9_000;

/// A backup, the rows of the state from which it was taken, and the data directory of replica 1 to restore it in.
struct Backup {
    directory: TempDir,
    manifest: Manifest,
    checkpoint: SnapshotDir,
    rows: Vec<Row>,
}

impl Backup {
    fn take() -> Self {
        Self::take_after(|_| {})
    }

    /// A backup of a state that `alter` has changed.
    fn take_after(alter: impl FnOnce(&StateDb)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let db = StateDb::open(&directory.path().join("db"), Faults::new(None)).unwrap();
        trade(&db);
        alter(&db);
        let checkpoint = SnapshotDir { path: directory.path().join("checkpoint") };
        db.checkpoint(&checkpoint.path).unwrap();
        fs::create_dir(directory.path().join("data")).unwrap();
        let manifest = describe(&checkpoint, &"old".parse().unwrap(), 3).unwrap();
        Self { directory, manifest, checkpoint, rows: without_position(&db) }
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn bytes(&self, manifest: &Manifest) -> Vec<u8> {
        let mut bytes = Vec::new();
        // A manifest may announce more than the files have.
        let _ = Archive::new(manifest, self.checkpoint.clone()).unwrap().read_to_end(&mut bytes);
        bytes
    }

    fn upload(&self, manifest: &Manifest) -> anyhow::Result<Upload> {
        upload::receive(&self.data(), Reader::open(&self.bytes(manifest)[..]).unwrap())?;
        Ok(upload::stored(&self.data()).unwrap())
    }

    /// Uploads the backup, and agrees to switch to it from the cluster `from`.
    fn begin_switch(&self, from: Option<&str>) -> RestorePlan {
        let plan = plan("restored-2", &self.upload(&self.manifest).unwrap());
        switch::begin(&self.data(), from.map(|id| id.parse().unwrap()), Some(plan.clone())).unwrap();
        plan
    }
}

fn plan(cluster: &str, upload: &Upload) -> RestorePlan {
    let member = |id, incarnation| InitialMember {
        id,
        incarnation,
        service: format!("s{id}:1"),
        peers: format!("p{id}:1"),
        admin: format!("a{id}:1"),
    };
    let members = vec![member(1, upload.incarnation), member(2, 22)];
    RestorePlan {
        cluster_id: cluster.parse().unwrap(),
        backup: upload.backup.clone(),
        last_basket: LAST_BASKET,
        members,
        old_voters: [].into(),
    }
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

/// Overwrites a record, which no log entry could do.
pub(super) fn put(db: &StateDb, family: &str, key: &[u8], value: &impl serde::Serialize) {
    db.db().put_cf(db.db().cf_handle(family).unwrap(), key, bazaar_shop::codec::encode(value)).unwrap();
    db.save().unwrap();
}

pub(super) fn without_position(db: &StateDb) -> Vec<Row> {
    let mut rows = db.dump().unwrap();
    let before = rows.len();
    rows.retain(|(key, _)| key != b"position");
    assert_eq!(rows.len(), before - 1);
    // A switch skips basket ids on purpose.
    rows.retain(|(key, _)| key != b"last-basket");
    rows
}

fn names_in(directory: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_replica_switches_only_with_consent_and_with_its_own_upload() {
    use ErrorKind::{InvalidRequest, MembershipConflict, WrongCluster};
    let own = Upload { backup: "b".into(), incarnation: 11 };
    let [other_backup, later_upload] =
        [Upload { backup: "c".into(), ..own.clone() }, Upload { incarnation: 12, ..own.clone() }];
    let new = Some("restored-2");
    for (what, cluster, upload, planned, consent, peers, expected) in [
        ("an empty replica", None, Some(&own), new, None, "p1:1", Ok(true)),
        ("consent", Some("old"), Some(&own), new, Some("old"), "p1:1", Ok(true)),
        ("no consent", Some("old"), Some(&own), new, None, "p1:1", Err(WrongCluster)),
        ("consent for another cluster", Some("restored-1"), Some(&own), new, Some("old"), "p1:1", Err(WrongCluster)),
        ("a wildcard", Some("old"), Some(&own), new, Some("unknown"), "p1:1", Err(WrongCluster)),
        ("a retry", new, None, new, Some("old"), "p1:1", Ok(false)),
        ("a later restore", Some("restored-3"), Some(&own), new, Some("restored-3"), "p1:1", Err(WrongCluster)),
        ("a lost disk", None, None, new, None, "p1:1", Err(MembershipConflict)),
        ("a lost disk and a second upload", None, Some(&later_upload), new, None, "p1:1", Err(MembershipConflict)),
        ("a racing restore", None, Some(&other_backup), new, None, "p1:1", Err(MembershipConflict)),
        ("another configuration", None, Some(&own), new, None, "elsewhere:1", Err(InvalidRequest)),
        ("another member's address", None, Some(&own), new, None, "p2:1", Err(InvalidRequest)),
        ("a path as the id", None, Some(&own), Some("restored-/../x"), None, "p1:1", Err(InvalidRequest)),
        ("a replacement", Some("old"), None, None, Some("old"), "p1:1", Ok(true)),
        ("a replacement without consent", Some("old"), None, None, None, "p1:1", Err(WrongCluster)),
        ("a retried replacement", None, None, None, Some("old"), "p1:1", Ok(false)),
    ] {
        let view = RestoreView {
            id: 1,
            cluster_id: cluster.map(|id| id.parse().unwrap()),
            upload: upload.cloned(),
            switched: None,
        };
        let request = SwitchRequest {
            plan: planned.map(|id| plan(id, &own)),
            discard_orders: consent.map(|id| id.parse().unwrap()),
        };
        assert_eq!(switch::check(&view, peers, &request).map_err(|error| error.kind), expected, "{what}");
    }
}

#[test]
fn a_refused_switch_names_the_flag_the_id_or_the_address_that_the_operator_must_change() {
    let upload = Upload { backup: "b".into(), incarnation: 11 };
    for (cluster, planned, expected) in [
        (Some("old"), "restored-2", "it has the data of cluster old; to set that aside, add: --discard-orders old"),
        (None, "new", "invalid id for a restored cluster: \"new\""),
        (None, "restored-2", "its Raft address is elsewhere:1; use the same configuration as the replica"),
    ] {
        let cluster_id = cluster.map(|id| id.parse().unwrap());
        let view = RestoreView { id: 1, cluster_id, upload: Some(upload.clone()), switched: None };
        let request = SwitchRequest { plan: Some(plan(planned, &upload)), discard_orders: None };
        assert_eq!(switch::check(&view, "elsewhere:1", &request).unwrap_err().message, expected);
    }
}

#[tokio::test]
async fn a_switched_replica_has_the_backups_state_and_an_empty_log_after_it() {
    let backup = Backup::take();
    let root = backup.data();
    Identity::establish(&root, 1).unwrap();
    let plan = backup.begin_switch(None);
    switch::finish(&root, 1).unwrap();
    assert_eq!(names_in(&root), ["identity.json", "raft", "snapshots", "state", "switched.json", "synced"]);
    let identity = Identity::establish(&root, 1).unwrap();
    let id = RaftId { replica: 1, incarnation: plan.members[0].incarnation };
    assert_eq!(
        (identity.cluster_id.as_ref(), identity.raft_id(), identity.has_log),
        (Some(&plan.cluster_id), id, true)
    );

    let last = log_id(TERM, ORDERS + 1);
    let mut log = LogStore::open(&root.join(LOG_DIRECTORY), |fault| panic!("{fault}")).unwrap();
    assert_eq!(log.bounds(), LogBounds { first: None, last: None, purged: Some(last) });
    assert_eq!(log.owner().unwrap(), Some(LogOwner { cluster_id: plan.cluster_id, id }));
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(TERM, id)));

    let db = ReplicatedState::open(&root).unwrap().flush_db().unwrap();
    assert_eq!((without_position(&db), db.load().unwrap().last_basket), (backup.rows, LAST_BASKET));
    let position = db.position().unwrap();
    assert_eq!((position.last_applied, *position.membership.log_id()), (Some(last), Some(last)));
    let members = planned_members(&plan.members);
    assert!(position.membership.nodes().map(|(id, member)| (*id, member.clone())).eq(members.clone()));
    assert!(position.membership.membership().voter_ids().eq(members.into_keys()));
}

#[test]
fn an_interrupted_switch_continues_and_keeps_every_old_file() {
    let in_use = ["events.jsonl", "identity.json", "raft", "snapshots", "state", "synced"];
    let of_repairs = ["CORRUPT", "CORRUPT_STATE", "DIVERGED", "corrupt-1", "corrupt-3", "replacement"];
    let old = [in_use, of_repairs].concat();
    // A directory in the place of a file makes a step fail: moving an old file, writing the last new one, and recording
    // the result.
    for obstacle in ["before-restored-2/state", "identity.new", "switched.json"] {
        let backup = Backup::take();
        let root = backup.data();
        let aside = backup.data().join("before-restored-2");
        old.iter().for_each(|name| fs::write(root.join(name), name).unwrap());
        backup.begin_switch(Some("old"));
        drop(DataDir::open(&aside, DATA_KIND, DATA_FORMAT).unwrap());
        fs::create_dir(root.join(obstacle)).unwrap();
        let blocked = root.join(obstacle);
        let expected = if blocked.starts_with(&aside) {
            format!("cannot rename {} to {}", root.join("state").display(), blocked.display())
        } else {
            format!("cannot write {}", blocked.with_extension("json").display())
        };
        assert_eq!(switch::finish(&root, 1).unwrap_err().to_string(), expected);
        fs::remove_dir(root.join(obstacle)).unwrap();
        switch::finish(&root, 1).unwrap();
        assert!(old.iter().all(|name| fs::read_to_string(aside.join(name)).unwrap() == *name), "{obstacle}");
        assert_eq!(without_position(&ReplicatedState::open(&root).unwrap().flush_db().unwrap()), backup.rows);
        let set_aside = switch::last(&root).unwrap().set_aside.unwrap();
        assert_eq!((Path::new(&set_aside.directory), set_aside.orders), (aside.as_path(), None));
    }
}

#[test]
fn a_replica_does_not_stop_for_an_upload_that_has_become_corrupt() {
    let backup = Backup::take();
    let root = backup.data();
    upload::receive(&root, Reader::open(&backup.bytes(&backup.manifest)[..]).unwrap()).unwrap();
    let plan = plan("restored-2", &upload::stored(&root).unwrap());
    let table = names_in(&upload::state(&root)).into_iter().find(|name| name.ends_with(".sst")).unwrap();
    fs::write(upload::state(&root).join(table), "short").unwrap();
    let error = switch::begin(&root, Some("old".parse().unwrap()), Some(plan)).unwrap_err();
    assert_eq!((error.to_string().as_str(), names_in(&root).len()), ("its upload has become corrupt", 0));
}

#[test]
fn a_replica_whose_upload_is_deleted_during_a_switch_can_still_start() {
    for has_begun in [false, true] {
        let backup = Backup::take();
        let root = backup.data();
        let aside = backup.data().join("before-restored-2");
        fs::write(root.join("identity.json"), "old").unwrap();
        backup.begin_switch(Some("old"));
        if has_begun {
            drop(DataDir::open(&aside, DATA_KIND, DATA_FORMAT).unwrap());
        }
        fs::remove_dir_all(upload::directory(&root)).unwrap();
        switch::finish(&root, 1).unwrap();
        assert_eq!(switch::last(&root).map(|switched| switched.plan), has_begun.then_some(None));
        assert_eq!([&root, &aside].map(|it| it.join("identity.json").exists()), [!has_begun, has_begun]);
        if has_begun {
            assert_eq!(Identity::establish(&root, 1).unwrap().cluster_id, None, "it counts as empty");
        }
    }
}

#[test]
fn an_empty_replica_that_joins_a_cluster_before_its_restart_does_not_switch() {
    let backup = Backup::take();
    let mut identity = Identity::establish(&backup.data(), 1).unwrap();
    backup.begin_switch(None);
    identity.join(&backup.data(), "from-init".parse().unwrap()).unwrap();
    switch::finish(&backup.data(), 1).unwrap();
    assert_eq!((Identity::peek(&backup.data()), switch::last(&backup.data())), (Some(identity), None));
}

#[test]
fn a_corrupt_forged_too_new_or_too_large_backup_is_refused_and_leaves_nothing_behind() {
    let backup = Backup::take();
    let whole = backup.bytes(&backup.manifest);
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    let with = |manifest| backup.bytes(&manifest);
    let intact = || backup.manifest.clone();
    let huge = |name: &str| SnapshotFile { name: name.into(), bytes: u64::MAX, crc32: 0 };
    let small = SnapshotFile { bytes: 1, ..huge("a") };
    let digest = &backup.manifest.digest;
    let differs = |orders: u64, stated: &str| {
        format!("it has 30 orders with digest {digest}, but its manifest says {orders} orders with digest {stated}")
    };
    let no_digest = Digest::default().to_string();
    let formats = format!("its data format is {}, but this version needs format {DATA_FORMAT}", DATA_FORMAT + 1);
    let versions = format!("it has cluster version {}, but its manifest says 0", backup.manifest.cluster_version);
    for (bytes, reason) in [
        (whole[..whole.len() - 1].to_vec(), "truncated"),
        (flipped, "corrupt"),
        (with(Manifest { orders: ORDERS + 1, ..intact() }), &differs(ORDERS + 1, digest)),
        (with(Manifest { digest: no_digest.clone(), ..intact() }), &differs(ORDERS, &no_digest)),
        (
            with(Manifest { index: ORDERS, ..intact() }),
            "it ends at log index 31, term 7, but its manifest says index 30",
        ),
        (with(Manifest { term: TERM + 1, ..intact() }), "but its manifest says index 31, term 8"),
        (with(Manifest { data_format: DATA_FORMAT + 1, ..intact() }), &formats),
        (with(Manifest { cluster_version: 0, ..intact() }), &versions),
        (with(Manifest { files: Vec::new(), ..intact() }), "cannot read"),
        (with(Manifest { files: vec![huge("a"), huge("b")], ..intact() }), "not enough free space"),
        (with(Manifest { files: vec![small, huge("b")], ..intact() }), "not enough free space"),
    ] {
        let error = upload::receive(&backup.data(), Reader::open(&bytes[..]).unwrap()).unwrap_err();
        assert!(format!("{error:#}").contains(reason), "expected '{reason}': {error:#}");
        assert_eq!(names_in(&backup.data()), Vec::<String>::new(), "{reason}");
    }
}

#[test]
fn there_is_one_temporary_checkpoint_at_a_time_and_it_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let state = ReplicatedState::open(directory.path()).unwrap();
    let checkpoint = state.temporary_checkpoint().unwrap().unwrap();
    let path = checkpoint.path.clone();
    assert!(path.exists() && state.temporary_checkpoint().unwrap().is_none());
    drop(checkpoint);
    assert!(!path.exists());
    // Simulate a crash: the checkpoint is not dropped.
    let path = std::mem::ManuallyDrop::new(state.temporary_checkpoint().unwrap().unwrap()).path.clone();
    drop(state);
    assert!(path.exists());
    ReplicatedState::open(directory.path()).unwrap();
    assert!(!path.exists(), "the next start deletes it");
}

/// The archive's checksum covers only the transfer, and the digest only the orders.
#[test]
fn a_backup_of_a_file_that_was_already_corrupt_outside_the_orders_is_refused() {
    let mut backup = Backup::take();
    let db = StateDb::open(&backup.directory.path().join("db"), Faults::new(None)).unwrap();
    for number in 0..5_000_u64 {
        db.db().put(format!("~{number}"), number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()).unwrap();
    }
    backup.checkpoint.path.set_file_name("larger");
    db.checkpoint(&backup.checkpoint.path).unwrap();
    let files = names_in(&backup.checkpoint.path).into_iter().filter(|name| name.ends_with(".sst"));
    let files = files.map(|name| backup.checkpoint.path.join(name));
    let largest = files.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(largest, bytes).unwrap();
    let archive = backup.bytes(&describe(&backup.checkpoint, &"old".parse().unwrap(), 3).unwrap());
    let error = upload::receive(&backup.data(), Reader::open(&archive[..]).unwrap()).unwrap_err();
    assert!(format!("{error:#}").contains("the checkpoint"), "{error:#}");
    assert!(upload::stored(&backup.data()).is_none());
}
