//! Work that no request starts: raising the cluster version, ending expired holds, and extending the index of orders.

use std::{sync::Arc, time::Duration};

use bazaar_server::ticks;
use bazaar_shop::{Command, version};
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::raft::types::LogCommand;

const VERSION_EVERY: Duration = Duration::from_millis(200);
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// With a longer pause, more orders share a row of the index, but a query has more to index first.
const INDEX_EVERY: Duration = Duration::from_millis(500);

pub(super) async fn run(node: Arc<Node>, shutdown: CancellationToken) {
    let timed = async { tokio::join!(raise_version(&node), sweep_holds(&node), super::capacity::watch(&node)) };
    tokio::join!(shutdown.run_until_cancelled(timed), extend_index(&node, &shutdown));
}

/// Rolling upgrades: the leader raises the cluster version once all members support a newer one (ADR 0012).
async fn raise_version(node: &Node) {
    let mut ticks = ticks(VERSION_EVERY);
    loop {
        ticks.tick().await;
        if node.state.cluster_version() == version::NEWEST {
            continue;
        }
        // Learners count too, because they apply the log. One that joins later with an old program stops at the entry or
        // the snapshot, and so never gets a vote.
        let supported: Vec<_> = node.others().map(|id| Some(node.peers.get(id).status()?.program_version)).collect();
        let supported = [&supported[..], &[Some(version::NEWEST)]].concat();
        let Some(version) = version::next(node.state.cluster_version(), &supported) else { continue };
        if node.admit().is_err() {
            continue;
        }
        // The version becomes part of the replicated state, so later leaders need not ask members that may be down.
        let entry = LogCommand::encode(&Command { version, time: node.clock.now(), operations: Vec::new() });
        let written = node.raft.client_write(entry).await;
        if written.is_ok() {
            tracing::info!("all replicas are upgraded; the cluster version is now {version}");
        }
    }
}

/// The leader only says what time it is. Apply decides which holds end, so a sweep that loses a race against a
/// confirmation, or comes from a deposed leader, does no harm. One sweep is in flight at a time, so trades pass in between.
async fn sweep_holds(node: &Node) {
    let mut ticks = ticks(SWEEP_EVERY);
    loop {
        if node.state.has_expired_holds(node.clock.now()) && node.admit().is_ok() && !node.is_exhausted() {
            let now = node.clock.now();
            let sweep = Command { version: node.state.cluster_version(), time: now, operations: Vec::new() };
            // Holds that have expired since `now` wait for the next round. Otherwise each could get its own entry.
            let written = node.raft.client_write(LogCommand::encode(&sweep)).await;
            if written.is_ok() && node.state.has_expired_holds(now) {
                continue;
            }
        }
        ticks.tick().await;
    }
}

/// Finishes its step at a shutdown, because a repair may move the database afterwards.
async fn extend_index(node: &Node, shutdown: &CancellationToken) {
    let mut ticks = ticks(INDEX_EVERY);
    let mut applied = node.state.watch_applied();
    while !shutdown.is_cancelled() {
        let state = Arc::clone(&node.state);
        // The database reports its own faults, which stop or repair the replica.
        let has_more = matches!(tokio::task::spawn_blocking(move || state.extend_index()).await, Ok(Ok(true)));
        if !has_more {
            shutdown.run_until_cancelled(applied.changed()).await;
            shutdown.run_until_cancelled(ticks.tick()).await;
        }
    }
}
