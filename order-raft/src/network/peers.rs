//! What this replica knows about each peer: its links, its status, and what it has acknowledged.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{
    ClusterId,
    config::{ClusterConfig, LeaseConfig, RaftTuning},
};
use bazaar_runtime::{CallError, Clock, link::LinkSender};
use bazaar_shop::codec::Extensible;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::{
    Promises,
    call::PeerError,
    messages::{LinkKind, LostLeader, PeerStatus, ToPeer},
};
use crate::raft::{
    ports::ConfiguredPorts,
    problems::Problems,
    types::{LogId, RaftId},
};

/// A follower still counts as restoring for this long after it has installed a snapshot. The control link needs that
/// time to recover from the congestion caused by the transfer.
const AFTER_SNAPSHOT: Duration = Duration::from_secs(5);
/// A snapshot no longer counts as on its way after this many broken transfers in a row. One proves nothing.
const BROKEN_SNAPSHOTS_MAX: u32 = 2;
/// A peer timeout includes this many round trips, because TCP needs several to recover from packet loss or to grow its
/// window.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 4;
/// A peer timeout includes this many syncs of its disk. A leadership transfer needs the most: the peer's vote, another
/// voter's, and the first entry, each of which may wait for a sync already in progress.
const SYNCS_PER_TIMEOUT: u32 = 6;
/// Bytes that are sent again count as new only this far beyond the earlier attempts, which never end at quite the same
/// place.
const RESENT_MARGIN_BYTES: usize = 16 * 1024;

/// What this replica knows about all its peers, and the measurements that it reports to them. All tasks of the replica
/// share one instance.
#[derive(Debug)]
pub struct Peers {
    pub(crate) own: RaftId,
    pub(crate) cluster: ClusterId,
    pub(crate) ports: ConfiguredPorts,
    /// One entry per Raft id that was ever a member. It stays small: replicas are rarely replaced.
    peers: Mutex<BTreeMap<RaftId, Arc<Peer>>>,
    /// Notified whenever a peer acknowledges an append or a heartbeat.
    pub(crate) acknowledged: Notify,
    /// Notified whenever the leader needs a new acknowledgement immediately, such as for a read.
    pub(crate) heartbeat_wanted: Notify,
    /// Notified whenever a status arrives, a link closes, a dial fails, an election makes progress, or this replica's
    /// role changes.
    pub(crate) changed: Notify,
    /// For each peer that rejects this replica's snapshots, the reason for the last rejection.
    pub(crate) refusals: Problems<RaftId>,
    pub(crate) clock: Clock,
    pub(crate) promises: Mutex<Promises>,
    /// The term in which this leader grants shortened leases, and their duration. In any other term, appends request
    /// the full TTL.
    pub(crate) short_lease: Mutex<Option<(u64, Duration)>>,
    /// The round trip from this replica to a quorum; `None` if it reaches no quorum.
    pub(crate) quorum_round_trip: Mutex<Option<Duration>>,
    /// This replica's fsync latency.
    pub(crate) sync_time: Mutex<Duration>,
    /// The time since this replica's disk last completed a sync.
    pub(crate) unsynced_for: Mutex<Duration>,
    /// For how long this replica's disk has kept a read waiting; zero if none is waiting.
    pub(crate) read_wait: Mutex<Duration>,
    /// A quorum's fsync latency: that of the slowest disk in the fastest quorum, and at least this replica's own.
    pub(crate) quorum_sync_time: Mutex<Duration>,
    /// When this replica last took part in an election, or got an append from any leader. [`Self::reset_silence`] does
    /// not change this time, because repeated pauses of this process would otherwise prevent all elections.
    pub(crate) progress_at: Mutex<Option<Instant>>,
    /// This replica's term, if it leads and has committed an entry of that term.
    pub(crate) leads_term: Mutex<Option<u64>>,
    /// The leader that this replica no longer hears from, if any. Each change is sent to the peers immediately.
    pub(crate) lost_leader: watch::Sender<Option<LostLeader>>,
    leases: LeaseConfig,
    /// A leader that has sent nothing for this long counts as silent.
    pub(crate) leader_silence_max: Duration,
    pub(super) heartbeat_interval: Duration,
}

/// What a follower can tell about its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The leader has not connected since this process started. The leader may be down, or may have removed this
    /// replica.
    Unknown,
    Heard,
    /// Nothing has arrived for too long, so the leader is hung, has lost power, or is partitioned. A fault in this
    /// replica's own network looks the same.
    Silent,
    /// The leader closed its links, and its port refuses connections.
    Exited,
}

