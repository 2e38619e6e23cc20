//! Finds faults that Raft does not notice, or only when it is too late.
//!
//! Each replica compares the summary in the status of the other voters with its own, and reads its own files in the
//! background. It also reports broken links between followers, which Raft uses only once the leader is gone.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bazaar_domain::api::ReplicaProblem;
use bazaar_service::offload;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::raft::fault::{Fault, FaultKind};
use crate::{
    membership::is_quorum,
    metrics,
    network::messages::{Lane, ToPeer},
    raft::types::{RaftId, StoredMembership},
    state_machine::{Summary, audit, audit::STALL_MAX, store::FAMILIES},
};

const COMPARE_EVERY: Duration = Duration::from_millis(500);
/// Two damaged replicas would otherwise pass the leadership back and forth without end.
const HANDOVERS_MAX: u32 = 5;
/// Pause between two scrubs. The first one begins at the start, because files are often damaged during an outage.
const SCRUB_EVERY: Duration = Duration::from_secs(6 * 3_600);
/// A scrub reads about 1 MiB after each of these pauses, so that trades hardly notice it.
const SCRUB_PAUSE: Duration = Duration::from_millis(50);

/// Runs until `shutdown`.
pub(super) async fn run(node: Arc<Node>, shutdown: CancellationToken) {
    let scrubbing = async {
        loop {
            match scrub(&node).await {
                Ok(()) => tracing::info!("read all stored orders and log entries; their checksums are correct"),
                // Raft does not need this data now, so the replica keeps its vote. `watch_voters` decides when it can
                // leave.
                Err(fault) if fault.is_untrusted() => node.state.note_old_damage(fault),
                // Other errors, such as too many open files, say nothing about the data.
                Err(error) => tracing::error!(%error, "cannot verify the stored data"),
            }
            sleep(SCRUB_EVERY).await;
        }
    };
    shutdown.run_until_cancelled(async { tokio::join!(watch_voters(&node), scrubbing) }).await;
}

async fn watch_voters(node: &Node) {
    let mut has_reported = false;
    let mut handovers = 0;
    loop {
        compare_with_voters(node).await;
        // A replica with old damage leaves if the others that stay are a quorum. It stops saying that it stays before it
        // asks, so two replicas never both leave counting on each other.
        let damage = node.state.old_damage();
        node.audit.is_leaving.store(damage.is_some(), Ordering::SeqCst);
        let are_others_a_quorum = damage.is_some() && do_others_stay(node).await;
        match damage {
            // The cluster can commit without this replica. Failing the state restarts it into the repair.
            Some(damage) if are_others_a_quorum => return node.state.fail(damage),
            // Leaving now would stop the cluster, and the repair itself needs a quorum of the others.
            Some(damage) if !has_reported => {
                has_reported = true;
                tracing::error!("{damage}, but keeps its vote until the others are a quorum");
            }
            // Another replica may be able to read what this one cannot. A failure is recorded as an event.
            Some(_) if node.admit().is_ok() && handovers < HANDOVERS_MAX => {
                handovers += 1;
                let _ = node.hand_over("it has damaged data").await;
            }
            _ => {}
        }
        node.audit.is_leaving.store(false, Ordering::SeqCst);
        // Each replica has its own pace, so that two that want to leave do not block each other again.
        sleep(COMPARE_EVERY + Duration::from_millis(node.id() % 10 * 10)).await;
    }
}

/// Whether the other voters that promise to stay are a quorum.
async fn do_others_stay(node: &Node) -> bool {
    let membership = node.membership();
    let ask = async |id: RaftId| {
        let link = node.peers.get(id).link(Lane::Control)?;
        let reply = timeout(COMPARE_EVERY, link.call(ToPeer::Stays, None)).await;
        matches!(reply, Ok(Ok(Ok(true)))).then_some(id)
    };
    let staying = join_all(membership.voter_ids().map(ask)).await;
    is_quorum(&membership, &staying.into_iter().flatten().collect())
}

async fn compare_with_voters(node: &Node) {
    let voters: BTreeSet<RaftId> = node.membership().voter_ids().collect();
    node.audit.peers().retain(|id, _| voters.contains(id));
    // An earlier incarnation of this replica has this replica's address.
    for &id in voters.iter().filter(|id| id.replica != node.id()) {
        node.audit.peers().entry(id).or_default().known_since.get_or_insert_with(Instant::now);
        let Some(summary) = node.peers.get(id).status().map(|status| status.summary) else { continue };
        // No leader sends entries to a replaced incarnation, so Raft would never tell it that it was removed.
        if is_replaced(node.raft_id, &node.state.summary().position.membership, &summary.position.membership) {
            node.state.fail(Fault::damaged("its data directory is an old copy, from before it was replaced"));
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
        offload(move || audit::differs(&own, &db, &other)).await?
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
fn is_replaced(id: RaftId, own: &StoredMembership, committed: &StoredMembership) -> bool {
    // A new learner replays memberships from before it was added.
    let Some(addresses) = own.membership().get_node(&id) else { return false };
    // The addresses must be the same. A replica that was removed, or replaced on another machine, must not take its
    // place back by itself.
    committed.log_id() > own.log_id()
        && committed.membership().get_node(&id).is_none()
        && committed.nodes().any(|(other, member)| other.replica == id.replica && member == addresses)
}

/// Reads the whole log and state, which verifies their checksums. Otherwise a follower would find damage only when it
/// leads, and then no quorum may be left to repair it.
async fn scrub(node: &Node) -> Result<(), Fault> {
    // Stop at the current end, or the scrub would follow a growing log forever.
    let end = node.log.positions().last.map(|id| id.index);
    let mut next = Some(0);
    while let Some(start) = next
        && next <= end
    {
        sleep(SCRUB_PAUSE).await;
        let log = node.log.clone();
        next = offload(move || log.scrub(start)).await?;
    }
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
    /// Why replicas, including this one, cannot be relied on right now.
    pub(super) fn problems(&self) -> Vec<ReplicaProblem> {
        let own = self.id();
        let mut problems = Vec::new();
        let mut add = |id, problem| problems.push(ReplicaProblem { id, problem });
        if self.state.old_damage().is_some() {
            add(own, format!("replica {own} has damaged data, and votes until the others can repair it"));
        }
        if self.log.unsynced_for() > STALL_MAX {
            add(own, format!("the disk of replica {own} does not complete writes"));
        } else if self.log.sync_time() > Duration::from_millis(self.config.raft.election_max_ms) {
            // Each election would time out before the vote is stored.
            add(own, format!("the disk of replica {own} is too slow for an election"));
        }
        for (&id, record) in self.audit.peers().iter() {
            let replica = id.replica;
            let peer = self.peers.get(id);
            let heard_at = peer.state().status.as_ref().map(|(_, arrived)| *arrived).max(record.known_since);
            if record.differs {
                add(replica, format!("replicas {own} and {replica} have different orders"));
            } else if heard_at.is_some_and(|at| at.elapsed() > STALL_MAX) {
                add(replica, format!("replica {own} cannot reach replica {replica}"));
            } else if peer.link(Lane::Control).is_some_and(|link| link.is_unstable()) {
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
