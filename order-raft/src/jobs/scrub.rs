//! Reads the whole log and state periodically, because RocksDB verifies a checksum only when it reads the data.
//!
//! A follower hardly ever reads old data. Without a *scrub*, it would find corruption only when it becomes the leader,
//! and by then there may be no quorum left to repair it. A scrub only records the corruption; [`super::repair`] acts on
//! it.
//!
//! A restart forgets the corruption and scrubs again, which is the cure if a disk has returned wrong bytes only for a
//! while. So a replica that cannot be repaired also scrubs again, and forgets the corruption if it finds none.

use std::{sync::Arc, time::Duration};

use bazaar_runtime::offload;
use tokio::time::{Instant, sleep};

use crate::{
    raft::{
        data_dir::Part,
        fault::{Fault, KnownCorruption},
        log_store::LogStore,
        problems::Problems,
    },
    state_machine::{ReplicatedState, condition::Condition, families::FAMILIES},
};

/// The interval between scrubs. The first scrub runs at startup, because files are often corrupted during an outage.
const SCRUB_EVERY: Duration = Duration::from_secs(6 * 3_600);
/// The interval after a scrub that has failed, and while a repair is blocked.
const SCRUB_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// The shortest pause after a step of about 1 MiB.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// A pause is at least this many times as long as its step, so the scrub slows down when trades need the disk or the CPU.
const PAUSE_PER_STEP: u32 = 19;

/// Scrubs now, and again after each pause of [`SCRUB_EVERY`], or sooner after a problem. Never returns.
pub(crate) async fn run(log: LogStore, state: Arc<ReplicatedState>, condition: Arc<Condition>) {
    let problem = Problems::default();
    let mut due = Instant::now();
    loop {
        if Instant::now() >= due || condition.repair_obstacle.get(&()).is_some() {
            match scrub(&log, &state, &condition).await {
                Ok(()) => {
                    tracing::info!("scrubbed all stored orders and log entries; their checksums are correct");
                    problem.end(&());
                    due = Instant::now() + SCRUB_EVERY;
                }
                // The data after the fault has not been read, so the scrub stays due.
                Err(error) if problem.note((), &error.message) => {
                    tracing::error!(%error, "cannot read all stored data")
                }
                Err(_) => {}
            }
        }
        sleep(SCRUB_AGAIN_AFTER).await;
    }
}

/// Reads the entire log and state once to verify their checksums. Corruption is only recorded, and the replica keeps
/// running, because Raft does not need this old data now.
async fn scrub(log: &LogStore, state: &Arc<ReplicatedState>, condition: &Condition) -> Result<(), Fault> {
    let of_log = record(&condition.corruption_in(Part::Log), scrub_log(log)).await;
    let of_state = record(&condition.corruption_in(Part::State), scrub_state(state)).await;
    of_log.and(of_state)
}

/// Runs the scrub of one part, and updates what is `known` about that part.
async fn record(known: &KnownCorruption, scrub: impl Future<Output = Result<(), Fault>>) -> Result<(), Fault> {
    // A scrub does not read RocksDB's filters. It cannot clear a failed read, which has a better test: its whole file.
    let suspected = known.get().filter(|fault| !fault.is_unreadable());
    let result = scrub.await;
    match (&result, suspected) {
        (Ok(()), Some(fault)) => known.end(&fault),
        (Err(fault), _) if fault.is_untrusted() => known.note(fault.clone()),
        _ => {}
    }
    result
}

/// Reads all log entries in small, throttled batches to verify their checksums. Returns the first fault.
async fn scrub_log(log: &LogStore) -> Result<(), Fault> {
    // Stop at the current end, or the scrub would follow a growing log forever.
    let end = log.bounds().last.map(|id| id.index);
    // The index at which the next batch starts; `None` when the whole log has been read.
    let mut next = Some(0);
    while let Some(start) = next
        && next <= end
    {
        let log = log.clone();
        next = throttled(move || Ok(log.scrub(start)?)).await?;
    }
    Ok(())
}

/// Reads every state column family in small, throttled batches to verify the checksums. Returns the first fault.
async fn scrub_state(state: &Arc<ReplicatedState>) -> Result<(), Fault> {
    for family in FAMILIES {
        // The key at which the next batch starts. The empty key is the start, and `None` means the end.
        let mut next = Some(Vec::new());
        while let Some(key) = next {
            let state = Arc::clone(state);
            next = throttled(move || state.flush_db()?.scrub(family, &key)).await?;
        }
    }
    Ok(())
}

