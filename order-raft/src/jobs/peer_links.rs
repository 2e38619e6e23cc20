//! Keeps the links to all members open, and derives from their traffic the cluster time, the quorum round trip, whether
//! to send heartbeats, and how long leases last (ADR 0018).

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bazaar_runtime::{
    telemetry::warnings::{self, Topic},
    ticks,
};
use bazaar_shop::Timestamp;

use super::leases::{shorten_leases, shorten_wait};
use crate::{
    catalog_sync::gate::Gate,
    leadership::{
        heartbeats::{Heartbeats, Observation, Silence},
        view::ClusterView,
    },
    membership::quorum_value,
    network::Dialers,
    node::report::Reporter,
    proposer::clock::ClusterClock,
    raft::{log_store::LogStore, status::established_leader, types::StoredMembership},
    state_machine::ReplicatedState,
};

/// The loop runs whenever a link or a peer's status changes, and at least this often.
const ROUND_EVERY: Duration = Duration::from_millis(100);
/// Clock skew of at least this many seconds from the other replicas triggers a warning.
const CLOCK_WARNING_SECONDS: u64 = 5;

/// The job that keeps the links open.
pub(crate) struct LinkKeeper {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) dialers: Dialers,
    pub(crate) log: LogStore,
    pub(crate) state: Arc<ReplicatedState>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) reporter: Arc<Reporter>,
}

impl LinkKeeper {
    /// Keeps the links to all other members open, forever. Each round also updates what depends on those links:
    /// the cluster's clock, the round trip and sync time of a quorum, whether heartbeats are sent, and the lease times.
    pub(crate) async fn run(self) {
        // The links stay open while this list holds them. Replacing the list closes the links to former members.
        let mut _connections = Vec::new();
        let mut heartbeats = Heartbeats::default();
        let mut ticks = ticks(ROUND_EVERY);
        loop {
            // Subscribe before the work, or a change during this round would be missed.
            let changed = self.view.peers.changed.notified();
            let members = self.view.membership();
            // Skip every incarnation of this replica: an earlier one has the same address, so this replica would dial
            // itself.
            let others = members.nodes().filter(|(id, _)| id.replica != self.view.id());
            _connections = others.map(|(id, member)| self.dialers.connect(*id, member)).collect();
            self.compare_clocks(&members);
            let own = |id| {
                if id == self.view.raft_id() { Some(Duration::ZERO) } else { self.view.peers.get(id).round_trip() }
            };
            let round_trip = quorum_value(&members, own);
            *self.view.peers.quorum_round_trip.lock() = round_trip;
            let own_sync = self.log.sync_time();
            let sync = |id| {
                if id == self.view.raft_id() {
                    Some(own_sync)
                } else {
                    Some(self.view.peers.get(id).status()?.sync_time)
                }
            };
            *self.view.peers.sync_time.lock() = own_sync;
            *self.view.peers.unsynced_for.lock() = self.log.unsynced_for();
            *self.view.peers.read_wait.lock() = self.state.waits.longest().max(self.log.waits.longest());
            *self.view.peers.quorum_sync_time.lock() = quorum_value(&members, sync).unwrap_or_default().max(own_sync);
            let report = self.view.raft_metrics();
            *self.view.peers.leads_term.lock() =
                (established_leader(&report) == Some(report.id)).then_some(report.current_term);
            let silence = heartbeats.why_silent(&Observation::of(&self.view, &self.log, &report), Instant::now());
            self.set_heartbeats(silence, report.state.is_leader());
            if let Some(term) = self.gate.term() {
                shorten_wait(&self.view, &self.gate, &members, term);
                shorten_leases(&self.view, &self.gate, term, round_trip);
            }
            self.reporter.update();
            tokio::select! {
                () = changed => {}
                _ = ticks.tick() => {}
            }
        }
    }

    /// Stops Raft's heartbeats while there is a reason for `silence`. A leader logs each change.
    fn set_heartbeats(&self, silence: Option<Silence>, is_leader: bool) {
        // Setting the flag wakes Raft, so set it only when it changes.
        if self.view.sends_heartbeats() == silence.is_none() {
            return;
        }
        self.view.raft.runtime_config().heartbeat(silence.is_none());
        match silence {
            _ if !is_leader => {}
            Some(why) => tracing::warn!("the leader is stopping its heartbeats, so that another can be elected: {why}"),
            None => tracing::info!("the leader is resuming its heartbeats"),
        }
    }

    /// Passes the voters' clock readings to the cluster's clock, and warns if the local clock is wrong. Followers do
    /// this too, so that they know the time as soon as they are elected.
    fn compare_clocks(&self, members: &StoredMembership) {
        self.clock.retain(|replica| members.voter_ids().any(|voter| voter.replica == replica));
        for voter in members.voter_ids() {
            if let Some((status, arrived)) = &self.view.peers.get(voter).state().status {
                self.clock.heard(voter.replica, status.time, *arrived);
            }
        }
        // Right after a local clock jump, it is not known yet which clock is wrong, so do not warn.
        if self.clock.is_in_doubt() {
            return;
        }
        let own = Timestamp::of(SystemTime::now());
        let seconds = self.clock.correction(own).map(|time| own.millis().abs_diff(time.millis()) / 1_000);
        // A reading can be 3 s old, because only then does a silent link close. So a smaller difference than
        // `CLOCK_WARNING_SECONDS` may just be delay.
        let text = |seconds| format!("the clock differs from the other replicas' clocks by {seconds} s; check NTP");
        warnings::set(Topic::Clock, "", seconds.filter(|seconds| *seconds >= CLOCK_WARNING_SECONDS).map(text));
    }
}
