//! Decides when a replica with damage in old data restarts into its repair (`startup/repair.rs`).
//!
//! Such a replica still votes and applies entries, so a repair is never urgent. It begins only when it can finish, and
//! when the other replicas keep trading without this one.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bazaar_server::telemetry::process::free_bytes;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::{
    backup::replacement::{self, StateRequest},
    membership::is_quorum,
    network::messages::{LinkKind, ToPeer},
    raft::{
        data_dir::{Part, free_copy_folder},
        types::RaftId,
    },
    state_machine::index_of,
};

const ROUND_EVERY: Duration = Duration::from_millis(500);

/// Watches for damage until `shutdown`, and stops the replica for its repair as soon as that is safe.
pub(super) async fn run(node: Arc<Node>, shutdown: CancellationToken) {
    shutdown.run_until_cancelled(watch_damage(&node)).await;
}

async fn watch_damage(node: &Node) -> ! {
    loop {
        let applied = node.state.applied_index();
        // Each replica has its own pace, so that two that want to leave do not block each other again.
        sleep(ROUND_EVERY + Duration::from_millis(node.id() % 10 * 10)).await;
        let Some((part, damage)) = node.condition.damage() else {
            // A snapshot from the leader also ends the damage. A later round repeats a failed deletion.
            let _ = replacement::discard(&node.data).await;
            continue;
        };
        let started = Instant::now();
        match prepare(node, part, applied).await {
            Ok(()) => {
                // A failure is recorded as an event, and the others elect a leader.
                let _ = node.hand_over("it restarts for a repair").await;
                match part {
                    Part::Log => node.log.fail(damage),
                    Part::State => node.state.fail(damage),
                }
                std::future::pending::<()>().await;
            }
            Err(obstacle) => {
                node.condition.is_leaving.store(false, Ordering::SeqCst);
                let is_new = node.condition.repair_obstacle.note((), &format!("{obstacle:#}"));
                if is_new {
                    tracing::error!("{damage}; the replica keeps its vote, and {obstacle:#}");
                }
                // An attempt that has cost the others much is repeated later.
                sleep(started.elapsed()).await;
            }
        }
    }
}

/// Prepares the repair of `part`, and succeeds if the replica may leave now. The error says what the repair waits for.
/// `applied` is the log index that this replica had applied one round ago.
async fn prepare(node: &Node, part: Part, applied: u64) -> Result<()> {
    free_copy_folder(&node.data)?;
    if part == Part::State {
        let request = StateRequest {
            cluster_id: node.cluster_id.clone(),
            through: index_of(node.log.bounds().purged),
            // The log grows meanwhile, and a full disk would stop a replica that works.
            bytes_max: free_bytes(&node.data) / 2,
        };
        replacement::obtain(&node.data, node.id(), &node.config, &node.caller, &request).await?;
        // The limit on the size of the log applies also during a long transfer.
        ensure!(index_of(node.log.bounds().purged) == request.through, "the repair needs a newer state");
        // No trade commits, so a restart costs none. A follower may be waiting for a snapshot from this state.
        if node.is_stalled(node.status().role) {
            return Ok(());
        }
    }
    // Set the flag before asking the others. If two replicas want to leave at the same time, at least one of them then
    // sees the flag of the other, so they never both leave while counting on each other.
    node.condition.is_leaving.store(true, Ordering::SeqCst);
    let membership = node.membership();
    let staying = join_all(membership.voter_ids().map(|id| stays(node, id, applied))).await;
    let is_safe = is_quorum(&membership, &staying.into_iter().flatten().collect());
    ensure!(is_safe, "the repair waits until the other replicas are a quorum without it");
    Ok(())
}

/// Returns `id` if that voter works and is not about to leave for a repair of its own. Only a leader knows what the
/// others store ([`Node::why_not_working`]). So here a voter counts as working if it has room and has applied the log
/// index `applied`.
async fn stays(node: &Node, id: RaftId, applied: u64) -> Option<RaftId> {
    let peer = node.peers.get(id);
    let status = peer.status()?;
    if status.is_full() || index_of(status.summary.position.last_applied) < applied {
        return None;
    }
    let reply = timeout(peer.timeout(ROUND_EVERY), peer.link(LinkKind::Control)?.call(ToPeer::Stays, None)).await;
    matches!(reply, Ok(Ok(Ok(true)))).then_some(id)
}
