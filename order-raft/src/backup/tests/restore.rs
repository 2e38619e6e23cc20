//! Manifests, repeated uploads, and switches that start from another cluster or are tried several times.

use std::time::UNIX_EPOCH;

use bazaar_protocol::{LogPosition, api::restore::OrderCount};
use bazaar_shop::{apply::Totals, version};

use super::*;
use crate::state_machine::{
    families::{META, STOCKS},
    store::{LAST_BASKET_KEY, TOTALS_KEY, VERSION_KEY},
};

#[test]
fn a_manifest_describes_the_state_and_never_has_a_version_below_the_first() {
    let mut digest = String::new();
    let now_unix_s = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let started = now_unix_s();
    let Backup { directory: _directory, manifest, checkpoint, .. } = Backup::take_after(|db| {
        digest = db.compute_totals().unwrap().digest.to_string();
        put(db, META, VERSION_KEY, &0_u8);
    });
    let expected = Manifest {
        cluster_id: "old".parse().unwrap(),
        replica: 3,
        term: TERM,
        index: ORDERS + 1,
        orders: ORDERS,
        events: ORDERS + 1,
        digest,
        is_piped_recovery: false,
        data_format: DATA_FORMAT,
        cluster_version: version::FIRST,
        release: env!("CARGO_PKG_VERSION").into(),
        ..manifest.clone()
    };
    assert_eq!(manifest, expected);
    assert!((started..=now_unix_s()).contains(&manifest.taken_unix_s), "{manifest:?}");
    assert_eq!(Vec::from_iter(manifest.files.into_iter().map(|file| file.name)), names_in(&checkpoint.path));
}

#[test]
fn a_backup_whose_totals_are_wrong_or_whose_stocks_cannot_be_loaded_is_refused() {
    let mut digest = String::new();
    let wrong_totals = Backup::take_after(|db| {
        digest = db.totals().unwrap().digest.to_string();
        put(db, META, TOTALS_KEY, &Totals { orders: ORDERS, digest: Digest::default() });
    });
    let error = wrong_totals.upload(&Manifest { digest, ..wrong_totals.manifest.clone() }).unwrap_err().to_string();
    assert!(error.starts_with("corrupt: it has 30 orders"), "{error}");

    let unknown_stock = Backup::take_after(|db| put(db, STOCKS, b"B", &()));
    let error = unknown_stock.upload(&unknown_stock.manifest).unwrap_err().to_string();
    assert!(error.contains("(stocks)"), "{error}");
}

#[test]
fn an_upload_replaces_an_earlier_one_and_ends_the_switch_to_that() {
    let backup = Backup::take();
    let root = backup.data();
    let draft = root.join("upload.partial/state");
    backup.begin_switch(None);
    let first = upload::stored(&root);
    assert_eq!(first.as_ref().unwrap().backup, Reader::open(&backup.bytes(&backup.manifest)[..]).unwrap().id());
    let error = backup.upload(&Manifest { data_format: 1, ..backup.manifest.clone() }).unwrap_err().to_string();
    assert!(error.starts_with("its data format is 1") && upload::stored(&root) == first, "{error}");

    fs::create_dir_all(&draft).unwrap();
    assert_ne!(Some(backup.upload(&backup.manifest).unwrap()), first);
    switch::finish(&root, 1).unwrap();
    assert_eq!(names_in(&root), ["upload"]);

    fs::create_dir_all(&draft).unwrap();
    switch::finish(&root, 1).unwrap();
    assert_eq!(names_in(&root), ["upload"], "a start deletes only an interrupted upload");
}

#[test]
fn a_start_fails_if_it_cannot_read_whether_it_must_switch() {
    let data = tempfile::tempdir().unwrap();
    let file = data.path().join("switching.json");
    fs::write(&file, "{").unwrap();
    assert_eq!(switch::finish(data.path(), 1).unwrap_err().to_string(), format!("{} is corrupt", file.display()));
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    let error = switch::finish(data.path(), 1).unwrap_err();
    assert_eq!(error.downcast_ref().map(std::io::Error::kind), Some(std::io::ErrorKind::IsADirectory));
}

#[test]
fn directories_missing_files_and_links_to_mount_points_can_be_set_aside() {
    let data = tempfile::tempdir().unwrap();
    fs::create_dir(data.path().join("state")).unwrap();
    std::os::unix::fs::symlink("/dev", data.path().join("snapshots")).unwrap();
    switch::check_movable(data.path()).unwrap();
}

#[test]
fn a_switch_that_keeps_failing_stops_counting_the_old_orders_and_needs_its_upload_only_once() {
    let backup = Backup::take_after(|db| put(db, META, LAST_BASKET_KEY, &(LAST_BASKET + 1)));
    let root = backup.data();
    let begin = |from: Option<&str>, cluster| {
        let upload = backup.upload(&backup.manifest).unwrap();
        let mut plan = plan(cluster, &upload);
        [plan.members[0].incarnation, plan.members[1].incarnation] = [11, upload.incarnation];
        switch::begin(&root, from.map(|id| id.parse().unwrap()), Some(plan.clone())).unwrap();
        plan
    };
    begin(None, "restored-2");
    switch::finish(&root, 2).unwrap();
    let plan = begin(Some("restored-2"), "restored-3");

    // This fails the deletion of the upload, after the result has been recorded.
    let obstacle = root.join("upload.partial");
    fs::write(&obstacle, "").unwrap();
    let count = OrderCount { log_end: LogPosition { term: TERM, index: ORDERS + 1 }, total: ORDERS, not_in_backup: 0 };
    for expected in [Some(count), Some(count), Some(count), None] {
        assert!(switch::finish(&root, 2).unwrap_err().to_string().starts_with("cannot delete"));
        let set_aside = switch::last(&root).unwrap().set_aside.unwrap();
        assert_eq!((set_aside.cluster_id, set_aside.orders), ("restored-2".parse().unwrap(), expected));
    }
    fs::remove_file(obstacle).unwrap();
    fs::remove_dir_all(upload::directory(&root)).unwrap();
    switch::finish(&root, 2).unwrap();
    let own = RaftId { replica: 2, incarnation: plan.members[1].incarnation };
    assert_eq!((Identity::peek(&root).unwrap().raft_id(), switch::last(&root).unwrap().plan), (own, Some(plan)));
    let state = StateDb::open_read_only(&root.join("state/generation-1")).unwrap().load().unwrap();
    assert_eq!(state.last_basket, LAST_BASKET + 1, "no basket id is used twice");
}

#[test]
fn each_replacement_keeps_the_old_files_in_a_directory_of_its_own() {
    let data = tempfile::tempdir().unwrap();
    let contents = ["first", "second"];
    let directories = contents.map(|content| {
        fs::write(data.path().join("events.jsonl"), content).unwrap();
        switch::begin(data.path(), Some("old".parse().unwrap()), None).unwrap();
        switch::finish(data.path(), 1).unwrap();
        PathBuf::from(switch::last(data.path()).unwrap().set_aside.unwrap().directory)
    });
    assert_eq!(directories.map(|directory| fs::read_to_string(directory.join("events.jsonl")).unwrap()), contents);
}
