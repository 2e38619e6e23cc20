//! On-disk state tests: snapshots, checkpoints, crashes and corruption.

use super::*;
use crate::{adapters::state_machine::StateMachine, node::tests::wait_until, state_machine::snapshot::stored_states};

/// Checks a fault's kind, and that its message contains `reason`.
#[track_caller]
fn assert_fault(fault: &Fault, kind: FaultKind, reason: &str) {
    assert!(fault.kind == kind && fault.message.contains(reason), "{fault:?}");
}

#[test]
fn a_snapshot_transfers_orders_outcomes_and_the_digest() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    for index in 2..40 {
        apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Buy, 1)]));
    }
    let (position, path) = state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
    let (other_directory, other) = open();
    apply(&other, 1, &Command::new(vec![listing("OLD", 1)]));
    let received = other_directory.path().join("received");
    copy_directory(&path, &received);
    other.install(&received, position.last_applied).unwrap();
    assert_eq!(other.flush_db().unwrap().dump().unwrap(), state.flush_db().unwrap().dump().unwrap());
    assert_eq!(other.totals(), state.totals());
    let replay = Command::new(vec![trade("k5", "A", Side::Buy, 1)]);
    assert!(matches!(apply(&other, 40, &replay)[0], Decision::Replayed(_)), "the snapshot contains outcomes");
    drop(other);
    assert_eq!(
        ReplicatedState::open(other_directory.path()).unwrap().applied_index(),
        40,
        "the installed state is durable"
    );
}

#[tokio::test]
async fn a_failed_snapshot_is_retried_until_it_succeeds() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    let obstacle = directory.path().join("snapshots/draft");
    std::fs::write(&obstacle, "").unwrap();
    let mut builder = StateMachine::new(Arc::clone(&state));
    let building = tokio::spawn(async move { builder.build_snapshot().await.unwrap().meta.last_log_id });
    while state.snapshot_problem().is_none() {
        assert!(!building.is_finished());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let problem = state.snapshot_problem().unwrap();
    assert!(problem.contains(obstacle.to_str().unwrap()), "{problem}");
    std::fs::remove_file(&obstacle).unwrap();
    assert_eq!(building.await.unwrap(), Some(log_id(1)));
    assert_eq!(state.snapshot_problem(), None);
}

#[tokio::test]
async fn a_restart_continues_from_an_installed_snapshot_without_a_checkpoint() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let sent = StateMachine::new(state).build_snapshot().await.unwrap();
    let (directory, other) = open();
    let received = SnapshotDir { path: directory.path().join("received") };
    copy_directory(&sent.snapshot.path, &received.path);
    std::fs::write(directory.path().join("snapshots/draft"), "").unwrap();
    let mut machine = StateMachine::new(Arc::clone(&other));
    let error = machine.install_snapshot(&sent.meta, received).await.unwrap_err();
    let fault = other.failed().await;
    assert_eq!(Fault::from(error), fault);
    assert!(fault.message.contains("after a restart, the replica continues"), "{fault}");
    drop((machine, other));
    assert_eq!(ReplicatedState::open(directory.path()).unwrap().applied_index(), 1);
}

/// Opens a copy of an open database's files, simulating a killed process.
fn killed(generation: &Path) -> (tempfile::TempDir, Arc<ReplicatedState>) {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("state")).unwrap();
    std::fs::write(directory.path().join("state/CURRENT"), "generation-1").unwrap();
    copy_directory(generation, &directory.path().join("state/generation-1"));
    let state = ReplicatedState::open(directory.path()).unwrap();
    (directory, state)
}

