//! The gateway's state machine. It finds the leader, combines concurrent requests into calls, and retries failed calls
//! with the same idempotency keys until the requests' deadlines.

use std::{sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, ErrorKind, MonotonicTime, Operation, ReplicaId,
    api::{Health, LeaderView},
    query::Query,
};
use bazaar_service::CallError;

use super::{
    batcher::{Batcher, CallId, FailedCall, Input, Output},
    discovery::LeaderProbe,
    outages::TradeCounts,
};

/// How long an order read is retried.
pub const READ_DEADLINE: Duration = Duration::from_secs(10);
/// If the leader takes longer to answer a call, the other replicas are asked whether one of them leads.
pub const SLOW_LEADER_AFTER: Duration = Duration::from_millis(150);
/// Added to the time limits of a call. A trade takes four round trips: to the leader, a follower, the catalog and the
/// caches. A new connection takes two more.
const CALL_ROUND_TRIPS: u32 = 6;
/// Pause after the leader rejected two calls in a row or is overloaded.
pub const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Identifies a health check of a replica.
pub type ProbeId = u64;

/// Input of the state machine.
#[derive(Debug, Clone)]
pub enum Event {
    Operations(Input<Operation>),
    Queries(Input<Query>),
    /// A client asks which replica leads.
    LeaderRequested,
    /// A health check ended.
    ProbeDone {
        probe: ProbeId,
        result: Result<Health, CallError>,
    },
    /// A replica reports that it leads and is ready.
    Elected(Health),
    /// The round trip to a replica was measured.
    RoundTrip {
        replica: ReplicaId,
        time: Duration,
    },
    /// The time of `next_wake` has come.
    Tick,
}

