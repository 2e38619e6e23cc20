//! Forwards trades and order reads to the leader.
//!
//! [`machine`] is the state machine that decides what to send. [`driver`] runs it in a task and does the I/O. HTTP
//! handlers use the handle [`Gateway`]. A submitted trade is executed even if its client disconnects.

mod driver;
pub mod leader_probe;
pub mod machine;
pub mod outages;
pub mod request_queue;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bazaar_domain::{
    ApiError, ErrorKind, ReplicaId, Trade, TradeFate,
    api::LeaderView,
    config::ClusterConfig,
    internal::{OrderRead, OrderReadAnswer},
    order::Decision,
};
use bazaar_service::{Caller, Clock};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    task::JoinHandle,
};

use self::{
    driver::PendingAnswer,
    machine::{Answer, Work},
    outages::Outage,
};
use crate::metrics;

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
    status.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Handle to the gateway; cheap to clone. The driver's task ends when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Gateway {
    inbox: mpsc::Sender<(Work, PendingAnswer)>,
    /// One permit for each trade or read that can wait.
    permits: Arc<Semaphore>,
    waiting_max: usize,
    status: SharedStatus,
}

impl Gateway {
    pub(crate) fn start(config: &ClusterConfig, caller: Caller, clock: Clock) -> (Self, JoinHandle<()>) {
        let waiting_max = config.frontend.queued_trades_max.clamp(1, Semaphore::MAX_PERMITS);
        let (inbox, submissions) = mpsc::channel(waiting_max);
        let status = SharedStatus::default();
        let task = tokio::spawn(driver::Driver::new(config, caller, clock, Arc::clone(&status)).run(submissions));
        (Self { inbox, permits: Arc::new(Semaphore::new(waiting_max)), waiting_max, status }, task)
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
    /// `overloaded`, `no_leader` or `no_quorum`.
    pub(crate) async fn leader(&self) -> Result<LeaderView, ApiError> {
        match self.submit(Work::Leader).await? {
            Answer::Leader(view) => Ok(view),
            _ => Err(unexpected_answer()),
        }
    }

    pub(crate) fn update_gauges(&self) {
        metrics::GATEWAY_WAITING.gauge().set((self.waiting_max - self.permits.available_permits()) as f64);
        metrics::GATEWAY_WAITING_MAX.gauge().set(self.waiting_max as f64);
    }

    async fn submit(&self, work: Work) -> Result<Answer, ApiError> {
        // Before anything can wait: this is the cluster against which the caller has checked the required versions.
        let cluster = self.cluster();
        let items = u32::try_from(work.count()).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_many_owned(items) else {
            metrics::GATEWAY_OVERLOADED.counter().increment(1);
            return Err(ApiError::new(
                ErrorKind::Overloaded,
                "too many requests are waiting for the leader; try again",
            ));
        };
        let (reply, answer) = oneshot::channel();
        let is_trade = matches!(work, Work::Trades(_));
        // The channel cannot be full: it has one place for each permit.
        if self.inbox.try_send((work, PendingAnswer::new(reply, permit, cluster))).is_err() {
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
        .with_outcome(TradeFate::Unknown)
    } else {
        ApiError::new(ErrorKind::NoLeader, "this frontend is stopping; try again")
    }
}

fn unexpected_answer() -> ApiError {
    ApiError::new(ErrorKind::Internal, "unexpected answer from the gateway").with_outcome(TradeFate::Unknown)
}
