//! Copies, checkpoints and the index stay consistent while other threads use the state.

use std::{
    sync::{
        Barrier,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use bazaar_protocol::query::FindOrders;
use bazaar_shop::filter::AccountFilter;

use super::*;

/// Creates the next order, and writes it to the database.
fn write_order(state: &Arc<ReplicatedState>) {
    let index = state.applied_index() + 1;
    let side = [Side::Buy, Side::Sell][index as usize % 2];
    apply(state, index, &Command::new(vec![trade(&index.to_string(), "A", side, 1)]));
    state.flush_db().unwrap();
}

/// Runs `work` on two threads at once, with the arguments 0 and 1.
fn on_two_threads(work: impl Fn(usize) + Sync) {
    let start = Barrier::new(2);
    let run = |number| {
        start.wait();
        work(number);
    };
    thread::scope(|scope| {
        scope.spawn(|| run(0));
        run(1);
    });
}

#[test]
fn an_inventory_has_the_stocks_of_its_log_index_although_an_entry_is_applied_during_the_read() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let before = state.inventory().unwrap();
    let weak = Arc::downgrade(&state);
    let has_applied = AtomicBool::new(false);
    state.intercept(move |access| {
        if matches!(access, Access::Read { family: families::META, .. }) && !has_applied.swap(true, Ordering::SeqCst) {
            write_order(&weak.upgrade().unwrap());
        }
        Ok(())
    });
    assert_eq!((state.inventory().unwrap(), state.applied_index()), (before, 2));
}

/// On a file system without hard links, snapshots and backups are such copies.
#[test]
fn a_copy_of_the_rows_ends_at_one_entry_although_more_are_applied_meanwhile() {
    const ORDERS_MAX: u64 = 5_000;
    let (directory, state) = open();
    apply(&state, 1, &listed());
    let db = state.flush_db().unwrap();
    let path = directory.path().join("copy");
    thread::scope(|scope| {
        let copying = scope.spawn(|| db.copy_rows(&path).unwrap());
        while !copying.is_finished() && state.totals().orders < ORDERS_MAX {
            write_order(&state);
        }
    });
    let copy = StateDb::open_read_only(&path).unwrap();
    let totals = copy.compute_totals().unwrap();
    let store::Inventory { log_index, stocks, .. } = copy.inventory().unwrap();
    assert_eq!((copy.totals().unwrap(), log_index, stocks[0].trade_volume), (totals, totals.orders + 1, totals.orders));
}

/// Raft can build a snapshot while it installs another one.
#[test]
fn checkpoints_that_are_created_at_once_each_have_their_own_state() {
    let states = [open(), open()];
    for ((_, state), index) in states.iter().zip(1..) {
        apply(state, index, &listed());
    }
    on_two_threads(|number| {
        let state = &states[number].1;
        for _ in 0..3 {
            let (position, path) = states[0].1.generations.make_checkpoint(&state.flush_db().unwrap()).unwrap();
            assert_eq!([position, StateDb::position_in(&path).unwrap()], [state.position(), state.position()]);
        }
    });
}

/// The indexer and each search extend the index.
#[test]
fn an_index_that_two_threads_extend_lists_each_order_once() {
    const THREAD_ORDERS: usize = 50;
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    // A step reads how far the index has come. Give the other thread a chance to get further.
    state.intercept(|access| {
        if access == (Access::Read { family: families::ROWS, key: &[rows::INDEX] }) {
            thread::yield_now();
        }
        Ok(())
    });
    let applying = Mutex::new(&state);
    on_two_threads(|_| {
        for _ in 0..THREAD_ORDERS {
            write_order(&applying.lock());
            state.extend_index().unwrap();
        }
    });
    let search = FindOrders {
        name: Some(name("A")),
        account: AccountFilter::Any,
        after: 0,
        before: u64::MAX,
        newest_first: false,
        limit: 4 * THREAD_ORDERS,
    };
    let numbers = query(&state, search).0.unwrap().orders.into_iter().map(|order| order.number);
    assert_eq!(Vec::from_iter(numbers), Vec::from_iter(1..=2 * THREAD_ORDERS as u64));
}
