//! The files that a recovery accepts, writes and leaves alone.

use bazaar_runtime::{backup::Reader, storage::data_dir::MARKER};
use bazaar_shop::Timestamp;

use super::*;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

/// The manifest of the backup that the last recovery has written.
fn manifest(disks: &Disks) -> Manifest {
    Reader::open(File::open(disks.path("new")).unwrap()).unwrap().manifest().clone()
}

#[test]
fn the_backup_is_private_and_has_the_time_of_its_last_order() {
    let disks = Disks::new();
    let time = Timestamp::from_millis(1_700_000_000_999);
    let buy = Command { time, ..Command::new(vec![crate::state_machine::tests::trade("k", "A", Side::Buy, 1)]) };
    let sources = [disks.replica(1, &Log::new()), disks.replica(2, &Log::new().command(1, &buy))];
    let recovered = recover(&sources, &disks.path("new"), true).unwrap();
    let Manifest { replica, taken_unix_s, is_piped_recovery, cluster_id, digest, .. } = manifest(&disks);
    assert_eq!((&*cluster_id, &*recovered.cluster_id, &recovered.digest), ("old", "old", &digest));
    assert_eq!((replica, taken_unix_s, is_piped_recovery), (2, 1_700_000_000, true));
    assert_eq!((recovered.index, recovered.last_order_time), (2, Some(time)));
    assert_eq!([mode(&disks.path("new")), mode(&create_scratch(disks.path("scratch")).unwrap().0)], [0o600, 0o700]);
}

#[test]
fn without_a_log_the_identity_names_the_source_and_without_orders_the_backup_has_the_current_time() {
    let disks = Disks::new();
    let data = disks.purged(2, &Log::new(), 1);
    fs::remove_dir_all(data.join(LOG_DIRECTORY)).unwrap();
    let now_unix_s = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let started = now_unix_s();
    let recovered = disks.recover(&[&data]).unwrap();
    assert_eq!((&*recovered.cluster_id, recovered.sources[0].replica), ("old", Some(2)));
    let Manifest { replica, taken_unix_s, is_piped_recovery, .. } = manifest(&disks);
    assert_eq!((replica, is_piped_recovery, recovered.last_order_time), (2, false, None));
    assert!((started..=now_unix_s()).contains(&taken_unix_s), "{taken_unix_s}");

    fs::remove_file(data.join("identity.json")).unwrap();
    let recovered = disks.recover(&[&data]).unwrap();
    assert_eq!((recovered.cluster_id, recovered.sources[0].replica), (ClusterId::unknown(0), None));
    assert_eq!(manifest(&disks).replica, 0, "no replica has this id");
}

#[test]
fn a_recovery_fails_if_another_one_is_running_or_the_backup_cannot_be_written() {
    let disks = Disks::new();
    let sources = [disks.replica(1, &Log::new())];
    let refusal = |backup: &str| recover(&sources, &disks.path(backup), false).unwrap_err().to_string();
    fs::create_dir(disks.path("taken.partial")).unwrap();
    assert!(refusal("taken").contains("taken.partial exists; if no other recovery is running"));
    assert!(disks.path("taken.partial").exists());
    // Only the last step notices that a file cannot have this name.
    assert_eq!(refusal("directory/"), format!("cannot write {}", disks.path("directory/").display()));
}

#[test]
fn nothing_is_copied_without_enough_space() {
    let disks = Disks::new();
    let state = disks.purged(1, &Log::new(), 1).join("state/generation-1");
    let bytes = StateDb::open_read_only(&state).unwrap().file_bytes().unwrap();
    let require_space = |bytes: u64| Err(anyhow::anyhow!("{bytes}"));
    let error = copy_newest(&[(log_id(1, 1), state)], &disks.path("copy"), require_space, &mut Vec::new()).unwrap_err();
    assert_eq!((error.to_string(), disks.path("copy").exists()), (bytes.to_string(), false));
}

#[test]
fn a_directory_may_have_lost_its_marker_but_must_not_have_another_format() {
    let disks = Disks::new();
    let data = disks.replica(1, &Log::new());
    DataDir::write_marker(&data, DATA_KIND, DATA_FORMAT + 1).unwrap();
    disks.refuses(&[&data], &format!("format {}", DATA_FORMAT + 1));
    fs::remove_file(data.join(MARKER)).unwrap();
    let corruption = || StoppedReplica::open(&data).unwrap().corruption;
    assert_eq!(corruption(), None);

    // This file may say that the log is a stale copy.
    let reason = data.join(Part::Log.reason_file());
    fs::create_dir(&reason).unwrap();
    assert!(corruption().unwrap().starts_with(&format!("cannot read {}: ", reason.display())));

    fs::write(data.join("raft/CURRENT"), "nonsense").unwrap();
    assert!(
        corruption().unwrap().starts_with(&format!("cannot open the Raft log in {}: ", data.join("raft").display()))
    );
    fs::remove_dir_all(data.join(LOG_DIRECTORY)).unwrap();
    disks.refuses(&[&data], "is not a data directory");
    fs::remove_file(data.join("synced")).unwrap();
    drop(open_log(&data));
    assert_eq!(corruption().as_deref(), Some("its Raft log was wiped"));
}

#[test]
fn a_linked_database_shares_only_its_table_files() {
    let disks = Disks::new();
    let names = ["000007.sst", "000008.log", "MANIFEST-000005"];
    fs::create_dir(disks.path("from")).unwrap();
    names.iter().for_each(|name| fs::write(disks.path("from").join(name), name).unwrap());
    link_database(&disks.path("from"), &disks.path("to")).unwrap();
    let linked = files(&disks.path("to")).into_values().map(|(bytes, links, _)| (bytes, links));
    assert!(linked.eq(names.map(Vec::from).into_iter().zip([2, 1, 1])));
}

#[test]
fn an_error_is_listed_once() {
    let mut skipped = Vec::new();
    for text in ["a", "b", "a"] {
        skip(anyhow::anyhow!(text), &mut skipped).unwrap();
    }
    assert_eq!(skipped, ["a", "b"]);
}
