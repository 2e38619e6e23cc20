//! The gateway sends the operations and queries of all clients to the leader.
//!
//! It solves two problems. A log entry costs the replicas about as much as dozens of trades in it, so concurrent
//! requests should be batched into one call. And the leader can fail at any moment, perhaps after it has executed a
//! call, so calls must be retried idempotently.
//!
//! # The parts
//!
//! - HTTP handlers use the `Gateway` handle. It takes a share of the queue for the client, and waits for the response.
//! - [`state`] decides what to send and when, without I/O. It has one [`batcher`] for operations and one for queries,
//!   so that reads do not wait for an fsync.
//! - `task.rs` feeds that state machine with requests, replies and the time, and makes the calls over links.
//!   `Replicas`, from `bazaar_runtime`, tells it which replica leads.
//! - [`outages`] records each leader change for the dashboard.
//!
//! A *request* is what one client has sent. Its *items* are operations or queries. A *call* is one message to the
//! leader, with the items of one or more requests.
//!
//! # Invariants
//!
//! - Every request gets exactly one response, no later than its deadline. A queued trade is sent even if its client
//!   disconnects.
//! - An operation keeps its idempotency key in every call, so the leader executes it at most once.
//! - If any call with an operation may have been executed, a failure is reported as an unknown outcome, never as not
//!   applied.
//!
//! # Example
//!
//! ```text
//! trade A arrives          call 1 takes A to replica 3
//! replica 3 commits A      it crashes before it replies, so call 1 fails, and A is queued again
//! trades B and C arrive    they wait, because there is no leader
//! replica 2 is elected     call 2 takes A, B and C to replica 2
//! replica 2 replies        A gets its stored result, because its key is known; B and C are new orders
//! ```
//!
//! The three clients notice only a pause. Had no leader appeared before the deadline, A would have failed with
//! `outcome_unknown`, and B and C as not applied.
//!
//! Start with [`state::GatewayState::step`], then read [`batcher::Batcher`].

pub mod batcher;
pub mod outages;
pub mod state;
mod task;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bazaar_protocol::{
    ApiError, ClusterId, CommitStatus, ErrorKind, ReplicaId,
    api::LeaderView,
    config::ClusterConfig,
    query::{NewestOrder, TypedQuery},
};
use bazaar_runtime::{
    Clock,
    http::fair::{Pool, Share},
    link::replicas::Replicas,
};
use bazaar_shop::{
    Operation,
    order::Decision,
    version::{self, ClusterVersion},
};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use self::outages::{Outage, Outages};
use crate::{
    gateway::{
        batcher::Item,
        task::{Inboxes, PendingResponse, Submission},
    },
    metrics,
};

/// How many round trips an HTTP request to another process may need: three for a new connection with TLS, and three
/// more for the work that the request causes.
const TRAVEL_ROUND_TRIPS: u32 = 6;
/// How long [`Gateway::leader`] waits if none is known. That covers a typical failover.
const LEADER_PATIENCE: Duration = Duration::from_millis(200);

/// Recent leader changes, oldest first.
type SharedOutages = Arc<Mutex<Outages>>;

/// Handle to the gateway; cheap to clone.
#[derive(Clone)]
pub(crate) struct Gateway {
    inboxes: Inboxes,
    pub(crate) replicas: Arc<Replicas>,
    /// Bounds the queue. A request holds one slot for each of its trades, or for each order that its read can return.
    places: Pool,
    outages: SharedOutages,
}

impl Gateway {
    /// Starts the gateway's task, and returns the handle to the gateway and that task. The caller must keep `replicas`
    /// running, and abort the task when the frontend stops.
    pub(crate) fn start(config: &ClusterConfig, replicas: Arc<Replicas>, clock: Clock) -> (Self, JoinHandle<()>) {
        let places = Pool::new(config.frontend.queued_trades_max.max(1));
        let outages = SharedOutages::default();
        let deadline = Duration::from_millis(config.frontend.trade_deadline_ms);
        let (inboxes, work) =
            task::GatewayTask::new(deadline, Arc::clone(&replicas), clock, Arc::clone(&outages)).start();
        (Self { inboxes, replicas, places, outages }, tokio::spawn(work))
    }

    /// Recent leader changes, oldest first.
    pub(crate) fn outages(&self) -> Vec<Outage> {
        self.outages.lock().all().copied().collect()
    }

    /// The replica to which trades are sent.
    pub(crate) fn route(&self) -> Option<ReplicaId> {
        self.replicas.directory().leader().map(|(id, _)| id)
    }

    /// Extra HTTP timeout to allow for network latency between hosts.
    pub(crate) fn travel_time(&self) -> Duration {
        self.replicas.longest_round_trip() * TRAVEL_ROUND_TRIPS
    }

