//! Tests of the state machine, which simulate the replicas and the clock.

mod counts;
mod deadlines;
mod leader_search;
mod sending;

use bazaar_domain::{
    ApiError, Cents, CommitStatus, ErrorKind, IdempotencyKey, MonotonicTime, Outcome, Quantity, ReplicaId, Side,
    StockName, Trade,
    api::{Health, Role, ServiceAddress},
    internal::{OrderRead, OrderReadAnswer},
    order::Decision,
};
use bazaar_service::CallError;

use crate::leader_client::state::{Answer, CallId, Effect, Event, Machine, ProbeId, Settings, Work, WorkId};

const TRADE_DEADLINE_MS: u64 = 10_000;
const CHECK_EVERY_MS: u64 = 500;

/// The state machine, its clock, and its output that the test has not handled yet.
struct Harness {
    machine: Machine,
    now: u64,
    next_work: WorkId,
    probes: Vec<(ProbeId, ReplicaId)>,
    calls: Vec<(CallId, ReplicaId, Work)>,
    answers: Vec<(WorkId, Result<Answer, ApiError>)>,
    /// The replicas that were asked to take over, with the time in milliseconds.
    asked_to_lead: Vec<(ReplicaId, u64)>,
}

impl Harness {
    /// Three replicas. The first health check of the first search was sent.
    fn new() -> Self {
        let machine = Machine::new(Settings {
            replicas: vec![1, 2, 3],
            trade_deadline: std::time::Duration::from_millis(TRADE_DEADLINE_MS),
            health_check_interval: std::time::Duration::from_millis(CHECK_EVERY_MS),
        });
        let mut harness = Self {
            machine,
            now: 0,
            next_work: 0,
            probes: Vec::new(),
            calls: Vec::new(),
            answers: Vec::new(),
            asked_to_lead: Vec::new(),
        };
        harness.step(Event::Tick);
        harness
    }

    /// Replica 3 leads term 5.
    fn with_leader() -> Self {
        let mut harness = Self::new();
        harness.probe_answers(3, leader(3, 5));
        assert_eq!(harness.machine.leader(), Some(3));
        harness
    }

    fn step(&mut self, event: Event) {
        for effect in self.machine.step(event, MonotonicTime::from_millis(self.now)) {
            match effect {
                Effect::Probe { probe, replica, .. } => self.probes.push((probe, replica)),
                Effect::Call { call, replica, request, .. } => self.calls.push((call, replica, request)),
                Effect::AskToLead { replica, .. } => self.asked_to_lead.push((replica, self.now)),
                Effect::Answer { id, result } => self.answers.push((id, result)),
            }
        }
    }

    /// Advances the clock, with a tick whenever the state machine needs one.
    fn run_to(&mut self, millis: u64) {
        while let Some(wake) = self.machine.next_wake().filter(|wake| *wake <= MonotonicTime::from_millis(millis)) {
            let wake = u64::try_from(wake.since_origin().as_millis()).unwrap();
            self.now = self.now.max(wake);
            self.step(Event::Tick);
        }
        self.now = millis;
    }

    /// Advances the clock and answers every health check with `answer`.
    fn run_to_with(&mut self, millis: u64, answer: impl Fn(ReplicaId) -> Result<Health, CallError>) {
        while self.now < millis {
            while let Some((probe, replica)) = self.probes.pop() {
                self.step(Event::ProbeDone { probe, result: answer(replica) });
            }
            self.run_to(self.now + 1);
        }
    }

    fn submit(&mut self, works: Vec<Work>) -> Vec<WorkId> {
        let works: Vec<(WorkId, Work)> = works.into_iter().zip(self.next_work..).map(|(work, id)| (id, work)).collect();
        let ids: Vec<WorkId> = works.iter().map(|(id, _)| *id).collect();
        self.next_work += ids.len() as u64;
        self.step(Event::Arrived(works));
        ids
    }

    fn trade(&mut self, key: &str) -> WorkId {
        self.submit(vec![one_trade(key)])[0]
    }

    /// Answers the oldest open health check of a replica.
    fn probe_answers(&mut self, replica: ReplicaId, result: Result<Health, CallError>) {
        let position = self.probes.iter().position(|(_, asked)| *asked == replica).expect("it was asked");
        let (probe, _) = self.probes.remove(position);
        self.step(Event::ProbeDone { probe, result });
    }

    /// Answers the oldest open call. All trades are accepted and numbered from 1.
    fn call_succeeds(&mut self) {
        let (call, _, request) = self.calls.remove(0);
        self.step(Event::CallDone { call, result: Ok(reply_to(&request)) });
    }

    fn call_fails(&mut self, error: CallError) {
        let (call, ..) = self.calls.remove(0);
        self.step(Event::CallDone { call, result: Err(error) });
    }

    /// The replicas of the open health checks, oldest first.
    fn asked(&self) -> Vec<ReplicaId> {
        self.probes.iter().map(|(_, replica)| *replica).collect()
    }

    /// The keys in an open call.
    fn keys(&self, call: usize) -> Vec<String> {
        self.calls[call].2.keys().map(ToString::to_string).collect()
    }

    fn error_of(&self, id: WorkId) -> &ApiError {
        self.answer_of(id).as_ref().unwrap_err()
    }

    fn answer_of(&self, id: WorkId) -> &Result<Answer, ApiError> {
        &self.answers.iter().find(|(answered, _)| *answered == id).expect("it is answered").1
    }

    fn is_answered(&self, id: WorkId) -> bool {
        self.answers.iter().any(|(answered, _)| *answered == id)
    }
}

fn trade(key: &str) -> Trade {
    Trade::new(
        IdempotencyKey::new(key).unwrap(),
        StockName::new("GameStart").unwrap(),
        Side::Buy,
        Quantity::new(1).unwrap(),
    )
}

fn one_trade(key: &str) -> Work {
    Work::Trades(vec![trade(key)])
}

/// Accepts all trades, with numbers from 1, and finds no orders.
fn reply_to(request: &Work) -> Answer {
    if request.trades().is_empty() {
        return Answer::Reads(vec![OrderReadAnswer::Order(None); request.reads().len()]);
    }
    Answer::Trades((1..).take(request.trades().len()).map(accepted).collect())
}

fn accepted(number: u64) -> Decision {
    Decision::Ordered { number, stock_version: number + 1, price: Cents::new(1_599).unwrap(), time: None }
}

fn health(id: ReplicaId, role: Role, leads: Option<ReplicaId>, term: u64) -> Result<Health, CallError> {
    Ok(Health {
        id,
        role,
        leader: leads,
        term,
        ready: true,
        quorum_ack_age_ms: Some(12),
        last_log_index: Some(9),
        committed: Some(9),
        applied: Some(9),
        orders: 3,
        accepts_terms: Some(true),
        problems: Vec::new(),
        damaged_copies: 0,
        entry_version: None,
        cluster_id: None,
        voters: Vec::new(),
    })
}

fn leader(id: ReplicaId, term: u64) -> Result<Health, CallError> {
    health(id, Role::Leader, Some(id), term)
}

fn follower(id: ReplicaId, leads: Option<ReplicaId>) -> Result<Health, CallError> {
    health(id, Role::Follower, leads, 5)
}

fn answered(kind: ErrorKind, fate: Option<CommitStatus>, leads: Option<ReplicaId>) -> CallError {
    let mut error = ApiError::new(kind, kind.as_str()).with_leader(leads);
    error.outcome = fate;
    CallError::Answered(error)
}
