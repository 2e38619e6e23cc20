//! The runtime thread never waits for the disk. RocksDB counts the blocks that each thread reads from files, so these
//! tests need no slow disk.

use std::{pin::pin, sync::mpsc};

use bazaar_shop::Operation;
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

/// A second state applies the same entries with blocking reads. It shows that the entries do need the disk.
#[tokio::test]
async fn no_operation_reads_a_block_on_the_runtime_thread() {
    let [directory, control] = [prepared_on_disk(), prepared_on_disk()];
    let batch = || Command::new((0..1_000).map(|number| buy(&format!("batch {number}"))).collect());
    let sweep = Command { time: Timestamp::from_millis(60_000), ..Command::new(Vec::<Operation>::new()) };
    let singles = operations().into_iter().map(|(what, operation)| (what, Command::new(vec![operation])));
    let commands = singles.chain([("batch", batch()), ("batch, repeated", batch()), ("sweep", sweep)]);
    let mut on_disk = 0;
    for (index, (what, command)) in (3..).zip(commands) {
        let entry = entry(index, &command);
        let (expected, needed) = cold(&control, async |state| state.apply(&[&entry]).unwrap().remove(0)).await;
        let (applied, blocks) = cold(&directory, async |state| state.apply_next(&entry).await.unwrap()).await;
        assert!(applied == expected, "{what}");
        assert_eq!(blocks, 0, "{what}");
        on_disk += usize::from(needed > 0);
    }
    // Opening a database loads its filters and a few blocks, which is all that the others need.
    assert!(on_disk > operations().len() / 2, "only {on_disk} entries need the disk");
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

/// A query can write the unwritten changes at any time, on another thread.
#[test]
fn records_that_move_to_the_database_between_loading_and_applying_are_not_missed() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let bought = |key| Trade { account: "ann".parse().ok(), ..trade(key, "A", Side::Buy, 3) };
    apply(&state, 2, &Command::new(vec![bought("first")]));
    let entry = entry(3, &Command::new(vec![bought("first"), bought("second")]));
    let prefetch = Prefetch::of(&entry, state.current_db()).unwrap();
    let loaded = (0..prefetch.jobs()).map(|job| prefetch.load(&state, job).unwrap()).collect();
    state.flush_db().unwrap();
    let decisions = state.execute(&entry, &prefetch, loaded).unwrap();
    assert!(matches!(decisions[..], [Decision::Replayed(_), Decision::Ordered { number: 2, .. }]), "{decisions:?}");
    let (positions, _) = query(&state, PositionsOf { account: "ann".parse().unwrap(), after: None, limit: 9 });
    assert_eq!(positions.items[0].1.quantity, 6);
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
    stall_at("99");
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
