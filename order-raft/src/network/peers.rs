//! What this replica knows about each peer: its round trip, what it has acknowledged, and why it cannot be reached.

use std::{
    collections::{HashMap, VecDeque},
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::timeout_at};

use super::connection::CallError;
use crate::raft::{
    problems::Problems,
    types::{RaftId, Vote},
};

/// Time between the first failed attempt and the next one. It doubles with each failure, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// A peer that is back is found within this time.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Older failures are not reported, because no attempt may have been made since.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(10);
/// Round trips are estimated from the samples of this time before the newest one.
const SAMPLE_WINDOW: Duration = Duration::from_secs(1);
/// A peer without a newer sample has no known round trip.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(3);
/// The time for the other connections to recover from the congestion that a snapshot caused.
const AFTER_SNAPSHOT: Duration = Duration::from_secs(5);
/// Timeouts allow for so many round trips: TCP needs several to repair a loss or to widen its window.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 4;

/// All tasks of a process that talk to peers share it.
#[derive(Debug, Default)]
pub struct Peers {
    /// One entry per Raft id that was ever a member. It stays small: replicas are rarely replaced.
    peers: Mutex<HashMap<RaftId, Arc<Peer>>>,
    /// Notified whenever a peer has acknowledged an append or a heartbeat.
    pub(crate) acknowledgements: Arc<Notify>,
    /// Why peers reject this replica's snapshots.
    pub(super) refusals: Problems<RaftId>,
    quorum_round_trip: Mutex<Option<Duration>>,
}

impl Peers {
    pub(crate) fn get(&self, id: RaftId) -> Arc<Peer> {
        let new = || Arc::new(Peer { acknowledgements: Arc::clone(&self.acknowledgements), ..Peer::default() });
        Arc::clone(self.peers.lock().entry(id).or_insert_with(new))
    }

    /// Why the last connection attempt to this peer failed, with its address.
    pub fn failure(&self, id: RaftId) -> Option<String> {
        let peer = self.get(id);
        let failure = peer.dialer.failure.lock();
        failure.as_ref().filter(|failure| failure.began.elapsed() < FAILURE_AGE_MAX).map(|failure| failure.why.clone())
    }

    /// Why this peer rejected the last snapshot.
    pub fn refusal(&self, id: RaftId) -> Option<String> {
        self.refusals.get(&id)
    }

    /// The time in which this replica reached a quorum, as of its last probe.
    pub(crate) fn quorum_round_trip(&self) -> Option<Duration> {
        *self.quorum_round_trip.lock()
    }

    pub(crate) fn set_quorum_round_trip(&self, time: Option<Duration>) {
        *self.quorum_round_trip.lock() = time;
    }
}

#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(super) dialer: Dialer,
    /// Older programs reject probes. That must not count as a failure of the other connections.
    pub(super) probe_dialer: Dialer,
    /// Recent round trips and when they ended, oldest first.
    samples: Mutex<VecDeque<(Instant, Duration)>>,
    state: Mutex<FollowerState>,
    acknowledgements: Arc<Notify>,
}

/// The newest append or heartbeat that a peer has accepted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Acknowledged {
    term: u64,
    /// The peer accepted this leader at some time after this one.
    pub(crate) sent: Instant,
    pub(crate) received: Instant,
}

/// What a leader knows about a peer, beyond what Raft knows.
#[derive(Debug, Default)]
pub(crate) struct FollowerState {
    acknowledged: Option<Acknowledged>,
    /// The vote with which it last rejected a message.
    pub(super) higher_vote: Option<Vote>,
    /// A term, and the index up to which its log equalled this replica's when it voted for it in that term.
    pub(super) common_log: Option<(u64, u64)>,
    /// When log entries last failed to reach it, unless others have reached it since.
    pub(super) stalled_at: Option<Instant>,
    /// It replied to the last call that was padded to more than one packet.
    pub(super) receives_large_packets: bool,
    /// Snapshots that are being sent to it.
    pub(super) snapshots: usize,
    /// When it last installed one.
    pub(super) installed_at: Option<Instant>,
    /// The time in which it reaches a quorum, if it responded to the last probe.
    pub(crate) quorum_round_trip: Option<Duration>,
    /// A term, and until when leases from before that term can rest on it.
    pub(crate) earlier_leases_end: Option<(u64, Instant)>,
}

