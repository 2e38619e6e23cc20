//! Which checkpoint is in use, and which ones are kept.

use std::os::unix::fs::MetadataExt;

use super::*;
use crate::{
    raft::records::tests::NEWER_RELEASES,
    state_machine::snapshot::{stored_checkpoints, stored_position, stored_states},
};

/// Applies an entry with this index, and creates a checkpoint.
fn checkpoint_at(state: &Arc<ReplicatedState>, index: u64) -> PathBuf {
    apply(state, index, &listed());
    state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap().1
}

fn newest(state: &ReplicatedState) -> Option<PathBuf> {
    state.generations.newest_checkpoint().map(|(_, path)| path)
}

#[test]
fn a_start_uses_the_newest_checkpoint_until_the_log_is_purged_beyond_it() {
    let (directory, state) = open();
    let [_, second] = [1, 2].map(|index| checkpoint_at(&state, index));
    drop(state);
    let state = ReplicatedState::open(directory.path()).unwrap();
    for (purged, expected) in [(None, Some(&second)), (Some(log_id(2)), Some(&second)), (Some(log_id(3)), None)] {
        state.generations.forget_checkpoint_before(purged);
        assert_eq!(newest(&state).as_ref(), expected, "{purged:?}");
    }
}

#[test]
fn checkpoints_that_end_before_their_names_say_are_not_used_and_displace_no_intact_one() {
    let (directory, state) = open();
    let [first, second] = [1, 2].map(|index| checkpoint_at(&state, index));
    drop(state);
    let named = |index: u64| first.with_file_name(format!("checkpoint-{index:020}-term-{:020}", 1));
    fs::rename(&first, named(8)).unwrap();
    fs::rename(second, named(9)).unwrap();
    let state = ReplicatedState::open(directory.path()).unwrap();
    assert_eq!(newest(&state), None);
    checkpoint_at(&state, 3);
    assert_eq!(stored_checkpoints(directory.path()), [3, 8, 9].map(named));
    assert_eq!(StateDb::position_in(&checkpoint_at(&state, 9)).unwrap().last_applied, Some(log_id(9)));
    assert_eq!((newest(&state), stored_checkpoints(directory.path())), (Some(named(9)), [8, 9].map(named).into()));
}

#[test]
fn leftovers_neither_block_a_checkpoint_nor_count_as_one_and_an_unchanged_one_keeps_its_files() {
    let (directory, state) = open();
    let [draft, removed] = ["snapshots/draft", "snapshots/removed"].map(|name| directory.path().join(name));
    [&draft, &removed].iter().for_each(|leftover| fs::create_dir(leftover).unwrap());
    let kept = [1, 2].map(|index| checkpoint_at(&state, index));
    assert_eq!(stored_checkpoints(directory.path()), kept);
    let being_sent = fs::File::open(kept[1].join("CURRENT")).unwrap();
    state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
    assert_eq!((being_sent.metadata().unwrap().nlink(), draft.exists()), (1, false));
}

#[test]
fn the_age_of_the_snapshot_is_that_of_the_newest_checkpoint() {
    let (_directory, state) = open();
    assert_eq!(state.snapshot_age(), None);
    let [_, newest] = [1, 2].map(|index| checkpoint_at(&state, index));
    let age = Duration::from_secs(3_600);
    fs::File::open(newest.join("CURRENT")).unwrap().set_modified(std::time::SystemTime::now() - age).unwrap();
    // A file system may round the time.
    assert!((age / 2..2 * age).contains(&state.snapshot_age().unwrap()));
}

/// A snapshot from the leader can overtake a checkpoint that is being built.
#[test]
fn an_older_checkpoint_does_not_become_the_newest() {
    let [(_directory, state), (_other_directory, ahead)] = [open(), open()];
    apply(&ahead, 5, &listed());
    let (_, installed) = state.generations.make_checkpoint(&ahead.flush_db().unwrap()).unwrap();
    checkpoint_at(&state, 1);
    assert_eq!((newest(&state), state.last_included_index()), (Some(installed), Some(5)));
    apply(&state, 6, &listed());
    assert_eq!(state.last_included_index(), Some(6));
}

#[test]
fn a_lost_checkpoint_is_replaced_only_if_it_is_the_newest_and_the_state_is_intact() {
    let (directory, state) = open();
    let [old, new] = [1, 2].map(|index| checkpoint_at(&state, index));
    apply(&state, 3, &listed());
    let lose = |path: &Path| {
        fs::remove_dir_all(path).unwrap();
        let expected = Fault::corrupt(format!("the checkpoint {} was deleted", path.display()));
        assert_eq!(state.check_checkpoint(path), Err(expected));
        stored_checkpoints(directory.path())
    };
    assert_eq!(lose(&old), std::slice::from_ref(&new));
    state.note_old_corruption(Fault::corrupt("a bit"));
    assert!(lose(&new).is_empty());
    fs::remove_dir_all(directory.path().join("snapshots")).unwrap();
    assert_eq!(StateDb::verify(&new), Ok(()), "a deleted checkpoint is not corrupt");
}

