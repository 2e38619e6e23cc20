//! The gateway's state machine. It finds the leader, combines concurrent requests into calls, and retries failed calls
//! with the same idempotency keys until the requests' deadlines.

use std::{sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, CommitStatus, ErrorKind, IdempotencyKey, MonotonicTime, ReplicaId, Trade,
    api::{Health, LeaderView},
    internal::{OrderRead, OrderReadAnswer},
    limits::{BATCH_TRADES_MAX, READS_ORDERS_MAX},
    order::Decision,
};
use bazaar_service::CallError;

use super::outages::TradeCounts;
use crate::leader_client::{
    batcher::{PendingRequest, RequestQueue},
    discovery::LeaderProbe,
};

/// Maximum number of order reads in one call.
pub const BATCH_READS_MAX: usize = READS_ORDERS_MAX;
/// How long an order read is retried.
pub const READ_DEADLINE: Duration = Duration::from_secs(10);
/// If the leader takes longer to answer a call, the other replicas are asked whether one of them leads.
pub const SLOW_LEADER_AFTER: Duration = Duration::from_millis(150);
/// Pause after the leader rejected two calls in a row or is overloaded.
pub const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Identifies a client's request.
pub type WorkId = u64;
/// Identifies a call to a leader.
pub type CallId = u64;
/// Identifies a health check of a replica.
pub type ProbeId = u64;

/// What a client asks for. A call to the leader combines the requests of several clients into one of the same kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Work {
    /// One trade or a batch. It is never split over several calls.
    Trades(Vec<Trade>),
    Reads(Vec<OrderRead>),
    /// Asks which replica leads. The state machine knows the answer.
    Leader,
}

impl Work {
    pub fn trades(&self) -> &[Trade] {
        if let Self::Trades(trades) = self { trades } else { &[] }
    }

    pub fn reads(&self) -> &[OrderRead] {
        if let Self::Reads(reads) = self { reads } else { &[] }
    }

    /// The idempotency keys of the trades.
    pub fn keys(&self) -> impl Iterator<Item = &IdempotencyKey> {
        self.trades().iter().map(|trade| &trade.key)
    }

    /// Whether one of the trades requires a version of its stock.
    pub fn requires_version(&self) -> bool {
        self.trades().iter().any(|trade| trade.stock_version.is_some())
    }

    /// The number of trades or reads, and of the items in the answer.
    pub fn count(&self) -> usize {
        match self {
            Self::Trades(trades) => trades.len(),
            Self::Reads(reads) => reads.len(),
            Self::Leader => 1,
        }
    }

    /// The size within a call: the number of trades, or of orders that the reads can return.
    pub fn size(&self) -> usize {
        match self {
            Self::Reads(reads) => reads.iter().map(|read| read.items_max().max(1)).sum(),
            Self::Trades(_) | Self::Leader => self.count(),
        }
    }
}

/// The answer to a [`Work`] of the same kind, with its items in the same order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Trades(Vec<Decision>),
    Reads(Vec<OrderReadAnswer>),
    /// The driver adds the address and the cluster.
    Leader(LeaderView),
}

/// Input of the state machine.
#[derive(Debug, Clone)]
pub enum Event {
    /// Clients sent requests. IDs are increasing.
    Arrived(Vec<(WorkId, Work)>),
    /// A health check ended.
    ProbeDone { probe: ProbeId, result: Result<Health, CallError> },
    /// A call ended.
    CallDone { call: CallId, result: Result<Answer, CallError> },
    /// The time of `next_wake` has come.
    Tick,
}

/// Output of the state machine: what the driver has to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Check the health of a replica. The driver must answer with `ProbeDone`.
    Probe { probe: ProbeId, replica: ReplicaId, timeout: Duration },
    /// Call a leader. The driver must answer with `CallDone`.
    Call {
        call: CallId,
        replica: ReplicaId,
        /// Trades or reads.
        request: Work,
        timeout: Duration,
        /// The clients' requests in this call, in order.
        works: Vec<WorkId>,
    },
    /// Ask a follower to take over the leadership, because this frontend cannot reach the leader.
    AskToLead { replica: ReplicaId, leader: ReplicaId },
    /// Answer a client.
    Answer { id: WorkId, result: Result<Answer, ApiError> },
}

