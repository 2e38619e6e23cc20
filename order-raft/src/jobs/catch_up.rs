//! Records how this replica catches up after an absence: by log replay or by snapshot.
//!
//! Raft does the catching up, but does not signal completion. This task only observes. When the replica returns, it
//! notes where the log ends, asks the leader for its last index, and waits until that entry is applied. The commit
//! index in a heartbeat is not enough: after a pause or a partition, the first heartbeats to arrive are stale.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::status::events::{CaughtUp, EventDetails, RaftEvent};
use bazaar_runtime::{link::isolation, ticks};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    node::Node,
    raft::{events::Events, log_store::view::recorded_log, types::RaftMetrics},
    state_machine::condition::Condition,
};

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

/// Where the other jobs report that this replica may have missed entries. As a job, it records the end of each
/// absence.
pub(crate) struct Absences {
    pub(crate) node: Arc<Node>,
    pub(crate) condition: Arc<Condition>,
    pub(crate) events: Arc<Events>,
    /// The last log index when this replica last returned or lost its quorum.
    pub(crate) absent_after: watch::Sender<u64>,
}

impl Absences {
    /// Records an event indicating that this replica may be missing entries, and starts observing its catch-up.
    pub(crate) fn note(&self, event: EventDetails) {
        self.note_as_of(&self.node.view.raft_metrics(), event);
    }

    fn note_as_of(&self, raft: &RaftMetrics, event: EventDetails) {
        self.events.note_with_log(raft.current_term, event, Some(recorded_log(raft)));
        if since_absence(&self.events.all()).len() == 1 {
            self.absent_after.send_replace(raft.last_log_index.unwrap_or(0));
        }
    }

    /// Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.note_signals(), self.record());
    }

    /// Records one [`CaughtUp`] event for the latest call of [`Absences::note`], in a loop.
    async fn record(&self) {
        let mut absences = self.absent_after.subscribe();
        loop {
            let log_end = *absences.borrow_and_update();
            tokio::select! {
                biased;
                _ = absences.changed() => continue,
                result = self.observe(log_end) => self.events.note(self.node.view.status().term, EventDetails::CaughtUp { result }),
            }
            // `self` keeps the sender alive.
            let _ = absences.changed().await;
        }
    }

    /// Waits until this replica, whose log ended at `log_end`, has applied the log of a working leader.
    async fn observe(&self, mut log_end: u64) -> CaughtUp {
        let mut metrics = self.node.view.raft.metrics();
        let mut began = Instant::now();
        let mut has_heard_leader = false;
        let mut pause = RETRY_PAUSE_MIN;
        let leader = loop {
            if self.node.catch_up_with_log().await.is_ok()
                && let Some(leader) = self.node.view.status().leader
            {
                break leader;
            }
            if self.node.view.hears_leader() {
                has_heard_leader = true;
                sleep(pause).await;
                pause = RETRY_PAUSE_MAX.min(2 * pause);
            } else {
                if let Ok(Err(_raft_has_stopped)) = timeout(LOOK_EVERY, metrics.changed()).await {
                    std::future::pending::<()>().await;
                }
                // Waiting for the first leader is not part of the catch-up. A silence during the transfer is.
                if !has_heard_leader {
                    began = Instant::now();
                }
                pause = RETRY_PAUSE_MIN;
            }
        };
        let took_ms = began.elapsed().as_millis() as u64;
        let index = self.node.state.applied_index();
        let _no_installation = self.condition.installing.lock().await;
        let mut by_snapshot = false;
        for event in since_absence(&self.events.all()) {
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
        let entries = if leader == self.node.view.id() { 0 } else { index.saturating_sub(log_end) };
        CaughtUp { leader, by_snapshot, entries, index, took_ms }
    }

    /// Records when `bazaar cluster` isolates, heals or resumes this replica. The events are informational: Raft must
    /// detect a fault from the silence. Returns immediately in any other cluster.
    async fn note_signals(&self) {
        let Some(mut is_isolated) = isolation::watch() else { return };
        let Ok(mut resumed) = isolation::resumptions() else { return };
        // Any thread may handle SIGCONT, so the signal can get here after the entries that waited in the socket have
        // reached the log. An overdue timer fires before them, so it is the timer that samples the position.
        let mut ticks = ticks(LOOK_EVERY);
        let mut stall: Option<Stall> = None;
        let is_recent = |stall: &Stall| stall.ended.elapsed() < SIGNAL_DELAY_MAX;
        let sample = |length| Stall { ended: Instant::now(), length, raft: self.node.view.raft_metrics() };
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
                    self.note_as_of(&pause.raft, EventDetails::Resumed);
                }
                Ok(()) = is_isolated.changed() => if *is_isolated.borrow_and_update() {
                    self.events.note(self.node.view.status().term, EventDetails::Isolated);
                } else {
                    self.note(EventDetails::Healed);
                },
            }
        }
    }
}

