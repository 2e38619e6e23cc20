//! Shortens the pause that leases cause after a failure.
//!
//! The leader grants the catalog a lease, during which the catalog and the caches serve lookups locally. After a
//! failure, responses to trades may have to wait until that lease expires. The TTL is the upper bound for the wait, and
//! the two functions here usually make it shorter. The loop in [`super::peer_links`] calls them on the leader.
//! `docs/internals/leases.md` has the rules.

use std::time::Duration;

use super::Node;
use crate::{membership::quorum_value, raft::types::StoredMembership};

/// The fraction of the TTL for which a leader grants leases when its quorum is close.
const NEARBY_TTL_PERCENT: u32 = 70;

/// A new leader must wait until earlier leaders' leases expire (lease rule R4). Each follower reports when the leases
/// it backed expire. Once a quorum has done so, this function passes that time to the gate, which otherwise waits for a
/// full TTL.
pub(super) fn shorten_wait(node: &Node, members: &StoredMembership, term: u64) {
    // If this leader has changed the membership in its own term, keep the full wait. A quorum of the new members need
    // not overlap the quorums of earlier leaders, so it might not know of their leases.
    if members.log_id().is_some_and(|id| id.leader_id.term >= term) {
        return;
    }
    let clock = node.peers.clock;
    // Find the earliest time by which some quorum's promises to earlier leaders have all expired.
    let end = quorum_value(members, |id| {
        if id == node.raft_id {
            let now = clock.now();
            return Some(now.plus(node.peers.promises.lock().remaining_before(term, now)));
        }
        let ack = node.peers.get(id).state().acknowledged(term)?;
        Some(clock.at(ack.received).plus(ack.earlier_leases))
    });
    if let Some(end) = end {
        node.gate.earlier_leases_end(term, end);
    }
}

/// Chooses the duration of the leases that this leader grants in `term`. A shorter lease lets trades resume sooner
/// after a catalog or leader failure. But about two round trips of each lease are used up before the catalog receives
/// it, one to the quorum and one to the catalog, so these are added.
pub(super) fn shorten_leases(node: &Node, term: u64, round_trip: Option<Duration>) {
    let leases = node.config.leases;
    let nearby = (leases.ttl() * NEARBY_TTL_PERCENT / 100).max(leases.renew_every() * 3);
    *node.peers.short_lease.lock() = match round_trip {
        Some(time) if node.gate.has_outlasted_predecessors(term) => Some((term, leases.ttl().min(nearby + time * 2))),
        // `None` makes appends request a full TTL. That is needed while earlier leaders' leases may be valid: a member
        // that this leader adds then promises long enough to cover those leases too, and reports that to the next
        // leader.
        _ => None,
    };
}
