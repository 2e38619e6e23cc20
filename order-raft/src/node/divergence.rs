//! Finds faults that Raft does not notice, or only when it is too late.
//!
//! Each replica compares the summary in the status of the other voters with its own, and reads its own files in the
//! background. It also reports broken links between followers, which Raft uses only once the leader is gone.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::api::ReplicaProblem;
use bazaar_server::{offload, ticks};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::{
    metrics,
    network::messages::LinkKind,
    raft::{
        fault::{Fault, FaultKind},
        ports::ConfiguredPorts,
        types::{RaftId, StoredMembership},
    },
    state_machine::{
        Summary,
        condition::{self, STALL_MAX},
        store::FAMILIES,
    },
};

const COMPARE_EVERY: Duration = Duration::from_millis(500);
/// Pause between two scrubs. The first one begins at the start, because files are often damaged during an outage.
const SCRUB_EVERY: Duration = Duration::from_secs(6 * 3_600);
/// A scrub reads about 1 MiB after each of these pauses, so that trades hardly notice it.
const SCRUB_PAUSE: Duration = Duration::from_millis(50);

/// Runs until `shutdown`.
pub(super) async fn run(node: Arc<Node>, shutdown: CancellationToken) {
    let scrubbing = async {
        loop {
            scrub(&node).await;
            sleep(SCRUB_EVERY).await;
        }
    };
    let comparing = async {
        let mut ticks = ticks(COMPARE_EVERY);
        loop {
            ticks.tick().await;
            compare_with_voters(&node).await;
        }
    };
    shutdown.run_until_cancelled(async { tokio::join!(comparing, scrubbing) }).await;
}

async fn compare_with_voters(node: &Node) {
    let voters: BTreeSet<RaftId> = node.membership().voter_ids().collect();
    node.audit.peers().retain(|id, _| voters.contains(id));
    // An earlier incarnation of this replica has this replica's address.
    for &id in voters.iter().filter(|id| id.replica != node.id()) {
        node.audit.peers().entry(id).or_default().known_since.get_or_insert_with(Instant::now);
        let Some(summary) = node.peers.get(id).status().map(|status| status.summary) else { continue };
        // No leader sends entries to a replaced incarnation, so Raft would never tell it that it was removed.
        if is_replaced(
            node.raft_id,
            &node.state.summary().position.membership,
            &summary.position.membership,
            &node.peers.ports,
        ) {
            node.log.fail(Fault::damaged("its data directory is an old copy, from before it was replaced"));
        }
        // The store has recorded a failed read.
        let _ = compare(node, id, summary).await;
    }
    // If two replicas differ, either may be wrong. A replica stops only if it contradicts a majority.
    let peers = node.audit.peers();
    let others: Vec<String> =
        peers.iter().filter(|(_, peer)| peer.differs).map(|(id, _)| id.replica.to_string()).collect();
    metrics::DIVERGED.gauge().set(f64::from(!others.is_empty()));
    if others.len() > voters.len() / 2 {
        let orders = node.state.totals().orders;
        let others = others.join(", ");
        let message =
            format!("its orders differ from those of the majority (replicas {others}); it has {orders} orders");
        node.state.fail(Fault::new(FaultKind::Diverged, message));
    }
}

async fn compare(node: &Node, id: RaftId, newest: Summary) -> Result<(), Fault> {
    // Under load, the leader's newest summary is always ahead of a follower. So keep one until it can be compared.
    let other = node.audit.peers().entry(id).or_default().uncompared.take().unwrap_or(newest);
    let own = node.state.summary();
    let differs = if own == other {
        Some(false)
    } else {
        let db = node.state.flush_db()?;
        let other = other.clone();
        offload(move || condition::differs(&own, &db, &other)).await?
    };
    let mut peers = node.audit.peers();
    let peer = peers.entry(id).or_default();
    // This replica has not applied that far yet. The result of the last comparison stays in force.
    let Some(differs) = differs else {
        peer.uncompared = Some(other);
        return Ok(());
    };
    if differs && !peer.differs {
        tracing::error!("the orders of this replica and of replica {} differ", id.replica);
    }
    peer.differs = differs;
    Ok(())
}

/// Whether a newer membership has another incarnation in the place of the member `id`. Both memberships must be
/// committed, because a new leader can undo others.
fn is_replaced(id: RaftId, own: &StoredMembership, committed: &StoredMembership, ports: &ConfiguredPorts) -> bool {
    // A new learner replays memberships from before it was added.
    let Some(addresses) = own.membership().get_node(&id) else { return false };
    // The addresses must be the same, apart from ports that the configuration has changed. A replica that was removed,
    // or replaced on another machine, must not take its place back by itself.
    committed.log_id() > own.log_id()
        && committed.membership().get_node(&id).is_none()
        && committed.nodes().any(|(other, member)| {
            other.replica == id.replica && [addresses, ports.apply(id, addresses)].contains(&member)
        })
}

