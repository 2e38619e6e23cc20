//! Requests for joining a cluster. Replicas use them both before and after Raft has started.

use std::time::Duration;

use anyhow::{Result, bail};
use bazaar_protocol::{
    ClusterId, ErrorKind, ReplicaId,
    config::ClusterConfig,
    internal::{JoinReply, JoinRequest, RejoinReply, RejoinRequest},
};
use bazaar_runtime::{ApiFailure, CallError, Caller, JsonResponse};
use futures::{StreamExt, stream::FuturesUnordered};

pub(crate) const BOOTSTRAP_BODY_BYTES_MAX: usize = 64 * 1024;
/// The interval between requests to the other replicas.
pub(crate) const ASK_EVERY: Duration = Duration::from_millis(250);
/// The timeout of a rejoin request. The leader continues the membership change after this timeout, and a later request
/// finds it done.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds the response to a leader's [`JoinRequest`]. `own` is the cluster to which this replica now belongs. The
/// request succeeds if it specifies that cluster, so the leader may retry it.
pub(crate) fn join_reply(
    id: ReplicaId,
    incarnation: u64,
    own: Option<&ClusterId>,
    request: &JoinRequest,
) -> std::result::Result<JsonResponse<JoinReply>, ApiFailure> {
    if own == Some(&request.cluster_id) {
        return Ok(JsonResponse(JoinReply { id, incarnation }));
    }
    let own = own.map_or("none", |own| own);
    Err(ApiFailure::new(ErrorKind::WrongCluster, format!("replica {id} belongs to cluster {own}")))
}

/// Sends a repairing replica's request to the leader, and returns the reply. The sender does not know which replica
/// leads, so it asks all others in the configuration. An error tells an operator what the repair is waiting for.
pub(crate) async fn ask_leader(caller: &Caller, config: &ClusterConfig, request: RejoinRequest) -> Result<RejoinReply> {
    let others = config.replicas.iter().filter(|replica| replica.id != request.replica());
    let urls: Vec<String> = others.map(|replica| caller.url(&replica.admin, "/admin/rejoin")).collect();
    // Ask concurrently, so that a replica that is down does not delay the request to the leader.
    let mut replies = FuturesUnordered::new();
    for url in &urls {
        replies.push(caller.post_json(url, &request, ASK_TIMEOUT));
    }
    let mut obstacle =
        "the repair is blocked until the other replicas have a leader and a quorum; start them, or use 'bazaar \
                        recover' if most replicas are permanently lost"
            .to_owned();
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(reply) => return Ok(reply),
            // The errors listed here come from replicas that cannot act as the leader; `NotFound` comes from one
            // without data, which does not serve this route. Any other error is the leader's reason, so show that.
            Err(CallError::Api(error))
                if !matches!(
                    error.kind,
                    ErrorKind::NotLeader | ErrorKind::NoLeader | ErrorKind::NoQuorum | ErrorKind::NotFound
                ) =>
            {
                obstacle = format!("the repair is blocked; the leader reports: {}", error.message);
            }
            Err(_) => {}
        }
    }
    bail!(obstacle)
}
