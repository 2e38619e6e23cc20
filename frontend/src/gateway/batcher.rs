//! Queue of client requests for the leader. Concurrent requests are batched into one call.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bazaar_protocol::{
    ApiError, Attempt, CommitStatus, ErrorKind, MonotonicTime, ReplicaId,
    limits::{BATCH_TRADES_MAX, READS_ORDERS_MAX},
    query::{Query, QueryResult},
};
use bazaar_runtime::CallError;
use bazaar_shop::{Operation, order::Decision};

/// The maximum number of in-flight calls per batcher.
pub const CONCURRENT_CALLS_MAX: usize = 2;
/// Backoff after a failed call, unless another leader is found meanwhile.
pub const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Identifies a client's request.
pub type WorkId = u64;
/// Identifies a call to a leader.
pub type CallId = u64;

/// What requests to the leader consist of: operations or queries.
pub trait Item: Clone {
    /// What the leader returns for one item.
    type Response: Clone + std::fmt::Debug + Eq;
    /// The largest total [`Self::size`] of one call.
    const CALL_SIZE_MAX: usize;
    /// Whether a failed call may still have had side effects.
    const IS_WRITE: bool;

    /// How much of a call's capacity this item takes. A single trade takes 1.
    fn size(&self) -> usize;

    /// Wraps an output in the variant of [`GatewayEffect`] for this kind of item.
    fn effect(output: Output<Self>) -> GatewayEffect;

    /// Inspects the leader's responses to one request. If the leader refused to execute some of it, returns the
    /// error that the client gets instead.
    fn refusal(_responses: &[Self::Response]) -> Option<ApiError> {
        None
    }
}

impl Item for Operation {
    type Response = Decision;
    const CALL_SIZE_MAX: usize = BATCH_TRADES_MAX;
    const IS_WRITE: bool = true;

    fn size(&self) -> usize {
        self.weight()
    }

    fn effect(output: Output<Self>) -> GatewayEffect {
        GatewayEffect::Operations(output)
    }

    /// Returns the error `no_space` if the leader rejected any of the operations for lack of disk space.
    fn refusal(decisions: &[Decision]) -> Option<ApiError> {
        decisions.contains(&Decision::NoSpace).then(ApiError::no_space)
    }
}

impl Item for Query {
    type Response = QueryResult;
    const CALL_SIZE_MAX: usize = READS_ORDERS_MAX;
    const IS_WRITE: bool = false;

    fn size(&self) -> usize {
        self.items_max()
    }

    fn effect(output: Output<Self>) -> GatewayEffect {
        GatewayEffect::Queries(output)
    }
}

/// An event that a [`Batcher`] handles.
#[derive(Debug, Clone)]
pub enum Input<I: Item> {
    /// Clients sent requests. IDs are increasing. A request is never split over several calls.
    Arrived(Vec<(WorkId, Vec<I>)>),
    CallDone {
        call: CallId,
        result: Result<Vec<I::Response>, CallError>,
    },
}

/// What a [`Batcher`] asks the gateway's task to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output<I: Item> {
    /// Call a leader with the items of the requests `works`. The task must report [`Input::CallDone`].
    Call { call: CallId, replica: ReplicaId, items: Vec<I>, works: Vec<WorkId> },
    /// Respond to a client, with one response for each of its items.
    Respond { id: WorkId, result: Result<Vec<I::Response>, ApiError> },
}

/// A pending client request.
#[derive(Debug)]
struct PendingRequest<I> {
    id: WorkId,
    items: Vec<I>,
    /// When the client gets an error.
    deadline: MonotonicTime,
    /// Whether an earlier call with this request may have been executed although it failed.
    maybe_applied: bool,
}

/// An in-flight call to the leader.
#[derive(Debug)]
struct Call<I> {
    route: Route,
    requests: Vec<PendingRequest<I>>,
    /// How many requests at the front of `requests` have already failed at their deadline. They stay in the list,
    /// because the leader's responses are matched by position.
    expired: usize,
}

/// The queue for one kind of item. It combines waiting requests into calls, and requeues them if a call fails.
///
/// Invariant: the waiting requests, and the requests of each call, are sorted by ID and thereby by deadline.
#[derive(Debug)]
pub struct Batcher<I> {
    waiting: VecDeque<PendingRequest<I>>,
    calls: BTreeMap<CallId, Call<I>>,
    /// How long a request is retried.
    timeout: Duration,
    /// No calls are sent before this time.
    resume_at: MonotonicTime,
}

