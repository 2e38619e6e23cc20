//! Operations as clients saw them, and their calls and returns ordered by time.

use std::collections::HashSet;

/// One operation on one object. Times can have any unit, but all come from the same clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation<I, O> {
    pub input: I,
    /// Taken before the client sends its first request.
    pub called: u64,
    /// When the response arrived, and the response. An operation without a response may take effect at any time after its
    /// call, or never.
    pub answer: Option<(u64, O)>,
}

/// A call or return of the operation with this index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Call(usize),
    Return(usize),
}

/// All calls and returns, ordered by time.
#[derive(Debug)]
pub(crate) struct Timeline {
    events: Vec<Event>,
    /// `ends[n]` is the number of events up to and including the n-th return; `ends[0]` is 0.
    ends: Vec<usize>,
}

impl Timeline {
    pub(crate) fn new<I, O>(operations: &[Operation<I, O>]) -> Self {
        let mut times = Vec::with_capacity(2 * operations.len());
        for (index, operation) in operations.iter().enumerate() {
            times.push((operation.called, false, index));
            if let Some((returned, _)) = operation.answer {
                times.push((returned, true, index));
            }
        }
        // At equal times, calls come first. Clocks have a limited resolution, so such operations may overlap.
        times.sort_unstable();
        let event = |(_, returned, index)| if returned { Event::Return(index) } else { Event::Call(index) };
        let events: Vec<Event> = times.into_iter().map(event).collect();
        let returns = events.iter().enumerate().filter(|(_, event)| matches!(event, Event::Return(_)));
        let ends = [0].into_iter().chain(returns.map(|(place, _)| place + 1)).collect();
        Self { events, ends }
    }

    pub(crate) fn returns(&self) -> usize {
        self.ends.len() - 1
    }

    /// The events up to and including the n-th return.
    pub(crate) fn prefix(&self, returns: usize) -> &[Event] {
        &self.events[..self.ends[returns]]
    }

    /// The operation of the n-th return, and the operations in progress at that moment, ordered by call time.
    pub(crate) fn end_of(&self, returns: usize) -> (usize, Vec<usize>) {
        let mut answered = HashSet::new();
        let mut in_progress = Vec::new();
        let prefix = self.prefix(returns);
        let Some(Event::Return(last)) = prefix.last() else { unreachable!("a prefix with an answer ends with it") };
        // Go backwards, so that each return comes before its call.
        for event in prefix.iter().rev() {
            match *event {
                Event::Return(operation) => _ = answered.insert(operation),
                Event::Call(operation) if answered.contains(&operation) => {}
                Event::Call(operation) => in_progress.push(operation),
            }
        }
        in_progress.reverse();
        (*last, in_progress)
    }
}