/// The events of the unfinished catch-up, if any. It starts over at each return, but not if the quorum is lost again.
fn since_absence(events: &[RaftEvent]) -> &[RaftEvent] {
    let open = events.rsplit(|event| matches!(event.details, EventDetails::CaughtUp { .. })).next().unwrap_or_default();
    let lost = || open.iter().position(|event| event.details == EventDetails::QuorumLost);
    &open[open.iter().rposition(RaftEvent::is_return).or_else(lost).unwrap_or(open.len())..]
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            OnceLock,
            atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
        },
        task::{Context, Wake, Waker},
    };

    use EventDetails::{Elected, Healed, QuorumLost, SnapshotInstalled, Truncated};

    use super::*;
    use crate::{
        node::tests::{Cluster, LEADER, in_time, scenes::run_until},
        raft::types::RaftId,
    };

    /// A job that is not running, with its own events in `directory`.
    fn absences_of(cluster: &Cluster, directory: &tempfile::TempDir) -> Absences {
        Absences {
            node: cluster.node.clone(),
            condition: cluster.replica.condition.clone(),
            events: Arc::new(Events::open(directory.path())),
            absent_after: watch::Sender::default(),
        }
    }

    #[test]
    fn a_catch_up_starts_at_the_last_return_or_else_at_the_first_loss_of_the_quorum() {
        let result = CaughtUp { leader: 1, by_snapshot: false, entries: 0, index: 0, took_ms: 0 };
        let done = EventDetails::CaughtUp { result };
        for (events, open) in [
            (vec![Healed, Elected, Healed, QuorumLost], 2),
            (vec![Healed, done.clone(), Elected], 0),
            (vec![Healed, done, Elected, QuorumLost, Elected, QuorumLost], 3),
        ] {
            let events = Vec::from_iter(events.into_iter().map(|details| RaftEvent::new(0, 1, details)));
            assert_eq!(since_absence(&events).len(), open, "{events:?}");
        }
    }

    #[tokio::test]
    async fn a_catch_up_counts_the_entries_that_a_follower_has_replayed_and_is_recorded_once() {
        let cluster = Cluster::start(0).await;
        let directory = tempfile::tempdir().unwrap();
        let absences = absences_of(&cluster, &directory);
        let observed = async |log_end| {
            let began = Instant::now();
            let CaughtUp { leader, by_snapshot, entries, index, took_ms } = in_time(absences.observe(log_end)).await;
            assert!(u128::from(took_ms) <= began.elapsed().as_millis(), "{took_ms}");
            assert_eq!(index, cluster.state.applied_index());
            (leader, by_snapshot, entries)
        };
        absences.note(Healed);
        let returned_at = cluster.state.applied_index();
        let RaftEvent { term, log, .. } = absences.events.all().remove(0);
        assert_eq!((term, log.unwrap().last), (cluster.node.status().term, Some(returned_at)));
        assert_eq!(observed(0).await, (LEADER, false, 0), "a leader replays nothing");

        let _leader = cluster.follow_idle_leader().await;
        let last = cluster.state.applied_index();
        absences.note(QuorumLost);
        assert_eq!(*absences.absent_after.borrow(), returned_at, "it is still the same absence");
        for (event, by_snapshot, entries) in [
            (Truncated { first: last, last }, false, 2),
            (Truncated { first: last - 2, last }, false, 3),
            (SnapshotInstalled { from: 1, index: last - 1, bytes: 0 }, true, 1),
        ] {
            absences.events.note(1, event);
            assert_eq!(observed(last - 2).await, (1, by_snapshot, entries));
        }

        absences.note(Healed);
        let results = || {
            Vec::from_iter(absences.events.all().into_iter().filter_map(|event| match event.details {
                EventDetails::CaughtUp { result } => Some((result.by_snapshot, result.entries)),
                _ => None,
            }))
        };
        let mut recording = std::pin::pin!(absences.record());
        run_until(recording.as_mut(), "the catch-up is recorded", || !results().is_empty()).await;
        tokio::select! {
            () = recording.as_mut() => panic!("the job has ended"),
            _ = async { (observed(last).await, observed(last).await) } => {}
        }
        assert_eq!(results(), [(false, 0)]);

        absences.absent_after.send_replace(last - 2);
        run_until(recording, "the next catch-up is recorded", || results().len() > 1).await;
        assert_eq!(results(), [(false, 0), (false, 2)], "it counts from its own absence");
    }

    #[tokio::test]
    async fn the_pause_after_a_failed_request_starts_short_and_doubles() {
        struct WokenAt(OnceLock<Instant>);

        impl Wake for WokenAt {
            fn wake(self: Arc<Self>) {
                self.0.get_or_init(Instant::now);
            }
        }

        let mut cluster = Cluster::start(0).await;
        cluster.stop_jobs().await;
        // This leader has no address, so each request fails at once, and each poll ends in a pause.
        cluster.depose().await;
        cluster.node.view.peers.get(RaftId::initial(1)).set_heard_at(Some(Instant::now()));
        let directory = tempfile::tempdir().unwrap();
        let absences = absences_of(&cluster, &directory);
        let mut observing = std::pin::pin!(absences.observe(0));
        for pause in [1, 2, 4].map(|factor| factor * RETRY_PAUSE_MIN) {
            let woken_at = Arc::new(WokenAt(OnceLock::new()));
            let waker = Waker::from(Arc::clone(&woken_at));
            let began = Instant::now();
            assert!(observing.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            // Timers fire in the order of their deadlines, however late that is.
            sleep(pause).await;
            let paused = woken_at.0.get().map(|at| *at - began);
            assert!(paused >= Some(pause), "{paused:?} instead of {pause:?}");
        }
    }

    #[tokio::test]
    async fn the_duration_leaves_out_the_wait_for_the_first_leader_but_not_a_later_silence() {
        let mut cluster = Cluster::start(0).await;
        let (requests, confirms) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let (counted, is_confirming) = (Arc::clone(&requests), Arc::clone(&confirms));
        let respond = move || {
            counted.fetch_add(1, SeqCst);
            is_confirming.load(SeqCst)
        };
        let _leader = cluster.follow_leader_that(Arc::new(respond)).await;
        cluster.stop_jobs().await;
        let directory = tempfile::tempdir().unwrap();
        let absences = absences_of(&cluster, &directory);
        let leader = cluster.node.view.peers.get(RaftId::initial(1));
        let mut observing = std::pin::pin!(absences.observe(0));
        // Returns when the silence began and when it ended.
        let silence = async |observing: std::pin::Pin<&mut _>| {
            let began = Instant::now();
            leader.set_heard_at(None);
            let ended_early: Result<CaughtUp, _> = timeout(LOOK_EVERY / 2, observing).await;
            assert!(ended_early.is_err(), "{ended_early:?}");
            let ended = Instant::now();
            leader.set_heard_at(Some(ended));
            (began, ended)
        };

        let (_, first_heard) = silence(observing.as_mut()).await;
        // One request may still come from the replica's own job, and only a retry shows that a failure was handled.
        requests.store(0, SeqCst);
        let retrying = futures::FutureExt::map(observing.as_mut(), drop);
        run_until(retrying, "the leader is asked again", || requests.load(SeqCst) > 2).await;
        let (lost, back) = silence(observing.as_mut()).await;
        confirms.store(true, SeqCst);
        let took_ms = u128::from(in_time(observing).await.took_ms);
        let bounds = (back - lost).as_millis()..=first_heard.elapsed().as_millis();
        assert!(bounds.contains(&took_ms), "{took_ms} is not in {bounds:?}");
    }
}
