//! The gateway's state machine. It batches concurrent requests into calls to the leader and retries failed calls with
//! the same idempotency keys until the requests' deadlines.

use std::time::Duration;

use bazaar_protocol::{ApiError, ErrorKind, MonotonicTime, ReplicaId, query::Query};
use bazaar_shop::Operation;

use super::batcher::{Batcher, CallId, GatewayEffect, Input, Route};

/// How long an order read is retried.
pub const READ_DEADLINE: Duration = Duration::from_secs(10);

/// Input of the state machine.
#[derive(Debug, Clone)]
pub enum GatewayEvent {
    Operations(Input<Operation>),
    Queries(Input<Query>),
    /// The result of the health checks: the leader, or why there is none.
    Leader(Result<Route, ApiError>),
    /// The `next_wake` timer fired.
    Tick,
}

/// The gateway's state machine: the current leader, and the queues of operations and queries.
#[derive(Debug)]
pub struct GatewayState {
    leader: Result<Route, ApiError>,
    operations: Batcher<Operation>,
    /// Queries have a separate queue, so that reads do not wait for the fsync of trades.
    queries: Batcher<Query>,
    last_call: CallId,
}

impl GatewayState {
    /// Creates the state of a gateway that knows no leader yet. `trade_deadline` is how long a trade is retried.
    pub fn new(trade_deadline: Duration) -> Self {
        Self {
            leader: Err(ApiError::new(ErrorKind::NoLeader, "no replica has responded yet; try again")),
            operations: Batcher::new(trade_deadline),
            queries: Batcher::new(READ_DEADLINE),
            last_call: 0,
        }
    }

    /// Handles an event and returns what to do.
    pub fn step(&mut self, event: GatewayEvent, now: MonotonicTime) -> Vec<GatewayEffect> {
        let mut effects = Vec::new();
        match event {
            GatewayEvent::Operations(input) => self.operations.step(input, now, &mut effects),
            GatewayEvent::Queries(input) => self.queries.step(input, now, &mut effects),
            GatewayEvent::Leader(leader) => {
                // Calls in flight are abandoned only when a different leader or term is found. While there is no leader
                // they continue, because the last leader may only be slow.
                if let Ok(route) = leader
                    && self.leader != leader
                {
                    self.operations.follow(route);
                    self.queries.follow(route);
                }
                self.leader = leader;
            }
            GatewayEvent::Tick => {}
        }
        self.operations.expire(now, || unavailable(&self.leader), &mut effects);
        self.queries.expire(now, || unavailable(&self.leader), &mut effects);
        if let Ok(route) = self.leader {
            self.operations.send(route, &mut self.last_call, now, &mut effects);
            self.queries.send(route, &mut self.last_call, now, &mut effects);
        }
        effects
    }

    /// The latest time for the next [`GatewayEvent::Tick`].
    pub fn next_wake(&self) -> Option<MonotonicTime> {
        let deadline = [self.operations.next_deadline(), self.queries.next_deadline()].into_iter().flatten().min();
        if self.leader.is_err() {
            // Without a leader nothing can be sent, so only the deadlines need a tick.
            return deadline;
        }
        [deadline, self.operations.next_send(), self.queries.next_send()].into_iter().flatten().min()
    }

    /// The replica to which requests are sent.
    pub fn leader(&self) -> Option<ReplicaId> {
        self.leader.as_ref().ok().map(|route| route.replica)
    }

    /// Whether a call is still running. Calls to an earlier leader are abandoned.
    pub fn waits_for(&self, call: CallId) -> bool {
        self.operations.has(call) || self.queries.has(call)
    }

    /// When the oldest pending trade arrived.
    pub fn waiting_since(&self) -> Option<MonotonicTime> {
        self.operations.waiting_since()
    }
}

/// The error for a request that no leader has accepted before its deadline.
fn unavailable(leader: &Result<Route, ApiError>) -> ApiError {
    match leader {
        Ok(Route { replica, .. }) => {
            let message = format!("replica {replica} leads but did not handle the request in time; try again");
            ApiError::new(ErrorKind::NoLeader, message)
        }
        Err(error) => error.clone(),
    }
}
