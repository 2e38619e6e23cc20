//! Rolling upgrades: the leader raises the cluster version once all members support a newer one (ADR 0012).

use std::{convert::Infallible, sync::Arc, time::Duration};

use bazaar_domain::{
    Command,
    api::{Data, Health},
    version,
};
use futures::future::join_all;
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::raft::types::LogCommand;

const CHECK_EVERY: Duration = Duration::from_millis(250);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(node: Arc<Node>, shutdown: CancellationToken) {
    let check = async {
        loop {
            raise_version(&node).await;
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    let _: Option<Infallible> = shutdown.run_until_cancelled(check).await;
}

async fn raise_version(node: &Node) {
    let current = node.state.applied_version().unwrap_or_else(|| node.state.cluster_version());
    if current == version::NEWEST || node.admit().is_err() {
        return;
    }
    // Learners count too, because they apply the log. One that joins later with an old program stops at the entry or
    // the snapshot, and so never gets a vote. The leader asks itself like any other member.
    let supported = join_all(node.state.members().map(|member| async move {
        let url = node.caller.url(&member.service, "/health");
        let health: Data<Health> = node.caller.get_json(&url, HEALTH_TIMEOUT).await.ok()?;
        Some(health.data.program_version)
    }));
    let Some(version) = version::next(current, &supported.await) else { return };
    // The version becomes part of the replicated state, so later leaders need not ask members that may be down.
    let entry = LogCommand::encode(&Command { version, time: None, operations: Vec::new() });
    if node.raft.client_write(entry).await.is_ok() {
        tracing::info!("all replicas are upgraded; the cluster version is now {version}");
    }
}
