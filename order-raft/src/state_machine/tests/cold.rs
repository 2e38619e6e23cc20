//! The runtime thread never waits for the disk. RocksDB counts the blocks that each thread reads from files, so these
//! tests need no slow disk.

use std::{
    pin::pin,
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
};

use bazaar_shop::{
    Operation,
    operation::{Actor, NewBasket, Return},
};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use tempfile::TempDir;

use super::{
    costs::{buy, operations, prepared, queries},
    *,
};
use crate::{
    node::tests::{in_time, wait_until},
    raft::waits::tests::{AGES, hang},
};

/// Runs `work` on a state that has just been opened, so that RocksDB's cache is empty. Returns the result, and how many
/// blocks this thread has read meanwhile.
async fn cold<T>(directory: &TempDir, work: impl AsyncFnOnce(&Arc<ReplicatedState>) -> T) -> (T, u64) {
    let state = ReplicatedState::open(directory.path()).unwrap();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counts = PerfContext::default();
    counts.reset();
    let result = work(&state).await;
    let blocks = counts.metric(PerfMetric::BlockReadCount);
    state.save().unwrap();
    // Otherwise a compaction at the next start would fill the cache.
    state.current_db().db().wait_for_compact(&Default::default()).unwrap();
    (result, blocks)
}

fn prepared_on_disk() -> TempDir {
    let (directory, state) = prepared();
    state.save().unwrap();
    directory
}

#[tokio::test]
async fn no_operation_reads_a_block_on_the_runtime_thread() {
    readers::never_run_out_of_time();
    let directory = prepared_on_disk();
    let batch = || Command::new((0..1_000).map(|number| buy(&format!("batch {number}"))).collect());
    let sweep = Command { time: Timestamp::from_millis(60_000), ..Command::new(Vec::<Operation>::new()) };
    let singles = operations().into_iter().map(|(what, operation)| (what, Command::new(vec![operation])));
    let commands = singles.chain([("batch", batch()), ("batch, repeated", batch()), ("sweep", sweep)]);
    let mut on_disk = Vec::new();
    for (index, (what, command)) in (3..).zip(commands) {
        let has_left = Arc::new(AtomicBool::new(false));
        let (_, blocks) = cold(&directory, async |state| {
            let has_left = Arc::clone(&has_left);
            let runtime = thread::current().id();
            state.intercept(move |access| {
                has_left.fetch_or(access != Access::Write && thread::current().id() != runtime, Ordering::Relaxed);
                Ok(())
            });
            state.apply_next(&entry(index, &command)).await.unwrap()
        })
        .await;
        assert_eq!(blocks, 0, "{what}");
        on_disk.extend(has_left.load(Ordering::Relaxed).then_some(what));
    }
    // Opening a database loads its filters and a few blocks, which is all that the others need.
    assert!(on_disk.len() > operations().len() / 2, "only these entries need the disk: {on_disk:?}");
}

/// RocksDB's batched lookup would read the file whatever its options say, and without counting it.
#[tokio::test]
async fn old_keys_are_looked_up_on_another_thread() {
    readers::never_run_out_of_time();
    let (directory, state) = open();
    let trades = Vec::from_iter((0..1_000).map(|number| trade(&number.to_string(), "A", Side::Buy, 1)));
    let keys = Vec::from_iter(trades.iter().take(store::LOOKUP_KEYS_MAX).map(|trade| trade.key.stored()));
    apply(&state, 1, &Command::new(trades));
    state.save().unwrap();
    drop(state);
    let state = ReplicatedState::open(directory.path()).unwrap();
    let db = state.current_db();
    let threads = state.apply_readers.run(1, move |_| db.outcomes(&keys).map(|_| thread::current().id())).await;
    assert_ne!(threads.unwrap(), [thread::current().id()]);
}

#[tokio::test]
async fn no_query_reads_a_block_on_the_runtime_thread() {
    let directory = prepared_on_disk();
    let mut on_disk = 0;
    for (what, query) in queries() {
        let (expected, needed) = cold(&directory, async |state| state.read(&query).unwrap()).await;
        let (results, blocks) = cold(&directory, async |state| {
            // The second time, a part of what it needs is in the cache.
            [state.read_all(vec![query.clone()]).await.unwrap(), state.read_all(vec![query.clone()]).await.unwrap()]
        })
        .await;
        assert!(results.concat() == [expected.clone(), expected], "{what}");
        assert_eq!(blocks, 0, "{what}");
        on_disk += usize::from(needed > 0);
    }
    assert!(on_disk > queries().len() / 2, "only {on_disk} queries need the disk");
}

