//! Searches for an order that explains one prefix of a history.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use crate::{
    chain::Chain,
    prefix::{Prefix, Span, Unanswered},
    specification::Specification,
};

/// Reading the clock at every step would be slow.
const STEPS_PER_CLOCK_READ: usize = 64;

/// Limits of a check. Beyond them, the verdict is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub time_max: Duration,
    /// Maximum number of entries in memory: visited nodes and nodes still to visit. Each takes 100 to 200 bytes.
    pub entries_max: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { time_max: Duration::from_secs(60), entries_max: 5_000_000 }
    }
}

/// The limit that ended a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    Time,
    Entries,
}

/// An order of operations that explains every response, and the state after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Explanation<State> {
    pub(crate) order: Vec<usize>,
    pub(crate) state: State,
}

#[derive(Debug)]
pub(crate) enum Found<State> {
    Order(Explanation<State>),
    /// No order explains the prefix; the search visited this many nodes.
    Nothing(usize),
    /// A limit was reached; the longest order explained this many answers.
    Unknown(Limit, usize),
}

/// A node of the search tree that is still to be visited.
struct Choice<State> {
    /// Length of the order before this operation.
    length: usize,
    operation: usize,
    /// The state after the operation.
    state: State,
}

/// The operations that can come next.
struct Window {
    /// The earliest return of an unplaced operation.
    first_return: usize,
    /// Number of unplaced, answered operations called before `first_return`.
    answered: usize,
    /// The highest progress that still allows the responses of all unplaced operations.
    ceiling: u64,
}

/// Invariant: `order`, `placed`, `fingerprint` and `chain` describe the same set of operations.
pub(crate) struct Search<'a, S: Specification> {
    prefix: Prefix<'a, S>,
    /// Calls and returns of answered operations that are not placed yet.
    chain: Chain,
    placed: Vec<bool>,
    order: Vec<usize>,
    /// Identifies the set of placed operations.
    fingerprint: u128,
    visited: HashSet<(u128, S::State)>,
    choices: Vec<Choice<S::State>>,
    /// The latest return before which all operations could be placed.
    reached: usize,
    steps: usize,
}

impl<'a, S: Specification> Search<'a, S> {
    pub(crate) fn new(prefix: Prefix<'a, S>) -> Self {
        Self {
            chain: prefix.chain(),
            placed: vec![false; prefix.spans.len()],
            prefix,
            order: Vec::new(),
            fingerprint: 0,
            visited: HashSet::new(),
            choices: Vec::new(),
            reached: Chain::END,
            steps: 0,
        }
    }

    /// Searches depth first, which finds an order quickly if there are many.
    pub(crate) fn run(mut self, start: S::State, begun: Instant, bounds: &Bounds) -> Found<S::State> {
        let mut here = Some(start);
        while let Some(state) = here {
            self.place_without_effect(&state);
            if self.chain.next(Chain::END) == Chain::END {
                return Found::Order(Explanation { order: self.order, state });
            }
            self.collect_choices(&state);
            if let Some(limit) = self.limit_reached(begun, bounds) {
                return Found::Unknown(limit, self.prefix.returns_before(self.reached));
            }
            here = self.next_unvisited();
        }
        Found::Nothing(self.visited.len())
    }

    /// Places operations that fit here and have no effect. No choice is needed: any order in which such an operation
    /// comes later, or not at all, also works with it here.
    fn place_without_effect(&mut self, state: &S::State) {
        let mut number = self.chain.next(Chain::END);
        while let Some(operation) = self.prefix.called(number) {
            if self.fits_without_effect(state, operation) {
                self.place(operation);
            }
            // A removed element keeps its link to the next one.
            number = self.chain.next(number);
        }
        for Unanswered { operation, .. } in self.unanswered_before(number) {
            if self.fits_without_effect(state, operation) {
                self.place(operation);
            }
        }
    }

    fn fits_without_effect(&self, state: &S::State, operation: usize) -> bool {
        let (input, output) = self.prefix.input_and_output(operation);
        S::has_no_effect(state, input, output) && S::step(state, input, output).is_some()
    }

