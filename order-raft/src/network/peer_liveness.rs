//! Detects failed peers: a killed process closes its connections at once, while a suspended or disconnected one falls
//! silent.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::raft::types::RaftId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    Alive,
    /// It closed all its connections.
    Disconnected,
    /// It has open connections but sends nothing.
    Silent,
}

#[derive(Debug, Clone, Copy)]
struct Peer {
    /// The number of call connections that it has open to this replica.
    connections: usize,
    /// When its last message as the leader arrived.
    heard: Instant,
}

/// The server records what it receives from each peer; the detector reads the state.
#[derive(Debug)]
pub struct PeerLiveness {
    /// One entry per Raft id of this cluster that ever connected. It stays small: replicas are rarely replaced.
    peers: Mutex<HashMap<RaftId, Peer>>,
    silence_max: Duration,
    disconnected: Notify,
}

impl PeerLiveness {
    /// A leader that sends nothing for longer than `silence_max` is silent.
    pub fn new(silence_max: Duration) -> Self {
        Self { peers: Mutex::default(), silence_max, disconnected: Notify::new() }
    }

    /// Records a connection from a peer. It counts until the returned guard is dropped.
    pub(super) fn connected(self: &Arc<Self>, peer: RaftId) -> ConnectionGuard {
        let now = Instant::now();
        self.peers.lock().entry(peer).or_insert(Peer { connections: 0, heard: now }).connections += 1;
        ConnectionGuard { liveness: Arc::clone(self), peer }
    }

    /// Records a message from a leader.
    pub(super) fn heard_leader(&self, leader: RaftId) {
        self.heard_leader_at(leader, Instant::now());
    }

    fn heard_leader_at(&self, leader: RaftId, at: Instant) {
        if let Some(peer) = self.peers.lock().get_mut(&leader) {
            peer.heard = at;
        }
    }

    /// The state of a peer. A peer that never connected counts as alive, because nothing shows that it failed.
    pub fn state(&self, peer: RaftId) -> PeerState {
        self.state_at(peer, Instant::now())
    }

    fn state_at(&self, peer: RaftId, now: Instant) -> PeerState {
        match self.peers.lock().get(&peer) {
            Some(peer) if peer.connections == 0 => PeerState::Disconnected,
            Some(peer) if now.saturating_duration_since(peer.heard) > self.silence_max => PeerState::Silent,
            Some(_) | None => PeerState::Alive,
        }
    }

    /// Whether the last message of `leader` is too old, whatever has become of its connections.
    pub fn is_overdue(&self, leader: RaftId) -> bool {
        self.peers.lock().get(&leader).is_some_and(|peer| peer.heard.elapsed() > self.silence_max)
    }

    /// Whether this replica hears from `leader`. Unlike in [`Self::state`], a peer that never connected does not count:
    /// after a start, the leader in the log may be down, or may have removed this replica.
    pub fn hears(&self, leader: RaftId) -> bool {
        self.peers.lock().contains_key(&leader) && self.state(leader) == PeerState::Alive
    }

    /// Restarts the silence of all peers. Called after this replica was suspended, because it has not read the messages
    /// that arrived meanwhile.
    pub fn reset_silence(&self) {
        self.reset_silence_at(Instant::now());
    }

    fn reset_silence_at(&self, now: Instant) {
        for peer in self.peers.lock().values_mut() {
            peer.heard = now;
        }
    }

    /// Waits until a peer closes its last connection.
    pub async fn wait_disconnected(&self) {
        self.disconnected.notified().await;
    }
}

pub(super) struct ConnectionGuard {
    liveness: Arc<PeerLiveness>,
    peer: RaftId,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if let Some(peer) = self.liveness.peers.lock().get_mut(&self.peer) {
            peer.connections -= 1;
            if peer.connections == 0 {
                self.liveness.disconnected.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::Arc,
        time::{Duration, Instant},
    };

    use super::{PeerLiveness, PeerState};
    use crate::raft::types::RaftId;

    const PEER: RaftId = RaftId { replica: 2, incarnation: 0 };

    #[test]
    fn a_peer_is_disconnected_when_it_closes_its_last_connection() {
        let liveness = Arc::new(PeerLiveness::new(Duration::from_secs(3_600)));
        assert_eq!(liveness.state(PEER), PeerState::Alive, "it never connected");
        assert!(!liveness.hears(PEER), "it never connected");
        let (one, other) = (liveness.connected(PEER), liveness.connected(PEER));
        drop(one);
        assert_eq!(liveness.state(PEER), PeerState::Alive);
        assert!(liveness.hears(PEER));
        drop(other);
        assert_eq!(liveness.state(PEER), PeerState::Disconnected);
        assert!(!liveness.hears(PEER));
        let _back = liveness.connected(PEER);
        assert_eq!(liveness.state(PEER), PeerState::Alive);
    }

    #[test]
    fn silence_counts_from_the_last_message_or_reset() {
        let liveness = Arc::new(PeerLiveness::new(Duration::from_secs(1)));
        let _connected = liveness.connected(PEER);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(liveness.state_at(PEER, at(10)), PeerState::Silent);
        liveness.heard_leader_at(PEER, at(10));
        assert_eq!(liveness.state_at(PEER, at(11)), PeerState::Alive);
        assert_eq!(liveness.state_at(PEER, at(12)), PeerState::Silent);
        liveness.reset_silence_at(at(12));
        assert_eq!(liveness.state_at(PEER, at(13)), PeerState::Alive);
        assert_eq!(liveness.state_at(PEER, at(14)), PeerState::Silent);
    }
}
