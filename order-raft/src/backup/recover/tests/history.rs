//! Which states and entries a recovery uses, and which orders it calls certain.

use bazaar_shop::{apply::Totals, digest::Digest};

use super::*;
use crate::{
    backup::tests::put,
    state_machine::{families::META, store::TOTALS_KEY},
};

/// Makes the only state of a data directory disagree with its own digest.
fn spoil_digest(data: &Path) {
    fs::remove_dir_all(data.join("snapshots")).unwrap();
    let db = StateDb::open(&data.join("state/generation-1"), Faults::new(None)).unwrap();
    put(&db, META, TOTALS_KEY, &Totals { digest: Digest::default(), ..db.totals().unwrap() });
}

#[test]
fn orders_are_certain_up_to_the_commit_index_and_only_in_its_term() {
    let disks = Disks::new();
    let common = Log::new().buys(1, 2);
    let [deposed, elected] = [disks.replica(1, &common.buys(1, 1)), disks.replica(2, &common.buys(2, 3))];
    open_log(&elected).note_committed(Some(log_id(2, 5))).unwrap();
    let recovered = disks.recover(&[&deposed, &elected]).unwrap();
    assert_eq!((recovered.committed_orders, recovered.orders), (4, 5));

    // Now only the deposed leader has an entry 4.
    block_on(open_log(&elected).purge(log_id(2, 5))).unwrap();
    let recovered = disks.recover(&[&deposed, &elected]).unwrap();
    assert_eq!((recovered.committed_orders, recovered.orders), (0, 3));
    assert_eq!((recovered.complete, recovered.lost_through), (false, Some(position(log_id(2, 6)))));

    // The elected leader's entry 6 follows its own entry 5, not that of the deposed one.
    let recovered = disks.recover(&[&disks.replica(1, &common.buys(1, 4)), &elected]).unwrap();
    assert_eq!((recovered.index, recovered.lost_through), (5, Some(position(log_id(2, 6)))));
}

#[test]
fn entries_that_only_an_unusable_state_has_are_reported_as_lost() {
    let disks = Disks::new();
    let early = Log::new().buys(1, 2);
    let spoiled = disks.purged(1, &early.buys(1, 1), 4);
    spoil_digest(&spoiled);
    fs::remove_dir_all(spoiled.join(LOG_DIRECTORY)).unwrap();
    fs::remove_file(spoiled.join("synced")).unwrap();
    let recovered = disks.recover(&[&spoiled, &disks.replica(2, &early)]).unwrap();
    assert_eq!((recovered.orders, recovered.lost_through), (2, Some(position(log_id(1, 4)))));
}

#[test]
fn a_log_continues_after_a_corrupt_entry_that_another_log_supplies() {
    let disks = Disks::new();
    let early = Log::new().buys(1, 2);
    let longer = disks.replica(1, &early.buys(1, 2));
    open_log(&longer).corrupt(3);
    let recovered = disks.recover(&[&longer, &disks.replica(2, &early)]).unwrap();
    assert_eq!((recovered.orders, recovered.skipped.len()), (4, 1), "{recovered:?}");
}

#[test]
fn a_state_that_does_not_match_its_digest_is_neither_used_nor_a_contradiction() {
    let disks = Disks::new();
    let early = Log::new().buys(1, 2);
    let spoiled = disks.purged(1, &early.buys(1, 1), 4);
    spoil_digest(&spoiled);
    let recovered = disks.recovers(&[&spoiled, &disks.purged(2, &early, 3)], &early);
    let state = spoiled.join("state/generation-1");
    assert_eq!(recovered.skipped[0], format!("the orders in {} do not match their digest", state.display()));
    assert_eq!(disks.recover(&[&spoiled, &disks.purged(3, &early.buys(1, 2), 5)]).unwrap().orders, 4);
}

#[test]
fn the_newest_state_is_used_even_if_another_replica_has_the_newest_log() {
    let disks = Disks::new();
    let early = Log::new().buys(1, 2);
    let recovered = disks.recover(&[&disks.purged(1, &early.buys(1, 2), 2), &disks.purged(2, &early, 3)]).unwrap();
    assert_eq!((recovered.committed_orders, recovered.orders), (2, 4));
}

#[test]
fn old_orders_are_counted_after_an_interrupted_count_but_not_across_a_gap() {
    let disks = Disks::new();
    let old = disks.purged(1, &Log::new().buys(1, 4), 2);
    let backup = StateDb::open_read_only(&old.join("snapshots/checkpoint-1")).unwrap();
    let count = || count_orders(&old, &backup, &disks.path("scratch")).map_err(|error| error.to_string());
    fs::create_dir_all(disks.path("scratch/state/generation-1")).unwrap();
    assert_eq!(count(), Ok(OrderCount { log_end: position(log_id(1, 5)), total: 4, not_in_backup: 3 }));
    block_on(open_log(&old).purge(log_id(1, 3))).unwrap();
    assert_eq!(count(), Err("its log has a gap".into()));
    fs::write(old.join("CORRUPT"), "an old copy").unwrap();
    assert_eq!(count(), Err("its log is corrupt".into()));
}
