//! Checks a history and finds the shortest violation.

use std::time::Instant;

use crate::{
    history::{Operation, Timeline},
    prefix::Prefix,
    search::{Bounds, Explanation, Found, Limit, Search},
    specification::Specification,
};

/// A prefix can be harder to search than the whole history, because operations unanswered by then may have any answer.
/// The search of a prefix gives up after this many more entries than the whole history took.
const PREFIX_ENTRIES_MORE_MAX: usize = 100_000;

/// Whether a history is linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<State> {
    /// An order of the operations explains all answers.
    Ok,
    /// No order explains all answers.
    Violation(Violation<State>),
    /// The search reached a limit first. This is not a pass.
    Unknown(Unknown),
}

/// A prefix of a history that no order explains. It is the shortest, unless the search for the shortest reached a
/// limit. Operations are given by their index in the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation<State> {
    /// Number of responses in the prefix.
    pub answers: usize,
    /// Number of leading answers that an order explains.
    pub explained: usize,
    /// The operation whose answer ends the prefix.
    pub last: usize,
    /// Operations in progress at that moment, or never answered, ordered by call time.
    pub in_progress: Vec<usize>,
    /// An order that explains the first `explained` answers. It includes an operation in progress only if that is
    /// needed, or if the operation changes nothing.
    pub order: Vec<usize>,
    /// The state after `order`. Other orders may end in other states.
    pub state: State,
}

impl<State> Violation<State> {
    /// Whether no shorter prefix is a violation.
    pub fn is_shortest(&self) -> bool {
        self.explained + 1 == self.answers
    }
}

/// How far a search got before it reached a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unknown {
    pub limit: Limit,
    /// The longest run of responses from the start, by time, that an order explained.
    pub explained: usize,
    /// Number of responses in the history.
    pub answers: usize,
}

/// Searches for an order of `operations` that starts in the state `start` and explains every response.
pub fn check<S: Specification>(
    start: &S::State,
    operations: &[Operation<S::Input, S::Output>],
    bounds: &Bounds,
) -> Verdict<S::State> {
    let history = History::<S> { start, operations, timeline: Timeline::new(operations), begun: Instant::now() };
    let answers = history.timeline.returns();
    match history.search(answers, bounds) {
        Found::Order(_) => Verdict::Ok,
        Found::Nothing(visited) => {
            let entries_max = bounds.entries_max.min(visited + PREFIX_ENTRIES_MORE_MAX);
            Verdict::Violation(history.shortest_violation(&Bounds { entries_max, ..*bounds }))
        }
        Found::Unknown(limit, explained) => Verdict::Unknown(Unknown { limit, explained, answers }),
    }
}

struct History<'a, S: Specification> {
    start: &'a S::State,
    operations: &'a [Operation<S::Input, S::Output>],
    timeline: Timeline,
    begun: Instant,
}

impl<S: Specification> History<'_, S> {
    fn search(&self, answers: usize, bounds: &Bounds) -> Found<S::State> {
        let prefix = Prefix::<S>::new(self.operations, self.timeline.prefix(answers));
        Search::new(prefix).run(self.start.clone(), self.begun, bounds)
    }

    /// Finds the shortest violation by bisection: a prefix may be explainable, but no extension of a violation is. If a
    /// prefix reaches the entry limit, the search continues with longer ones.
    fn shortest_violation(&self, bounds: &Bounds) -> Violation<S::State> {
        let mut below = 0;
        let mut violating = self.timeline.returns();
        let mut explained = 0;
        let mut explanation = Explanation { order: Vec::new(), state: self.start.clone() };
        while below + 1 < violating {
            let middle = below.midpoint(violating);
            match self.search(middle, bounds) {
                Found::Order(found) => (below, explained, explanation) = (middle, middle, found),
                Found::Nothing(_) => violating = middle,
                Found::Unknown(Limit::Entries, _) => below = middle,
                Found::Unknown(Limit::Time, _) => break,
            }
        }
        let (last, in_progress) = self.timeline.end_of(violating);
        let Explanation { order, state } = explanation;
        Violation { answers: violating, explained, last, in_progress, order, state }
    }
}
