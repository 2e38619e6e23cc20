//! Decides how long the leases of this leader last, and how long it waits for those of its predecessors.
//!
//! The leader grants the catalog a lease, during which the catalog and the caches serve lookups locally. After a
//! failure, responses to trades may have to wait until that lease expires. The TTL is the upper bound for the wait, and
//! [`shorten_wait`] and [`shorten_leases`] usually make it shorter. The loop in [`super::peer_links`] calls them on the
//! leader. `docs/internals/leases.md` has the rules.

use std::{cmp::Reverse, time::Duration};

use bazaar_protocol::{MonotonicTime, internal::LeaseGrant};

use crate::{
    catalog_sync::gate::Gate,
    leadership::view::ClusterView,
    membership::quorum_value,
    node::Node,
    raft::{status::ReplicaStatus, types::StoredMembership},
};

/// The fraction of the TTL for which a leader grants leases when its quorum is close.
const NEARBY_TTL_PERCENT: u32 = 70;

/// Grants the catalog a lease if this replica leads and has heard from a quorum recently. The lease lasts only as
/// long as a quorum backs it (lease rule R1), and the catalog may use it only once it shows everything that is
/// committed now (R2). It also ends at most one TTL after `acknowledged_until`, the time up to which the catalog
/// has acknowledged all changes, so a slow catalog cannot delay trades for long (R10).
pub(crate) fn grant(node: &Node, acknowledged_until: MonotonicTime) -> Option<LeaseGrant> {
    let ReplicaStatus { term, committed, .. } = node.admit().ok()?;
    let Node { view, gate, .. } = node;
    let clock = view.peers.clock;
    let now = clock.now();
    let backs_until = |id| {
        if id == view.raft_id() {
            return Some(now.plus(view.peers.lease(term)));
        }
        Some(clock.at(view.peers.get(id).state().acknowledged(term)?.lease_end))
    };
    // Thanks to `Reverse`, this is the latest time until which all members of some quorum back a lease.
    let Reverse(backed_until) = quorum_value(&view.membership(), |id| backs_until(id).map(Reverse))?;
    let end = backed_until.min(acknowledged_until.plus(view.config.leases.ttl()));
    // The next leader asks a quorum when the old leases end. This replica may be the only one in both quorums, so
    // it must record its own promise too.
    let is_newest_leader = view.peers.promises.lock().give_own(term, end.since(now), now);
    if !is_newest_leader {
        return None;
    }
    gate.grant(term, end, committed.map_or(0, |id| id.index))
}

/// A new leader must wait until earlier leaders' leases expire (lease rule R4). Each follower reports when the leases
/// it backed expire. Once a quorum has done so, this function passes that time to the gate, which otherwise waits for a
/// full TTL.
pub(crate) fn shorten_wait(view: &ClusterView, gate: &Gate, members: &StoredMembership, term: u64) {
    // If this leader has changed the membership in its own term, keep the full wait. A quorum of the new members need
    // not overlap the quorums of earlier leaders, so it might not know of their leases.
    if members.log_id().is_some_and(|id| id.leader_id.term >= term) {
        return;
    }
    let clock = view.peers.clock;
    // Find the earliest time by which some quorum's promises to earlier leaders have all expired.
    let end = quorum_value(members, |id| {
        if id == view.raft_id() {
            let now = clock.now();
            return Some(now.plus(view.peers.promises.lock().remaining_before(term, now)));
        }
        let ack = view.peers.get(id).state().acknowledged(term)?;
        Some(clock.at(ack.received).plus(ack.earlier_leases))
    });
    if let Some(end) = end {
        gate.earlier_leases_end(term, end);
    }
}

