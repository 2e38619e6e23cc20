//! Finds the order leader and submits listing changes to it.

use std::time::{Duration, Instant};

use bazaar_domain::{
    ApiError, CommitStatus, ErrorKind, IdempotencyKey, Listing, Operation, ReplicaId,
    api::{Data, Health, ServiceAddress},
    config::ClusterConfig,
    internal::{LeaseGrant, Submitted},
    version,
};
use bazaar_service::{CallError, Caller, RequestId};
use futures::future::join_all;
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// Enough for the three round trips of a request on a new connection with TLS.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before a listing change is submitted again.
const SUBMIT_PAUSE: Duration = Duration::from_millis(100);

/// The client for the order replicas.
pub(crate) struct Leader {
    /// Service addresses, highest id first. From the configuration, until a leader sends the list of voters.
    replicas: RwLock<Vec<ServiceAddress>>,
    configured: Vec<ServiceAddress>,
    caller: Caller,
    /// The last known leader. Its grants keep it current.
    known: RwLock<Option<ReplicaId>>,
    /// The term of the newest grant since [`Self::take_granted`].
    granted_in: RwLock<Option<u64>>,
}

impl Leader {
    pub(crate) fn new(config: &ClusterConfig, caller: Caller) -> Self {
        let replicas = config.replicas.iter();
        let replicas = replicas.map(|r| ServiceAddress { id: r.id, service: r.service.to_string() }).collect();
        let configured = highest_first(replicas);
        Self {
            replicas: RwLock::new(configured.clone()),
            configured,
            caller,
            known: RwLock::new(None),
            granted_in: RwLock::new(None),
        }
    }

    pub(crate) fn replicas(&self) -> Vec<ServiceAddress> {
        self.replicas.read().clone()
    }

    fn set_replicas(&self, voters: &[ServiceAddress]) {
        let voters = highest_first(voters.to_vec());
        if !voters.is_empty() && voters != self.replicas() {
            *self.replicas.write() = voters;
        }
    }

    /// The last known leader.
    pub(crate) fn known(&self) -> Option<ReplicaId> {
        *self.known.read()
    }

    fn set_known(&self, leader: Option<ReplicaId>) {
        let before = std::mem::replace(&mut *self.known.write(), leader);
        if leader.is_some() && leader != before {
            tracing::info!(leader, "found the order leader");
        }
    }

    /// Learns the leader and the voters from a grant.
    pub(crate) fn granted(&self, grant: &LeaseGrant) {
        let mut newest = self.granted_in.write();
        // A leader that has just been replaced can still grant leases (R1, R4).
        if *newest <= Some(grant.term) {
            *newest = Some(grant.term);
            self.set_replicas(&grant.voters);
            self.set_known(Some(grant.leader));
        }
    }

    /// Whether there was a grant since the last call.
    pub(crate) fn take_granted(&self) -> bool {
        self.granted_in.write().take().is_some()
    }

    /// Whether the configured replicas now belong to this cluster: a majority does, and none belongs to the earlier
    /// one. One leader alone is not enough, because its address may have been reused for another cluster.
    pub(crate) async fn replicas_belong_to(&self, cluster_id: &str, earlier: Option<&str>) -> bool {
        let clusters = self.healths(&self.configured).await.into_iter().filter_map(|health| health.cluster_id);
        let clusters: Vec<String> = clusters.collect();
        let count = |id: &str| clusters.iter().filter(|cluster| *cluster == id).count();
        count(cluster_id) > self.configured.len() / 2 && earlier.is_none_or(|earlier| count(earlier) == 0)
    }

    async fn healths(&self, replicas: &[ServiceAddress]) -> Vec<Health> {
        let healths = replicas.iter().map(async |replica| {
            let url = self.caller.url(&replica.service, "/health");
            self.caller.get_json::<Data<Health>>(&url, HEALTH_TIMEOUT).await.ok()
        });
        join_all(healths).await.into_iter().flatten().map(|Data { data }| data).collect()
    }