/// Configuration of a [`Machine`].
#[derive(Debug, Clone)]
pub struct Settings {
    /// The configured replicas.
    pub replicas: Vec<ReplicaId>,
    /// How long a trade is retried.
    pub trade_deadline: Duration,
    /// Interval between health checks of the leader.
    pub health_check_interval: Duration,
}

#[derive(Debug)]
pub struct Machine {
    leader_probe: LeaderProbe,
    trades: RequestQueue,
    reads: RequestQueue,
    /// Requests for the leader that wait until one is found.
    leader_requests: Vec<WorkId>,
    trade_deadline: Duration,
    next_call: CallId,
    /// The newest call at the time of the last failure, or `None` after a success.
    failed_through: Option<CallId>,
    /// No calls are sent before this time.
    resume_at: MonotonicTime,
}

impl Machine {
    pub fn new(settings: Settings) -> Self {
        Self {
            leader_probe: LeaderProbe::new(settings.replicas, settings.health_check_interval),
            trades: RequestQueue::for_trades(BATCH_TRADES_MAX),
            reads: RequestQueue::for_reads(BATCH_READS_MAX),
            leader_requests: Vec::new(),
            trade_deadline: settings.trade_deadline,
            next_call: 0,
            failed_through: None,
            resume_at: MonotonicTime::ZERO,
        }
    }

    /// Handles an event and returns what to do.
    pub fn step(&mut self, event: Event, now: MonotonicTime) -> Vec<Effect> {
        let mut effects = Vec::new();
        match event {
            Event::Arrived(works) => self.arrived(works, now, &mut effects),
            Event::ProbeDone { probe, result } => {
                let before = self.leader_probe.cluster().cloned();
                self.leader_probe.probe_done(probe, result, now, &mut effects);
                if before.is_some() && before.as_ref() != self.leader_probe.cluster() {
                    self.trades.change_cluster(&mut effects);
                    self.reads.change_cluster(&mut effects);
                }
            }
            Event::CallDone { call, result } => self.call_done(call, result, now, &mut effects),
            Event::Tick => {}
        }
        self.settle(now, &mut effects);
        effects
    }