/// Output of the state machine: what the driver has to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Check the health of a replica. The driver must answer with `ProbeDone`.
    Probe {
        probe: ProbeId,
        replica: ReplicaId,
        timeout: Duration,
    },
    Operations(Output<Operation>),
    Queries(Output<Query>),
    /// Ask a follower to take over the leadership, because this frontend cannot reach the leader.
    AskToLead {
        replica: ReplicaId,
        leader: ReplicaId,
    },
    /// Respond to all clients that have asked which replica leads. The driver adds the address and the cluster.
    Leader(Result<LeaderView, ApiError>),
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
    operations: Batcher<Operation>,
    /// Apart from the operations, so that reads do not wait for an fsync.
    queries: Batcher<Query>,
    /// Whether a client waits for [`Effect::Leader`].
    is_leader_requested: bool,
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
            operations: Batcher::new(settings.trade_deadline),
            queries: Batcher::new(READ_DEADLINE),
            is_leader_requested: false,
            next_call: 0,
            failed_through: None,
            resume_at: MonotonicTime::ZERO,
        }
    }

    /// Handles an event and returns what to do.
    pub fn step(&mut self, event: Event, now: MonotonicTime) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut ended_call = None;
        match event {
            Event::Operations(input) => ended_call = self.operations.step(input, now, &mut effects),
            Event::Queries(input) => ended_call = self.queries.step(input, now, &mut effects),
            Event::LeaderRequested => {
                self.is_leader_requested = true;
                self.leader_probe.start_search(None, now, &mut effects);
            }
            Event::ProbeDone { probe, result } => {
                // On a narrow link, the check waits behind this frontend's own data. If the leader is really gone, the
                // call fails too, or another replica reports that it leads.
                if matches!(result, Err(CallError::Timeout))
                    && (self.operations.has_bulk_in_flight() || self.queries.has_bulk_in_flight())
                {
                    self.leader_probe.forget_check(probe);
                }
                let before = self.leader_probe.cluster().cloned();
                self.leader_probe.probe_done(probe, result, now, &mut effects);
                if before.is_some() && before.as_ref() != self.leader_probe.cluster() {
                    // A late response of the old cluster must not pass for one of the new cluster.
                    self.operations.abandon_calls_except(None);
                    self.queries.abandon_calls_except(None);
                    self.operations.change_cluster(&mut effects);
                }
            }
            Event::Elected(health) => self.leader_probe.elected(&health, now),
            Event::RoundTrip { replica, time } => self.leader_probe.set_round_trip(replica, time),
            Event::Tick => {}
        }
        match ended_call {
            Some(Ok(())) => self.failed_through = None,
            Some(Err(failed)) => self.after_failure(failed, now, &mut effects),
            None => {}
        }
        self.settle(now, &mut effects);
        effects
    }

    /// The latest time for the next [`Event::Tick`].
    pub fn next_wake(&self) -> Option<MonotonicTime> {
        let can_send = self.leader_probe.route().is_some() && (self.operations.can_send() || self.queries.can_send());
        [
            self.leader_probe.next_wake(self.has_waiting_requests()),
            self.operations.next_deadline(),
            self.queries.next_deadline(),
            if can_send { Some(self.resume_at) } else { None },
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

    /// The replicas that can become the leader.
    pub fn replicas(&self) -> &[ReplicaId] {
        self.leader_probe.replicas()
    }

    /// How long a call may spend on the network because of the distance between the hosts.
    pub fn travel_time(&self) -> Duration {
        self.leader_probe.longest_round_trip() * CALL_ROUND_TRIPS
    }

    /// Whether a call is still running. Calls to an earlier leader are given up.
    pub fn waits_for(&self, call: CallId) -> bool {
        self.operations.has(call) || self.queries.has(call)
    }

    /// Counters since the start.
    pub fn counts(&self) -> TradeCounts {
        self.operations.counts()
    }

    /// When the oldest unanswered trade arrived.
    pub fn waiting_since(&self) -> Option<MonotonicTime> {
        self.operations.waiting_since()
    }

    fn after_failure(&mut self, failed: FailedCall, now: MonotonicTime, effects: &mut Vec<Effect>) {
        let FailedCall { call, replica, ref error } = failed;
        let answered = if let CallError::Api(error) = error { Some(error) } else { None };
        let is_overloaded = answered.is_some_and(|error| error.kind == ErrorKind::Overloaded);
        // When a leader crashes, all running calls fail. Retry immediately, unless a call fails that was sent later.
        let is_repeated = self.failed_through.is_some_and(|newest| call > newest);
        if is_overloaded || is_repeated {
            self.resume_at = now.plus(RETRY_PAUSE);
        }
        self.failed_through = Some(self.next_call);
        // An overloaded leader is still the leader. After any other failure it must confirm that again.
        if !is_overloaded {
            self.leader_probe.drop_route(replica, answered.and_then(|error| error.leader), now, effects);
        }
    }

    /// Does what is due after any event.
    fn settle(&mut self, now: MonotonicTime, effects: &mut Vec<Effect>) {
        let leader_probe = &self.leader_probe;
        self.operations.expire(now, || leader_probe.unavailable(), effects);
        self.queries.expire(now, || leader_probe.unavailable(), effects);
        self.answer_leader_requests(effects);
        self.leader_probe.tick(self.has_waiting_requests(), now, effects);
        if self.slow_leader_at().is_some_and(|at| now >= at) {
            self.leader_probe.probe_others(now, effects);
        }
        self.send(now, effects);
    }

    fn send(&mut self, now: MonotonicTime, effects: &mut Vec<Effect>) {
        let Some(leader) = self.leader() else { return };
        self.operations.abandon_calls_except(Some(leader));
        self.queries.abandon_calls_except(Some(leader));
        while now >= self.resume_at && self.operations.can_send() {
            self.next_call += 1;
            effects.push(self.operations.send(self.next_call, leader, self.travel_time(), now));
        }
        while now >= self.resume_at && self.queries.can_send() {
            self.next_call += 1;
            effects.push(self.queries.send(self.next_call, leader, self.travel_time(), now));
        }
    }

    fn answer_leader_requests(&mut self, effects: &mut Vec<Effect>) {
        if !self.is_leader_requested || self.leader_probe.is_searching() {
            return;
        }
        let result = match self.leader_probe.route() {
            Some(route) => Ok(route.view()),
            None => Err(self.leader_probe.unavailable()),
        };
        self.is_leader_requested = false;
        effects.push(Effect::Leader(result));
    }

    /// When to ask the other replicas, unless the leader answers before.
    fn slow_leader_at(&self) -> Option<MonotonicTime> {
        let sent = [self.operations.oldest_call(), self.queries.oldest_call()];
        sent.into_iter().flatten().min().map(|sent| sent.plus(SLOW_LEADER_AFTER + self.travel_time()))
    }

    fn has_waiting_requests(&self) -> bool {
        self.operations.is_waiting() || self.queries.is_waiting()
    }
}