impl<I: Item> Batcher<I> {
    /// Creates an empty queue. A request fails if it has no response `timeout` after its arrival.
    pub fn new(timeout: Duration) -> Self {
        Self { waiting: VecDeque::new(), calls: BTreeMap::new(), timeout, resume_at: MonotonicTime::ZERO }
    }

    /// Queues new requests, or handles the end of a call. The requests of a successful call get their responses in
    /// `effects`, and those of a failed call are requeued.
    pub fn step(&mut self, input: Input<I>, now: MonotonicTime, effects: &mut Vec<GatewayEffect>) {
        match input {
            Input::Arrived(requests) => {
                let deadline = now.plus(self.timeout);
                for (id, items) in requests {
                    self.waiting.push_back(PendingRequest { id, items, deadline, maybe_applied: false });
                }
            }
            Input::CallDone { call: id, result } => {
                // If the call was abandoned earlier, its requests were already requeued.
                let Some(call) = self.calls.remove(&id) else { return };
                let items: usize = call.requests.iter().map(|request| request.items.len()).sum();
                let error = match result {
                    Ok(responses) if responses.len() == items => return self.respond(&call, responses, effects),
                    Ok(responses) => CallError::Broken(format!("{} responses for {items} items", responses.len())),
                    Err(error) => error,
                };
                let outcome =
                    if may_have_been_applied(&error) { CommitStatus::Unknown } else { CommitStatus::NotApplied };
                self.requeue(call, outcome);
                self.resume_at = now.plus(RETRY_PAUSE);
            }
        }
    }

    /// Whether requests are waiting and another call may start: either no call is in flight, or there is capacity for
    /// one more and enough requests have accumulated.
    fn can_send(&self) -> bool {
        let has_room = self.calls.len() < CONCURRENT_CALLS_MAX && self.is_batch_large_enough();
        !self.waiting.is_empty() && (self.calls.is_empty() || has_room)
    }

    /// Whether at least as many requests are waiting as each call in flight has. A log entry costs the replicas as much
    /// as dozens of trades in it, so starting smaller calls would make all clients wait longer.
    fn is_batch_large_enough(&self) -> bool {
        self.calls.values().all(|call| self.waiting.len() >= call.requests.len() - call.expired)
    }

    /// Starts as many calls to the leader `route` as are allowed now, and adds them to `effects`. `last_call` is the id
    /// of the most recent call, and is incremented for each new one.
    pub fn send(&mut self, route: Route, last_call: &mut CallId, now: MonotonicTime, effects: &mut Vec<GatewayEffect>) {
        while now >= self.resume_at && self.can_send() {
            *last_call += 1;
            effects.push(self.start_call(*last_call, route));
        }
    }

    /// The time from which [`Self::send`] would start a call. `None` if that needs another input first.
    pub fn next_send(&self) -> Option<MonotonicTime> {
        self.can_send().then_some(self.resume_at)
    }

    /// Puts as many waiting requests as fit into one call.
    fn start_call(&mut self, call: CallId, route: Route) -> GatewayEffect {
        let mut requests: Vec<PendingRequest<I>> = Vec::new();
        let mut size = 0;
        while let Some(request) = self.waiting.front() {
            size += request.items.iter().map(I::size).sum::<usize>();
            // The first request always fits: a client's batch is never larger than a call.
            if size > I::CALL_SIZE_MAX && !requests.is_empty() {
                break;
            }
            requests.extend(self.waiting.pop_front());
        }
        let items = requests.iter().flat_map(|request| &request.items).cloned().collect();
        let works = requests.iter().map(|request| request.id).collect();
        self.calls.insert(call, Call { route, requests, expired: 0 });
        I::effect(Output::Call { call, replica: route.replica, items, works })
    }

    /// Whether this call is in flight and has not been abandoned.
    pub fn has(&self, call: CallId) -> bool {
        self.calls.contains_key(&call)
    }

    /// Splits the leader's responses among the requests of a call.
    fn respond(&mut self, call: &Call<I>, responses: Vec<I::Response>, effects: &mut Vec<GatewayEffect>) {
        let mut rest = responses.into_iter();
        for (position, request) in call.requests.iter().enumerate() {
            let own: Vec<I::Response> = rest.by_ref().take(request.items.len()).collect();
            // The first `call.expired` requests have already received an error at their deadline.
            if position >= call.expired {
                let result = I::refusal(&own)
                    .map_or(Ok(own), |error| Err(error.undecided(Attempt::retry_if(request.maybe_applied))));
                effects.push(I::effect(Output::Respond { id: request.id, result }));
            }
        }
    }

