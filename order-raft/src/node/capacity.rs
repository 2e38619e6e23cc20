//! Monitors finite resources: disk space and the number of stocks and holds.
//!
//! All replicas store the same data, so their disks fill together. While no quorum has free space, the leader rejects
//! new writes, as etcd does under its NOSPACE alarm. The reserve on each disk covers everything else.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bazaar_protocol::{ApiError, CommitStatus, ErrorKind, internal::Submitted};
use bazaar_runtime::{
    backup::overdue,
    storage::disk::{Disk, Room},
    telemetry::warnings::{self, Topic},
    ticks,
};
use bazaar_shop::{
    Operation,
    limits::{HOLDS_MAX, STOCKS_MAX},
    order::Decision,
};
use tokio::task::spawn_blocking;

use super::Node;
use crate::{membership::is_quorum, raft::types::RaftId, state_machine::condition::STALL_MAX};

/// How often the free disk space is measured. At 100,000 orders a second, a disk loses about 7 MB in this time.
const CHECK_EVERY: Duration = Duration::from_millis(300);

/// Warns about low resources and overdue work. Never returns.
pub(super) async fn watch(node: &Node) {
    // Backups may be on a hung network disk, which must not block the other checks.
    tokio::join!(watch_capacity(node), overdue::watch(&node.data));
}

/// Records this replica's free disk space and warns when stocks or holds near their limit. Never returns.
async fn watch_capacity(node: &Node) {
    let mut disk = Disk::new(&node.data);
    let mut ticks = ticks(CHECK_EVERY);
    loop {
        ticks.tick().await;
        let state = Arc::clone(&node.state);
        // `disk` moves to the blocking thread, and comes back as `same` for the next round.
        let checked = spawn_blocking(move || (disk.check(state.file_bytes().unwrap_or(0)), disk)).await;
        // The blocking task fails only while the runtime shuts down. Then wait until this future is dropped.
        let Ok((room, same)) = checked else { return std::future::pending().await };
        disk = same;
        *node.condition.room.lock() = room;
        for (topic, used, max, what) in [
            (
                Topic::Stocks,
                node.state.stock_count(),
                STOCKS_MAX,
                "stocks are listed or removed; list removed names again",
            ),
            (Topic::Holds, node.state.open_holds(), HOLDS_MAX, "holds are open; see: bazaar basket holds"),
        ] {
            // Warn at 4/5 of the limit, before a single client's new holds are rejected at 7/8. `None` clears the
            // warning.
            warnings::set(topic, "", (used >= max / 5 * 4).then(|| format!("{used} of at most {max} {what}")));
        }
    }
}

impl Node {
    /// Whether this replica, as the leader, must reject new writes because disks are full. A leader that is using its
    /// reserve continues as long as a quorum has space, and [`super::leader_duties`] transfers leadership to a replica
    /// with space.
    pub(super) fn lacks_space(&self) -> bool {
        self.is_quorum_down_to(Room::Reserve)
    }

    /// Whether the disks are so full that not even the end of a hold could commit. The leader must then propose
    /// nothing, because the entry would wait for space, and so would the retries behind it.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_quorum_down_to(Room::Exhausted)
    }

    /// Whether full disks prevent a quorum, where a disk counts as full at level `low` or worse. Always true if the
    /// local disk is exhausted.
    fn is_quorum_down_to(&self, low: Room) -> bool {
        let own = *self.condition.room.lock();
        if own == Room::Exhausted {
            return true;
        }
        // Whether a voter's disk has more space than `low`; `None` if the voter has not reported recently.
        let has_room = |id: RaftId| {
            if id == self.raft_id {
                return Some(own < low);
            }
            match &self.peers.get(id).state().status {
                Some((status, arrived)) if arrived.elapsed() < STALL_MAX => Some(status.room < low),
                _ => None,
            }
        };
        let members = self.membership();
        let voters = || members.membership().get_joint_config().iter().flatten().copied();
        // If no voter reports a full disk, a missing quorum is an ordinary outage, which is reported elsewhere.
        if !voters().any(|id| has_room(id) == Some(false)) {
            return false;
        }
        let with_room: BTreeSet<RaftId> = voters().filter(|id| has_room(*id) == Some(true)).collect();
        !is_quorum(&members, &with_room)
    }

    /// Handles operations while the disks are full. A retried operation gets its stored outcome. An operation that ends
    /// a hold still goes into the log, because its customer may have paid. All others get [`Decision::NoSpace`].
    pub(super) async fn submit_without_space(&self, operations: Vec<Operation>) -> Result<Submitted, ApiError> {
        let retry = || ApiError::new(ErrorKind::NoLeader, "the leader has changed or failed; try again");
        let state = Arc::clone(&self.state);
        // `known` has an element for each operation: its decision, or `None` if it ends a hold and needs the log.
        let read = spawn_blocking(move || state.decide_without_log(&operations).map(|known| (known, operations))).await;
        let Ok(Ok(((known, log_index), operations))) = read else {
            return Err(retry().with_outcome(CommitStatus::NotApplied));
        };
        // A stored outcome is final, so it needs no quorum. But the response must wait until no cache can show a
        // quantity from before that outcome.
        self.gate.pass(log_index).await.map_err(|_| retry().with_outcome(CommitStatus::NotApplied))?;
        let ends = operations.into_iter().zip(&known).filter(|(_, known)| known.is_none());
        let ends: Vec<Operation> = ends.map(|(operation, _)| operation).collect();
        let logged = if ends.is_empty() || self.is_exhausted() {
            Submitted { log_index, decisions: Vec::new() }
        } else {
            self.propose(ends).await?
        };
        // Merge the decisions from the log into the gaps of `known`. A gap that remains could not be logged.
        let mut decided = logged.decisions.into_iter();
        let decisions = known.into_iter().map(|known| known.or_else(|| decided.next()).unwrap_or(Decision::NoSpace));
        Ok(Submitted { log_index: logged.log_index, decisions: decisions.collect() })
    }
}