impl Peers {
    /// Creates the record of the replica `own`, which belongs to the cluster with the id `cluster`. It starts with no
    /// peers.
    pub fn new(own: RaftId, cluster: ClusterId, config: &ClusterConfig, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            own,
            cluster,
            ports: ConfiguredPorts::default(),
            peers: Mutex::default(),
            acknowledged: Notify::new(),
            heartbeat_wanted: Notify::new(),
            changed: Notify::new(),
            refusals: Problems::default(),
            clock,
            promises: Mutex::new(Promises::new(config.leases, clock.now())),
            short_lease: Mutex::default(),
            quorum_round_trip: Mutex::default(),
            sync_time: Mutex::default(),
            unsynced_for: Mutex::default(),
            read_wait: Mutex::default(),
            quorum_sync_time: Mutex::default(),
            progress_at: Mutex::default(),
            leads_term: Mutex::default(),
            lost_leader: watch::Sender::new(None),
            leases: config.leases,
            leader_silence_max: Duration::from_millis(config.raft.leader_silence_ms),
            heartbeat_interval: Duration::from_millis(RaftTuning::HEARTBEAT_MS),
        })
    }

    /// Returns the record of the peer `id`, and creates an empty one on first use.
    pub(crate) fn get(&self, id: RaftId) -> Arc<Peer> {
        Arc::clone(self.peers.lock().entry(id).or_default())
    }

    /// Why the last attempt to connect to the peer `id` failed, as a message that includes the peer's address. `None`
    /// if that attempt succeeded, or none has finished yet.
    pub fn failure(&self, id: RaftId) -> Option<String> {
        match &*self.get(id).dialed(LinkKind::Control).borrow() {
            Some(Err(failure)) => Some(failure.text.clone()),
            Some(Ok(_)) | None => None,
        }
    }

    /// Why the peer `id` rejected the last snapshot from this replica; `None` if it did not reject one.
    pub fn refusal(&self, id: RaftId) -> Option<String> {
        self.refusals.get(&id)
    }

    /// The lease duration that an append of `term` asks the follower to back, counted from when the append is sent.
    pub(crate) fn lease(&self, term: u64) -> Duration {
        match *self.short_lease.lock() {
            // The leader chose a shorter lease for this term.
            Some((known, lease)) if known == term => lease,
            _ => self.leases.ttl(),
        }
    }

    /// Determines whether `leader` is alive, from when this follower last heard from it and from the state of their
    /// links.
    pub fn liveness(&self, leader: RaftId) -> Liveness {
        let peer = self.get(leader);
        let is_refused = matches!(
            &*peer.dialed(LinkKind::Control).borrow(),
            Some(Err(DialFailure { error: CallError::Refused, .. }))
        );
        let state = peer.state();
        let Some(heard_at) = state.last_sign_of_life() else { return Liveness::Unknown };
        // The leader's port refuses connections, and all links that the leader had opened to this replica are closed.
        if is_refused && !state.accepted.iter().flatten().any(LinkSender::is_open) {
            Liveness::Exited
        } else if heard_at.elapsed() >= self.leader_silence_max {
            Liveness::Silent
        } else {
            Liveness::Heard
        }
    }

    /// Whether new parts of a large message are arriving from the peer `id`. This is the one definition of progress on a
    /// slow link: a follower waits for its leader as long as it holds, and tells the leader, which waits too.
    pub(crate) fn is_receiving(&self, id: RaftId) -> bool {
        self.get(id).state().partly_received_at().is_some_and(|at| at.elapsed() < self.leader_silence_max)
    }

    /// Records that an election is making progress, and wakes the failure detector. The detector then holds back Raft's
    /// election timer, so that no new election interrupts this one.
    pub(crate) fn note_voting(&self) {
        *self.progress_at.lock() = Some(Instant::now());
        self.changed.notify_waiters();
    }

    /// Resets the silence timer of every leader heard from so far. Called after this process was suspended: it has not
    /// read the messages that arrived meanwhile, so the silence says nothing about the leader.
    pub fn reset_silence(&self) {
        for peer in self.peers.lock().values() {
            if let Some(heard_at) = &mut peer.state().heard_at {
                *heard_at = Instant::now();
            }
        }
    }
}

/// Why a dial failed.
#[derive(Debug, Clone)]
pub(super) struct DialFailure {
    pub(super) error: CallError,
    /// An operator-facing error message, with the peer's number and address.
    pub(super) text: String,
}

/// The result of the last dial; `None` before the first one.
pub(super) type Dialed = Option<Result<LinkSender<ToPeer>, DialFailure>>;

