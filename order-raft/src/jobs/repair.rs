//! Decides when a replica with corruption in old data restarts into its repair (`startup/repair.rs`).
//!
//! Such a replica still votes and applies entries, so a repair is never urgent. It starts only when it can finish, and
//! when the other replicas keep trading without this one.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bazaar_protocol::internal::RejoinRequest;
use bazaar_runtime::{Caller, telemetry::process::free_bytes};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{
    backup::replacement::{self, StateRequest},
    leadership::{transfer::Transfers, view::ClusterView},
    membership::{is_quorum, joining},
    network::messages::{LinkKind, ToPeer},
    raft::{
        data_dir::{Part, free_copy_directory},
        log_store::LogStore,
        problems::Problems,
        types::RaftId,
    },
    state_machine::{ReplicatedState, condition::Condition, index_of},
};

const ROUND_EVERY: Duration = Duration::from_millis(500);

/// The job that starts a repair.
pub(crate) struct RepairTrigger {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) state: Arc<ReplicatedState>,
    pub(crate) log: LogStore,
    pub(crate) condition: Arc<Condition>,
    /// Fetches an intact state from another replica, into the data directory.
    pub(crate) caller: Caller,
    pub(crate) data: PathBuf,
}

impl RepairTrigger {
    /// Checks about twice a second whether this replica has corrupt data. If so, and the others can do without it, the
    /// replica gives up any leadership and reports the corruption as a fault, which restarts it for repair.
    pub(crate) async fn run(self) {
        loop {
            let applied = self.state.applied_index();
            // Stagger the delay by replica number, so that two corrupt replicas that asked to leave simultaneously and
            // blocked each other retry at different times.
            sleep(ROUND_EVERY + Duration::from_millis(self.view.id() % 10 * 10)).await;
            let Some((part, corruption)) = self.condition.corruption() else {
                // There is no corruption, or a snapshot from the leader has repaired it. Delete any state that was
                // fetched for a repair. If the deletion fails, a later round retries.
                let _ = replacement::discard(&self.data).await;
                continue;
            };
            let started = Instant::now();
            match self.prepare(part, applied).await {
                Ok(()) => {
                    // If the transfer fails, that is recorded as an event, and the other replicas elect a leader.
                    let _ = self.transfers.transfer_leadership("it is restarting for a repair").await;
                    // Reporting the fault shuts this replica down. The task then only waits to be cancelled.
                    match part {
                        Part::Log => self.log.fail(corruption),
                        Part::State => self.state.fail(corruption),
                    }
                    std::future::pending::<()>().await;
                }
                Err(obstacle) => {
                    self.condition.is_leaving.store(false, Ordering::SeqCst);
                    let is_new = self.condition.repair_obstacle.note((), &format!("{obstacle:#}"));
                    if is_new {
                        tracing::error!("{corruption}; the replica keeps its vote, and {obstacle:#}");
                    }
                    // Back off for as long as the attempt took, because a long attempt puts load on other replicas.
                    sleep(started.elapsed()).await;
                }
            }
        }
    }

    /// Prepares the repair of `part`, and succeeds if the replica may leave now. The error says what the repair waits
    /// for. `applied` is the log index that this replica had applied one round ago.
    async fn prepare(&self, part: Part, applied: u64) -> Result<()> {
        free_copy_directory(&self.data)?;
        if part == Part::State {
            let request = StateRequest {
                cluster_id: self.view.cluster_id().clone(),
                through: index_of(self.log.bounds().purged),
                // The log grows meanwhile, and a full disk would stop a working replica.
                bytes_max: free_bytes(&self.data) / 2,
            };
            replacement::obtain(&self.data, self.view.id(), &self.view.config, &self.caller, &request).await?;
            // The log may have been purged during a long transfer, and then may not continue the fetched state.
            ensure!(index_of(self.log.bounds().purged) == request.through, "the repair needs a newer state");
            // If this leader cannot commit anyway, leave immediately: a restart interrupts no trades. The cause may
            // even be a follower that waits for a snapshot, which the corrupt state cannot supply.
            if self.view.is_stalled(self.view.status().role) {
                return Ok(());
            }
        }
        // Set the flag before asking the others. If two replicas want to leave at the same time, at least one of them
        // then sees the other's flag, so they never both leave while counting on each other.
        self.condition.is_leaving.store(true, Ordering::SeqCst);
        let membership = self.view.membership();
        let staying = join_all(membership.voter_ids().map(|id| self.stays(id, applied))).await;
        let is_safe = is_quorum(&membership, &staying.into_iter().flatten().collect());
        ensure!(is_safe, "the repair is deferred until the other replicas form a quorum without it");
        Ok(())
    }

    /// Returns `id` if that voter works and is not about to leave for its own repair. Only a leader knows what the
    /// others store ([`ClusterView::why_not_working`]). So here a voter counts as working if it has space and has
    /// applied the log index `applied`.
    async fn stays(&self, id: RaftId, applied: u64) -> Option<RaftId> {
        let peer = self.view.peers.get(id);
        let status = peer.status()?;
        if status.is_full() || index_of(status.summary.position.last_applied) < applied {
            return None;
        }
        let reply = timeout(peer.timeout(ROUND_EVERY), peer.link(LinkKind::Control)?.call(ToPeer::Stays, None)).await;
        let in_time = reply.ok()?;
        let delivered = in_time.ok()?;
        let stays = delivered.ok()?;
        stays.then_some(id)
    }
}

/// The last step of a repair: keeps asking the leader to make this replica a voter in place of its earlier
/// incarnation. Returns when this replica has applied that change.
pub(crate) async fn rejoin(view: Arc<ClusterView>, state: Arc<ReplicatedState>, caller: Caller) {
    let obstacles = Problems::default();
    let mut has_asked = false;
    // Check the applied membership, not the newest in the log, because a new leader can roll back an uncommitted
    // one.
    while !state.summary().position.membership.voter_ids().any(|voter| voter == view.raft_id()) {
        let asked = joining::ask_leader(&caller, &view.config, RejoinRequest::Replace(view.id())).await;
        // Log the failure only if the reason changed.
        let new_obstacle = asked.err().filter(|obstacle| obstacles.note((), &obstacle.to_string()));
        if let Some(obstacle) = new_obstacle {
            tracing::info!("{obstacle}");
        }
        has_asked = true;
        tokio::time::sleep(joining::ASK_EVERY).await;
    }
    if has_asked {
        tracing::info!("the repair is complete; this replica is a voter again");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::{Cluster, in_time};

    #[tokio::test]
    async fn a_corrupt_replica_counts_on_no_voter_that_lags_or_leaves_too() {
        let cluster = Cluster::start(2).await;
        // The fake followers have applied nothing.
        let trigger = cluster.replica.repair_trigger();
        let leave = async |applied| trigger.prepare(Part::Log, applied).await.map_err(|error| error.to_string());
        // An attempt also fails if a follower responds late.
        in_time(async {
            while leave(0).await.is_err() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        assert!(cluster.replica.condition.is_leaving.load(Ordering::SeqCst));

        let waits = Err("the repair is deferred until the other replicas form a quorum without it".to_owned());
        assert_eq!(leave(1).await, waits);
        cluster.condition_of(1).is_leaving.store(true, Ordering::SeqCst);
        assert_eq!(leave(0).await, waits);
    }
}
