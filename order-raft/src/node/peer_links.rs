//! Keeps the links to all members open, and derives from their traffic the cluster time, the quorum round trip, whether
//! to send heartbeats, and how long leases last (ADR 0018).

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bazaar_protocol::ReplicaId;
use bazaar_runtime::{
    telemetry::warnings::{self, Topic},
    ticks,
};
use bazaar_shop::Timestamp;
use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::sync::CancellationToken;

use super::{
    Node,
    heartbeats::{Heartbeats, Observation, Silence},
    lease_times::{shorten_leases, shorten_wait},
};
use crate::{
    membership::quorum_value,
    network::PeerNetwork,
    raft::{
        status::established_leader,
        types::{RaftId, StoredMembership},
    },
};

/// The loop runs whenever a link or a peer's status changes, and at least this often.
const ROUND_EVERY: Duration = Duration::from_millis(100);
/// Clock skew of at least this many seconds from the other replicas triggers a warning.
const CLOCK_WARNING_SECONDS: u64 = 5;

/// Keeps the links to all other members open, until `shutdown`. Each round also updates what depends on those links:
/// the cluster's clock, the round trip and sync time of a quorum, whether heartbeats are sent, and the lease times.
pub(super) async fn run(node: Arc<Node>, network: PeerNetwork, shutdown: CancellationToken) {
    // The links stay open while this list holds them. Replacing the list closes the links to former members.
    let mut _connections = Vec::new();
    let mut heartbeats = Heartbeats::default();
    let mut ticks = ticks(ROUND_EVERY);
    loop {
        // Subscribe before the work, or a change during this round would be missed.
        let changed = node.peers.changed.notified();
        let members = node.membership();
        // Skip every incarnation of this replica: an earlier one has the same address, so this replica would dial
        // itself.
        let others = members.nodes().filter(|(id, _)| id.replica != node.id());
        _connections = others.map(|(id, member)| network.connect(*id, member)).collect();
        compare_clocks(&node, &members);
        let own = |id| if id == node.raft_id { Some(Duration::ZERO) } else { node.peers.get(id).round_trip() };
        let round_trip = quorum_value(&members, own);
        *node.peers.quorum_round_trip.lock() = round_trip;
        let own_sync = node.log.sync_time();
        let sync = |id| if id == node.raft_id { Some(own_sync) } else { Some(node.peers.get(id).status()?.sync_time) };
        *node.peers.sync_time.lock() = own_sync;
        *node.peers.unsynced_for.lock() = node.log.unsynced_for();
        *node.peers.quorum_sync_time.lock() = quorum_value(&members, sync).unwrap_or_default().max(own_sync);
        let report = node.raft_metrics();
        *node.peers.leads_term.lock() = (established_leader(&report) == Some(report.id)).then_some(report.current_term);
        let silence = heartbeats.why_silent(&Observation::of(&node, &report), Instant::now());
        set_heartbeats(&node, silence, report.state.is_leader());
        if let Some(term) = node.gate.term() {
            shorten_wait(&node, &members, term);
            shorten_leases(&node, term, round_trip);
        }
        node.update_report();
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = changed => {}
            _ = ticks.tick() => {}
        }
    }
}

/// Stops Raft's heartbeats while there is a reason for `silence`. A leader logs each change.
fn set_heartbeats(node: &Node, silence: Option<Silence>, is_leader: bool) {
    // Setting the flag wakes Raft, so set it only when it changes.
    if node.sends_heartbeats() == silence.is_none() {
        return;
    }
    node.raft.runtime_config().heartbeat(silence.is_none());
    match silence {
        _ if !is_leader => {}
        Some(why) => tracing::warn!("the leader is stopping its heartbeats, so that another can be elected: {why}"),
        None => tracing::info!("the leader is resuming its heartbeats"),
    }
}

/// Passes the voters' clock readings to the cluster's clock, and warns if the local clock is wrong. Followers do this
/// too, so that they know the time as soon as they are elected.
fn compare_clocks(node: &Node, members: &StoredMembership) {
    node.clock.retain(|replica| members.voter_ids().any(|voter| voter.replica == replica));
    for voter in members.voter_ids() {
        if let Some((status, arrived)) = &node.peers.get(voter).state().status {
            node.clock.heard(voter.replica, status.time, *arrived);
        }
    }
    // Right after a local clock jump, it is not known yet which clock is wrong, so do not warn.
    if node.clock.is_in_doubt() {
        return;
    }
    let own = Timestamp::of(SystemTime::now());
    let seconds = node.clock.correction(own).map(|time| own.millis().abs_diff(time.millis()) / 1_000);
    // A reading can be 3 s old, because only then does a silent link close. So a smaller difference than
    // `CLOCK_WARNING_SECONDS` may just be delay.
    let text = |seconds| format!("the clock differs from the other replicas' clocks by {seconds} s; check NTP");
    warnings::set(Topic::Clock, "", seconds.filter(|seconds| *seconds >= CLOCK_WARNING_SECONDS).map(text));
}

impl Node {
    /// The newest membership in the log, whether it is committed or not.
    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.metrics().borrow_watched().membership_config)
    }

    /// The other members, including learners.
    pub(super) fn others(&self) -> impl Iterator<Item = RaftId> {
        let members: Vec<RaftId> = self.membership().nodes().map(|(id, _)| *id).collect();
        members.into_iter().filter(|id| *id != self.raft_id)
    }

    /// Round-trip times to the other responsive members, in milliseconds.
    pub(super) fn round_trips_ms(&self) -> BTreeMap<ReplicaId, f64> {
        let millis = |id: RaftId| Some((id.replica, self.peers.get(id).round_trip()?.as_micros() as f64 / 1_000.0));
        self.others().filter_map(millis).collect()
    }
}