/// Applies each of some entries whose records are partly in the database and partly unwritten. At each of its reads in
/// turn, `trouble` interferes. The entry must then have its usual result, or fail if `may_fail`.
fn check_every_read(may_fail: bool, trouble: fn(&ReplicatedState) -> Result<(), Fault>) {
    let of_ann = |key, stock, side| Trade { account: "ann".parse().ok(), ..trade(key, stock, side, 3) };
    let back = Return { key: key("back"), number: 3, quantity: None, restock: true, actor: Actor::Admin };
    let cases = [
        ("a key that is unwritten", of_ann("sold", "A", Side::Sell).into()),
        ("a position whose deletion is unwritten", of_ann("new", "A", Side::Buy).into()),
        ("a position that is written", of_ann("new", "C", Side::Buy).into()),
        ("an order and a position that are unwritten", Operation::Return(back)),
    ];
    for (what, operation) in cases {
        // Returns the result of the entry, and the records that it has read.
        let run = |troubled: Option<Vec<u8>>| {
            let (_directory, state) = open();
            let listed = ["A", "B", "C"].map(|stock| Operation::from(listing(stock, 9)));
            let written = [of_ann("a", "A", Side::Buy), of_ann("c", "C", Side::Buy)].map(Operation::from);
            apply(&state, 1, &Command::new([&listed[..], &written].concat()));
            state.flush_db().unwrap();
            apply(&state, 2, &Command::new(vec![of_ann("b", "B", Side::Buy), of_ann("sold", "A", Side::Sell)]));
            let reads = Arc::new(Mutex::new(Vec::new()));
            let (weak, noted) = (Arc::downgrade(&state), Arc::clone(&reads));
            state.intercept(move |access| {
                let Access::Read { key, .. } = access else { return Ok(()) };
                noted.lock().push(key.to_vec());
                if troubled.as_deref() == Some(key) { trouble(&weak.upgrade().unwrap()) } else { Ok(()) }
            });
            let decisions = apply_now(&state, &entry(3, &Command::new(vec![operation.clone()])));
            let reads = reads.lock().clone();
            (decisions.map(|decisions| (decisions, state.flush_db().unwrap().dump().unwrap())), reads)
        };
        let (expected, reads) = run(None);
        assert!(expected.is_ok() && !reads.is_empty(), "{what}");
        for key in reads {
            let (result, _) = run(Some(key.clone()));
            assert!(result == expected || (may_fail && result.is_err()), "{what}, at {}", key.escape_ascii());
        }
    }
}

/// A query can write the unwritten changes at any time, on another thread.
#[test]
fn records_that_move_to_the_database_during_a_load_are_not_missed() {
    check_every_read(false, |state| state.flush_db().map(drop));
}

#[test]
fn a_record_that_cannot_be_read_never_counts_as_absent() {
    check_every_read(true, |_| Err(Fault::corrupt("a bit")));
}

#[tokio::test]
async fn a_stalled_write_holds_up_apply_and_queries_but_neither_the_thread_nor_a_lock() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    state.save().unwrap();
    let db = state.current_db();
    let stall_at = |files| {
        let triggers = [("level0_slowdown_writes_trigger", files), ("level0_stop_writes_trigger", files)];
        db.db().set_options_cf(db.family(families::STOCKS), &triggers).unwrap();
    };
    /// Ends the stall even if the test fails, because closing the state would wait for that.
    struct Release<F: Fn()>(F);
    impl<F: Fn()> Drop for Release<F> {
        fn drop(&mut self) {
            self.0();
        }
    }
    let release = Release(|| stall_at("99"));
    stall_at("1");
    let trades = (0..UNWRITTEN_OUTCOMES_MAX).map(|number| trade(&number.to_string(), "A", Side::Buy, 1));
    let entry = entry(2, &Command::new(trades.collect()));
    let mut applying = pin!(state.apply_next(&entry));
    tokio::select! {
        biased;
        _ = &mut applying => panic!("the write was not stalled"),
        () = wait_until("the entry is executed", || state.applied_index() == 2) => {}
    }
    let mut reading = pin!(state.read_all(vec![OrderByNumber(100).into()]));
    assert!(futures::poll!(&mut reading).is_pending() && futures::poll!(&mut applying).is_pending());
    assert_eq!(state.stock(&name("A")).unwrap().on_hand, 0);
    wait_until("the stall is watched", || !state.waits.longest().is_zero()).await;
    drop(release);
    in_time(applying).await.unwrap();
    assert!(OrderByNumber(100).decode_output(&in_time(reading).await.unwrap()[0].0).unwrap().is_some());
}

