//! What an unusable record does to a replica, and which other states can supply it.

use std::{
    os::unix::fs::FileExt,
    sync::atomic::{AtomicBool, Ordering},
};

use bazaar_protocol::query::{BasketById, OrdersAfter};
use bazaar_shop::feed::Progress;

use super::{shop::Shop, *};
use crate::state_machine::families::{FAMILIES, ORDERS, OUTCOMES, ROWS, STOCKS};

/// Overwrites the start of each table file of a column family.
fn corrupt(db: &StateDb, family: &str) {
    for table in db.db().live_files().unwrap().iter().filter(|table| table.column_family_name == family) {
        let file = fs::File::options().write(true).open(db.path.join(table.name.trim_start_matches('/')));
        file.unwrap().write_all_at(b"nonsense", 0).unwrap();
    }
}

#[test]
fn corrupt_old_rows_start_a_repair_and_corrupt_stocks_stop_the_replica() {
    for family in [ORDERS, OUTCOMES, ROWS, STOCKS] {
        let shop = Shop::new();
        shop.trade(Side::Buy, 1).unwrap();
        shop.state.save().unwrap();
        let db = shop.state.current_db();
        corrupt(&db, family);
        let fault = db.scrub(family, &[]).unwrap_err();
        assert_eq!(fault.kind, FaultKind::Corrupt);
        let expected = if family == STOCKS { (None, Some(fault)) } else { (Some(fault), None) };
        assert_eq!((shop.state.old_corruption(), shop.state.fault()), expected, "{family}");
    }
}

#[test]
fn a_corrupt_block_of_any_family_fails_a_verification_and_a_copy() {
    let shop = Shop::new();
    shop.trade(Side::Buy, 1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    for family in FAMILIES {
        let path = directory.path().join(family);
        shop.state.flush_db().unwrap().copy_rows(&path).unwrap();
        let db = StateDb::open_read_only(&path).unwrap();
        corrupt(&db, family);
        for result in [StateDb::verify(&path), db.copy_rows(&path.with_extension("copy"))] {
            assert_eq!(result.map_err(|fault| fault.kind), Err(FaultKind::Corrupt), "{family}");
        }
    }
}

#[test]
fn a_corrupt_block_is_neither_the_end_of_a_scan_nor_an_absent_record() {
    type Read = fn(&Arc<ReplicatedState>) -> Result<(), Fault>;
    fn buy(key: &str) -> Operation {
        Trade { account: "ann".parse().ok(), ..trade(key, "A", Side::Buy, 1) }.into()
    }
    let reads: [(&str, &str, Read); 7] = [
        (ORDERS, "a page of orders", |state| state.read(&OrdersAfter { after: 0, limit: 9 }.into()).map(drop)),
        (ORDERS, "a digest", |state| state.current_db().digest_at(1).map(drop)),
        (OUTCOMES, "a batch of retries", |state| state.decide_without_log(&[buy("a"), buy("b")]).map(drop)),
        (ROWS, "a page of positions", |state| {
            state.read(&PositionsOf { account: "ann".parse().unwrap(), after: None, limit: 9 }.into()).map(drop)
        }),
        (ROWS, "the holds at a start", |state| state.current_db().load().map(drop)),
        (ROWS, "a basket", |state| state.read(&BasketById(1).into()).map(drop)),
        // This stops the replica, so it comes last.
        (ROWS, "a trade", |state| apply_now(state, &entry(4, &Command::new(vec![buy("c")]))).map(drop)),
    ];
    for reads in reads.chunk_by(|one, next| one.0 == next.0) {
        let shop = Shop::new();
        assert_eq!(shop.hold(1), 1);
        shop.apply(vec![buy("a"), buy("b")]);
        shop.state.save().unwrap();
        corrupt(&shop.state.current_db(), reads[0].0);
        for (_, what, read) in reads {
            assert_eq!(read(&shop.state).map_err(|fault| fault.kind), Err(FaultKind::Corrupt), "{what}");
        }
    }
}

#[test]
fn corrupt_stocks_stop_the_replica_also_after_it_has_installed_a_snapshot() {
    let (_leaders, leader) = open();
    let (directory, state) = open();
    apply(&leader, 1, &listed());
    let snapshot = directory.path().join("received");
    leader.flush_db().unwrap().checkpoint(&snapshot).unwrap();
    state.install(&snapshot, Some(log_id(1))).unwrap();
    let db = state.current_db();
    db.db().put_cf(db.family(STOCKS), b"C", b"").unwrap();
    let fault = state.inventory().unwrap_err();
    assert!(fault.message.contains("(stocks)"), "{fault}");
    assert_eq!(state.fault(), Some(fault));
}

#[test]
fn an_old_row_of_a_newer_release_fails_only_its_readers_and_such_a_stock_stops_the_replica() {
    let shop = Shop::new();
    let state = &shop.state;
    let db = state.flush_db().unwrap();
    let spoil = |family, key: &[u8]| db.db().put_cf(db.family(family), key, b"\xff").unwrap();
    spoil(ROWS, &rows::numbered(rows::BASKET, 1));
    assert!(state.read(&BasketById(1).into()).unwrap_err().is_incompatible());
    // The index must not stop short of such a record as if it were the end.
    for (family, key) in [(ORDERS, &1_u64.to_be_bytes()[..]), (ROWS, &rows::numbered(rows::EVENT, 3)[..])] {
        spoil(family, key);
        assert!(state.extend_index().unwrap_err().is_incompatible(), "{family}");
        db.db().delete_cf(db.family(family), key).unwrap();
    }
    assert_eq!((state.old_corruption(), state.fault()), (None, None));

    spoil(STOCKS, b"C");
    let fault = state.inventory().unwrap_err();
    state.fail(Fault::corrupt("a later fault"));
    assert!(fault.is_incompatible());
    assert_eq!((state.old_corruption(), state.fault()), (None, Some(fault)));
}

#[test]
fn a_failed_write_is_returned_and_a_system_error_stops_the_replica_even_in_old_rows() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    state.intercept(|access| if access == Access::Write { Err(Fault::corrupt("a bit")) } else { Ok(()) });
    assert_eq!(state.flush_db().unwrap_err(), Fault::corrupt("a bit"));

    let error = rocksdb::DB::open_default(directory.path().join("state/CURRENT/inside")).unwrap_err();
    let fault = state.current_db().failed(ORDERS, &error);
    assert_eq!(fault.kind, FaultKind::Io);
    assert_eq!((state.old_corruption(), state.fault()), (None, Some(fault)));
}