impl FollowerState {
    /// Whether it receives a snapshot, or has just installed one and will need the entries after it.
    pub(crate) fn is_restoring(&self) -> bool {
        self.snapshots > 0 || self.installed_at.is_some_and(|at| at.elapsed() < AFTER_SNAPSHOT)
    }

    pub(crate) fn acknowledged(&self, term: u64) -> Option<Acknowledged> {
        self.acknowledged.filter(|ack| ack.term == term)
    }
}

impl Peer {
    pub(crate) fn state(&self) -> MutexGuard<'_, FollowerState> {
        self.state.lock()
    }

    /// Records that the peer has accepted a message of this replica as the leader of `term`.
    pub(super) fn acknowledge(&self, term: u64, sent: Instant) {
        let mut state = self.state();
        // Appends and heartbeats use different connections, so their replies can overtake each other.
        if state.acknowledged.is_none_or(|known| (known.term, known.sent) < (term, sent)) {
            state.acknowledged = Some(Acknowledged { term, sent, received: Instant::now() });
            self.acknowledgements.notify_waiters();
        }
    }

    /// Records the round trip of a small message that was `sent` at this time, and whose reply has just arrived.
    pub(super) fn sample(&self, sent: Instant) {
        let (mut samples, now) = (self.samples.lock(), Instant::now());
        // Keep one older sample, or a single pause of either process would look like a long round trip.
        while samples.len() > 1 && now - samples[0].0 > SAMPLE_WINDOW {
            samples.pop_front();
        }
        samples.push_back((now, now - sent));
    }

    /// The lower quartile of the recent round trips. It ignores a busy moment, but shows a queue that never drains.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        let samples = self.samples.lock();
        if samples.back()?.0.elapsed() > SAMPLE_AGE_MAX {
            return None;
        }
        let mut times: Vec<Duration> = samples.iter().map(|(_, time)| *time).collect();
        times.sort_unstable();
        Some(times[times.len() / 4])
    }

    /// Extends `work`, the time that the peer itself may need, by the time for the network.
    pub(crate) fn timeout(&self, work: Duration) -> Duration {
        let longest = self.samples.lock().iter().map(|(_, time)| *time).max();
        // A sample can include a long pause of this process.
        work + longest.unwrap_or_default().min(SAMPLE_WINDOW) * ROUND_TRIPS_PER_TIMEOUT
    }
}

/// Opens the connections to one peer. While attempts fail, they run one at a time and with pauses. So a peer that is
/// down costs only a few attempts per second, however many tasks want a connection.
#[derive(Debug, Default)]
pub(super) struct Dialer {
    /// Held during such an attempt and the pause before it.
    turn: tokio::sync::Mutex<()>,
    /// The last attempt succeeded.
    is_up: AtomicBool,
    /// The last attempt, if it failed.
    failure: Mutex<Option<Failure>>,
    /// Ends the pause, because the peer has connected to this replica.
    pub(super) is_back: Notify,
}

#[derive(Debug)]
struct Failure {
    why: String,
    /// The pause counts from the start of the attempt, so there is none after a long attempt.
    began: Instant,
    pause: Duration,
}

impl Dialer {
    /// Runs a connection attempt, after the attempts before it and the pause.
    pub(super) async fn open<T>(&self, attempt: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
        let turn = self.turn.lock().await;
        if self.is_up.load(Ordering::Relaxed) {
            // Each handshake takes three round trips, so they must not wait for each other.
            drop(turn);
        }
        let last = self.failure.lock().as_ref().map(|failure| (failure.began, failure.pause));
        if let Some((began, pause)) = last {
            let _ = timeout_at((began + pause).into(), self.is_back.notified()).await;
        }
        let began = Instant::now();
        let opened = attempt.await;
        self.is_up.store(opened.is_ok(), Ordering::Relaxed);
        let pause = last.map_or(PAUSE_MIN, |(_, pause)| (pause * 2).min(PAUSE_MAX));
        *self.failure.lock() = opened.as_ref().err().map(|error| Failure { why: error.to_string(), began, pause });
        opened
    }
}