#[test]
fn a_killed_replica_keeps_whole_entries_and_applies_the_rest_again() {
    const ENTRY_TRADES: usize = 1_000;
    // Filling the real buffer would take seconds.
    const BUFFER_BYTES: usize = options::WRITE_BUFFER_BYTES / 8;
    let (_directory, state) = open();
    let db = state.flush_db().unwrap();
    db.db().set_options_cf(db.family(families::ORDERS), &[("write_buffer_size", &BUFFER_BYTES.to_string())]).unwrap();
    // Enough for one flush, but not for two.
    let trades: Vec<Trade> = (0..BUFFER_BYTES / 250)
        .map(|number| trade(&format!("{number:0>250}"), "A", [Side::Buy, Side::Sell][number % 2], 1))
        .collect();
    let commands = trades.chunks(ENTRY_TRADES).map(|trades| Command::new(trades.to_vec()));
    let entries: Vec<Entry> =
        (1..).zip([listed()].into_iter().chain(commands)).map(|(index, command)| entry(index, &command)).collect();
    entries.iter().for_each(|entry| drop(apply_now(&state, entry).unwrap()));
    while state.flush_db().unwrap().file_bytes().unwrap() == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    let (_copy, restarted) = killed(&state.generations.current().unwrap());
    let kept = restarted.applied_index() as usize;
    assert_eq!(restarted.orders_in_files().unwrap(), restarted.totals().orders);
    assert!(0 < kept && kept < entries.len(), "{kept} of {} entries", entries.len());
    entries[kept..].iter().for_each(|entry| drop(apply_now(&restarted, entry).unwrap()));
    assert!(
        restarted.flush_db().unwrap().dump().unwrap() == state.flush_db().unwrap().dump().unwrap(),
        "the state differs after entry {kept}"
    );
}

/// The log is purged up to the newest checkpoint, so the state must not be behind it.
#[test]
fn a_killed_replica_has_everything_up_to_its_newest_checkpoint() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 30)]));
    state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
    let rows = state.flush_db().unwrap().dump().unwrap();
    apply(&state, 3, &Command::new(vec![trade("l", "A", Side::Buy, 30)]));
    let (_copy, restarted) = killed(&state.generations.current().unwrap());
    assert_eq!(restarted.flush_db().unwrap().dump().unwrap(), rows);
}

/// A restore ends its switch while the database is still open.
#[test]
fn a_killed_replica_has_the_position_and_the_basket_id_that_a_restore_has_set() {
    let (_directory, state) = open();
    let position = LastApplied { last_applied: Some(log_id(7)), ..LastApplied::default() };
    state.current_db().bootstrap_at(&position, 9_000).unwrap();
    let (_copy, restarted) = killed(&state.generations.current().unwrap());
    assert_eq!((restarted.position(), restarted.inner().state.last_basket), (position, 9_000));
}

/// Reads could otherwise miss orders that were acknowledged but not written yet.
#[test]
fn nothing_can_be_read_after_a_failed_apply() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 30)]));
    let corrupt = LogCommand { bytes: b"\xff".to_vec().into(), context: None };
    let fault = apply_now(&state, &Entry { log_id: log_id(3), payload: EntryPayload::Normal(corrupt) }).unwrap_err();
    assert_fault(&fault, FaultKind::Incompatible, "cannot apply log entry 3");
    assert_eq!(state.read(&Query::Order(OrderByNumber(1))).unwrap_err(), fault);
    assert_eq!(state.flush_db().unwrap_err(), fault);
}

#[tokio::test]
async fn a_failed_flush_is_a_fault_at_the_next_write() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    std::fs::remove_dir_all(state.generations.current().unwrap()).unwrap();
    let error = state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap_err();
    let expected = format!("cannot create the checkpoint {}", directory.path().join("snapshots/draft").display());
    assert!(format!("{error:#}").contains(&expected), "{error:#}");
    apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 1)]));
    let fault = state.flush_db().unwrap_err();
    assert!(fault.message.contains("cannot use the state database") && fault.message.contains("(write)"), "{fault}");
    assert_eq!(state.failed().await, fault);
}

#[test]
fn a_backup_that_misses_a_file_starts_a_repair() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let generation = state.generations.current().unwrap();
    std::fs::remove_file(generation.join(std::fs::read_to_string(generation.join("CURRENT")).unwrap().trim())).unwrap();
    let fault = Fault::within(&state.temporary_checkpoint().unwrap_err()).unwrap();
    assert_fault(&fault, FaultKind::Corrupt, "MANIFEST");
    assert_eq!(state.old_corruption(), Some(fault));
}

