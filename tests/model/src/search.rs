//! Visits every state within the bounds once.
//!
//! For each visited state, the search keeps only its fingerprint and that of its predecessor. The state itself is
//! dropped once it is expanded. To rebuild a trace, the search replays events from the first state and follows the
//! fingerprints.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasherDefault, Hasher},
    time::{Duration, Instant},
};

use crate::{
    action::Action,
    bounds::Bounds,
    goals::Goals,
    properties::{Record, Violation},
    state::State,
    trace::{Trace, TraceStep},
};

/// The order in which states are expanded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Order {
    /// Breadth-first: finds a shortest trace, but the queue needs memory.
    #[default]
    Breadth,
    /// Depth-first: for large searches that find nothing. Few states are queued at a time.
    Depth,
}

/// The result of a search.
#[derive(Debug)]
pub struct Report {
    /// Number of distinct states.
    pub states: usize,
    /// Number of steps, including those that lead to a known state.
    pub steps: u64,
    /// Number of events on the longest path.
    pub depth: usize,
    /// Peak queue length.
    pub queue_max: usize,
    pub elapsed: Duration,
    pub goals: Goals,
    /// Whether the search covered everything within the bounds.
    pub is_complete: bool,
    pub violation: Option<(Violation, Trace)>,
}

/// Uses fingerprints as hashes directly, because they are hashes already.
#[derive(Debug, Clone, Copy, Default)]
struct FingerprintHasher(u64);

impl Hasher for FingerprintHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _bytes: &[u8]) {
        unreachable!("only fingerprints are keys");
    }

    fn write_u64(&mut self, fingerprint: u64) {
        self.0 = fingerprint;
    }
}

/// Visited states, each with its predecessor.
type Visited = HashMap<u64, u64, BuildHasherDefault<FingerprintHasher>>;

struct Waiting {
    state: State,
    fingerprint: u64,
    depth: usize,
}

/// Searches all states within the bounds, at most `states_max`.
pub fn search(bounds: &Bounds, order: Order, states_max: usize) -> Report {
    let started = Instant::now();
    let initial = State::initial(bounds);
    let first = initial.fingerprint();
    let mut visited = Visited::default();
    visited.insert(first, first);
    let mut queue = VecDeque::from([Waiting { state: initial, fingerprint: first, depth: 0 }]);
    let mut report = Report {
        states: 1,
        steps: 0,
        depth: 0,
        queue_max: 1,
        elapsed: Duration::ZERO,
        goals: Goals::default(),
        is_complete: true,
        violation: None,
    };
    while let Some(waiting) = next(&mut queue, order) {
        if let Some((violation, action)) = expand(&waiting, bounds, &mut visited, &mut queue, &mut report) {
            let trace = retrace(bounds, &visited, waiting.fingerprint, action);
            report.violation = Some((violation, trace));
            report.is_complete = false;
            break;
        }
        report.depth = report.depth.max(waiting.depth);
        report.queue_max = report.queue_max.max(queue.len());
        if visited.len() >= states_max && !queue.is_empty() {
            report.is_complete = false;
            break;
        }
    }
    report.states = visited.len();
    report.elapsed = started.elapsed();
    report
}

fn next(queue: &mut VecDeque<Waiting>, order: Order) -> Option<Waiting> {
    match order {
        Order::Breadth => queue.pop_front(),
        Order::Depth => queue.pop_back(),
    }
}

fn expand(
    waiting: &Waiting,
    bounds: &Bounds,
    visited: &mut Visited,
    queue: &mut VecDeque<Waiting>,
    report: &mut Report,
) -> Option<(Violation, Action)> {
    for action in Action::possible(&waiting.state, bounds) {
        let mut record = Record::default();
        let Some(state) = waiting.state.after(action, bounds, &mut record) else { continue };
        report.steps += 1;
        report.goals.add_all(record.goals);
        if let Some(violation) = record.violation {
            return Some((violation, action));
        }
        let fingerprint = state.fingerprint();
        if let std::collections::hash_map::Entry::Vacant(entry) = visited.entry(fingerprint) {
            entry.insert(waiting.fingerprint);
            queue.push_back(Waiting { state, fingerprint, depth: waiting.depth + 1 });
        }
    }
    None
}

/// Rebuilds the events that lead to a state, and adds `action`.
fn retrace(bounds: &Bounds, visited: &Visited, last: u64, action: Action) -> Trace {
    let mut path = vec![last];
    while let Some(before) = visited.get(&path[path.len() - 1]).filter(|before| **before != path[path.len() - 1]) {
        path.push(*before);
    }
    let mut state = State::initial(bounds);
    let mut steps = Vec::new();
    for wanted in path.iter().rev().skip(1) {
        let (step, next) = step_to(&state, *wanted, bounds);
        steps.push(step);
        state = next;
    }
    let mut record = Record::with_notes();
    let _ = state.after(action, bounds, &mut record);
    steps.push(TraceStep::new(&state, action, record));
    Trace { steps }
}

fn step_to(state: &State, wanted: u64, bounds: &Bounds) -> (TraceStep, State) {
    for action in Action::possible(state, bounds) {
        let mut record = Record::with_notes();
        if let Some(next) = state.after(action, bounds, &mut record)
            && next.fingerprint() == wanted
        {
            return (TraceStep::new(state, action, record), next);
        }
    }
    unreachable!("every visited state was reached by an event");
}
