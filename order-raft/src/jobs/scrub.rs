//! Reads the whole log and state periodically, because RocksDB verifies a checksum only when it reads the data.
//!
//! A follower hardly ever reads old data. Without a *scrub*, it would find corruption only when it becomes the leader,
//! and by then there may be no quorum left to repair it. A scrub only records the corruption; [`super::repair`] acts on
//! it.

use std::{sync::Arc, time::Duration};

use bazaar_runtime::offload;
use tokio::time::{Instant, sleep};

use crate::{
    raft::{fault::Fault, log_store::LogStore},
    state_machine::{ReplicatedState, condition::Condition, families::FAMILIES},
};

/// The interval between scrubs. The first scrub runs at startup, because files are often corrupted during an outage.
const SCRUB_EVERY: Duration = Duration::from_secs(6 * 3_600);
/// The shortest pause after a step of about 1 MiB.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// A pause is at least this many times as long as its step, so the scrub slows down when trades need the disk or the CPU.
const PAUSE_PER_STEP: u32 = 19;

/// Scrubs now, and again after each pause of [`SCRUB_EVERY`]. Never returns.
pub(crate) async fn run(log: LogStore, state: Arc<ReplicatedState>, condition: Arc<Condition>) {
    loop {
        scrub(&log, &state, &condition).await;
        sleep(SCRUB_EVERY).await;
    }
}

/// Reads the entire log and state once to verify their checksums. Corruption is recorded for a later repair, and the
/// result is logged.
async fn scrub(log: &LogStore, state: &Arc<ReplicatedState>, condition: &Condition) {
    // Corruption in the log is only recorded, and the replica keeps running, because Raft does not need these old
    // entries now. `repair.rs` decides when the replica can leave for a repair.
    let log = scrub_log(log).await.inspect_err(|fault| {
        if fault.is_untrusted() {
            condition.old_log_corruption.get_or_init(|| fault.clone());
        }
    });
    // The state store itself records any corruption it finds.
    let state = scrub_state(state).await;
    match log.and(state) {
        Ok(()) => tracing::info!("scrubbed all stored orders and log entries; their checksums are correct"),
        Err(error) => tracing::error!(%error, "cannot read all stored data"),
    }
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
        node::tests::{Cluster, buy, in_time},
        raft::fault::FaultKind,
        state_machine::tests::add_rows_with_late_corruption,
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
        in_time(scrub(&replica.log, &replica.state, &replica.condition)).await;
        let corruption = replica.condition.old_log_corruption.get().expect("the corruption is recorded");
        assert!(
            corruption.kind == FaultKind::Corrupt && corruption.message.contains(&format!("index {last}")),
            "{corruption}"
        );
    }

    #[tokio::test]
    async fn a_scrub_finds_corruption_at_the_end_of_the_last_family_of_the_state() {
        let cluster = Cluster::start(0).await;
        add_rows_with_late_corruption(&cluster.state, FAMILIES[FAMILIES.len() - 1]);
        in_time(scrub(&cluster.replica.log, &cluster.state, &cluster.replica.condition)).await;
        let corruption = cluster.state.old_corruption().expect("the corruption is recorded");
        assert!(
            corruption.kind == FaultKind::Corrupt && corruption.message.contains("checksum mismatch"),
            "{corruption}"
        );
    }
}