/// The sending end of a link that a peer has dialed.
type AcceptedLink = LinkSender<Extensible<PeerStatus>>;

/// One other replica: the links that this replica has dialed to it, and what is known about it.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// The result of the last dial of each link, indexed by [`LinkKind`].
    dialed: [watch::Sender<Dialed>; 2],
    state: Mutex<PeerState>,
}

/// The newest append or heartbeat that a peer has accepted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Acknowledged {
    pub(super) term: u64,
    /// When the message was sent. The peer still accepted this leader at some later moment.
    pub(crate) sent: Instant,
    pub(crate) received: Instant,
    /// Until when the leader may count on this peer for a lease (lease rule R1: a quorum backs every grant).
    pub(crate) lease_end: Instant,
    /// The remaining time, as of `received`, of any leases that earlier leaders granted with this peer's backing. A new
    /// leader must wait for those leases to expire (lease rule R4).
    pub(crate) earlier_leases: Duration,
}

/// What this replica has learned about one peer from the messages between them.
#[derive(Debug, Default)]
pub(crate) struct PeerState {
    /// The peer's last status, and when it arrived. It is kept after the link has closed.
    pub(crate) status: Option<(PeerStatus, Instant)>,
    /// The links that the peer has dialed to this replica, indexed by [`LinkKind`], oldest first.
    accepted: [Vec<AcceptedLink>; 2],
    /// When the peer's last append arrived. Before its first append, this is when it opened its first link.
    pub(super) heard_at: Option<Instant>,
    /// How much of the message on the bulk link has arrived before, over links that broke.
    pub(super) resent: Resent,

    // The rest is what a leader knows about a follower, beyond what Raft knows.
    /// The newest append or heartbeat that the follower has accepted; `None` before the first one.
    acknowledged: Option<Acknowledged>,
    /// The number of in-flight snapshots to the follower.
    pub(super) snapshots: usize,
    /// When the follower last installed a snapshot from this replica.
    pub(crate) installed_at: Option<Instant>,
    /// A term, and how many of its snapshot transfers have lost their link since the last one that arrived.
    broken_snapshots: (u64, u32),
}

/// How many bytes at the start of a message are no progress. If a link is reset again and again before a large message
/// is through, bytes keep arriving, but they are always the same.
#[derive(Debug, Default)]
pub(super) struct Resent {
    bytes: usize,
    /// The newest entry that has arrived.
    delivered: Option<LogId>,
}

impl Resent {
    /// Records that a link has broken after this many bytes of a message.
    pub(super) fn note_break(&mut self, bytes: usize) {
        // A single break is no reason for an election, because a successor would have to start over too. So nearly all
        // of the second attempt counts.
        let repeated = if self.bytes == 0 { 0 } else { bytes };
        if bytes > 0 {
            self.bytes = self.bytes.max(repeated + RESENT_MARGIN_BYTES);
        }
    }

    /// Records that an append of this size has arrived, which ends with the entry `last`.
    pub(super) fn note_append(&mut self, last: LogId, bytes: usize) {
        if Some(last) > self.delivered {
            *self = Self { bytes: 0, delivered: Some(last) };
        } else {
            // It has arrived before, but the reply was lost.
            self.note_break(bytes);
        }
    }

    /// Records that a snapshot chunk has arrived, so that the next message is a new one.
    pub(super) fn note_chunk(&mut self) {
        self.bytes = 0;
    }

    pub(super) fn is_exceeded_by(&self, bytes: usize) -> bool {
        bytes >= self.bytes
    }
}

impl PeerState {
    /// Records a link that the peer has just dialed, and forgets the closed ones of that kind. An open link stays,
    /// because the new one may be a connection attempt that the peer has given up, and that arrives late.
    pub(super) fn accept(&mut self, kind: LinkKind, link: AcceptedLink) {
        self.heard_at.get_or_insert_with(Instant::now);
        let links = &mut self.accepted[kind as usize];
        if let Some(broken) = links.last().filter(|_| kind == LinkKind::Bulk) {
            self.resent.note_break(broken.partly_received_bytes());
        }
        links.retain(LinkSender::is_open);
        links.push(link);
    }

    /// When this replica last received an append from the peer, or a part of one. Before the first append, it is when
    /// the peer first connected. `None` if the peer has never connected.
    pub(crate) fn last_sign_of_life(&self) -> Option<Instant> {
        // On a slow link, one append can take minutes and starve the heartbeats. So a partially received message counts
        // too.
        self.heard_at.max(self.partly_received_at())
    }