/// A restart finds only the old state until `CURRENT` points to the new one.
#[test]
fn a_snapshot_replaces_the_old_state_only_after_the_switch_is_on_disk() {
    let [(sender, leader), (directory, state)] = [open(), open()];
    apply(&state, 1, &listed());
    apply(&leader, 1, &listed());
    apply(&leader, 2, &Command::new(vec![trade("k", "A", Side::Buy, 1)]));
    let install = |state: &ReplicatedState| {
        let snapshot = sender.path().join("sent");
        leader.flush_db().unwrap().checkpoint(&snapshot).unwrap();
        state.install(&snapshot, Some(log_id(2)))
    };
    let [old, new, obstacle] =
        ["generation-1", "generation-2", "CURRENT.new"].map(|name| directory.path().join("state").join(name));
    fs::create_dir(&obstacle).unwrap();
    let error = install(&state).unwrap_err().to_string();
    assert_eq!(error, format!("cannot write {}", directory.path().join("state/CURRENT").display()));
    assert_eq!(state.applied_index(), 1);
    drop(state);

    // Startup deletes all other directories, including the obstacle.
    let state = ReplicatedState::open(directory.path()).unwrap();
    assert_eq!((state.applied_index(), old.exists(), new.exists()), (1, true, false));
    install(&state).unwrap();
    assert_eq!((state.generations.current().unwrap(), old.exists()), (new, false));
}

/// Raft purges the log up to the newest checkpoint, so that one must have its final name.
#[test]
fn a_checkpoint_counts_only_after_it_has_been_renamed() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    let checkpoint = || state.generations.make_checkpoint(&state.flush_db().unwrap());
    let first = checkpoint().unwrap();
    apply(&state, 2, &listed());
    // A directory cannot be renamed to a link.
    let name = format!("snapshots/checkpoint-{:020}-term-{:020}", 2, 1);
    std::os::unix::fs::symlink("nowhere", directory.path().join(name)).unwrap();
    let error = checkpoint().unwrap_err().to_string();
    assert!(error.starts_with("cannot durably rename"), "{error}");
    assert_eq!(state.generations.newest_checkpoint(), Some(first));
}

#[test]
fn a_snapshot_with_an_unexpected_position_is_rejected() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    let (_, path) = state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
    let received = directory.path().join("received");
    copy_directory(&path, &received);
    let before = state.inventory().unwrap();
    let error = state.install(&received, Some(log_id(9))).unwrap_err().to_string();
    assert_eq!(error, format!("the snapshot ends at {:?}, expected {:?}", Some(log_id(1)), Some(log_id(9))));
    assert_eq!(state.inventory().unwrap(), before);
}

#[test]
fn verify_detects_a_corrupt_checkpoint() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    for index in 2..600 {
        apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Sell, 1)]));
    }
    let (_, path) = state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
    StateDb::verify(&path).unwrap();
    let files = std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    let largest = files
        .filter(|file| file.extension().is_some_and(|extension| extension == "sst"))
        .max_by_key(|file| file.metadata().unwrap().len())
        .unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    let among_the_rows = bytes.len() / 4;
    bytes[among_the_rows] ^= 1;
    std::fs::write(&largest, bytes).unwrap();
    let corruption = StateDb::verify(&path).unwrap_err();
    assert!(corruption.message.contains("is corrupt") && corruption.is_untrusted(), "{corruption}");
    // The state shares that file, so a new checkpoint would be no better.
    assert_eq!(state.check_checkpoint(&path).unwrap_err(), corruption);
    assert!(state.old_corruption().unwrap().message.contains("checksum mismatch"));
    assert_eq!((state.fault(), path.exists()), (None, true));
    std::fs::remove_dir_all(&path).unwrap();
    StateDb::verify(&path).unwrap();
}

