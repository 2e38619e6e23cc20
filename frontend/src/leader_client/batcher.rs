//! Queue of client requests for the leader. Requests that wait at the same time share one call.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bazaar_domain::{ApiError, CommitStatus, ErrorKind, MonotonicTime, Outcome, ReplicaId, order::Decision};

use super::outages::TradeCounts;
use crate::leader_client::state::{Answer, CallId, Effect, Work, WorkId};

/// Concurrent calls to the leader, per queue.
pub const CONCURRENT_CALLS_MAX: usize = 2;
/// A call with at most this many requests does not delay the next one.
pub const SMALL_CALL_REQUESTS_MAX: usize = 4;
/// Timeout of a call to the leader.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A client's request that is not answered yet.
#[derive(Debug)]
pub struct PendingRequest {
    pub id: WorkId,
    pub work: Work,
    /// When the client gets an error.
    pub deadline: MonotonicTime,
    /// Whether an earlier call with this request may have been executed although it failed.
    pub maybe_applied: bool,
}

/// A call to the leader that is not answered yet.
#[derive(Debug)]
struct Call {
    replica: ReplicaId,
    sent: MonotonicTime,
    requests: Vec<PendingRequest>,
    /// The number of requests, from the first one, that were already answered at their deadline.
    expired: usize,
}

/// Invariant: the waiting requests and those of each call are sorted by ID, and thereby by deadline.
#[derive(Debug)]
pub struct RequestQueue {
    waiting: VecDeque<PendingRequest>,
    calls: BTreeMap<CallId, Call>,
    counts: TradeCounts,
    /// Maximum number of trades, or of orders to read, in one call.
    size_max: usize,
    /// Whether this queue is for order reads. Otherwise it is for trades.
    reads: bool,
}

impl RequestQueue {
    pub fn for_trades(size_max: usize) -> Self {
        Self {
            waiting: VecDeque::new(),
            calls: BTreeMap::new(),
            counts: TradeCounts::default(),
            size_max,
            reads: false,
        }
    }

    pub fn for_reads(size_max: usize) -> Self {
        Self { reads: true, ..Self::for_trades(size_max) }
    }

    /// Adds a request. Its ID must be the highest so far, and its deadline not before any other.
    pub fn push(&mut self, request: PendingRequest) {
        self.waiting.push_back(request);
    }

    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub fn can_send(&self) -> bool {
        let has_room = self.calls.len() < CONCURRENT_CALLS_MAX && self.is_batch_large_enough();
        self.is_waiting() && (self.calls.is_empty() || has_room)
    }

    /// Whether every running call is small, or no larger than the next one would be. Under load this leads to few large
    /// calls; otherwise requests are sent immediately.
    fn is_batch_large_enough(&self) -> bool {
        let open = |call: &Call| call.requests.len() - call.expired;
        self.calls
            .values()
            .map(open)
            .all(|requests| requests <= SMALL_CALL_REQUESTS_MAX || self.waiting.len() >= requests)
    }

    /// Sends as many waiting requests as fit into one call.
    pub fn send(&mut self, call: CallId, replica: ReplicaId, now: MonotonicTime) -> Effect {
        let mut requests: Vec<PendingRequest> = Vec::new();
        let mut size = 0;
        while let Some(request) = self.waiting.front() {
            size += request.work.size();
            // The first request always fits: a client's batch is never larger than a call.
            if size > self.size_max && !requests.is_empty() {
                break;
            }
            requests.extend(self.waiting.pop_front());
        }
        let works = requests.iter().map(|request| &request.work);
        let request = if self.reads {
            Work::Reads(works.flat_map(Work::reads).cloned().collect())
        } else {
            Work::Trades(works.flat_map(Work::trades).cloned().collect())
        };
        let last_deadline = requests.last().map_or(now, |request| request.deadline);
        let timeout = CALL_TIMEOUT.min(last_deadline.since(now));
        let works = requests.iter().map(|request| request.id).collect();
        self.calls.insert(call, Call { replica, sent: now, requests, expired: 0 });
        Effect::Call { call, replica, request, timeout, works }
    }

    /// When the oldest unanswered call was sent.
    pub fn oldest_call(&self) -> Option<MonotonicTime> {
        self.calls.values().map(|call| call.sent).min()
    }

    pub fn has(&self, call: CallId) -> bool {
        self.calls.contains_key(&call)
    }

    /// Answers the requests of a call. Returns false and changes nothing if the reply does not match the call.
    pub fn succeed(&mut self, id: CallId, reply: Answer, effects: &mut Vec<Effect>) -> bool {
        let Some(call) = self.calls.get(&id) else { return false };
        let count: usize = call.requests.iter().map(|request| request.work.count()).sum();
        let is_match = match &reply {
            Answer::Trades(decisions) => !self.reads && decisions.len() == count,
            Answer::Reads(answers) => self.reads && answers.len() == count,
            Answer::Leader(_) => false,
        };
        let Some(call) = is_match.then(|| self.calls.remove(&id)).flatten() else { return false };
        if let Answer::Trades(decisions) = &reply {
            self.count(&call.requests, decisions);
        }
        let answers = split(&call.requests, reply);
        for (request, answer) in call.requests.iter().zip(answers).skip(call.expired) {
            effects.push(Effect::Answer { id: request.id, result: Ok(answer) });
        }
        true
    }

