//! Forwards trades and order reads to the leader.
//!
//! [`machine`] is the state machine that decides what to send. [`driver`] runs it in a task and does the I/O. HTTP
//! handlers use the handle [`Gateway`]. A submitted trade is executed even if its client disconnects.

pub mod batcher;
pub mod discovery;
pub mod outages;
pub mod state;
mod task;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bazaar_domain::{
    ApiError, CommitStatus, ErrorKind, ReplicaId, Trade,
    api::LeaderView,
    config::ClusterConfig,
    internal::{OrderRead, OrderReadAnswer},
    order::Decision,
};
use bazaar_service::{
    Caller, Clock,
    server::fair::{Pool, Share},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use self::outages::Outage;
use crate::{
    leader_client::{
        state::{Answer, Work},
        task::PendingAnswer,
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
    /// Whether some replicas run a version that cannot read trades with terms.
    rejects_terms: bool,
    /// Oldest first.
    pub(crate) outages: Vec<Outage>,
}

type SharedStatus = Arc<Mutex<GatewayStatus>>;

fn locked(status: &SharedStatus) -> MutexGuard<'_, GatewayStatus> {
    status.lock()
}

/// Handle to the gateway; cheap to clone. The driver's task ends when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Gateway {
    /// Bounded by the places, and for [`Work::Leader`] by the number of connections.
    inbox: mpsc::UnboundedSender<(Work, PendingAnswer)>,
    /// One place for each trade that can wait, and for each order that a read can return.
    places: Pool,
    status: SharedStatus,
}

impl Gateway {
    pub(crate) fn start(config: &ClusterConfig, caller: Caller, clock: Clock) -> (Self, JoinHandle<()>) {
        let places = Pool::new(config.frontend.queued_trades_max.max(1));
        let (inbox, submissions) = mpsc::unbounded_channel();
        let status = SharedStatus::default();
        let task = tokio::spawn(task::Driver::new(config, caller, clock, Arc::clone(&status)).run(submissions));
        (Self { inbox, places, status }, task)
    }

    pub(crate) fn status(&self) -> GatewayStatus {
        locked(&self.status).clone()
    }

    /// The cluster of the current or the last leader; `None` until a leader was found.
    pub(crate) fn cluster(&self) -> Option<Arc<str>> {
        locked(&self.status).cluster.clone()
    }

    /// Executes each trade at most once, and returns one decision per trade, in order. Retries until the deadline. Required
    /// versions must be those of [`Self::cluster`] at the time of the call.
    ///
    /// # Errors
    /// `overloaded`, `no_leader`, `no_quorum` or `upgrading` if this attempt had no effect; `outcome_unknown`; or
    /// `wrong_cluster` if a trade requires a version and the cluster has changed.
    pub(crate) async fn batch(&self, trades: Vec<Trade>) -> Result<Vec<Decision>, ApiError> {
        if trades.iter().any(Trade::has_terms) {
            self.check_accepts_terms().await?;
        }
        match self.submit(Work::Trades(trades)).await? {
            Answer::Trades(decisions) => Ok(decisions),
            _ => Err(unexpected_answer()),
        }
    }

    /// A leader of an earlier version cannot read a call that contains a trade with terms. The other trades in the call
    /// would fail, too.
    async fn check_accepts_terms(&self) -> Result<(), ApiError> {
        if self.cluster().is_none() {
            // This frontend has just started, and does not know the leader's version yet.
            self.leader().await?;
        }
        if locked(&self.status).rejects_terms { Err(ApiError::upgrading()) } else { Ok(()) }
    }

    /// Reads orders. The answer is current: the leader reads after the call.
    ///
    /// # Errors
    /// `overloaded`, `no_leader` or `no_quorum`.
    pub(crate) async fn read(&self, read: OrderRead) -> Result<OrderReadAnswer, ApiError> {
        match self.submit(Work::Reads(vec![read])).await? {
            Answer::Reads(answers) => answers.into_iter().next().ok_or_else(unexpected_answer),
            _ => Err(unexpected_answer()),
        }
    }

    /// Like [`Self::read`], and also returns the cluster that has answered.
    pub(crate) async fn read_with_cluster(
        &self,
        read: OrderRead,
    ) -> Result<(Option<Arc<str>>, OrderReadAnswer), ApiError> {
        loop {
            let before = self.cluster();
            let answer = self.read(read.clone()).await?;
            let cluster = self.cluster();
            // The cluster is unknown until the gateway finds a leader.
            if before.is_none() || before == cluster {
                return Ok((cluster, answer));
            }
        }
    }

    /// The current leader. If it is unknown, waits for the end of the search.
    ///
    /// # Errors
    /// `no_leader` or `no_quorum`.
    pub(crate) async fn leader(&self) -> Result<LeaderView, ApiError> {
        match self.submit(Work::Leader).await? {
            Answer::Leader(view) => Ok(view),
            _ => Err(unexpected_answer()),
        }
    }

    pub(crate) fn update_gauges(&self) {
        metrics::GATEWAY_WAITING.gauge().set(self.places.used() as f64);
        metrics::GATEWAY_WAITING_MAX.gauge().set(self.places.size() as f64);
    }

    async fn take_places(&self, work: &Work) -> Result<Share, ApiError> {
        if work.count() <= self.places.size()
            && let Some(places) = self.places.take(work.size()).await
        {
            return Ok(places);
        }
        metrics::GATEWAY_OVERLOADED.counter().increment(1);
        Err(ApiError::new(ErrorKind::Overloaded, "too many requests are waiting for the leader; try again"))
    }

    async fn submit(&self, work: Work) -> Result<Answer, ApiError> {
        // Before anything can wait: this is the cluster against which the caller has checked the required versions.
        let cluster = self.cluster();
        // The gateway knows the leader without a call. So `/readyz` needs no place, and succeeds while the queue is full.
        let places = if work == Work::Leader { None } else { Some(self.take_places(&work).await?) };
        let (reply, answer) = oneshot::channel();
        let is_trade = matches!(work, Work::Trades(_));
        if self.inbox.send((work, PendingAnswer::new(reply, places, cluster))).is_err() {
            return Err(ApiError::new(ErrorKind::NoLeader, "this frontend is stopping; try again"));
        }
        answer.await.unwrap_or_else(|_| Err(shutdown_error(is_trade)))
    }
}

fn shutdown_error(is_trade: bool) -> ApiError {
    if is_trade {
        ApiError::new(
            ErrorKind::OutcomeUnknown,
            "this frontend stopped before the trade was answered; send it again with the same key",
        )
        .with_outcome(CommitStatus::Unknown)
    } else {
        ApiError::new(ErrorKind::NoLeader, "this frontend is stopping; try again")
    }
}

fn unexpected_answer() -> ApiError {
    ApiError::new(ErrorKind::Internal, "unexpected answer from the gateway").with_outcome(CommitStatus::Unknown)
}