    /// When a new part of a large append or snapshot chunk last arrived from the peer, on any of its links.
    fn partly_received_at(&self) -> Option<Instant> {
        let links = self.accepted[LinkKind::Bulk as usize].iter();
        let progressing = links.filter(|link| self.resent.is_exceeded_by(link.partly_received_bytes()));
        progressing.filter_map(LinkSender::partly_received_at).max()
    }

    /// Whether the follower is receiving a snapshot, or has just installed one and will need the entries after it.
    pub(crate) fn is_restoring(&self) -> bool {
        self.snapshots > 0 || self.installed_at.is_some_and(|at| at.elapsed() < AFTER_SNAPSHOT)
    }

    /// Records that the link has closed while this replica sent a snapshot as the leader of `term`.
    pub(crate) fn note_broken_snapshot(&mut self, term: u64) {
        let (known, count) = self.broken_snapshots;
        self.broken_snapshots = (term, if known == term { count.saturating_add(1) } else { 1 });
    }

    /// Records that the follower has installed a snapshot from this replica.
    pub(crate) fn note_installed_snapshot(&mut self) {
        self.installed_at = Some(Instant::now());
        self.broken_snapshots = Default::default();
    }

    /// Whether the snapshots that this replica sends in `term` keep breaking off. Each term starts afresh, so that two
    /// leaders cannot keep interrupting each other's first transfer.
    pub(crate) fn loses_snapshots(&self, term: u64) -> bool {
        let (known, count) = self.broken_snapshots;
        known == term && count >= BROKEN_SNAPSHOTS_MAX
    }

    /// The newest message of `term` that the follower has acknowledged.
    pub(crate) fn acknowledged(&self, term: u64) -> Option<Acknowledged> {
        self.acknowledged.filter(|ack| ack.term == term)
    }

    /// Records that the follower has accepted a message, unless it has already accepted one that was sent later.
    pub(super) fn acknowledge(&mut self, ack: Acknowledged) {
        // Appends and heartbeats use different links, so their replies can arrive out of order.
        if self.acknowledged.is_none_or(|known| (known.term, known.sent) < (ack.term, ack.sent)) {
            self.acknowledged = Some(ack);
        }
    }
}

