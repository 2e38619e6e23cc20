//! Compares the state of this replica with the summary of another one. `jobs/divergence.rs` acts on the result.

use super::{Summary, index_of, store::StateDb};
use crate::raft::fault::Fault;

/// Whether another replica's state contradicts this one's; `None` if this one must apply more entries first. `db` has
/// at least what `own` describes. Blocks.
pub(crate) fn contradicts(own: &Summary, db: &StateDb, other: &Summary) -> Result<Option<bool>, Fault> {
    let own_id = own.position.last_applied;
    let other_id = other.position.last_applied;
    // Applied entries are committed, so they are all in one log, in which term and index grow together (the State
    // Machine Safety Property in figure 3 of the Raft paper). If the two log ids compare differently than their indexes
    // do, they come from different logs, and the states contradict each other.
    if own_id.cmp(&other_id) != own_id.map(|id| id.index).cmp(&other_id.map(|id| id.index)) {
        return Ok(Some(true));
    }
    // Only the replica that is ahead can compute the digest at the other's position.
    if own_id < other_id {
        return Ok(None);
    }
    // The other replica's orders must be exactly those that this one created from the same entries: the same, and no
    // fewer.
    let has_same = db.digest_at(other.totals.orders)? == Some(other.totals.digest);
    let next = db.order(other.totals.orders.saturating_add(1))?;
    let lacks_next = next.is_some_and(|order| order.log_index <= index_of(other_id));
    Ok(Some(!has_same || lacks_next))
}
