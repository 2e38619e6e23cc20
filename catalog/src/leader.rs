//! Submits listing changes to the order leader.

use std::time::Duration;

use bazaar_protocol::{
    ApiError, Attempt, CommitStatus, ErrorKind,
    internal::{Submitted, ToReplica},
};
use bazaar_runtime::{RequestContext, link::replicas::Replicas};
use bazaar_shop::{Listing, Operation, order::Decision};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// How long a change is retried, for example during an election.
const SUBMIT_DEADLINE: Duration = Duration::from_secs(10);
/// Delay before retrying a listing change.
const SUBMIT_PAUSE: Duration = Duration::from_millis(100);

/// Submits listing changes. Retries during elections and after lost responses, which is safe because of the idempotency
/// keys.
///
/// # Errors
/// `upgrading`, the leader's error, or after the deadline `no_leader` or `outcome_unknown`.
pub(crate) async fn submit(
    replicas: &Replicas,
    listings: &[Listing],
    shutdown: &CancellationToken,
) -> Result<Submitted, ApiError> {
    let operations: Vec<Operation> = listings.iter().cloned().map(Operation::from).collect();
    // True if some attempt may have been applied without being acknowledged.
    let mut maybe_applied = false;
    let retrying = async {
        loop {
            let (leader, version) = replicas.directory().leader().map(|(id, it)| (id, it.cluster_version)).unzip();
            // A leader on an older release could not decode the change, and would close the link without a response.
            if version.is_some_and(|version| operations.iter().any(|operation| operation.min_version() > version)) {
                return Err(ApiError::upgrading().undecided(Attempt::retry_if(maybe_applied)));
            }
            let mut directory = replicas.watch();
            // A leader partitioned from its followers keeps its link open but never replies, so abandon and retry the
            // call as soon as another replica becomes leader.
            let replaced = directory.wait_for(|now| now.leader().is_some_and(|(id, _)| Some(id) != leader));
            if let Some(link) = leader.and_then(|id| replicas.link(id)) {
                // This attempt may be applied from now on. `before` says whether an earlier attempt may have been.
                let before = std::mem::replace(&mut maybe_applied, true);
                let call =
                    link.call(|to| ToReplica::Submit(operations.clone(), to), RequestContext::current().as_ref());
                let reply = tokio::select! {
                    reply = call => reply,
                    true = async { replaced.await.is_ok() } => continue,
                };
                // The outer result says whether a response arrived, and the inner one is the leader's result.
                match reply.map(|reply| reply.map_err(ApiError::from)) {
                    Ok(Ok(submitted)) if submitted.decisions.contains(&Decision::NoSpace) => {
                        return Err(ApiError::no_space().undecided(Attempt::retry_if(before)));
                    }
                    Ok(Ok(submitted)) => return Ok(submitted),
                    // A retry would not help, so give up. The outcome is reported as unknown if an earlier attempt's
                    // response was lost, because this rejection says nothing about that attempt.
                    Ok(Err(error)) if !is_temporary(&error) => {
                        let is_unknown = before || error.kind == ErrorKind::Internal;
                        return Err(error.undecided(Attempt::retry_if(is_unknown)));
                    }
                    // A transient error: retry.
                    Ok(Err(error)) => maybe_applied = before || error.outcome == Some(CommitStatus::Unknown),
                    // No response, so `maybe_applied` stays true. Retry.
                    Err(_) => {}
                }
            }
            sleep(SUBMIT_PAUSE).await;
        }
    };
    match shutdown.run_until_cancelled(timeout(SUBMIT_DEADLINE, retrying)).await {
        Some(Ok(result)) => result,
        // The deadline has passed, or the catalog is stopping.
        _ if maybe_applied => Err(unknown()),
        _ => Err(no_leader()),
    }
}

/// Whether this error is retryable.
fn is_temporary(error: &ApiError) -> bool {
    error.outcome == Some(CommitStatus::Unknown)
        || matches!(
            error.kind,
            ErrorKind::NotLeader | ErrorKind::NoLeader | ErrorKind::NoQuorum | ErrorKind::Overloaded
        )
}

/// The error for a change that no leader accepted in time and that was definitely not applied.
fn no_leader() -> ApiError {
    ApiError::new(ErrorKind::NoLeader, "no order leader is available; try again").with_outcome(CommitStatus::NotApplied)
}