    /// The latest time for the next [`Event::Tick`].
    pub fn next_wake(&self) -> Option<MonotonicTime> {
        let can_send = self.leader_probe.route().is_some() && (self.trades.can_send() || self.reads.can_send());
        [
            self.leader_probe.next_wake(self.has_waiting_requests()),
            self.trades.next_deadline(),
            self.reads.next_deadline(),
            can_send.then_some(self.resume_at),
            self.slow_leader_at().and_then(|at| Some(at.max(self.leader_probe.next_probe_of_others()?))),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The replica to which requests are sent.
    pub fn leader(&self) -> Option<ReplicaId> {
        self.leader_probe.route().map(|route| route.replica)
    }

    /// The cluster of the current or the last leader.
    pub fn cluster(&self) -> Option<&Arc<str>> {
        self.leader_probe.cluster()
    }

    /// Whether a call is still running. Calls to an earlier leader are given up.
    pub fn waits_for(&self, call: CallId) -> bool {
        self.trades.has(call) || self.reads.has(call)
    }

    /// Counters since the start.
    pub fn counts(&self) -> TradeCounts {
        self.trades.counts()
    }

    /// When the oldest unanswered trade arrived.
    pub fn waiting_since(&self) -> Option<MonotonicTime> {
        let deadline = self.trades.next_deadline()?;
        Some(MonotonicTime::from_origin(deadline.since_origin().saturating_sub(self.trade_deadline)))
    }

    fn arrived(&mut self, works: Vec<(WorkId, Work)>, now: MonotonicTime, effects: &mut Vec<Effect>) {
        for (id, work) in works {
            let request =
                |work, timeout| PendingRequest { id, work, deadline: now.plus(timeout), maybe_applied: false };
            match work {
                Work::Leader => {
                    self.leader_requests.push(id);
                    self.leader_probe.start_search(None, now, effects);
                }
                Work::Reads(_) => self.reads.push(request(work, READ_DEADLINE)),
                Work::Trades(_) => self.trades.push(request(work, self.trade_deadline)),
            }
        }
    }

    fn call_done(
        &mut self,
        call: CallId,
        result: Result<Answer, CallError>,
        now: MonotonicTime,
        effects: &mut Vec<Effect>,
    ) {
        let queue = if self.reads.has(call) { &mut self.reads } else { &mut self.trades };
        let error = match result {
            Err(error) => error,
            Ok(reply) => {
                if queue.succeed(call, reply, effects) {
                    self.failed_through = None;
                    return;
                }
                CallError::Broken("the answer does not match the request".into())
            }
        };
        // If the call was given up earlier, its requests were already queued again.
        if let Some(replica) = queue.fail(call, is_certainly_not_applied(&error)) {
            self.after_failure(call, replica, &error, now, effects);
        }
    }

    fn after_failure(
        &mut self,
        call: CallId,
        replica: ReplicaId,
        error: &CallError,
        now: MonotonicTime,
        effects: &mut Vec<Effect>,
    ) {
        let answered = if let CallError::Answered(error) = error { Some(error) } else { None };
        let is_overloaded = answered.is_some_and(|error| error.kind == ErrorKind::Overloaded);
        // When a leader crashes, all running calls fail. Retry immediately, unless a call fails that was sent later.
        let is_repeated = self.failed_through.is_some_and(|newest| call > newest);
        if is_overloaded || is_repeated {
            self.resume_at = now.plus(RETRY_PAUSE);
        }
        self.failed_through = Some(self.next_call);
        if !is_overloaded {
            self.leader_probe.drop_route(replica, answered.and_then(|error| error.leader), now, effects);
        }
    }

    /// Does what is due after any event.
    fn settle(&mut self, now: MonotonicTime, effects: &mut Vec<Effect>) {
        let leader_probe = &self.leader_probe;
        self.trades.expire(now, || leader_probe.unavailable(), effects);
        self.reads.expire(now, || leader_probe.unavailable(), effects);
        self.answer_leader_requests(effects);
        self.leader_probe.tick(self.has_waiting_requests(), now, effects);
        if self.slow_leader_at().is_some_and(|at| now >= at) {
            self.leader_probe.probe_others(now, effects);
        }
        self.send(now, effects);
    }

    fn send(&mut self, now: MonotonicTime, effects: &mut Vec<Effect>) {
        let Some(leader) = self.leader() else { return };
        for queue in [&mut self.trades, &mut self.reads] {
            queue.abandon_other_calls(leader);
            while now >= self.resume_at && queue.can_send() {
                self.next_call += 1;
                effects.push(queue.send(self.next_call, leader, now));
            }
        }
    }

    fn answer_leader_requests(&mut self, effects: &mut Vec<Effect>) {
        if self.leader_requests.is_empty() || self.leader_probe.is_searching() {
            return;
        }
        let result = match self.leader_probe.route() {
            Some(route) => Ok(Answer::Leader(route.view())),
            None => Err(self.leader_probe.unavailable()),
        };
        for id in self.leader_requests.drain(..) {
            effects.push(Effect::Answer { id, result: result.clone() });
        }
    }

    /// When to ask the other replicas, unless the leader answers before.
    fn slow_leader_at(&self) -> Option<MonotonicTime> {
        let sent = [self.trades.oldest_call(), self.reads.oldest_call()];
        sent.into_iter().flatten().min().map(|sent| sent.plus(SLOW_LEADER_AFTER))
    }

    fn has_waiting_requests(&self) -> bool {
        self.trades.is_waiting() || self.reads.is_waiting()
    }
}

/// Whether a failed call certainly had no effect: it did not reach the leader, or the leader rejected it.
fn is_certainly_not_applied(error: &CallError) -> bool {
    match error {
        CallError::Refused | CallError::Untrusted(_) => true,
        CallError::Answered(ApiError { outcome, .. }) => *outcome == Some(CommitStatus::NotApplied),
        CallError::Timeout | CallError::Broken(_) => false,
    }
}
