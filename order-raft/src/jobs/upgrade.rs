//! Completes a rolling upgrade by raising the cluster version (ADR 0012).
//!
//! The cluster version says which kinds of log entries all members can apply. While an operator replaces the binaries
//! one by one, the version is unchanged, and the leader rejects operations that need a newer one.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_runtime::ticks;
use bazaar_shop::{Command, version};

use crate::{node::Node, raft::types::LogCommand};

const VERSION_EVERY: Duration = Duration::from_millis(200);

/// Proposes a higher cluster version when this replica leads and all processes support it. Never returns.
pub(crate) async fn run(node: Arc<Node>) {
    let mut ticks = ticks(VERSION_EVERY);
    loop {
        ticks.tick().await;
        if node.state.cluster_version() == version::NEWEST {
            continue;
        }
        // Collect the newest version that each other member supports, or `None` for an unreachable one. Learners count
        // too, because they apply the log. A learner that joins later with an old binary stops when it encounters the
        // newer version, and so never gets a vote.
        let mut supported: Vec<_> =
            node.view.others().map(|id| Some(node.view.peers.get(id).status()?.binary_version)).collect();
        supported.push(Some(version::NEWEST));
        supported.extend(node.client_versions.lowest(Instant::now()).map(Some));
        let Some(version) = version::next(node.state.cluster_version(), &supported) else { continue };
        if node.admit().is_err() {
            continue;
        }
        // The version becomes part of the replicated state, so later leaders need not ask members that may be down.
        let entry = LogCommand::encode(&Command { version, time: node.clock.now(), operations: Vec::new() });
        let written = node.view.raft.client_write(entry).await;
        if written.is_ok() {
            tracing::info!("all processes are upgraded; the cluster version is now {version}");
        }
    }
}