/// Runs one step of the scrub on another thread. If it succeeds, pauses.
async fn throttled<T: Send + 'static>(step: impl FnOnce() -> Result<T, Fault> + Send + 'static) -> Result<T, Fault> {
    let started = Instant::now();
    let next = offload(step).await?;
    sleep(PAUSE_MIN.max(started.elapsed() * PAUSE_PER_STEP)).await;
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        node::tests::{Cluster, buy, in_time, scenes::run_until},
        raft::{fault::FaultKind, log_store::test_entries::blank},
        state_machine::tests::{add_rows_with_late_corruption, open_for_tasks},
    };

    #[tokio::test]
    async fn a_scrub_finds_corruption_in_the_log_beyond_its_first_portion() {
        let cluster = Cluster::start(0).await;
        let replica = &cluster.replica;
        let write = async || cluster.write(vec![buy("k".repeat(200)); 500]).await.log_index;
        while Some(write().await) < replica.log.scrub(0).unwrap() {}
        // The first batch already read the entry that did not fit, so corrupt the next one.
        let last = write().await;
        assert_eq!(in_time(scrub_log(&replica.log)).await, Ok(()));

        replica.log.corrupt(last);
        in_time(scrub(&replica.log, &replica.state, &replica.condition)).await.unwrap_err();
        let corruption = replica.condition.corruption_in(Part::Log).get().expect("the corruption is recorded");
        assert!(
            corruption.kind == FaultKind::Corrupt && corruption.message.contains(&format!("index {last}")),
            "{corruption}"
        );
    }

    #[tokio::test]
    async fn a_scrub_that_finds_nothing_ends_only_wrong_bytes_from_before_its_start() {
        let wrong = Fault::corrupt("a bit");
        let unreadable = Fault::unreadable("1.sst".as_ref(), "EIO");
        for (fault, is_from_before, remains) in
            [(&wrong, true, false), (&wrong, false, true), (&unreadable, true, true)]
        {
            let known = KnownCorruption::default();
            if is_from_before {
                known.note(fault.clone());
            }
            let scrub = async {
                known.note(fault.clone());
                Ok(())
            };
            record(&known, scrub).await.unwrap();
            assert_eq!(known.get().is_some(), remains, "{fault}, from before: {is_from_before}");
        }
    }

    #[tokio::test]
    async fn a_scrub_finds_corruption_at_the_end_of_the_last_family_of_the_state_despite_a_corrupt_log() {
        let cluster = Cluster::start(0).await;
        add_rows_with_late_corruption(&cluster.state, FAMILIES[FAMILIES.len() - 1]);
        // The repair of the log may have to wait, and must not keep the state from being checked meanwhile.
        cluster.replica.log.corrupt(cluster.write(vec![buy(1)]).await.log_index);
        in_time(scrub(&cluster.replica.log, &cluster.state, &cluster.replica.condition)).await.unwrap_err();
        let corruption = cluster.state.old_corruption().expect("the corruption is recorded");
        assert!(
            corruption.kind == FaultKind::Corrupt && corruption.message.contains("checksum mismatch"),
            "{corruption}"
        );
    }

    #[tokio::test]
    async fn the_first_scrub_starts_immediately_and_includes_the_last_entry() {
        let (data, state) = open_for_tasks();
        let log = LogStore::open(&data.join("raft"), |_| {}).unwrap();
        log.write_entries([blank(1, 0)]).unwrap();
        log.corrupt(0);
        let condition = Arc::new(Condition::new(Arc::clone(&state)));
        run_until(run(log, state, Arc::clone(&condition)), "the corruption is found", || condition.is_corrupt()).await;
    }

    #[tokio::test]
    async fn an_error_that_says_nothing_about_the_data_is_no_corruption() {
        let known = KnownCorruption::default();
        let fault = Fault::new(FaultKind::Io, "too many open files");
        assert_eq!(record(&known, async { Err(fault.clone()) }).await, Err(fault));
        assert_eq!(known.get(), None);
    }

    #[tokio::test]
    async fn even_a_quick_step_is_followed_by_a_pause() {
        tokio::select! {
            biased;
            () = sleep(PAUSE_MIN / 2) => {}
            _ = throttled(|| Ok(())) => panic!("the scrub did not pause"),
        }
    }
}