/// A replica fails when it opens a file with a corrupt filter, so no snapshot or backup may pass one on. RocksDB opens
/// the first few files with the database, and the others when an iterator needs them.
#[test]
fn verify_detects_a_corrupt_filter_in_any_file() {
    for is_compacted in [false, true] {
        let (_directory, state) = open();
        let db = state.current_db();
        let filtered = [families::ROWS, families::OUTCOMES];
        for name in filtered {
            db.db().set_options_cf(db.family(name), &[("disable_auto_compactions", "true")]).unwrap();
        }
        apply(&state, 1, &listed());
        for index in 2..20 {
            apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Sell, 1)]));
            state.save().unwrap();
        }
        for name in filtered.into_iter().filter(|_| is_compacted) {
            db.db().compact_range_cf(db.family(name), None::<&[u8]>, None::<&[u8]>);
        }
        let (_, path) = state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
        let mut tables = db.db().live_files().unwrap();
        tables.retain(|table| filtered.contains(&table.column_family_name.as_str()));
        assert!(!tables.is_empty() && tables.iter().all(|table| (table.level > 0) == is_compacted));
        for table in tables {
            let file = path.join(table.name.trim_start_matches('/'));
            let intact = std::fs::read(&file).unwrap();
            // A bloom filter ends with -1, its variant, its number of probes, and two zeros.
            let ends_filter = |bytes: &[u8]| matches!(bytes, [0xff, 0, 1..=30, 0, 0]);
            let mut bytes = intact.clone();
            bytes[intact.windows(5).position(ends_filter).unwrap() - 1] ^= 1;
            std::fs::write(&file, bytes).unwrap();
            assert_fault(&StateDb::verify(&path).unwrap_err(), FaultKind::Corrupt, "block_type = Filter");
            std::fs::write(&file, intact).unwrap();
        }
        StateDb::verify(&path).unwrap();
    }
}

#[test]
fn incomplete_checkpoints_are_deleted_at_the_next_start() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    drop(state);
    for unfinished in ["draft", "draft.tmp", "removed"] {
        let unfinished = directory.path().join("snapshots").join(unfinished);
        std::fs::create_dir(&unfinished).unwrap();
        std::fs::write(unfinished.join("000004.sst"), "half").unwrap();
        let state = ReplicatedState::open(directory.path()).unwrap();
        assert!(!unfinished.exists() && state.generations.newest_checkpoint().is_none());
    }
}

#[test]
fn a_checkpoint_is_renamed_before_it_is_deleted() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    let checkpoint = |index| {
        apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Buy, 1)]));
        state.generations.make_checkpoint(&state.flush_db().unwrap())
    };
    let (_, oldest) = checkpoint(2).unwrap();
    checkpoint(3).unwrap();
    // A file blocks the new name, so the checkpoint must stay complete.
    let removed = directory.path().join("snapshots/removed");
    std::fs::write(&removed, "").unwrap();
    let refused = checkpoint(4).unwrap_err().to_string();
    assert!(refused.contains("snapshots/removed"), "{refused}");
    StateDb::position_in(&oldest).unwrap();
    // What a failed deletion has left is no obstacle.
    std::fs::remove_file(&removed).unwrap();
    std::fs::create_dir_all(removed.join("leftover")).unwrap();
    checkpoint(5).unwrap();
    assert!(!oldest.exists() && !removed.exists());
}

/// A crash, a snapshot or a query between two writes would see a position without its rows.
#[test]
fn the_applied_changes_and_a_step_of_the_index_each_reach_the_database_in_one_write() {
    let (_directory, state) = open();
    let db = state.current_db();
    let writes = || -> u64 {
        let statistics = db.db().property_value(rocksdb::properties::DBSTATS).unwrap().unwrap();
        let (_, counts) = statistics.split_once("Cumulative writes: ").unwrap();
        counts.split(' ').next().unwrap().parse().unwrap()
    };
    let before = writes();
    let buys = ["A", "B"].map(|stock| trade(stock, stock, Side::Buy, 1).into());
    let operations = listed().operations.into_iter().chain(buys);
    apply(&state, 1, &Command::new(Vec::from_iter(operations)));
    state.flush_db().unwrap();
    assert_eq!((writes() - before, db.totals().unwrap().orders), (1, 2));
    state.extend_index().unwrap();
    assert_eq!((writes() - before, indexed_orders(&state)), (2, 2));
}