    /// Returns the requests of a failed call to the queue. They keep their keys, which makes a retry safe.
    fn requeue(&mut self, call: Call<I>, outcome: CommitStatus) {
        for mut request in call.requests.into_iter().skip(call.expired) {
            // This flag is sticky, because a later rejection says nothing about an earlier call whose
            // response was lost.
            request.maybe_applied |= outcome == CommitStatus::Unknown;
            self.waiting.push_back(request);
        }
        // Calls can fail in any order, so sort to restore the order of arrival.
        self.waiting.make_contiguous().sort_by_key(|request| request.id);
    }

    /// Switches to a newly found leader. Calls to another replica or term are abandoned, and their requests are
    /// requeued, because a leader that hangs or is cut off would never respond.
    pub fn follow(&mut self, route: Route) {
        self.resume_at = MonotonicTime::ZERO;
        let others: Vec<_> = self.calls.extract_if(.., |_, call| call.route != route).collect();
        for (_, call) in others {
            // The old leader may have executed this call.
            self.requeue(call, CommitStatus::Unknown);
        }
    }

    /// Fails the requests that have reached their deadline, whether they are waiting or in a call. A write that may
    /// have been executed gets `outcome_unknown`. Any other request gets the error that `unavailable` returns.
    pub fn expire(&mut self, now: MonotonicTime, unavailable: impl Fn() -> ApiError, effects: &mut Vec<GatewayEffect>) {
        let mut fail = |request: &PendingRequest<I>| {
            let error = match (I::IS_WRITE, request.maybe_applied) {
                (false, _) => unavailable(),
                // The entry may be committed, now or later. A client that treated this as a failure would buy twice.
                (true, true) => outcome_unknown(&unavailable()),
                (true, false) => unavailable().with_outcome(CommitStatus::NotApplied),
            };
            effects.push(I::effect(Output::Respond { id: request.id, result: Err(error) }));
        };
        while let Some(request) = self.waiting.pop_front_if(|request| request.deadline <= now) {
            fail(&request);
        }
        for call in self.calls.values_mut() {
            // The request stays in its call, whose responses are matched by position.
            while let Some(request) = call.requests.get_mut(call.expired).filter(|request| request.deadline <= now) {
                call.expired += 1;
                // Its call is still in flight.
                request.maybe_applied = true;
                fail(request);
            }
        }
    }

    /// The earliest deadline of all pending requests.
    pub fn next_deadline(&self) -> Option<MonotonicTime> {
        let waiting = self.waiting.front().map(|request| request.deadline);
        let sent =
            self.calls.values().filter_map(|call| call.requests.get(call.expired)).map(|request| request.deadline);
        sent.chain(waiting).min()
    }
}

impl Batcher<Operation> {
    /// When the oldest pending request arrived.
    pub fn waiting_since(&self) -> Option<MonotonicTime> {
        // A request's deadline is its arrival plus the timeout, so subtract the timeout from the earliest deadline.
        Some(MonotonicTime::from_origin(self.next_deadline()?.since_origin().saturating_sub(self.timeout)))
    }
}

/// Output of the state machine: what the task has to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GatewayEffect {
    Operations(Output<Operation>),
    Queries(Output<Query>),
}

/// A replica that has confirmed its leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub replica: ReplicaId,
    pub term: u64,
}

/// Whether a failed call may nevertheless have been executed. This is false only if the call did not reach the leader,
/// or the leader rejected it before the log.
fn may_have_been_applied(error: &CallError) -> bool {
    match error {
        CallError::Refused | CallError::Untrusted(_) => false,
        CallError::Api(ApiError { outcome, .. }) => *outcome != Some(CommitStatus::NotApplied),
        CallError::Timeout | CallError::Broken(_) => true,
    }
}

/// The error for a write that may have been executed, but has no response at its deadline because of `cause`.
fn outcome_unknown(cause: &ApiError) -> ApiError {
    let message = format!("outcome unknown: {}; retry with the same idempotency key", cause.reason());
    ApiError::new(ErrorKind::OutcomeUnknown, message).with_outcome(CommitStatus::Unknown)
}