/// Chooses the duration of the leases that this leader grants in `term`. A shorter lease lets trades resume sooner
/// after a catalog or leader failure. But about two round trips of each lease are used up before the catalog receives
/// it, one to the quorum and one to the catalog, so these are added.
pub(super) fn shorten_leases(view: &ClusterView, gate: &Gate, term: u64, round_trip: Option<Duration>) {
    let leases = view.config.leases;
    let nearby = (leases.ttl() * NEARBY_TTL_PERCENT / 100).max(leases.renew_every() * 3);
    *view.peers.short_lease.lock() = match round_trip {
        Some(time) if gate.has_outlasted_predecessors(term) => Some((term, leases.ttl().min(nearby + time * 2))),
        // `None` makes appends request a full TTL. That is needed while earlier leaders' leases may be valid: a member
        // that this leader adds then promises long enough to cover those leases too, and reports that to the next
        // leader.
        _ => None,
    };
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::config::LeaseConfig;

    use super::*;
    use crate::{
        network::Promises,
        node::tests::{Cluster, WAIT_MAX, wait_until},
        raft::types::RaftId,
    };

    /// Checks that a lease which is granted now ends at `end`, and returns its floor.
    fn assert_lease_ends(node: &Node, acknowledged_until: MonotonicTime, end: MonotonicTime) -> u64 {
        let clock = node.view.peers.clock;
        let before = clock.now();
        let LeaseGrant { duration, floor } = grant(node, acknowledged_until).unwrap();
        assert!((end.since(clock.now())..=end.since(before)).contains(&duration), "{duration:?} until {end:?}");
        floor
    }

    #[tokio::test]
    async fn a_lease_and_the_wait_for_earlier_ones_end_with_the_promises_of_the_quorum() {
        let cluster = Cluster::start(1).await;
        let Node { view, gate, .. } = &*cluster.node;
        let clock = view.peers.clock;
        let term = gate.term().unwrap();
        let leases = cluster.config.leases;
        let follower = RaftId::initial(1);
        let fraction = |divisor| LeaseConfig { ttl_ms: leases.ttl_ms / divisor, ..leases };
        *cluster.measurements_of(0).promises.lock() = Promises::new(fraction(4), MonotonicTime::ZERO);
        assert!(view.responds_within(WAIT_MAX, follower).await);

        // No other task runs from here on.
        let ack = view.peers.get(follower).state().acknowledged(term).unwrap();
        let own_end = MonotonicTime::ZERO.plus(leases.granted(leases.ttl() / 2));
        for (divisor, end) in [(2, own_end), (8, clock.at(ack.received).plus(ack.earlier_leases))] {
            *view.peers.promises.lock() = Promises::new(fraction(divisor), MonotonicTime::ZERO);
            shorten_wait(view, gate, &view.membership(), term);
            assert_eq!(gate.next_change(), Some(end), "the leader has promised 1/{divisor} of the TTL");
        }

        assert_lease_ends(&cluster.node, MonotonicTime::ZERO, MonotonicTime::ZERO.plus(leases.ttl()));
        let floor = assert_lease_ends(&cluster.node, clock.now(), clock.at(ack.lease_end));
        assert_eq!(floor, cluster.state.applied_index());
        let promised = view.peers.promises.lock().remaining_before(term + 1, MonotonicTime::ZERO);
        assert!(promised >= clock.at(ack.lease_end).since_origin(), "the leader has promised only {promised:?}");
    }

    #[tokio::test]
    async fn a_lease_is_shortened_once_no_earlier_ones_are_left_but_covers_renewals_and_round_trips() {
        let cluster = Cluster::start(0).await;
        let Node { view, gate, .. } = &*cluster.node;
        let peers = &view.peers;
        let term = gate.term().unwrap();
        let leases = cluster.config.leases;
        let lease_ms = |renew_ms, round_trip_ms: Option<u64>| {
            let view = cluster.view_with(|config| config.leases = LeaseConfig { renew_ms, ..LeaseConfig::default() });
            shorten_leases(&view, gate, term, round_trip_ms.map(Duration::from_millis));
            peers.short_lease.lock().map(|(_, lease)| lease.as_millis())
        };
        assert_eq!(lease_ms(100, Some(0)), None, "earlier leases may still be valid");
        // A catalog that has acknowledged nothing for a while gets less than the TTL (lease rule R10).
        let left = MonotonicTime::ZERO.plus(leases.ttl()).since(peers.clock.now());
        assert!(grant(&cluster.node, MonotonicTime::ZERO).unwrap().duration <= left);

        *peers.promises.lock() = Promises::new(LeaseConfig { ttl_ms: 0, ..leases }, MonotonicTime::ZERO);
        peers.changed.notify_waiters();
        wait_until("the leases are shorter", || peers.lease(term) == leases.ttl() * 7 / 10).await;
        assert_eq!([None, Some(10), Some(200)].map(|time| lease_ms(100, time)), [None, Some(720), Some(1_000)]);
        assert_eq!(lease_ms(300, Some(10)), Some(920));
    }
}
