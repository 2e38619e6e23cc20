//! What this replica knows about each peer: its links, its status, and what it has acknowledged.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::config::{ClusterConfig, LeaseConfig};
use bazaar_server::{CallError, Clock, link::LinkSender};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::{
    Promises,
    messages::{LinkKind, LostLeader, PeerStatus, ToPeer},
};
use crate::raft::{
    ports::ConfiguredPorts,
    problems::Problems,
    types::{RaftId, Vote},
};

/// The time for the control link to recover from the congestion that a snapshot caused.
const AFTER_SNAPSHOT: Duration = Duration::from_secs(5);
/// Timeouts allow for so many round trips: TCP needs several to repair a loss or to widen its window.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 4;
/// Timeouts allow for so many syncs too. Taking over the leadership needs the most: the peer's vote, that of another
/// voter, and the first entry, each of which may wait for a sync that has already begun.
const SYNCS_PER_TIMEOUT: u32 = 6;

/// All tasks of a process that talk to peers share it.
#[derive(Debug)]
pub struct Peers {
    pub(crate) own: RaftId,
    pub(super) cluster: String,
    pub(crate) ports: ConfiguredPorts,
    /// One entry per Raft id that was ever a member. It stays small: replicas are rarely replaced.
    peers: Mutex<BTreeMap<RaftId, Arc<Peer>>>,
    /// Notified whenever a peer has acknowledged an append or a heartbeat.
    pub(crate) acknowledged: Notify,
    /// Notified whenever a status arrives, a link closes, a dial fails, or an election makes progress.
    pub(crate) changed: Notify,
    /// Why peers reject this replica's snapshots.
    pub(super) refusals: Problems<RaftId>,
    pub(crate) clock: Clock,
    pub(crate) promises: Mutex<Promises>,
    /// A term, and the lease that its appends ask for. In other terms they ask for the whole TTL.
    pub(crate) short_lease: Mutex<Option<(u64, Duration)>>,
    /// The time in which this replica reaches a quorum, for its status.
    pub(crate) quorum_round_trip: Mutex<Option<Duration>>,
    /// How long the disk of this replica needs for a sync, for its status too.
    pub(crate) sync_time: Mutex<Duration>,
    /// How long the slowest disk that a quorum needs takes for a sync.
    pub(crate) quorum_sync_time: Mutex<Duration>,
    /// When this replica last took part in an election, or got a message from any leader. Unlike a peer's `heard_at`, a
    /// pause of this process does not move it, or repeated pauses would prevent all elections.
    pub(crate) progress_at: Mutex<Option<Instant>>,
    /// For its status too.
    pub(crate) lost_leader: watch::Sender<Option<LostLeader>>,
    leases: LeaseConfig,
    pub(crate) leader_silence_max: Duration,
    /// For how long an acknowledgement tells Raft that the follower is there.
    pub(crate) ack_age_max: Duration,
}

/// What a follower can tell about its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// It has not connected since this process started. It may be down, or may have removed this replica.
    Unknown,
    Heard,
    /// It hangs, has lost power, or is cut off. A fault of this replica's own network looks the same.
    Silent,
    /// It has closed its links, and its machine says that nothing listens on its port.
    Exited,
}

impl Peers {
    pub fn new(own: RaftId, cluster: String, config: &ClusterConfig, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            own,
            cluster,
            ports: ConfiguredPorts::default(),
            peers: Mutex::default(),
            acknowledged: Notify::new(),
            changed: Notify::new(),
            refusals: Problems::default(),
            clock,
            promises: Mutex::new(Promises::new(config.leases, clock.now())),
            short_lease: Mutex::default(),
            quorum_round_trip: Mutex::default(),
            sync_time: Mutex::default(),
            quorum_sync_time: Mutex::default(),
            progress_at: Mutex::default(),
            lost_leader: watch::Sender::new(None),
            leases: config.leases,
            leader_silence_max: Duration::from_millis(config.raft.leader_silence_ms),
            ack_age_max: Duration::from_millis(config.raft.election_max_ms) / 2,
        })
    }

    pub(crate) fn get(&self, id: RaftId) -> Arc<Peer> {
        Arc::clone(self.peers.lock().entry(id).or_default())
    }

    /// Why the last attempt to connect to this peer failed, with its address.
    pub fn failure(&self, id: RaftId) -> Option<String> {
        match &*self.get(id).dialed(LinkKind::Control).borrow() {
            Some(Err(failure)) => Some(failure.text.clone()),
            Some(Ok(_)) | None => None,
        }
    }

    /// Why this peer rejected the last snapshot.
    pub fn refusal(&self, id: RaftId) -> Option<String> {
        self.refusals.get(&id)
    }

    /// For how long a lease of `term` may rest on an append that is sent now.
    pub(crate) fn lease(&self, term: u64) -> Duration {
        match *self.short_lease.lock() {
            Some((known, lease)) if known == term => lease,
            _ => self.leases.ttl(),
        }
    }

    pub fn liveness(&self, leader: RaftId) -> Liveness {
        let peer = self.get(leader);
        let is_refused = matches!(
            &*peer.dialed(LinkKind::Control).borrow(),
            Some(Err(DialFailure { error: CallError::Refused, .. }))
        );
        let state = peer.state();
        let Some(heard_at) = state.last_sign_of_life() else { return Liveness::Unknown };
        if is_refused && !state.accepted.iter().flatten().any(LinkSender::is_open) {
            Liveness::Exited
        } else if heard_at.elapsed() >= self.leader_silence_max {
            Liveness::Silent
        } else {
            Liveness::Heard
        }
    }

    /// Records that an election is making progress.
    pub(super) fn note_voting(&self) {
        *self.progress_at.lock() = Some(Instant::now());
        self.changed.notify_waiters();
    }

    /// Called after this process was suspended, because it has not read the messages that arrived meanwhile.
    pub fn reset_silence(&self) {
        for peer in self.peers.lock().values() {
            if let Some(heard_at) = &mut peer.state().heard_at {
                *heard_at = Instant::now();
            }
        }
    }
}