#[test]
fn an_expired_hold_without_its_basket_stops_the_replica_as_corrupt() {
    let shop = Shop::new();
    let id = shop.hold(1);
    let db = shop.state.flush_db().unwrap();
    db.db().delete_cf(db.family(ROWS), rows::numbered(rows::BASKET, id)).unwrap();
    let sweep = Command { time: Timestamp::from_millis(2 * shop.now_ms), ..Command::new(Vec::<Operation>::new()) };
    let fault = apply_now(&shop.state, &entry(3, &sweep)).unwrap_err();
    assert!(fault.kind == FaultKind::Corrupt && fault.message.contains("the hold 1 has no basket"), "{fault}");
    assert_eq!((shop.state.fault(), shop.state.applied_index()), (Some(fault), 2));
}

#[test]
fn apply_reads_a_row_again_that_could_not_be_loaded() {
    readers::never_run_out_of_time();
    let shop = Shop::new();
    let has_failed = Arc::new(AtomicBool::new(false));
    let fails = Arc::clone(&has_failed);
    shop.state.intercept(move |access| match access {
        Access::Read { family: ROWS, .. } if !fails.swap(true, Ordering::SeqCst) => Err(Fault::corrupt("a bit")),
        _ => Ok(()),
    });
    shop.trade(Side::Buy, 1).unwrap();
    assert!(has_failed.load(Ordering::SeqCst));
}

#[test]
fn only_a_state_with_the_same_orders_that_is_not_older_supplies_rows_and_a_newer_one_none_that_change() {
    let directory = tempfile::tempdir().unwrap();
    let copy_of = |state: &ReplicatedState, name: &str| {
        let path = directory.path().join(name);
        state.flush_db().unwrap().copy_rows(&path).unwrap();
        StateDb::open_read_only(&path).unwrap()
    };
    let buy = |state: &Arc<ReplicatedState>, index: u64, quantity| {
        apply(state, index, &Command::new(vec![trade(&index.to_string(), "A", Side::Buy, quantity)]));
    };
    let [(_own, state), (_other, diverged)] = [open(), open()];
    for (state, quantity) in [(&state, 1), (&diverged, 2)] {
        apply(state, 1, &listed());
        buy(state, 2, quantity);
    }
    let older = copy_of(&state, "older");
    // These are rejected, so the older state has the same orders.
    buy(&state, 3, 999);
    buy(&diverged, 3, 999);
    state.extend_index().unwrap();
    let [same, diverged] = [copy_of(&state, "same"), copy_of(&diverged, "diverged")];
    let bases = [ORDERS, OUTCOMES, STOCKS, ROWS].map(|family| (family, copy_of(&state, family)));
    buy(&state, 4, 1);
    let newer = copy_of(&state, "newer");

    for (family, base) in bases {
        corrupt(&base, family);
        let assemble = |others: &[&StateDb]| {
            let target = tempfile::tempdir().unwrap();
            let copy = StateDb::open(target.path(), Faults::new(None)).unwrap();
            salvage::assemble(&base, others, &copy).map_err(|error| Fault::within(&error).map(|fault| fault.kind))?;
            let stored = StateDb::open_read_only(target.path()).unwrap();
            assert_eq!(index::progress(&stored).unwrap(), Progress::default(), "the index is not copied");
            Ok(stored.dump().unwrap())
        };
        let [intact, failed] = [Ok(same.dump().unwrap()), Err(Some(FaultKind::Corrupt))];
        assert!(assemble(&[&older, &diverged, &same]) == intact, "{family}");
        let expected = if [STOCKS, ROWS].contains(&family) { failed } else { intact };
        assert!(assemble(&[&older, &diverged, &newer]) == expected, "{family}");
    }
}

/// Without it, its key could trade a second time.
#[test]
fn a_salvage_keeps_an_outcome_that_it_cannot_decode() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    let db = state.flush_db().unwrap();
    db.db().put_cf(db.family(OUTCOMES), key("k").stored().to_bytes(), b"\xff").unwrap();
    let copy = StateDb::open(&directory.path().join("copy"), Faults::new(None)).unwrap();
    salvage::assemble(&db, &[], &copy).unwrap();
    assert_eq!(copy.dump().unwrap(), db.dump().unwrap());
}
