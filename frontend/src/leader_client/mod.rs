//! The gateway, the frontend's client of the leader. It forwards operations and queries.
//!
//! [`state`] is the state machine that decides what to send. `task` runs it and does the I/O. HTTP
//! handlers use the handle [`Gateway`]. A submitted trade is executed even if its client disconnects.

pub mod batcher;
mod contact;
pub mod discovery;
pub mod outages;
pub mod state;
mod task;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, CommitStatus, ErrorKind, Operation, ReplicaId,
    api::LeaderView,
    config::ClusterConfig,
    order::Decision,
    query::{NewestOrder, TypedQuery},
    version::{self, ClusterVersion},
};
use bazaar_service::{
    Caller, Clock,
    server::fair::{Pool, Share},
};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use self::{contact::Contact, outages::Outage};
use crate::{
    leader_client::{
        batcher::Item,
        task::{Inboxes, PendingResponse, Submission},
    },
    metrics,
};

/// The driver's state for other tasks.
#[derive(Debug, Clone, Default)]
pub(crate) struct GatewayStatus {
    /// The replica to which trades are sent.
    pub(crate) leader: Option<ReplicaId>,
    /// The cluster of the current or the last leader.
    cluster: Option<Arc<str>>,
    /// As the current or the last leader has reported it. Every health check renews it.
    cluster_version: Option<ClusterVersion>,
    /// What to add to a timeout for the distance between the hosts.
    pub(crate) travel_time: Duration,
    /// Oldest first.
    pub(crate) outages: Vec<Outage>,
}

type SharedStatus = Arc<Mutex<GatewayStatus>>;

/// Handle to the gateway; cheap to clone. The driver's task ends when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Gateway {
    inboxes: Inboxes,
    /// One place for each trade that can wait, and for each order that a read can return.
    places: Pool,
    status: SharedStatus,
}

impl Gateway {
    /// The caller must run the returned [`Contact`].
    pub(crate) fn start(config: &ClusterConfig, caller: Caller, clock: Clock) -> (Self, Contact, JoinHandle<()>) {
        let places = Pool::new(config.frontend.queued_trades_max.max(1));
        let status = SharedStatus::default();
        let (inboxes, contact, task) = task::Driver::new(config, caller, clock, Arc::clone(&status)).spawn();
        (Self { inboxes, places, status }, contact, task)
    }

    pub(crate) fn status(&self) -> GatewayStatus {
        self.status.lock().clone()
    }

    /// The cluster of the current or the last leader; `None` until a leader was found.
    pub(crate) fn cluster(&self) -> Option<Arc<str>> {
        self.status.lock().cluster.clone()
    }

    /// Executes each operation at most once, and returns one decision for each, in order. Retries until the deadline. `checked`
    /// is the [`Self::cluster`] to which required versions and order numbers belong. The caller must pass the value that
    /// it has compared them with, because the cluster can change at any moment.
    ///
    /// # Errors
    /// `overloaded`, `no_leader`, `no_quorum` or `upgrading` if this attempt had no effect; `outcome_unknown`; or
    /// `wrong_cluster` if a trade requires a version and the cluster has changed.
    pub(crate) async fn execute(
        &self,
        operations: Vec<Operation>,
        checked: Option<Arc<str>>,
    ) -> Result<Vec<Decision>, ApiError> {
        self.require_version(operations.iter().map(Operation::min_version).max().unwrap_or_default()).await?;
        self.submit(&self.inboxes.operations, operations, checked).await
    }

    /// Whether the current or the last leader has reported a cluster version below this one.
    pub(crate) fn is_before(&self, version: ClusterVersion) -> bool {
        self.status.lock().cluster_version.is_some_and(|current| current < version)
    }

    /// Whether the cluster is known to have this version. Until a leader was found, this and [`Self::is_before`] are false.
    pub(crate) fn has_reached(&self, version: ClusterVersion) -> bool {
        self.status.lock().cluster_version >= Some(version)
    }

    /// The leader could only reject the whole call, with the requests of other clients in it.
    async fn require_version(&self, needed: ClusterVersion) -> Result<(), ApiError> {
        if needed > version::OLDEST && self.cluster().is_none() {
            // This frontend has just started, and does not know the version yet. A read waits for a leader, as a trade does.
            self.submit(&self.inboxes.queries, vec![NewestOrder.into()], None).await?;
        }
        let version = self.status.lock().cluster_version.unwrap_or(version::OLDEST);
        if needed > version { Err(ApiError::upgrading()) } else { Ok(()) }
    }

    /// The output is current: the leader reads after this call has begun.
    ///
    /// # Errors
    /// `overloaded`, `no_leader`, `no_quorum` or `upgrading`.
    pub(crate) async fn query<Q: TypedQuery>(&self, query: Q) -> Result<Q::Output, ApiError> {
        let sent = query.clone().into();
        self.require_version(sent.min_version()).await.map_err(|error| ApiError { outcome: None, ..error })?;
        query.decode_output(&self.submit(&self.inboxes.queries, vec![sent], None).await?[0])
    }

    /// Like [`Self::query`], and also returns the cluster that has responded.
    pub(crate) async fn query_with_cluster<Q: TypedQuery>(
        &self,
        query: Q,
    ) -> Result<(Option<Arc<str>>, Q::Output), ApiError> {
        loop {
            let before = self.cluster();
            let output = self.query(query.clone()).await?;
            let cluster = self.cluster();
            // The cluster is unknown until the gateway finds a leader.
            if before.is_none() || before == cluster {
                return Ok((cluster, output));
            }
        }
    }

    /// The current leader. If it is unknown, waits for the end of the search.
    ///
    /// # Errors
    /// `no_leader` or `no_quorum`.
    pub(crate) async fn leader(&self) -> Result<LeaderView, ApiError> {
        // This takes no place, so that `/readyz` succeeds while the queue is full.
        let (reply, response) = oneshot::channel();
        self.inboxes.leader.send(reply).map_err(|_| stopping())?;
        response.await.map_err(|_| stopping())?
    }

    pub(crate) fn update_gauges(&self) {
        metrics::GATEWAY_WAITING.gauge().set(self.places.used() as f64);
        metrics::GATEWAY_WAITING_MAX.gauge().set(self.places.size() as f64);
    }

    async fn take_places(&self, items: &[impl Item]) -> Result<Share, ApiError> {
        if items.len() <= self.places.size()
            && let Some(places) = self.places.take(items.iter().map(Item::size).sum()).await
        {
            return Ok(places);
        }
        metrics::GATEWAY_OVERLOADED.counter().increment(1);
        Err(ApiError::new(ErrorKind::Overloaded, "too many requests are waiting for the leader; try again"))
    }

    /// Returns one response for each item.
    async fn submit<I: Item>(
        &self,
        inbox: &mpsc::UnboundedSender<Submission<I>>,
        items: Vec<I>,
        cluster: Option<Arc<str>>,
    ) -> Result<Vec<I::Response>, ApiError> {
        let places = self.take_places(&items).await?;
        let (reply, response) = oneshot::channel();
        inbox.send((items, PendingResponse::new(reply, places, cluster))).map_err(|_| stopping())?;
        match response.await {
            Ok(result) => result,
            Err(_) if I::IS_WRITE => {
                let message = "this frontend stopped before the trade was answered; send it again with the same key";
                Err(ApiError::new(ErrorKind::OutcomeUnknown, message).with_outcome(CommitStatus::Unknown))
            }
            Err(_) => Err(stopping()),
        }
    }
}

fn stopping() -> ApiError {
    ApiError::new(ErrorKind::NoLeader, "this frontend is stopping; try again")
}
