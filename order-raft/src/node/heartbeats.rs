//! Decides whether a leader keeps sending heartbeats.
//!
//! A follower that hears from its leader votes for nobody else. So a leader that cannot commit must fall silent, or it
//! would block a majority that could. Silence is safer than stepping down: replication continues, and if it succeeds
//! before the followers elect a successor, the leader keeps its role.
//!
//! There are two reasons to fall silent. The leader's links reach no quorum, which it knows before any trade is stuck.
//! Or the links look fine but its entries are not committed, for example because a router drops large packets.

use std::time::{Duration, Instant};

use super::Node;
use crate::{
    membership::{is_quorum, quorum_value},
    raft::types::{RaftId, RaftMetrics},
    state_machine::condition::STALL_MAX,
};

/// A working disk syncs about once a second. This is shorter than [`STALL_MAX`], so that a disk that has suddenly become
/// slow is noticed before the leader is blamed.
const UNSYNCED_MAX: Duration = Duration::from_secs(2);

/// Tracks how long a leader's commits have been stalled without explanation.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    stall: Option<Stall>,
}

#[derive(Debug)]
struct Stall {
    since: Instant,
    progress: Progress,
}

/// Changes whenever a leader gets closer to its next commit.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    term: u64,
    committed: Option<u64>,
    /// The last index of each follower that is missing the next entry to commit. It may have a long way to catch up.
    lagging: Vec<Option<u64>>,
}

impl Heartbeats {
    /// Whether this replica should send heartbeats if it leads. Call it several times a second.
    pub(super) fn are_due(&mut self, node: &Node, report: &RaftMetrics) -> bool {
        !self.is_stuck(node, report) && reaches_quorum(node, report)
    }

    /// Whether this leader has made no progress for too long, although the other voters could commit without it.
    fn is_stuck(&mut self, node: &Node, report: &RaftMetrics) -> bool {
        let Some((progress, patience)) = progress(report).zip(patience(node, report)) else {
            self.stall = None;
            return false;
        };
        self.stall.take_if(|stall| stall.progress != progress);
        self.stall.get_or_insert(Stall { since: Instant::now(), progress }).since.elapsed() > patience
    }
}

/// `None` unless this replica leads and has uncommitted entries.
fn progress(report: &RaftMetrics) -> Option<Progress> {
    let committed = report.local_committed.map(|id| id.index);
    let matched = report.replication.as_ref()?.values().map(|matched| matched.map(|id| id.index));
    let lagging = matched.filter(|matched| *matched <= committed).collect();
    (report.last_log_index > committed).then_some(Progress { term: report.current_term, committed, lagging })
}

/// How long a commit may take, given the other voters' disk and network latency. `None` if those could not commit
/// without this leader either, because too many are down, have hung or full disks, or are receiving a snapshot. An
/// election would then gain nothing, and would stop the reads that still work.
fn patience(node: &Node, report: &RaftMetrics) -> Option<Duration> {
    quorum_value(&report.membership_config, |id| {
        let peer = (id != node.raft_id).then(|| node.peers.get(id))?;
        let status = peer.status()?;
        let is_idle = status.unsynced_for < UNSYNCED_MAX && !status.is_full() && !peer.state().is_restoring();
        is_idle.then(|| peer.timeout(STALL_MAX))
    })
}

/// Whether this replica has working links to a quorum. With five replicas, a leader that reaches one follower would
/// otherwise keep that follower from forming a majority with two others.
///
/// Links respond to pings regardless of disk latency. openraft's own `quorum_loss_probe_interval` uses acknowledgements
/// instead, and would silence a new leader while its followers sync their votes to slow disks.
pub(super) fn reaches_quorum(node: &Node, report: &RaftMetrics) -> bool {
    let members = &report.membership_config;
    let is_reached = |id: &RaftId| *id == node.raft_id || node.peers.get(*id).status().is_some();
    is_quorum(members, &members.voter_ids().filter(is_reached).collect())
}

impl Node {
    /// False while this replica, as a leader, would stay silent.
    pub(super) fn sends_heartbeats(&self) -> bool {
        self.raft.runtime_config().is_heartbeat_enabled()
    }
}
