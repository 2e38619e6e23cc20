//! Records how this replica catches up after an absence: by log replay or by snapshot.
//!
//! Raft does the catching up, but does not signal completion. This task only observes. When the replica returns, it
//! notes where the log ends, asks the leader for its last index, and waits until that entry is applied. The commit
//! index in a heartbeat is not enough: after a pause or a partition, the first heartbeats to arrive are stale.

use std::time::{Duration, Instant};

use bazaar_protocol::status::events::{CaughtUp, EventDetails, RaftEvent};
use bazaar_runtime::{link::isolation, ticks};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{sleep, timeout};

use super::Node;
use crate::raft::{log_store::view::recorded_log, types::RaftMetrics};

/// Minimum and maximum of the exponential backoff after a failed request to the leader.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How often a replica without a leader looks for one, even if Raft reports no change.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A tick that is this late may be the first one after a pause.
const LATE_MIN: Duration = Duration::from_millis(20);
/// How long after the end of a pause its SIGCONT may still be reported.
const SIGNAL_DELAY_MAX: Duration = Duration::from_millis(250);

/// The replica's position right after its main thread stood still.
struct Stall {
    ended: Instant,
    length: Duration,
    raft: RaftMetrics,
}

impl Node {
    /// Records an event indicating that this replica may be missing entries, and starts observing its catch-up.
    pub(super) fn note_absence(&self, event: EventDetails) {
        self.note_absence_as_of(&self.raft_metrics(), event);
    }

    /// Whether `event` reports a new snapshot that came from the leader. Its installation has an event of its own.
    pub(super) fn is_received_snapshot(&self, event: &EventDetails) -> bool {
        let EventDetails::Snapshot { index: new } = *event else { return false };
        let is_its_installation =
            |event: &RaftEvent| matches!(event.details, EventDetails::SnapshotInstalled { index, .. } if index == new);
        // Raft may report the snapshot before or after the installation is recorded.
        self.condition.installing.try_lock().is_err() || self.events.all().iter().any(is_its_installation)
    }

    fn note_absence_as_of(&self, raft: &RaftMetrics, event: EventDetails) {
        self.events.note_with_log(raft.current_term, event, Some(recorded_log(raft)));
        if since_absence(&self.events.all()).len() == 1 {
            self.absent_after.send_replace(raft.last_log_index.unwrap_or(0));
        }
    }
}

/// The events of the unfinished catch-up, if any. It starts over at each return, but not if the quorum is lost again.
fn since_absence(events: &[RaftEvent]) -> &[RaftEvent] {
    let open = events.rsplit(|event| matches!(event.details, EventDetails::CaughtUp { .. })).next().unwrap_or_default();
    let lost = || open.iter().position(|event| event.details == EventDetails::QuorumLost);
    &open[open.iter().rposition(RaftEvent::is_return).or_else(lost).unwrap_or(open.len())..]
}

/// Records one [`CaughtUp`] event for the latest call of [`Node::note_absence`], in a loop.
pub(super) async fn record(node: &Node) {
    let mut absences = node.absent_after.subscribe();
    loop {
        let log_end = *absences.borrow_and_update();
        tokio::select! {
            biased;
            _ = absences.changed() => continue,
            result = observe(node, log_end) => node.events.note(node.status().term, EventDetails::CaughtUp { result }),
        }
        // The node keeps the sender alive.
        let _ = absences.changed().await;
    }
}

/// Waits until this replica, whose log ended at `log_end`, has applied the log of a working leader.
async fn observe(node: &Node, mut log_end: u64) -> CaughtUp {
    let mut metrics = node.raft.metrics();
    let mut began = Instant::now();
    let mut pause = RETRY_PAUSE_MIN;
    let leader = loop {
        if node.catch_up_with_log().await.is_ok()
            && let Some(leader) = node.status().leader
        {
            break leader;
        }
        if node.hears_leader() {
            sleep(pause).await;
            pause = RETRY_PAUSE_MAX.min(2 * pause);
        } else {
            if let Ok(Err(_raft_has_stopped)) = timeout(LOOK_EVERY, metrics.changed()).await {
                std::future::pending::<()>().await;
            }
            // Waiting for a leader is not part of the catch-up.
            began = Instant::now();
            pause = RETRY_PAUSE_MIN;
        }
    };
    let took_ms = began.elapsed().as_millis() as u64;
    let index = node.state.applied_index();
    let _no_installation = node.condition.installing.lock().await;
    let mut by_snapshot = false;
    for event in since_absence(&node.events.all()) {
        match event.details {
            EventDetails::Truncated { first, .. } => log_end = log_end.min(first.saturating_sub(1)),
            EventDetails::SnapshotInstalled { index, .. } => {
                log_end = index;
                by_snapshot = true;
            }
            _ => {}
        }
    }
    // A leader wrote its new entries itself.
    let entries = if leader == node.id() { 0 } else { index.saturating_sub(log_end) };
    CaughtUp { leader, by_snapshot, entries, index, took_ms }
}

/// Records when `bazaar cluster` isolates, heals or resumes this replica. The events are informational: Raft must
/// detect a fault from the silence. Returns immediately in any other cluster.
pub(super) async fn note_signals(node: &Node) {
    let Some(mut is_isolated) = isolation::watch() else { return };
    let Ok(mut resumed) = isolation::resumptions() else { return };
    // Any thread may handle SIGCONT, so the signal can get here after the entries that waited in the socket have reached
    // the log. An overdue timer fires before them, so it is the timer that samples the position.
    let mut ticks = ticks(LOOK_EVERY);
    let mut stall: Option<Stall> = None;
    let is_recent = |stall: &Stall| stall.ended.elapsed() < SIGNAL_DELAY_MAX;
    let sample = |length| Stall { ended: Instant::now(), length, raft: node.raft_metrics() };
    loop {
        tokio::select! {
            biased;
            due = ticks.tick() => {
                stall = stall.filter(is_recent);
                if due.elapsed() > stall.as_ref().map_or(LATE_MIN, |longest| longest.length) {
                    stall = Some(sample(due.elapsed()));
                }
            }
            Some(()) = resumed.recv() => {
                let pause = stall.take().filter(is_recent).unwrap_or_else(|| sample(Duration::ZERO));
                node.note_absence_as_of(&pause.raft, EventDetails::Resumed);
            }
            Ok(()) = is_isolated.changed() => if *is_isolated.borrow_and_update() {
                node.events.note(node.status().term, EventDetails::Isolated);
            } else {
                node.note_absence(EventDetails::Healed);
            },
        }
    }
}