/// The error for a change that was sent to a leader, and may or may not have been applied.
fn unknown() -> ApiError {
    ApiError::new(ErrorKind::OutcomeUnknown, "outcome unknown; retry with the same idempotency key")
        .with_outcome(CommitStatus::Unknown)
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    };

    use axum::{Router, extract::Request, routing::get};
    use bazaar_protocol::{
        ReplicaId,
        api::{Role, ServiceAddress},
        config::ClusterConfig,
        internal::{ClientHello, Protocol, StatusReport},
    };
    use bazaar_runtime::{
        HttpLimits,
        link::Hello,
        security::tls::{Connector, Identity},
    };
    use bazaar_shop::{ListingChange, codec::Extensible};
    use tokio::net::TcpListener;

    use super::*;

    /// Replica 1 leads until it gets a change, to which it never responds. Replica 2 then leads the next term, and
    /// responds with `decisions`.
    fn serve_replica(
        id: ReplicaId,
        listener: TcpListener,
        voters: Vec<ServiceAddress>,
        is_replaced: Arc<AtomicBool>,
        decisions: Vec<Decision>,
    ) {
        let accept = move |request: Request| async move {
            let cluster = "c1".parse().unwrap();
            let hello = Hello::<ClientHello>::of(&request, Identity::Replica(id), &cluster).unwrap();
            let (response, mut link) = hello.accept(&cluster);
            tokio::spawn(async move {
                while let Some((message, _)) = link.receive().await {
                    let leader = if id == 2 && is_replaced.load(Ordering::SeqCst) { 2 } else { 1 };
                    let report = StatusReport {
                        role: if id == leader { Role::Leader } else { Role::Follower },
                        leader: Some(leader),
                        term: leader,
                        ready: true,
                        is_stalled: false,
                        no_space: false,
                        quorum_ack_age_ms: Some(0),
                        cluster_version: bazaar_shop::version::NEWEST,
                        voters: voters.clone(),
                    };
                    match message {
                        ToReplica::Submit(..) if id == 1 => is_replaced.store(true, Ordering::SeqCst),
                        ToReplica::Submit(_, to) => {
                            link.reply(to, &Ok(Submitted { log_index: 7, decisions: decisions.clone() }))
                        }
                        _ => link.send(&Extensible(report), None),
                    }
                }
            });
            response
        };
        let routes = Router::new().route(ClientHello::PATH, get(accept));
        tokio::spawn(bazaar_runtime::serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
    }

    /// Starts both replicas. The result does not connect to them until it runs.
    async fn start_replicas(decisions: &[Decision]) -> Arc<Replicas> {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listeners = [(1, bind().await), (2, bind().await)];
        let address =
            |(id, it): &(_, TcpListener)| ServiceAddress { id: *id, service: it.local_addr().unwrap().to_string() };
        let voters = Vec::from_iter(listeners.iter().map(address));
        let section = |ServiceAddress { id, service }: &ServiceAddress| {
            format!("[[replica]]\nid = {id}\nservice = '{service}'\npeers = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n")
        };
        let config = ClusterConfig::parse(&String::from_iter(voters.iter().map(section))).unwrap();
        let is_replaced = Arc::new(AtomicBool::new(false));
        for (id, listener) in listeners {
            serve_replica(id, listener, voters.clone(), Arc::clone(&is_replaced), decisions.to_vec());
        }
        Replicas::new(&config, Connector::default(), None, None)
    }

    fn removal() -> [Listing; 1] {
        [Listing::new("k".parse().unwrap(), "A".parse().unwrap(), ListingChange::Remove)]
    }

    #[tokio::test]
    async fn a_change_is_not_applied_before_there_is_a_leader_and_follows_one_that_replaces_a_silent_one() {
        let replicas = start_replicas(&[]).await;
        let change = removal();
        let [running, stopped] = [(); 2].map(|()| CancellationToken::new());
        stopped.cancel();
        let refusal = submit(&replicas, &change, &stopped).await.unwrap_err();
        assert_eq!((refusal.kind, refusal.outcome), (ErrorKind::NoLeader, Some(CommitStatus::NotApplied)));
        assert_eq!(refusal, no_leader());
        tokio::select! {
            submitted = submit(&replicas, &change, &running) => assert_eq!(submitted.unwrap().log_index, 7),
            _ = replicas.run() => panic!("the cluster was replaced"),
        }
    }

    #[tokio::test]
    async fn a_refusal_by_the_next_leader_says_nothing_about_the_call_to_the_silent_one() {
        let replicas = start_replicas(&[Decision::NoSpace]).await;
        let change = removal();
        let running = CancellationToken::new();
        let refusal = tokio::select! {
            submitted = submit(&replicas, &change, &running) => submitted.unwrap_err(),
            _ = replicas.run() => panic!("the cluster was replaced"),
        };
        assert_eq!((refusal.kind, refusal.outcome), (ErrorKind::NoSpace, Some(CommitStatus::Unknown)));
    }
}