    /// The cluster of this frontend. It is known once a leader was found, so always after a response, and never changes.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.replicas.cluster()
    }

    /// Like [`Self::cluster`], but waits for a leader if necessary.
    ///
    /// # Errors
    /// As [`Self::query`].
    pub(crate) async fn find_cluster(&self) -> Result<ClusterId, ApiError> {
        if self.cluster().is_none() {
            // The result is not needed. Any query waits until a leader is found, and then the cluster is known.
            self.query(NewestOrder).await?;
        }
        Ok(self.cluster().expect("a leader has responded"))
    }

    /// Executes each operation at most once, and returns one decision for each, in order. Retries until the deadline.
    ///
    /// # Errors
    /// `overloaded`, `no_leader`, `no_quorum` or `upgrading` if this attempt had no effect; `no_space`; or `outcome_unknown`.
    pub(crate) async fn execute(&self, operations: Vec<Operation>) -> Result<Vec<Decision>, ApiError> {
        self.require_version(operations.iter().map(Operation::min_version).max().unwrap_or_default()).await?;
        self.submit(&self.inboxes.operations, operations).await
    }

    /// Fails with `upgrading` unless the cluster has reached the version that a request needs. A leader on an older
    /// release could not decode the request. It would close the link, and with it fail the requests of other clients.
    async fn require_version(&self, needed: ClusterVersion) -> Result<(), ApiError> {
        if needed > version::FIRST && self.route().is_none() {
            // Only a leader can report the cluster's version. Send a cheap query, which waits until there is a leader.
            self.submit(&self.inboxes.queries, vec![NewestOrder.into()]).await?;
        }
        let current = self.replicas.directory().leader().map(|(_, report)| report.cluster_version);
        if current.unwrap_or(version::FIRST) >= needed { Ok(()) } else { Err(ApiError::upgrading()) }
    }

    /// Sends a query to the leader, and retries until the deadline. The result is current, because the leader reads
    /// only after this function was called.
    ///
    /// # Errors
    /// `overloaded`, `no_leader`, `no_quorum` or `upgrading`.
    pub(crate) async fn query<Q: TypedQuery>(&self, query: Q) -> Result<Q::Output, ApiError> {
        let sent = query.clone().into();
        // A query changes nothing, so its error has no outcome.
        self.require_version(sent.min_version()).await.map_err(|error| ApiError { outcome: None, ..error })?;
        // One query was sent, so there is exactly one result.
        query.decode_output(&self.submit(&self.inboxes.queries, vec![sent]).await?[0])
    }

    /// Describes the current leader. If none is known, waits briefly for one.
    ///
    /// # Errors
    /// `no_leader` or `no_quorum`.
    pub(crate) async fn leader(&self) -> Result<LeaderView, ApiError> {
        let mut changes = self.replicas.watch();
        let found = async { changes.wait_for(|directory| directory.leader().is_some()).await.is_ok() };
        let _ = tokio::time::timeout(LEADER_PATIENCE, found).await;
        let directory = self.replicas.directory();
        let (leader, report) = directory.leader().ok_or_else(|| directory.why_no_leader())?;
        Ok(LeaderView {
            leader,
            address: directory.address(leader).unwrap_or_default().to_owned(),
            term: report.term,
            ready: !report.is_stalled && !report.no_space,
            quorum_ack_age_ms: report.quorum_ack_age_ms,
            cluster_id: directory.cluster().cloned(),
        })
    }

    /// Sets the queue length and limit metrics.
    pub(crate) fn update_gauges(&self) {
        metrics::GATEWAY_QUEUED.gauge().set(self.places.used() as f64);
        metrics::GATEWAY_QUEUED_MAX.gauge().set(self.places.size() as f64);
    }

    /// Reserves queue slots for `items`, within the share of the current client. Fails with `overloaded` if they do not
    /// become free in time.
    async fn take_places(&self, items: &[impl Item]) -> Result<Share, ApiError> {
        let fits = items.len() <= self.places.size();
        let places = if fits { self.places.take(items.iter().map(Item::size).sum()).await } else { None };
        if let Some(places) = places {
            return Ok(places);
        }
        metrics::GATEWAY_OVERLOADED.counter().increment(1);
        Err(ApiError::new(ErrorKind::Overloaded, "too many requests are waiting for the leader; try again"))
    }

    /// Submits `items` to the gateway's task, and waits until there is one response for each.
    async fn submit<I: Item>(
        &self,
        inbox: &mpsc::UnboundedSender<Submission<I>>,
        items: Vec<I>,
    ) -> Result<Vec<I::Response>, ApiError> {
        let places = self.take_places(&items).await?;
        let (reply, response) = oneshot::channel();
        inbox.send((items, PendingResponse::new(reply, places))).map_err(|_| stopping())?;
        match response.await {
            Ok(result) => result,
            // The gateway's task exited without responding. It may already have sent the write to the leader.
            Err(_) if I::IS_WRITE => {
                let message = "this frontend stopped before the trade was acknowledged; retry with the same key";
                Err(ApiError::new(ErrorKind::OutcomeUnknown, message).with_outcome(CommitStatus::Unknown))
            }
            Err(_) => Err(stopping()),
        }
    }
}

/// The error for a request that the gateway's task can no longer handle, because the frontend is shutting down.
fn stopping() -> ApiError {
    ApiError::new(ErrorKind::NoLeader, "this frontend is stopping; try again")
}
