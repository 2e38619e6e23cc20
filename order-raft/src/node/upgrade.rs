//! Rolling upgrades: the leader uses a newer format of log entries once all members can read it.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bazaar_domain::{
    api::{Data, Health},
    codec::ENTRY_VERSION,
};
use futures::{StreamExt, stream};
use tokio_util::sync::CancellationToken;

use super::Node;

const CHECK_EVERY: Duration = Duration::from_millis(250);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

/// While this replica leads, checks whether all members run this version.
pub(super) async fn run(node: Arc<Node>, shutdown: CancellationToken) {
    let check = async {
        loop {
            if !node.state.is_upgraded() && node.admit().is_ok() && are_members_upgraded(&node).await {
                tracing::info!("all replicas run the new version; writing log entries of version {ENTRY_VERSION}");
                node.state.set_upgraded();
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    let _: Option<Infallible> = shutdown.run_until_cancelled(check).await;
}

async fn are_members_upgraded(node: &Node) -> bool {
    let members = stream::iter(node.state.members());
    members
        .all(|member| async move {
            let url = node.caller.url(&member.service, "/health");
            let health = node.caller.get_json::<Data<Health>>(&url, HEALTH_TIMEOUT).await;
            // Earlier versions do not have this field.
            health.is_ok_and(|health| health.data.entry_version >= Some(ENTRY_VERSION))
        })
        .await
}