    /// Asks the replicas for their leader. It may have been added after the configuration was written. If only replicas
    /// of another cluster than `own` know a leader, returns the id of that cluster.
    pub(crate) async fn discover(&self, own: Option<&str>) -> Option<String> {
        let mut asked = self.replicas();
        asked.retain(|replica| !self.configured.contains(replica));
        asked.extend_from_slice(&self.configured);
        let is_own = |health: &Health| own.is_none() || health.cluster_id.as_deref() == own;
        let led = self.healths(&asked).await.into_iter().filter(|health| health.leader.is_some());
        let newest = led.max_by_key(|health| (is_own(health), health.term, health.committed))?;
        if !is_own(&newest) {
            return newest.cluster_id;
        }
        // A grant that has arrived meanwhile is newer than these responses.
        if self.granted_in.read().is_none() {
            self.set_replicas(&newest.voters);
            self.set_known(newest.leader);
        }
        None
    }

    fn url(&self, id: ReplicaId, path: &str) -> Option<String> {
        let replicas = self.replicas();
        let replica = replicas.iter().find(|replica| replica.id == id)?;
        Some(self.caller.url(&replica.service, &format!("/{path}")))
    }

    /// Submits listing changes. Retries during elections and after lost responses, which is safe because of the
    /// idempotency keys. With a `cluster`, the leader of any other one rejects the changes.
    ///
    /// # Errors
    /// The leader's error, or after the deadline `no_leader` or `outcome_unknown`.
    pub(crate) async fn submit_within(
        &self,
        listings: &[Listing],
        cluster: Option<&str>,
        deadline: Duration,
        shutdown: &CancellationToken,
    ) -> Result<Submitted, ApiError> {
        let end = Instant::now() + deadline;
        let mut maybe_sent = false;
        loop {
            match self.submit(listings, cluster, end.saturating_duration_since(Instant::now())).await {
                Ok(submitted) => return Ok(submitted),
                Err(CallError::Api(error)) if !is_temporary(&error) => {
                    // This refusal says nothing about an earlier attempt whose response was lost.
                    let is_unknown = maybe_sent || error.kind == ErrorKind::Internal;
                    return Err(error.undecided(is_unknown));
                }
                Err(CallError::Api(error)) => maybe_sent |= error.outcome == Some(CommitStatus::Unknown),
                Err(CallError::Refused | CallError::Untrusted(_)) => {}
                Err(CallError::Timeout | CallError::Broken(_)) => maybe_sent = true,
            }
            if Instant::now() + SUBMIT_PAUSE >= end || shutdown.is_cancelled() {
                return Err(if maybe_sent { unknown() } else { no_leader() });
            }
            tokio::time::sleep(SUBMIT_PAUSE).await;
        }
    }

    async fn submit(
        &self,
        listings: &[Listing],
        cluster: Option<&str>,
        timeout: Duration,
    ) -> Result<Submitted, CallError> {
        let url = self.known().and_then(|id| self.url(id, "operations"));
        let url = url.ok_or_else(|| CallError::Api(no_leader()))?;
        let operations: Vec<Operation> = listings.iter().cloned().map(Operation::from).collect();
        let answer = self.caller.post_to(cluster, &url, &operations, timeout, RequestId::current().as_ref()).await;
        if let Err(CallError::Api(ApiError { leader: Some(leader), .. })) = &answer {
            self.set_known(Some(*leader));
        }
        let is_new = operations.iter().any(|operation| operation.min_version() > version::OLDEST);
        match answer {
            // A leader that still runs the previous program cannot decode the request.
            Err(CallError::Api(error)) if is_new && error.kind == ErrorKind::InvalidRequest => {
                Err(CallError::Api(ApiError::upgrading()))
            }
            answer => answer,
        }
    }
}

/// A key for a listing change that has none.
pub(crate) fn new_key() -> IdempotencyKey {
    IdempotencyKey::new(&Uuid::now_v7().to_string()).expect("a UUID is a short ASCII text")
}

fn highest_first(mut replicas: Vec<ServiceAddress>) -> Vec<ServiceAddress> {
    replicas.sort_by_key(|replica| std::cmp::Reverse(replica.id));
    replicas
}

fn is_temporary(error: &ApiError) -> bool {
    error.outcome == Some(CommitStatus::Unknown)
        || matches!(
            error.kind,
            ErrorKind::NotLeader | ErrorKind::NoLeader | ErrorKind::NoQuorum | ErrorKind::Overloaded
        )
}

fn no_leader() -> ApiError {
    ApiError::new(ErrorKind::NoLeader, "no order leader is available; try again").with_outcome(CommitStatus::NotApplied)
}

fn unknown() -> ApiError {
    ApiError::new(ErrorKind::OutcomeUnknown, "outcome unknown; retry with the same idempotency key")
        .with_outcome(CommitStatus::Unknown)
}
