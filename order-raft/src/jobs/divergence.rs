//! Detects whether this replica's orders have diverged from the rest of the cluster.
//!
//! Raft keeps the logs identical, but never checks the result of applying them. A bug or faulty memory could give one
//! replica different orders, and nobody would notice until that replica leads. So the status that each replica sends to
//! its peers has a [`Summary`] of its state, and each replica compares the summaries of the voters with its own state.
//! A replica stops if it contradicts a majority. It also stops if a summary shows that it has been replaced.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_runtime::{offload, ticks};
use parking_lot::Mutex;

use crate::{
    leadership::view::ClusterView,
    metrics,
    raft::{
        fault::{Fault, FaultKind},
        log_store::LogStore,
        ports::ConfiguredPorts,
        types::{RaftId, StoredMembership},
    },
    state_machine::{ReplicatedState, Summary, comparison},
};

const COMPARE_EVERY: Duration = Duration::from_millis(500);

/// How another voter's state compares with this replica's.
#[derive(Debug, Clone, Default)]
pub(crate) struct Comparison {
    /// When this process first saw that replica among the voters.
    pub(crate) known_since: Option<Instant>,
    /// Whether the last comparison found a mismatch.
    pub(crate) has_other_orders: bool,
    /// A summary from that voter, kept until this replica has applied enough entries to compare it.
    uncompared: Option<Summary>,
}

/// The results of the comparisons, by voter. The health report reads them too.
pub(crate) type Comparisons = Mutex<BTreeMap<RaftId, Comparison>>;

/// The job that compares this replica with the others.
pub(crate) struct DivergenceCheck {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) state: Arc<ReplicatedState>,
    pub(crate) log: LogStore,
    pub(crate) comparisons: Arc<Comparisons>,
}

impl DivergenceCheck {
    /// Compares this replica with the other voters every [`COMPARE_EVERY`]. Never returns.
    pub(crate) async fn run(self) {
        let mut ticks = ticks(COMPARE_EVERY);
        loop {
            ticks.tick().await;
            self.compare_with_voters().await;
        }
    }

    /// Compares this replica with each other voter once, and stops it if it contradicts a majority or has been
    /// replaced.
    async fn compare_with_voters(&self) {
        let voters: BTreeSet<RaftId> = self.view.membership().voter_ids().collect();
        self.comparisons.lock().retain(|id, _| voters.contains(id));
        // Skip every incarnation of this replica: an earlier one has the same address, so there is nobody else to ask.
        for &id in voters.iter().filter(|id| id.replica != self.view.id()) {
            self.comparisons.lock().entry(id).or_default().known_since.get_or_insert_with(Instant::now);
            let Some(summary) = self.view.peers.get(id).status().map(|status| status.summary) else { continue };
            // No leader sends entries to a replaced incarnation, so Raft would never tell this replica that it was
            // removed. It finds that out from the peer's membership instead, and stops for a repair.
            if is_replaced(
                self.view.raft_id(),
                &self.state.summary().position.membership,
                &summary.position.membership,
                &self.view.peers.ports,
            ) {
                self.log.fail(Fault::corrupt("its data directory is an old copy that predates its replacement"));
            }
            // An error can be ignored here, because the store records its own failed reads.
            let _ = self.compare(id, summary).await;
        }
        let peers = self.comparisons.lock();
        let others: Vec<String> =
            peers.iter().filter(|(_, peer)| peer.has_other_orders).map(|(id, _)| id.replica.to_string()).collect();
        metrics::DIVERGED.gauge().set(f64::from(!others.is_empty()));
        if is_outvoted(others.len(), voters.len()) {
            let orders = self.state.totals().orders;
            let others = others.join(", ");
            let message = format!("its orders differ from the majority's (replicas {others}); it has {orders} orders");
            self.state.fail(Fault::new(FaultKind::Diverged, message));
        }
    }

    /// Compares this replica's state with a summary from the voter `id`, and records the result.
    async fn compare(&self, id: RaftId, newest: Summary) -> Result<(), Fault> {
        // Under load, the leader's newest summary is always ahead of a follower, and could never be compared. So a
        // summary that was kept from an earlier round is used in place of `newest`.
        let other = self.comparisons.lock().entry(id).or_default().uncompared.take().unwrap_or(newest);
        let own = self.state.summary();
        // `Some` says whether the two states contradict each other. `None` means that they cannot be compared yet.
        let differs = if own == other {
            Some(false)
        } else {
            let state = Arc::clone(&self.state);
            let other = other.clone();
            offload(move || comparison::contradicts(&own, &*state.flush_db()?, &other)).await?
        };
        let mut peers = self.comparisons.lock();
        let peer = peers.entry(id).or_default();
        // This replica has not applied that far yet. The previous result stands.
        let Some(differs) = differs else {
            peer.uncompared = Some(other);
            return Ok(());
        };
        if differs && !peer.has_other_orders {
            tracing::error!("this replica's orders differ from replica {}'s", id.replica);
        }
        peer.has_other_orders = differs;
        Ok(())
    }
}

/// Whether a replica must stop because its orders contradict those of `differing` other voters. If two replicas differ,
/// either may be wrong, so it takes a majority of all `voters`.
fn is_outvoted(differing: usize, voters: usize) -> bool {
    differing > voters / 2
}

/// Whether the member `id` has been replaced by another incarnation of the same replica. `own` is the membership that
/// `id` has applied, and `committed` is a peer's. Both must be committed, because a new leader can roll back
/// uncommitted memberships.
fn is_replaced(id: RaftId, own: &StoredMembership, committed: &StoredMembership, ports: &ConfiguredPorts) -> bool {
    // A new learner replays memberships from before it was added. Its absence from those does not mean it was replaced.
    let Some(addresses) = own.membership().get_node(&id) else { return false };
    // The addresses must be the same, apart from ports that the configuration has changed. A replica that was removed,
    // or replaced on another machine, must not rejoin automatically.
    committed.log_id() > own.log_id()
        && committed.membership().get_node(&id).is_none()
        && committed.nodes().any(|(other, member)| {
            other.replica == id.replica && [addresses, ports.apply(id, addresses)].contains(&member)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_stops_only_if_it_contradicts_a_majority() {
        for (differing, voters, stops) in
            [(0, 1, false), (1, 2, false), (1, 3, false), (2, 3, true), (2, 4, false), (2, 5, false), (3, 5, true)]
        {
            assert_eq!(is_outvoted(differing, voters), stops, "{differing} of {voters}");
        }
    }
}
