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
    use bazaar_protocol::config::ClusterConfig;
    use openraft::Membership;

    use super::*;
    use crate::{
        node::tests::{Cluster, buy, in_time, scenes::run_until},
        raft::{log_store::test_entries::log_id, types::Member},
    };

    /// A second instance of the job, with its own results.
    fn check_of(cluster: &Cluster) -> DivergenceCheck {
        let view = cluster.replica.view.clone();
        let log = cluster.replica.log.clone();
        DivergenceCheck { view, state: cluster.state.clone(), log, comparisons: Arc::default() }
    }

    #[test]
    fn a_replica_stops_only_if_it_contradicts_a_majority() {
        for (differing, voters, stops) in
            [(0, 1, false), (1, 2, false), (1, 3, false), (2, 3, true), (2, 4, false), (2, 5, false), (3, 5, true)]
        {
            assert_eq!(is_outvoted(differing, voters), stops, "{differing} of {voters}");
        }
    }

    #[test]
    fn a_replica_is_replaced_only_by_a_later_incarnation_at_its_own_addresses() {
        let old = RaftId::initial(2);
        let new = RaftId { incarnation: 7, ..old };
        let members = |index, members: &[(RaftId, &str)]| {
            let member = |peers: &str| Member { peers: peers.into(), ..Member::default() };
            let nodes = BTreeMap::from_iter(members.iter().map(|(id, peers)| (*id, member(peers))));
            let membership = Membership::new(vec![nodes.keys().copied().collect()], nodes).unwrap();
            StoredMembership::new(Some(log_id(1, index)), membership)
        };
        let own = members(5, &[(old, "a:1")]);
        let config = ClusterConfig::parse("[[replica]]\nid = 2\npeers = 'a:11'\nservice = 'a:2'\nadmin = 'a:3'");
        let ports = ConfiguredPorts::default();
        ports.load(own.nodes(), &config.unwrap());
        for (situation, committed, expected) in [
            ("it is replaced", members(6, &[(new, "a:1")]), true),
            ("at the port from the configuration", members(6, &[(new, "a:11")]), true),
            ("on another machine", members(6, &[(new, "b:1")]), false),
            ("another replica has its address", members(6, &[(RaftId::initial(3), "a:1")]), false),
            ("it is still a member", members(6, &[(old, "a:1"), (new, "a:1")]), false),
            ("the peer still knows its predecessor", members(4, &[(new, "a:1")]), false),
        ] {
            assert_eq!(is_replaced(old, &own, &committed, &ports), expected, "{situation}");
        }
        assert!(!is_replaced(new, &own, &members(6, &[(old, "a:1")]), &ports), "it has not replayed its addition yet");
    }

    #[tokio::test]
    async fn exactly_the_other_voters_are_compared_and_a_summary_from_further_ahead_later() {
        let cluster = Cluster::with_successors().await;
        let check = check_of(&cluster);
        let comparisons = Arc::clone(&check.comparisons);
        let since = Instant::now();
        for id in [1, 7] {
            comparisons
                .lock()
                .insert(RaftId::initial(id), Comparison { known_since: Some(since), ..Default::default() });
        }
        let is_known = || comparisons.lock().get(&RaftId::initial(2)).is_some_and(|it| it.known_since.is_some());
        run_until(check.run(), "the second voter is known", is_known).await;
        assert_eq!(comparisons.lock()[&RaftId::initial(1)].known_since, Some(since));

        let check = DivergenceCheck { comparisons, ..check_of(&cluster) };
        check.compare_with_voters().await;
        assert_eq!(Vec::from_iter(check.comparisons.lock().keys().map(|id| id.replica)), [1, 2]);
        assert_eq!(cluster.state.fault(), None, "followers that merely lag contradict nothing");

        let peer = RaftId::initial(1);
        let differs = async |summary| {
            check.compare(peer, summary).await.unwrap();
            check.comparisons.lock()[&peer].has_other_orders
        };
        let earlier = cluster.state.summary();
        // The same orders as now, after this many further entries.
        let after = |entries| {
            let mut summary = cluster.state.summary();
            summary.position.last_applied.as_mut().unwrap().index += entries;
            summary
        };
        assert!(!differs(after(0)).await);
        assert!(!differs(after(1)).await);
        cluster.write(vec![buy(1)]).await;
        assert!(differs(after(1)).await, "the kept summary lacks the order");
        assert!(!differs(earlier).await);
    }

    #[tokio::test]
    async fn a_replica_stops_once_a_majority_contradicts_it_and_names_those_voters() {
        for (followers, names) in [(2, "1, 2"), (3, "1, 2, 3")] {
            let cluster = Cluster::start(followers).await;
            let Summary { totals, .. } = cluster.state.summary();
            cluster.write(Vec::from_iter((0..5).map(buy))).await;
            let without_orders = Summary { totals, ..cluster.state.summary() };
            let check = check_of(&cluster);
            let differing = || check.comparisons.lock().values().filter(|it| it.has_other_orders).count() as u64;
            for count in 1..=followers {
                assert_eq!(cluster.state.fault(), None, "before {count} of {followers} followers differ");
                // A round skips a voter whose link is silent.
                in_time(async {
                    while differing() < count {
                        cluster.wait_for_statuses().await;
                        for id in (1..=count).map(RaftId::initial) {
                            check.comparisons.lock().entry(id).or_default().uncompared = Some(without_orders.clone());
                        }
                        check.compare_with_voters().await;
                    }
                })
                .await;
            }
            let message = format!("its orders differ from the majority's (replicas {names}); it has 5 orders");
            assert_eq!(cluster.state.fault(), Some(Fault::new(FaultKind::Diverged, message)));
        }
    }
}
