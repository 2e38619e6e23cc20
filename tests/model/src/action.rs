//! The events that may happen next.

use crate::{
    bounds::Bounds,
    log::FIRST_INDEX,
    network::Message,
    state::{Owner, State},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// One tick passes.
    Tick {
        /// The process whose clock misses the tick.
        missed_by: Option<Owner>,
    },
    /// The next trade is committed in the newest term. The leader need not know yet.
    Commit,
    /// A replica learns what is committed, and applies it.
    Apply(usize),
    /// A replica wins an election. The previous leader does not notice.
    Elect(usize),
    /// The catalog requests a lease from a replica, which grants it.
    Grant(usize),
    /// The catalog receives the changes of the log indexes `(previous, through]`.
    Publish { previous: u64, through: u64 },
    /// The catalog accepts the inventory at a log index.
    Inventory { index: u64 },
    /// The catalog exposes the pending change.
    Expose,
    /// The catalog restarts after a crash.
    Restart {
        /// Log index of an older copy on its disk; `None` for the newest copy.
        copy: Option<u64>,
    },
    /// A frontend requests a lease.
    RequestLease(usize),
    /// A message arrives.
    Deliver {
        /// Index in the network's list.
        position: usize,
        /// Whether the message will be delivered again.
        duplicate: bool,
    },
    /// A client looks up a stock at a frontend that must ask the catalog.
    Lookup { frontend: usize, stock: usize },
    /// The catalog answers a fetch.
    AnswerFetch { frontend: usize, flight: usize },
    /// The response to a fetch reaches the frontend.
    ReceiveFetch { frontend: usize, flight: usize },
    /// A lookup that waited for another lookup's fetch continues.
    ResumeLookup { frontend: usize, waiter: usize },
}

impl Action {
    /// All events that may happen in a state. Some may turn out to change nothing.
    pub fn possible(state: &State, bounds: &Bounds) -> Vec<Self> {
        let mut actions = Vec::with_capacity(32);
        add_time(state, bounds, &mut actions);
        add_raft(state, bounds, &mut actions);
        add_changes(state, bounds, &mut actions);
        add_messages(state, bounds, &mut actions);
        add_lookups(state, bounds, &mut actions);
        actions
    }
}

fn add_time(state: &State, bounds: &Bounds, actions: &mut Vec<Action>) {
    if state.spent.ticks >= bounds.ticks {
        return;
    }
    actions.push(Action::Tick { missed_by: None });
    if state.spent.missed_ticks < bounds.missed_ticks {
        let replicas = (0..state.replicas.len()).map(Owner::Replica);
        let frontends = (0..state.frontends.len()).map(Owner::Frontend);
        let owners = replicas.chain([Owner::Catalog]).chain(frontends);
        let may_be_slow = owners.filter(|owner| state.slow.is_none_or(|(slow, _)| slow == *owner));
        actions.extend(may_be_slow.map(|owner| Action::Tick { missed_by: Some(owner) }));
    }
}

fn add_raft(state: &State, bounds: &Bounds, actions: &mut Vec<Action>) {
    if state.log.trades() < bounds.trades.len() {
        actions.push(Action::Commit);
    }
    for (replica, known) in state.replicas.iter().enumerate() {
        if known.believes_it_leads() {
            actions.extend([Action::Apply(replica), Action::Grant(replica)]);
        }
        if replica != state.elected_replica && state.spent.elections < bounds.elections {
            actions.push(Action::Elect(replica));
        }
    }
}

fn add_changes(state: &State, bounds: &Bounds, actions: &mut Vec<Action>) {
    if state.spent.crashes < bounds.crashes {
        actions.push(Action::Restart { copy: None });
        if bounds.has_older_copies {
            actions.extend((FIRST_INDEX..state.catalog.disk.applied).map(|copy| Action::Restart { copy: Some(copy) }));
        }
    }
    if state.catalog.ledger.pending().is_some() {
        actions.push(Action::Expose);
        return;
    }
    let applied = state.catalog.ledger.applied();
    let newest = state.replicas.iter().map(|replica| replica.applied).max().unwrap_or(0);
    let starts = if bounds.has_misplaced_batches { FIRST_INDEX..=newest } else { applied..=applied };
    for previous in starts {
        actions.extend((previous + 1..=newest).map(|through| Action::Publish { previous, through }));
    }
    if bounds.has_snapshots {
        actions.extend((FIRST_INDEX..=newest).map(|index| Action::Inventory { index }));
    }
}

fn add_messages(state: &State, bounds: &Bounds, actions: &mut Vec<Action>) {
    let may_repeat = state.spent.repeats < bounds.repeats;
    for (position, message) in state.network.messages().iter().enumerate() {
        actions.push(Action::Deliver { position, duplicate: false });
        // The other kinds are responses, which arrive only once.
        let can_repeat = matches!(message, Message::Request { .. } | Message::Invalidation { .. } | Message::Ack(_));
        if may_repeat && can_repeat {
            actions.push(Action::Deliver { position, duplicate: true });
        }
    }
}

fn add_lookups(state: &State, bounds: &Bounds, actions: &mut Vec<Action>) {
    for (frontend, known) in state.frontends.iter().enumerate() {
        if state.network.requests(frontend) < bounds.requests {
            actions.push(Action::RequestLease(frontend));
        }
        actions.extend((0..bounds.stocks).map(|stock| Action::Lookup { frontend, stock }));
        for (flight, fetch) in known.flights.iter().enumerate() {
            actions.push(match fetch.answer {
                None => Action::AnswerFetch { frontend, flight },
                Some(_) => Action::ReceiveFetch { frontend, flight },
            });
        }
        let idle = known.waiters.iter().enumerate().filter(|(_, waiter)| !waiter.is_waiting);
        actions.extend(idle.map(|(waiter, _)| Action::ResumeLookup { frontend, waiter }));
    }
}