    /// Collects the operations that can come next: those called before the first return of an unplaced operation. The
    /// last one collected is tried first.
    fn collect_choices(&mut self, state: &S::State) {
        let Window { first_return, answered, ceiling } = self.window();
        self.reached = self.reached.max(first_return);
        let unanswered = self.unanswered_before(first_return);
        // Each operation advances the progress by at most one, and the one that returns first may come last.
        let highest = S::progress(state).saturating_add((answered + unanswered.len()) as u64 - 1);
        if S::progress(state) > ceiling || highest < self.prefix.needed_for(first_return) {
            return;
        }
        // Answered operations are the better guess and are tried first: unanswered ones may have no effect at all.
        self.collect_unanswered(state, &unanswered, ceiling);
        let mut number = self.chain.previous(first_return);
        while let Some(operation) = self.prefix.called(number) {
            if let Some(after) = self.prefix.step(state, operation) {
                self.push_choice(operation, after);
            }
            number = self.chain.previous(number);
        }
    }

    fn unanswered_before(&self, number: usize) -> Vec<Unanswered> {
        let called = self.prefix.unanswered.iter().take_while(|it| self.prefix.spans[it.operation].called < number);
        called.filter(|it| !self.placed[it.operation]).copied().collect()
    }

    fn collect_unanswered(&mut self, state: &S::State, unanswered: &[Unanswered], ceiling: u64) {
        let mut likely = Vec::new();
        for &Unanswered { operation, twin } in unanswered {
            // Operations with the same input are interchangeable: only try the oldest.
            if twin.is_some_and(|twin| !self.placed[twin]) {
                continue;
            }
            // An unanswered operation without an effect can be left out.
            let after = self.prefix.step(state, operation).filter(|after| after != state);
            let Some(after) = after.filter(|after| S::progress(after) <= ceiling) else { continue };
            if self.prefix.is_likely(state, operation) {
                likely.push((operation, after));
            } else {
                self.push_choice(operation, after);
            }
        }
        likely.into_iter().for_each(|(operation, after)| self.push_choice(operation, after));
    }

    fn window(&self) -> Window {
        let mut answered = 0;
        let mut ceiling = u64::MAX;
        let mut number = self.chain.next(Chain::END);
        while let Some(operation) = self.prefix.called(number) {
            answered += 1;
            ceiling = ceiling.min(*self.prefix.accepted_at[operation].end());
            number = self.chain.next(number);
        }
        // Operations called after that return are not placed either.
        Window { first_return: number, answered, ceiling: ceiling.min(self.prefix.latest_from[number]) }
    }

    /// Continues with the newest choice that leads to a new node.
    fn next_unvisited(&mut self) -> Option<S::State> {
        while let Some(Choice { length, operation, state }) = self.choices.pop() {
            self.truncate(length);
            self.place(operation);
            if self.visited.insert((self.fingerprint, state.clone())) {
                return Some(state);
            }
        }
        None
    }

    fn push_choice(&mut self, operation: usize, state: S::State) {
        self.choices.push(Choice { length: self.order.len(), operation, state });
    }

    fn place(&mut self, operation: usize) {
        let Span { called, returned } = self.prefix.spans[operation];
        if let Some(returned) = returned {
            self.chain.remove(returned);
            self.chain.remove(called);
        }
        self.placed[operation] = true;
        self.fingerprint ^= fingerprint(operation);
        self.order.push(operation);
    }

    fn truncate(&mut self, length: usize) {
        while self.order.len() > length {
            let operation = self.order.pop().expect("the order is longer than `length`");
            let Span { called, returned } = self.prefix.spans[operation];
            if let Some(returned) = returned {
                self.chain.restore(called);
                self.chain.restore(returned);
            }
            self.placed[operation] = false;
            self.fingerprint ^= fingerprint(operation);
        }
    }

    fn limit_reached(&mut self, begun: Instant, bounds: &Bounds) -> Option<Limit> {
        self.steps += 1;
        if self.visited.len() + self.choices.len() > bounds.entries_max {
            return Some(Limit::Entries);
        }
        let late = self.steps.is_multiple_of(STEPS_PER_CLOCK_READ) && begun.elapsed() >= bounds.time_max;
        late.then_some(Limit::Time)
    }
}

/// A pseudorandom 128-bit number for each operation. A set's fingerprint is the XOR of its members' numbers, so it can
/// be updated in constant time. Two sets collide with probability 2^-128: below 10^-24 for any pair among ten million.
fn fingerprint(operation: usize) -> u128 {
    let half = |salt: u64| u128::from(mix((operation as u64).wrapping_mul(2).wrapping_add(salt)));
    half(0) << 64 | half(1)
}

/// The mixing step of SplitMix64, a bijection.
fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