#[test]
fn a_checkpoint_of_a_newer_release_is_not_replaced_and_prevents_a_start() {
    let (directory, state) = open();
    let checkpoint = checkpoint_at(&state, 1);
    NEWER_RELEASES[0](&checkpoint);
    let fault = state.check_checkpoint(&checkpoint).unwrap_err();
    let why =
        format!("the checkpoint {} cannot be verified: the column family 'later' is unknown", checkpoint.display());
    assert_eq!(fault, Fault::new(FaultKind::Incompatible, why));
    let opening = StateDb::open(&checkpoint, Faults::new(None)).unwrap_err().to_string();
    assert!(opening.starts_with(&format!("cannot open the state database {}: ", checkpoint.display())), "{opening}");
    for error in [StateDb::position_in(&checkpoint).unwrap_err(), StateDb::open_read_only(&checkpoint).unwrap_err()] {
        assert_eq!(error.to_string(), format!("cannot read the checkpoint {}", checkpoint.display()));
    }
    assert!(Fault::within(&StateDb::open(&checkpoint, Faults::new(None)).unwrap_err()).unwrap().is_incompatible());
    drop(state);
    assert!(Fault::within(&ReplicatedState::open(directory.path()).unwrap_err()).unwrap().is_incompatible());
}

#[test]
#[cfg(target_os = "linux")]
fn a_checkpoint_that_cannot_be_read_is_not_called_corrupt() {
    let (_directory, state) = open();
    let checkpoint = checkpoint_at(&state, 1);
    let manifest = fs::read_to_string(checkpoint.join("CURRENT")).unwrap();
    crate::raft::fault::tests::make_unreadable(&checkpoint.join(manifest.trim()));
    let fault = StateDb::verify(&checkpoint).unwrap_err();
    assert!(fault.is_unreadable() && fault.message.contains("cannot be verified"), "{fault}");
}

#[test]
fn a_recovery_sees_generations_complete_checkpoints_and_a_replacement() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    assert_eq!((stored_position(root).unwrap(), stored_states(root)), (None, Vec::new()));
    let checkpoints = (1..=5).map(|number| format!("snapshots/checkpoint-{number}"));
    let names = ["state/generation-1".into()].into_iter().chain(checkpoints).chain(["replacement".into()]);
    let states = Vec::from_iter(names.map(|name: String| root.join(name)));
    for path in states.iter().chain(&["snapshots/draft", "replacement.partial"].map(|name| root.join(name))) {
        fs::create_dir_all(path).unwrap();
    }
    assert_eq!(stored_states(root), states);
    assert!(stored_position(root).unwrap_err().to_string().contains("CURRENT"));
}

#[test]
fn checkpoints_that_cannot_be_listed_do_not_count_as_missing() {
    let (directory, state) = open();
    let snapshots = directory.path().join("snapshots");
    fs::remove_dir(&snapshots).unwrap();
    fs::write(&snapshots, "").unwrap();
    let error = state.generations.find_newest_checkpoint().unwrap_err();
    assert_eq!(error.to_string(), format!("cannot read {}", snapshots.display()));
}

#[tokio::test]
async fn an_installed_snapshot_is_in_use_at_once_and_the_installation_outlasts_the_readers_of_the_old_state() {
    let [(_directory, leader), (_other_directory, state)] = [open(), open()];
    let snapshot = checkpoint_at(&leader, 5);
    let reader = state.current_db();
    let old = reader.path.clone();
    let installer = Arc::clone(&state);
    let installing = std::thread::spawn(move || installer.install(&snapshot, Some(log_id(5))).map(|()| old.exists()));
    crate::node::tests::wait_until("the snapshot is applied", || state.applied_index() == 5).await;
    assert_eq!([4, 5].map(|index| state.checksum_at(index)), [None, leader.checksum_at(5)]);
    assert!(reader.path.exists());
    drop(reader);
    assert!(!installing.join().unwrap().unwrap(), "the old state is deleted");
}

/// Raft installs the replica's own checkpoint if the state is lost. The purged log cannot replace it.
#[test]
fn a_checkpoint_outlasts_a_failed_attempt_to_rebuild_the_state_from_it() {
    rebuild_twice(|_| {});
    // A directory cannot be linked, like any file on some file systems.
    rebuild_twice(|checkpoint| fs::create_dir(checkpoint.join("other")).unwrap());
}

fn rebuild_twice(prepare: impl Fn(&Path)) {
    let (directory, state) = open();
    let checkpoint = checkpoint_at(&state, 5);
    prepare(&checkpoint);
    let summary = state.summary();
    drop(state);
    fs::remove_dir_all(directory.path().join("state")).unwrap();
    let state = ReplicatedState::open(directory.path()).unwrap();
    fs::create_dir(directory.path().join("state/CURRENT.new")).unwrap();
    assert!(state.install(&checkpoint, Some(log_id(5))).unwrap_err().to_string().starts_with("cannot write"));
    drop(state);

    let state = ReplicatedState::open(directory.path()).unwrap();
    assert_eq!(newest(&state).as_ref(), Some(&checkpoint));
    state.install(&checkpoint, Some(log_id(5))).unwrap();
    assert_eq!(state.summary(), summary);
    apply(&state, 6, &listed());
    state.save().unwrap();
    assert_eq!(StateDb::position_in(&checkpoint).unwrap(), summary.position, "the checkpoint stays frozen");
}

#[test]
fn a_lost_checkpoint_that_cannot_be_replaced_yet_does_not_make_the_state_corrupt() {
    let (directory, state) = open();
    let lost = checkpoint_at(&state, 1);
    fs::remove_dir_all(&lost).unwrap();
    let obstacle = directory.path().join("snapshots/draft");
    fs::write(&obstacle, "").unwrap();
    let deleted = Err(Fault::corrupt(format!("the checkpoint {} was deleted", lost.display())));
    assert_eq!(state.check_checkpoint(&lost), deleted);
    assert_eq!((lost.exists(), state.old_corruption(), state.fault()), (false, None, None));
    fs::remove_file(obstacle).unwrap();
    assert_eq!([(); 2].map(|()| state.check_checkpoint(&lost)), [deleted, Ok(())]);
}