#[tokio::test]
async fn queries_use_a_limited_number_of_threads_at_once_and_apply_does_not_wait_for_them() {
    let directory = prepared_on_disk();
    let state = ReplicatedState::open(directory.path()).unwrap();
    let started = Arc::new(Mutex::new(Vec::new()));
    let (finish, finished) = mpsc::channel::<()>();
    let finished = Mutex::new(finished);
    let jobs = Arc::clone(&started);
    let mut report = Box::pin(state.query_readers.run(10 * QUERY_THREADS_MAX, move |number| {
        readers::may_block()?;
        jobs.lock().push(number);
        let _ = finished.lock().recv();
        Ok(())
    }));
    tokio::select! {
        _ = &mut report => panic!("the jobs have not waited"),
        () = wait_until("all threads are busy", || started.lock().len() == QUERY_THREADS_MAX) => {}
    }
    in_time(state.apply_next(&entry(3, &Command::new(vec![buy("bought")])))).await.unwrap();
    // The other jobs never start if nobody waits for them.
    drop((report, finish));
    wait_until("the threads have ended", || Arc::strong_count(&started) == 1).await;
    assert_eq!(started.lock().len(), QUERY_THREADS_MAX);
}

#[test]
fn a_checkpoint_that_cannot_be_opened_is_neither_verified_nor_corrupt() {
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("a file");
    fs::write(&file, "").unwrap();
    assert_eq!(StateDb::verify(&file).unwrap_err().kind, FaultKind::Io);
}

/// Otherwise a long scan on a slow disk would look like a read that hangs.
#[test]
fn each_row_that_a_query_reads_is_progress() {
    let (_directory, state) = prepared();
    let db = state.flush_db().unwrap();
    let keys = [key("a").stored(), key("b").stored()];
    let reads: [&dyn Fn() -> bool; 5] = [
        &|| db.order(1).is_ok(),
        &|| db.orders_after(0, 1).is_ok(),
        &|| db.outcomes(&keys).is_ok(),
        &|| db.rows::<Basket>(&[rows::BASKET], rocksdb::IteratorMode::Start).next().is_some(),
        &|| db.wait_until_writable().is_ok(),
    ];
    for (number, read) in reads.iter().enumerate() {
        let _hung = hang(&state.waits);
        assert!(read() && state.waits.longest() < AGES, "{number}");
    }
}

/// Apply holds the lock of the state, so a read of its own would hold up every request.
#[test]
fn apply_finds_all_its_records_loaded_and_a_retry_loads_only_its_outcome() {
    let (_directory, state) = open();
    let is_retry = Arc::new(AtomicBool::new(false));
    let retries = Arc::clone(&is_retry);
    let unexpected = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&unexpected);
    state.intercept(move |access| {
        let is_row = matches!(access, Access::Read { family: families::ROWS | families::ORDERS, .. });
        if access == Access::NotLoaded || (is_row && retries.load(Ordering::SeqCst)) {
            noted.lock().push(format!("{access:?}"));
        }
        Ok(())
    });
    let run = |command: Command| {
        apply(&state, state.applied_index() + 1, &command);
        state.flush_db().unwrap();
        assert_eq!(*unexpected.lock(), [""; 0], "{command:?}");
    };
    let log = shown::log();
    log.iter().for_each(|operation| run(Command::new(vec![operation.clone()])));
    let Operation::Basket(hold) = log[5].clone() else { panic!("{:?}", log[5]) };
    run(Command::new(vec![Operation::Basket(NewBasket { key: key("expires"), ..hold })]));
    assert_eq!(state.open_holds(), 1);
    run(Command { time: Timestamp::from_millis(60_000), ..Command::new(Vec::<Operation>::new()) });
    assert_eq!(state.open_holds(), 0);
    is_retry.store(true, Ordering::SeqCst);
    run(Command::new(log));
}

#[tokio::test]
async fn the_index_is_never_extended_on_the_runtime_thread() {
    readers::never_run_out_of_time();
    let (_directory, state) = open();
    let indexing = Arc::clone(&state);
    let threads = state.query_readers.run(1, move |_| indexing.extend_index().map(|_| thread::current().id())).await;
    assert_ne!(threads.unwrap(), [thread::current().id()]);
}