/// Reads the whole log and state, which verifies their checksums. Otherwise a follower would find damage only when it
/// leads, and then no quorum may be left to repair it.
async fn scrub(node: &Node) {
    // Raft does not need this data now, so the replica goes on. `repair.rs` decides when it can leave.
    let log = scrub_log(node).await.inspect_err(|fault| {
        if fault.is_untrusted() {
            node.audit.old_log_damage.get_or_init(|| fault.clone());
        }
    });
    // The state records its own damage.
    let state = scrub_state(node).await;
    match log.and(state) {
        Ok(()) => tracing::info!("read all stored orders and log entries; their checksums are correct"),
        Err(error) => tracing::error!(%error, "cannot read all stored data"),
    }
}

async fn scrub_log(node: &Node) -> Result<(), Fault> {
    // Stop at the current end, or the scrub would follow a growing log forever.
    let end = node.log.bounds().last.map(|id| id.index);
    let mut next = Some(0);
    while let Some(start) = next
        && next <= end
    {
        sleep(SCRUB_PAUSE).await;
        let log = node.log.clone();
        next = offload(move || log.scrub(start)).await?;
    }
    Ok(())
}

async fn scrub_state(node: &Node) -> Result<(), Fault> {
    for family in FAMILIES {
        let mut next = Some(Vec::new());
        while let Some(key) = next {
            sleep(SCRUB_PAUSE).await;
            let db = node.state.flush_db()?;
            next = offload(move || db.scrub(family, &key)).await?;
        }
    }
    Ok(())
}

impl Node {
    /// Whether this replica cannot read some of its old data.
    pub(crate) fn is_damaged(&self) -> bool {
        self.audit.damage().is_some()
    }

    /// Why replicas, including this one, cannot be relied on right now.
    pub(super) fn problems(&self) -> Vec<ReplicaProblem> {
        let own = self.id();
        let mut problems = Vec::new();
        let mut add = |id, problem| problems.push(ReplicaProblem { id, problem });
        if bazaar_server::link::isolation::is_isolated() {
            add(own, format!("replica {own} is isolated from the other replicas"));
        }
        if self.is_damaged() {
            let obstacle = self.audit.repair_obstacle.get(&()).map(|why| format!(": {why}")).unwrap_or_default();
            add(own, format!("replica {own} has damaged data, and votes until it is repaired{obstacle}"));
        }
        if self.audit.is_full() {
            add(own, format!("the disk of replica {own} is full"));
        }
        if let Some(problem) = self.state.snapshot_problem() {
            add(own, format!("replica {own} cannot create a snapshot: {problem}"));
        }
        if self.log.unsynced_for() > STALL_MAX {
            add(own, format!("the disk of replica {own} does not complete writes"));
        }
        for (&id, record) in self.audit.peers().iter() {
            let replica = id.replica;
            let peer = self.peers.get(id);
            let heard_at = peer.state().status.as_ref().map(|(_, arrived)| *arrived).max(record.known_since);
            if record.differs {
                add(replica, format!("replicas {own} and {replica} have different orders"));
            } else if heard_at.is_some_and(|at| at.elapsed() > STALL_MAX) {
                add(replica, format!("replica {own} cannot reach replica {replica}"));
            } else if peer.link(LinkKind::Control).is_some_and(|link| link.is_unstable()) {
                add(replica, format!("replica {own} keeps losing contact with replica {replica}"));
            }
        }
        let report = self.raft_metrics();
        // A request for a vote must return within the shortest election timeout, with time left to store the vote.
        let round_trip_max = Duration::from_millis(self.config.raft.election_min_ms) * 4 / 5;
        for voter in report.membership_config.voter_ids() {
            if let Some(time) = self.peers.get(voter).round_trip().filter(|time| *time > round_trip_max) {
                let other = voter.replica;
                let millis = time.as_millis();
                let enough = (millis * 2).next_multiple_of(100);
                let problem = format!(
                    "the round trip from replica {own} to replica {other} takes {millis} ms, too long for an election; \
                     unless the link is congested, set raft.election_min_ms = {enough} and raft.election_max_ms = {}",
                    enough * 2
                );
                add(other, problem);
            }
            if let Some(problem) = self.why_stalled(&report, voter) {
                add(voter.replica, problem);
            }
        }
        problems
    }
}