#[test]
fn a_corrupt_or_missing_file_current_does_not_delete_the_state() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    drop(state);
    let current = directory.path().join("state/CURRENT");
    let path = directory.path().join("state/generation-1");
    let path = path.to_str().unwrap();
    for name in ["generation-2", "gener\u{1}tion-1", "", "generation-", "./generation-1", "generation-1/", path] {
        std::fs::write(&current, name).unwrap();
        let refused = Fault::within(&ReplicatedState::open(directory.path()).unwrap_err()).unwrap();
        assert!(refused.is_untrusted() && refused.message.contains("CURRENT"), "{refused}");
    }
    std::fs::remove_file(&current).unwrap();
    let refused = Fault::within(&ReplicatedState::open(directory.path()).unwrap_err()).unwrap();
    assert_fault(&refused, FaultKind::Corrupt, &format!("cannot read {}", current.display()));
    std::fs::write(&current, "generation-1").unwrap();
    assert_eq!(ReplicatedState::open(directory.path()).unwrap().applied_index(), 1);
}

#[test]
fn failed_returns_the_first_fault_of_the_database() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let failed = state.failed();
        tokio::pin!(failed);
        assert!(futures::poll!(failed.as_mut()).is_pending());
        state.faults.send_replace(Some(Fault::corrupt("first")));
        assert_eq!(failed.await.message, "first");
    });
}

fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

#[test]
fn a_snapshot_does_not_replace_orders_that_it_lacks() {
    // The leader rejects a buy of 999, and then has no order at all.
    for (leaders_quantity, is_written) in [(1, true), (1, false), (999, true)] {
        let (directory, leader) = open();
        let (other, observer) = open();
        for (state, key, quantity) in [(&leader, "new", leaders_quantity), (&observer, "forgotten", 1)] {
            apply(state, 1, &listed());
            apply(state, 2, &Command::new(vec![trade(key, "A", Side::Buy, quantity)]));
        }
        apply(&leader, 3, &listed());
        let snapshot = directory.path().join("sent");
        let before = observer.summary();
        if is_written {
            observer.flush_db().unwrap();
        }
        leader.flush_db().unwrap().checkpoint(&snapshot).unwrap();
        let error = observer.install(&snapshot, Some(log_id(3))).unwrap_err();
        let fault = Fault::within(&error).unwrap();
        assert_fault(
            &fault,
            FaultKind::Diverged,
            "its orders differ from the majority's (in the leader's snapshot); it has 1 order",
        );
        assert!(!fault.message.ends_with("orders"), "{fault}");
        assert_eq!((observer.fault(), observer.summary()), (Some(fault), before.clone()));
        // A recovery would refuse a directory with two states that differ.
        assert_eq!(stored_states(other.path()), [observer.generations.current().unwrap()]);
        // The check comes before the switch, so a restart finds the old state too. Unwritten orders are in the log.
        if is_written {
            observer.save().unwrap();
            drop(observer);
            assert_eq!(ReplicatedState::open(other.path()).unwrap().summary(), before);
        }
    }
}

#[test]
fn a_checkpoint_that_lacks_a_file_is_not_sent_and_does_not_prevent_a_start() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    let (_, checkpoint) = state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
    fs::remove_file(checkpoint.join("CURRENT")).unwrap();
    assert_fault(&StateDb::verify(&checkpoint).unwrap_err(), FaultKind::Corrupt, "CURRENT");
    drop(state);
    assert_eq!(ReplicatedState::open(directory.path()).unwrap().applied_index(), 1);
}

