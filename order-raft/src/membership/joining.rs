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

#[cfg(test)]
mod tests {
    use axum::{Json, Router, routing::post};
    use bazaar_runtime::{HttpLimits, serve};
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// Replica 1 asks fakes, numbered from 1, that respond with these errors. `None` stands for a leader that agrees.
    async fn ask(errors: &[Option<ErrorKind>]) -> Result<String, String> {
        let mut config = String::new();
        for (id, &error) in (1..).zip(errors) {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let admin = listener.local_addr().unwrap();
            config += &format!("[[replica]]\nid = {id}\nadmin = '{admin}'\n");
            config += "service = '127.0.0.1:0'\npeers = '127.0.0.1:0'\n";
            let respond = move || {
                std::future::ready(match error {
                    Some(kind) => Err(ApiFailure::new(kind, format!("replica {id} refuses"))),
                    None => Ok(Json(RejoinReply { cluster_id: "c".parse().unwrap() })),
                })
            };
            let routes = Router::new().route("/admin/rejoin", post(respond));
            tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
        }
        let reply =
            ask_leader(&Caller::new(), &ClusterConfig::parse(&config).unwrap(), RejoinRequest::Confirm(1)).await;
        reply.map(|reply| reply.cluster_id.to_string()).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_repair_asks_all_others_and_shows_only_the_reason_of_the_leader() {
        use ErrorKind::{MembershipBusy, NoLeader, NoQuorum, NotFound, NotLeader};
        assert_eq!(ask(&[None, Some(MembershipBusy), None]).await, Ok("c".into()));
        let reason = "the repair is blocked; the leader reports: replica 2 refuses";
        assert_eq!(ask(&[None, Some(MembershipBusy), Some(NotLeader)]).await, Err(reason.into()));
        let obstacle = ask(&[None, Some(NotLeader), Some(NoLeader), Some(NoQuorum), Some(NotFound)]).await.unwrap_err();
        assert!(obstacle.starts_with("the repair is blocked until the other replicas have a leader"), "{obstacle}");
    }
}
