//! What a running log keeps in memory, and what it tells the rest of the replica.

use std::pin::pin;

use futures::FutureExt;

use super::*;
use crate::raft::waits::tests::{AGES, hang};

#[tokio::test]
async fn an_append_wakes_the_task_that_waits_for_entries() {
    let directory = TempDir::new().unwrap();
    let log = open(&directory);
    log.write_entries([blank(1, 0), blank(1, 1)]).unwrap();
    let mut waiting = pin!(log.appended_after(1));
    assert!(futures::poll!(&mut waiting).is_pending());
    log.write_entries([blank(1, 2), blank(1, 3)]).unwrap();
    assert_eq!(waiting.now_or_never(), Some(vec![blank(1, 2), blank(1, 3)]));
}

#[tokio::test]
async fn the_task_that_waits_for_entries_gets_one_message_of_them_at_a_time() {
    let directory = TempDir::new().unwrap();
    let log = open(&directory);
    log.write_entries((0..5).map(|index| normal(1, index, MESSAGE_ENTRIES_BYTES_MAX * 2 / 5))).unwrap();
    assert_eq!(indexes(&log.appended_after(0).await), [1, 2]);
    assert_eq!(indexes(&log.appended_after(2).await), [3, 4]);
}

#[tokio::test]
async fn a_truncation_is_reported_and_only_the_removed_entries_leave_the_cache() {
    let directory = TempDir::new().unwrap();
    let (report, events) = std::sync::mpsc::channel();
    let mut log = open(&directory).reporting_to(Arc::new(move |term, event| report.send((term, event)).unwrap()));
    append(&mut log, (0..6).map(|index| blank(1, index))).await;
    log.save_vote(&Vote::new(2, RaftId::initial(2))).await.unwrap();
    log.truncate_after(Some(log_id(1, 2))).await.unwrap();
    assert_eq!(Vec::from_iter(events.try_iter()), [(2, EventDetails::Truncated { first: 3, last: 5 })]);
    append(&mut log, [blank(2, 3)]).await;
    log.purge(log_id(1, 0)).await.unwrap();
    assert_eq!(log.read_memory(&(..), usize::MAX), Some(vec![blank(1, 1), blank(1, 2), blank(2, 3)]));
    assert_eq!(log.read_memory(&(1..=2), usize::MAX), Some(vec![blank(1, 1), blank(1, 2)]));
    assert_eq!(log.read_memory(&(4..), usize::MAX), Some(Vec::new()), "the end of the log needs no disk");
    assert_eq!((log.state.lock().recent.range(0, 1, usize::MAX), log.db.entry(0).unwrap()), (None, None));
}

#[tokio::test]
async fn a_read_of_the_disk_may_fill_its_byte_limit_and_each_entry_is_progress() {
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    append(&mut log, (0..4).map(|index| normal(1, index, 100))).await;
    let (bytes, _) = log.db.entries(0, 1).next().unwrap().unwrap();
    let _hung = hang(&log.waits);
    assert_eq!([3 * bytes - 1, 3 * bytes].map(|limit| log.read_unchecked(&(..), limit).unwrap().len()), [2, 3]);
    assert!(log.waits.longest() < AGES);
}

#[tokio::test]
async fn an_append_and_its_sync_are_counted() {
    let names = ["append_seconds_count", "fsync_seconds_count", "fsyncs_total", "writes_per_fsync_sum"];
    let counts = || {
        let text = bazaar_runtime::telemetry::metrics::metrics_handle().render();
        let value =
            |name| text.lines().find_map(|line| line.strip_prefix(&format!("bazaar_log_{name} "))?.parse().ok());
        names.map(|name| value(name).unwrap_or(0.0_f64))
    };
    let directory = TempDir::new().unwrap();
    let mut log = open(&directory);
    let before = counts();
    append(&mut log, [blank(1, 0)]).await;
    let after = counts();
    assert!(before.iter().zip(&after).all(|(before, after)| before < after), "{names:?}: {before:?}, {after:?}");
}
