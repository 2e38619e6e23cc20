//! State machine tests with simulated replicas and a simulated clock.

mod deadlines;
mod sending;
mod sizes;
mod stopping;

use bazaar_protocol::{
    ApiError, CommitStatus, ErrorKind, MonotonicTime, ReplicaId,
    query::{OrderByNumber, Query, QueryResult, TypedQuery},
};
use bazaar_runtime::CallError;
use bazaar_shop::{Cents, IdempotencyKey, Operation, Outcome, Quantity, Side, StockName, Trade, order::Decision};

use super::{
    batcher::{CallId, GatewayEffect, Input, Output, Route, WorkId},
    state::{GatewayEvent, GatewayState},
};

const TRADE_DEADLINE_MS: u64 = 10_000;

/// A request or a call of either kind, so that tests can keep them in one list.
#[derive(Debug, Clone, PartialEq)]
enum Work {
    Trades(Vec<Operation>),
    Reads(Vec<Query>),
}

impl Work {
    fn keys(&self) -> impl Iterator<Item = &IdempotencyKey> {
        let operations = if let Self::Trades(operations) = self { &operations[..] } else { &[] };
        operations.iter().map(Operation::key)
    }
}

#[derive(Debug, PartialEq)]
enum Response {
    Trades(Vec<Decision>),
    Reads(Vec<QueryResult>),
}

/// The state machine, its clock and any output that the test has not handled yet.
struct Harness {
    machine: GatewayState,
    now: u64,
    next_work: WorkId,
    calls: Vec<(CallId, ReplicaId, Work)>,
    responses: Vec<(WorkId, Result<Response, ApiError>)>,
}

impl Harness {
    /// No replica is reachable.
    fn new() -> Self {
        let machine = GatewayState::new(std::time::Duration::from_millis(TRADE_DEADLINE_MS));
        let mut harness = Self { machine, now: 0, next_work: 0, calls: Vec::new(), responses: Vec::new() };
        harness.loses_quorum();
        harness
    }

    /// Replica 3 leads term 5.
    fn with_leader() -> Self {
        let mut harness = Self::new();
        harness.finds_leader(3, 5);
        assert_eq!(harness.machine.leader(), Some(3));
        harness
    }

    fn step(&mut self, event: GatewayEvent) {
        for effect in self.machine.step(event, MonotonicTime::from_millis(self.now)) {
            match effect {
                GatewayEffect::Operations(Output::Call { call, replica, items, .. }) => {
                    self.calls.push((call, replica, Work::Trades(items)))
                }
                GatewayEffect::Queries(Output::Call { call, replica, items, .. }) => {
                    self.calls.push((call, replica, Work::Reads(items)))
                }
                GatewayEffect::Operations(Output::Respond { id, result }) => {
                    self.responses.push((id, result.map(Response::Trades)))
                }
                GatewayEffect::Queries(Output::Respond { id, result }) => {
                    self.responses.push((id, result.map(Response::Reads)))
                }
            }
        }
    }

    /// Advances the clock, with a tick whenever the state machine needs one.
    fn run_to(&mut self, millis: u64) {
        while let Some(wake) = self.machine.next_wake().filter(|wake| *wake <= MonotonicTime::from_millis(millis)) {
            let wake = u64::try_from(wake.since_origin().as_millis()).unwrap();
            self.now = self.now.max(wake);
            self.step(GatewayEvent::Tick);
        }
        self.now = millis;
    }

    fn submit(&mut self, works: Vec<Work>) -> Vec<WorkId> {
        let first = self.next_work;
        let mut trades = Vec::new();
        for work in works {
            match work {
                Work::Trades(items) => trades.push((self.next_work, items)),
                Work::Reads(items) => self.step(GatewayEvent::Queries(Input::Arrived(vec![(self.next_work, items)]))),
            }
            self.next_work += 1;
        }
        self.step(GatewayEvent::Operations(Input::Arrived(trades)));
        (first..self.next_work).collect()
    }

    fn trade(&mut self, key: &str) -> WorkId {
        self.submit(vec![one_trade(key)])[0]
    }

    fn finds_leader(&mut self, replica: ReplicaId, term: u64) {
        self.step(GatewayEvent::Leader(Ok(Route { replica, term })));
    }

    fn loses_quorum(&mut self) {
        self.step(GatewayEvent::Leader(Err(ApiError::new(ErrorKind::NoQuorum, "0 of 3 replicas reachable"))));
    }

    /// Responds to the oldest in-flight call. All trades are accepted and numbered from 1.
    fn call_succeeds(&mut self) {
        let (call, _, request) = self.calls.remove(0);
        self.step(call_done(call, &request, Ok(())));
    }

    fn call_fails(&mut self, error: CallError) {
        let (call, _, request) = self.calls.remove(0);
        self.step(call_done(call, &request, Err(error)));
    }

    /// The keys in an in-flight call.
    fn keys(&self, call: usize) -> Vec<String> {
        self.calls[call].2.keys().map(ToString::to_string).collect()
    }

    fn error_of(&self, id: WorkId) -> &ApiError {
        self.response_of(id).as_ref().unwrap_err()
    }

    fn response_of(&self, id: WorkId) -> &Result<Response, ApiError> {
        &self.responses.iter().find(|(completed, _)| *completed == id).expect("it has a response").1
    }

    fn has_response(&self, id: WorkId) -> bool {
        self.responses.iter().any(|(completed, _)| *completed == id)
    }
}

pub(super) fn trade(key: &str) -> Operation {
    Trade::new(
        IdempotencyKey::new(key).unwrap(),
        StockName::new("GameStart").unwrap(),
        Side::Buy,
        Quantity::new(1).unwrap(),
    )
    .into()
}

fn one_trade(key: &str) -> Work {
    Work::Trades(vec![trade(key)])
}

/// A call's completion. A successful call accepts all trades, numbered from 1, and finds no orders.
fn call_done(call: CallId, request: &Work, result: Result<(), CallError>) -> GatewayEvent {
    match request {
        Work::Trades(items) => {
            let result = result.map(|()| (1..).take(items.len()).map(accepted).collect());
            GatewayEvent::Operations(Input::CallDone { call, result })
        }
        Work::Reads(items) => {
            let result = result.map(|()| vec![OrderByNumber(1).encode_output(&None); items.len()]);
            GatewayEvent::Queries(Input::CallDone { call, result })
        }
    }
}

fn accepted(number: u64) -> Decision {
    Decision::Ordered { number, stock_version: number + 1, price: Cents::new(1_599).unwrap(), time: Default::default() }
}

fn error_response(kind: ErrorKind, fate: Option<CommitStatus>, leads: Option<ReplicaId>) -> CallError {
    let mut error = ApiError::new(kind, kind.as_str()).with_leader(leads);
    error.outcome = fate;
    CallError::Api(error)
}