#[test]
fn a_checkpoint_that_is_corrupt_or_lost_is_replaced_without_a_repair() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let (_, checkpoint) = state.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
    for (lost, reason) in [
        (checkpoint.join("CURRENT").as_path(), "CURRENT"),
        (&checkpoint, "was deleted"),
        (checkpoint.parent().unwrap(), "was deleted"),
    ] {
        fs::remove_file(lost).or_else(|_| fs::remove_dir_all(lost)).unwrap();
        assert_fault(&state.check_checkpoint(&checkpoint).unwrap_err(), FaultKind::Corrupt, reason);
        state.check_checkpoint(&checkpoint).unwrap();
        assert_eq!((state.old_corruption(), state.fault()), (None, None));
    }
}

/// The control shows what RocksDB does by default.
#[test]
fn a_start_rewrites_no_file_only_to_reset_its_sequence_numbers() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 1)]));
    state.save().unwrap();
    let tables = |state: &ReplicatedState| {
        let db = state.current_db();
        db.db().wait_for_compact(&Default::default()).unwrap();
        let files = db.db().live_files().unwrap().into_iter().filter(|it| it.column_family_name == families::ORDERS);
        Vec::from_iter(files.map(|file| file.name))
    };
    let before = tables(&state);
    drop(state);
    let state = ReplicatedState::open(directory.path()).unwrap();
    // RocksDB looks for such files when a snapshot ends, as that of the inventory does.
    let after_a_snapshot = |index| {
        apply(&state, index, &Command::new(vec![listing(&format!("S{index}"), 1)]));
        state.inventory().unwrap();
        tables(&state)
    };
    assert_eq!(after_a_snapshot(3), before);
    let db = state.current_db();
    db.db().set_options_cf(db.family(families::ORDERS), &[("bottommost_file_compaction_delay", "0")]).unwrap();
    assert_ne!(after_a_snapshot(4), before);
}

/// After a failed fsync, the name of the new generation may be only in the page cache.
#[test]
fn a_start_deletes_the_replaced_generation_only_after_it_has_stored_the_switch_again() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    state.save().unwrap();
    drop(state);
    let [old, new, current] =
        ["generation-1", "generation-2", "CURRENT"].map(|name| directory.path().join("state").join(name));
    copy_directory(&old, &new);
    std::fs::write(&current, "generation-2").unwrap();
    // A link to a directory that does not exist cannot be written.
    let obstacle = current.with_extension("new");
    std::os::unix::fs::symlink("missing/file", &obstacle).unwrap();
    let error = format!("{:#}", ReplicatedState::open(directory.path()).map(drop).unwrap_err());
    assert!(error.contains("cannot write") && error.contains("CURRENT"), "{error}");
    assert!(old.exists());

    std::fs::remove_file(&obstacle).unwrap();
    assert_eq!(ReplicatedState::open(directory.path()).unwrap().applied_index(), 1);
    assert!(!old.exists());
}

#[tokio::test]
async fn replaced_generations_are_deleted_as_their_disks_come_back() {
    let root = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| root.path().join(name));
    // Replaces the link in one step, so that a deletion never finds it missing.
    let lead_to = |link: &Path, target: &Path| {
        std::os::unix::fs::symlink(target, link.with_extension("new")).unwrap();
        std::fs::rename(link.with_extension("new"), link).unwrap();
    };
    let file = root.path().join("file");
    std::fs::write(&file, "").unwrap();
    for link in [&first, &second] {
        std::fs::create_dir(link.with_extension("disk")).unwrap();
        lead_to(link, &link.with_extension("disk"));
        let db = StateDb::open(&link.join("generation"), Faults::new(None)).unwrap();
        db.retire();
        lead_to(link, &file);
        drop(db);
    }
    for link in [&first, &second] {
        let generation = link.with_extension("disk").join("generation");
        assert!(generation.exists());
        lead_to(link, &link.with_extension("disk"));
        wait_until("the generation is deleted", || !generation.exists()).await;
    }
}