    /// Returns the requests of a failed call to the front of the queue. `not_applied` means that the leader certainly
    /// did not execute them. Returns the replica that was called, or `None` if the call is unknown.
    pub fn fail(&mut self, id: CallId, not_applied: bool) -> Option<ReplicaId> {
        let call = self.calls.remove(&id)?;
        for mut request in call.requests.into_iter().skip(call.expired) {
            request.maybe_applied |= !not_applied;
            self.counts.resent += request.work.count() as u64;
            self.waiting.push_back(request);
        }
        // Calls can fail in any order, so sort to restore the order of arrival.
        self.waiting.make_contiguous().sort_by_key(|request| request.id);
        Some(call.replica)
    }

    /// Gives up all calls to replicas other than the leader, so that their requests are sent to the leader. The keys
    /// make this safe.
    pub fn abandon_other_calls(&mut self, leader: ReplicaId) {
        let others: Vec<CallId> =
            self.calls.iter().filter(|(_, call)| call.replica != leader).map(|(id, _)| *id).collect();
        for id in others {
            self.fail(id, false);
        }
    }

    /// Answers requests that have reached their deadline.
    pub fn expire(&mut self, now: MonotonicTime, unavailable: impl Fn() -> ApiError, effects: &mut Vec<Effect>) {
        while let Some(request) = self.waiting.pop_front_if(|request| request.deadline <= now) {
            self.counts.expired += request.work.count() as u64;
            let error =
                if request.maybe_applied && !self.reads { outcome_unknown() } else { self.with_outcome(unavailable()) };
            effects.push(Effect::Answer { id: request.id, result: Err(error) });
        }
        for call in self.calls.values_mut() {
            while let Some(request) = call.requests.get(call.expired).filter(|request| request.deadline <= now) {
                call.expired += 1;
                self.counts.expired += request.work.count() as u64;
                let error = if self.reads { unavailable() } else { outcome_unknown() };
                effects.push(Effect::Answer { id: request.id, result: Err(error) });
            }
        }
    }

    pub fn next_deadline(&self) -> Option<MonotonicTime> {
        let waiting = self.waiting.front().map(|request| request.deadline);
        let sent =
            self.calls.values().filter_map(|call| call.requests.get(call.expired)).map(|request| request.deadline);
        sent.chain(waiting).min()
    }

    pub fn counts(&self) -> TradeCounts {
        self.counts
    }

    /// Called when another cluster has replaced this one, so that order numbers and versions repeat. Trades that require a
    /// version fail, because it can stand for another price now. All other requests go to the new cluster.
    pub fn change_cluster(&mut self, effects: &mut Vec<Effect>) {
        self.counts.newest_order = 0;
        // A late answer of the old cluster must not pass for one of the new cluster.
        while let Some(call) = self.calls.keys().next().copied() {
            self.fail(call, false);
        }
        self.waiting.retain(|request| {
            let requires_version = request.work.requires_version();
            if requires_version {
                effects.push(Effect::Answer { id: request.id, result: Err(cluster_changed()) });
            }
            !requires_version
        });
    }

    fn count(&mut self, requests: &[PendingRequest], decisions: &[Decision]) {
        let newest = decisions.iter().rev().find_map(|decision| match decision.plain() {
            Decision::Fresh(Outcome::Accepted { number, .. }) => Some(number),
            _ => None,
        });
        self.counts.newest_order = self.counts.newest_order.max(newest.unwrap_or(0));
        let mut rest = decisions;
        for request in requests {
            let (own, others) = rest.split_at(request.work.count());
            rest = others;
            if request.maybe_applied {
                self.counts.replayed +=
                    own.iter().filter(|decision| matches!(decision, Decision::Replayed(_))).count() as u64;
            }
        }
    }

    fn with_outcome(&self, error: ApiError) -> ApiError {
        if self.reads { error } else { error.with_outcome(CommitStatus::NotApplied) }
    }
}

/// The outcome is unknown, because the backup from which the new cluster was made can contain the trade.
pub(super) fn cluster_changed() -> ApiError {
    ApiError::new(ErrorKind::WrongCluster, "the cluster was replaced while the trade waited")
        .with_outcome(CommitStatus::Unknown)
}

fn outcome_unknown() -> ApiError {
    ApiError::new(
        ErrorKind::OutcomeUnknown,
        "the outcome of the trade is unknown; send it again with the same idempotency key",
    )
    .with_outcome(CommitStatus::Unknown)
}

/// Splits the reply to a call into the answers to its requests.
fn split(requests: &[PendingRequest], reply: Answer) -> Vec<Answer> {
    let counts = requests.iter().map(|request| request.work.count());
    match reply {
        Answer::Trades(decisions) => {
            let mut rest = decisions.into_iter();
            counts.map(|count| Answer::Trades(rest.by_ref().take(count).collect())).collect()
        }
        Answer::Reads(answers) => {
            let mut rest = answers.into_iter();
            counts.map(|count| Answer::Reads(rest.by_ref().take(count).collect())).collect()
        }
        Answer::Leader(_) => vec![reply],
    }
}