/// Why a dial has failed.
#[derive(Debug, Clone)]
pub(super) struct DialFailure {
    pub(super) error: CallError,
    /// For operators.
    pub(super) text: String,
}

/// The result of the last dial; `None` before the first one.
pub(super) type Dialed = Option<Result<LinkSender<ToPeer>, DialFailure>>;

#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// By their kind.
    dialed: [watch::Sender<Dialed>; 2],
    state: Mutex<PeerState>,
}

/// The newest append or heartbeat that a peer has accepted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Acknowledged {
    pub(super) term: u64,
    /// The peer accepted this leader at some time after this one.
    pub(crate) sent: Instant,
    pub(crate) received: Instant,
    /// Until when a lease may rest on it (R1).
    pub(crate) lease_end: Instant,
    /// For how long after `received` the leases of earlier leaders can rest on the peer (R4).
    pub(crate) earlier_leases: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct PeerState {
    /// Its last status and when that arrived, also after the link has closed.
    pub(crate) status: Option<(PeerStatus, Instant)>,
    /// The newest links that it has dialed, by their kind.
    pub(super) accepted: [Option<LinkSender<PeerStatus>>; 2],
    /// When its last append arrived; before that, its first link.
    pub(super) heard_at: Option<Instant>,

    // The rest is what a leader knows about a follower, beyond what Raft knows.
    acknowledged: Option<Acknowledged>,
    /// The vote with which it last rejected a message.
    pub(super) higher_vote: Option<Vote>,
    /// A term, and the index up to which its log equalled this replica's when it voted for it in that term.
    pub(super) common_log: Option<(u64, u64)>,
    /// Snapshots that are being sent to it.
    pub(super) snapshots: usize,
    /// When it last installed one.
    pub(super) installed_at: Option<Instant>,
}

impl PeerState {
    /// When this replica last heard from it as a leader.
    pub(crate) fn last_sign_of_life(&self) -> Option<Instant> {
        // On a narrow link, one append can take minutes, and it crowds out the heartbeats.
        let receiving_at = self.accepted[LinkKind::Bulk as usize].as_ref().and_then(LinkSender::partly_received_at);
        self.heard_at.max(receiving_at)
    }

    /// Whether it receives a snapshot, or has just installed one and will need the entries after it.
    pub(crate) fn is_restoring(&self) -> bool {
        self.snapshots > 0 || self.installed_at.is_some_and(|at| at.elapsed() < AFTER_SNAPSHOT)
    }

    pub(crate) fn acknowledged(&self, term: u64) -> Option<Acknowledged> {
        self.acknowledged.filter(|ack| ack.term == term)
    }

    pub(super) fn acknowledge(&mut self, ack: Acknowledged) {
        // Appends and heartbeats use different links, so their replies can overtake each other.
        if self.acknowledged.is_none_or(|known| (known.term, known.sent) < (ack.term, ack.sent)) {
            self.acknowledged = Some(ack);
        }
    }
}

impl Peer {
    pub(crate) fn state(&self) -> MutexGuard<'_, PeerState> {
        self.state.lock()
    }

    pub(super) fn dialed(&self, kind: LinkKind) -> &watch::Sender<Dialed> {
        &self.dialed[kind as usize]
    }

    /// The link that this replica has dialed, if it is open.
    pub(crate) fn link(&self, kind: LinkKind) -> Option<LinkSender<ToPeer>> {
        self.dialed(kind).borrow().as_ref()?.as_ref().ok().filter(|link| link.is_open()).cloned()
    }

    /// Its status, unless that may be out of date.
    pub(crate) fn status(&self) -> Option<PeerStatus> {
        self.link(LinkKind::Control).filter(|link| !link.is_silent())?;
        self.state().status.as_ref().map(|(status, _)| status.clone())
    }

    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.link(LinkKind::Control)?.round_trip()
    }

    /// Extends `work`, the time that the peer itself may need, by the time for the network and for the peer's disk.
    pub(crate) fn timeout(&self, work: Duration) -> Duration {
        let sync_time = self.status().map_or(Duration::ZERO, |status| status.sync_time);
        work + self.round_trip().unwrap_or_default() * ROUND_TRIPS_PER_TIMEOUT + sync_time * SYNCS_PER_TIMEOUT
    }
}