impl Peer {
    pub(crate) fn state(&self) -> MutexGuard<'_, PeerState> {
        self.state.lock()
    }

    /// Returns the link of this kind if it is open. Otherwise waits for the next dial attempt and returns that result.
    pub(crate) async fn wait_for_link(&self, kind: LinkKind) -> Result<LinkSender<ToPeer>, PeerError> {
        let mut dialed = self.dialed(kind).subscribe();
        if let Some(link) = self.link(kind) {
            return Ok(link);
        }
        dialed.changed().await.expect("the peer holds the sender");
        let result = dialed.borrow().clone().expect("a dial has ended");
        result.map_err(|failure| PeerError::Unreachable(failure.text))
    }

    /// The channel holding the last dial result for the link of this `kind`.
    pub(super) fn dialed(&self, kind: LinkKind) -> &watch::Sender<Dialed> {
        &self.dialed[kind as usize]
    }

    /// The link that this replica has dialed, if it is open.
    pub(crate) fn link(&self, kind: LinkKind) -> Option<LinkSender<ToPeer>> {
        // There is no link if no dial has finished yet, if the last dial failed, or if its link has closed since.
        self.dialed(kind).borrow().as_ref()?.as_ref().ok().filter(|link| link.is_open()).cloned()
    }

    /// The peer's last status; `None` if the control link is closed or silent, because the status may then be stale.
    pub(crate) fn status(&self) -> Option<PeerStatus> {
        self.read_status(PeerStatus::clone)
    }

    /// Like [`Self::status`], but copies only what `read` returns.
    fn read_status<T>(&self, read: impl FnOnce(&PeerStatus) -> T) -> Option<T> {
        self.link(LinkKind::Control).filter(|link| !link.is_silent())?;
        self.state().status.as_ref().map(|(status, _)| read(status))
    }

    /// The measured round trip time to the peer; `None` if the control link is closed or has no measurement yet.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.link(LinkKind::Control)?.round_trip()
    }

    /// Returns a timeout for a request to this peer: the time `work` that the request itself may need, plus several
    /// round trips to the peer and several syncs of its disk.
    pub(crate) fn timeout(&self, work: Duration) -> Duration {
        let sync_time = self.read_status(|status| status.sync_time).unwrap_or_default();
        work + self.round_trip().unwrap_or_default() * ROUND_TRIPS_PER_TIMEOUT + sync_time * SYNCS_PER_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_progress_unless_they_keep_being_sent_again() {
        for (situation, breaks, bytes, is_progress) in [
            ("the first attempt", &[][..], 1, true),
            ("idle links were closed", &[0, 0], 1, true),
            ("the second attempt", &[400_000], 100_000, true),
            ("only the first packet arrives, again", &[1_448], 1_448, false),
            ("the third attempt", &[400_000, 400_000], 100_000, false),
            ("it ends a little later than the others", &[400_000, 400_000], 405_000, false),
            ("it gets just beyond the margin", &[400_000, 400_000], 400_000 + RESENT_MARGIN_BYTES, true),
            ("it gets further", &[400_000, 400_000], 500_000, true),
            ("a short attempt in between", &[400_000, 400_000, 0, 9], 300_000, false),
        ] {
            let mut resent = Resent::default();
            breaks.iter().for_each(|bytes| resent.note_break(*bytes));
            assert_eq!(resent.is_exceeded_by(bytes), is_progress, "{situation}");
        }
    }

    #[test]
    fn only_a_new_entry_makes_the_next_message_a_new_one() {
        let entry = |index| crate::raft::log_store::test_entries::log_id(1, index);
        let mut resent = Resent::default();
        (0..3).for_each(|_| resent.note_append(entry(7), 400_000));
        assert!(!resent.is_exceeded_by(300_000));
        resent.note_append(entry(8), 100);
        assert!(resent.is_exceeded_by(1));
    }

    fn peers() -> Arc<Peers> {
        let mut config = ClusterConfig::parse(include_str!("../../../config/cluster.toml")).unwrap();
        config.raft.leader_silence_ms = 5_000;
        Peers::new(RaftId::initial(1), "c".parse().unwrap(), &config, Clock::start())
    }

    #[test]
    fn the_failure_detector_and_the_heartbeats_get_their_times_in_milliseconds() {
        let peers = peers();
        assert_eq!(peers.leader_silence_max, Duration::from_secs(5));
        assert_eq!(peers.heartbeat_interval.as_millis(), RaftTuning::HEARTBEAT_MS.into());
    }

    #[test]
    fn a_shortened_lease_holds_only_in_its_own_term() {
        let peers = peers();
        *peers.short_lease.lock() = Some((4, Duration::from_millis(300)));
        assert_eq!([3, 4, 5].map(|term| peers.lease(term).as_millis()), [1_000, 300, 1_000]);
    }

    #[test]
    fn a_silent_leader_gets_more_time_after_a_pause_of_this_process() {
        let peers = peers();
        let [known, unknown] = [2, 3].map(RaftId::initial);
        peers.get(known).state().heard_at = Some(Instant::now() - peers.leader_silence_max);
        assert_eq!([known, unknown].map(|id| peers.liveness(id)), [Liveness::Silent, Liveness::Unknown]);
        let resumed = Instant::now();
        peers.reset_silence();
        assert!(peers.get(known).state().last_sign_of_life() >= Some(resumed));
        assert_eq!((peers.liveness(unknown), *peers.progress_at.lock()), (Liveness::Unknown, None));
    }

    #[test]
    fn a_late_reply_does_not_replace_the_acknowledgement_of_a_newer_message() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut state = PeerState::default();
        for ((term, sent), newest) in
            [((1, 5), (1, 5)), ((1, 4), (1, 5)), ((1, 6), (1, 6)), ((2, 7), (2, 7)), ((1, 8), (2, 7))]
        {
            let sent = at(sent);
            state.acknowledge(Acknowledged {
                term,
                sent,
                received: sent,
                lease_end: sent,
                earlier_leases: Duration::ZERO,
            });
            assert_eq!(state.acknowledged(newest.0).map(|ack| ack.sent), Some(at(newest.1)));
        }
    }

    #[test]
    fn a_follower_is_restoring_during_a_snapshot_and_shortly_after_it() {
        let now = Instant::now();
        for (snapshots, installed_at, is_restoring) in [
            (0, None, false),
            (1, None, true),
            (0, Some(now + Duration::from_secs(3_600)), true),
            (0, Some(now - AFTER_SNAPSHOT), false),
        ] {
            assert_eq!(PeerState { snapshots, installed_at, ..PeerState::default() }.is_restoring(), is_restoring);
        }
        let recently = now - AFTER_SNAPSHOT / 2;
        let state = PeerState { installed_at: Some(recently), ..PeerState::default() };
        assert!(state.is_restoring() || recently.elapsed() >= AFTER_SNAPSHOT);
    }
}
