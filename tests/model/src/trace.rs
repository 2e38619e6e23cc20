//! Describes the events that lead to a violation.

use std::fmt;

use crate::{
    action::Action,
    bounds::Bounds,
    network::Message,
    properties::Record,
    state::{Owner, State},
};

pub fn replica_name(replica: usize) -> String {
    format!("L{}", replica + 1)
}

pub fn frontend_name(frontend: usize) -> String {
    ["A", "B", "C"][frontend].to_owned()
}

pub fn stock_name(stock: usize) -> String {
    crate::log::name(stock).as_str().to_owned()
}

fn owner_name(owner: Owner) -> String {
    match owner {
        Owner::Replica(replica) => replica_name(replica),
        Owner::Catalog => "the catalog".to_owned(),
        Owner::Frontend(frontend) => frontend_name(frontend),
    }
}

/// One event and its effects.
#[derive(Debug)]
pub struct TraceStep {
    pub ticks: u64,
    pub event: String,
    pub notes: Vec<String>,
}

impl TraceStep {
    /// `state` is the state before the event.
    pub fn new(state: &State, action: Action, record: Record) -> Self {
        let mut notes = record.notes.unwrap_or_default();
        notes.extend(record.violation.map(|violation| format!("VIOLATION: {violation}")));
        Self { ticks: state.spent.ticks, event: describe(state, action), notes }
    }
}

#[derive(Debug)]
pub struct Trace {
    pub steps: Vec<TraceStep>,
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, step) in (1..).zip(&self.steps) {
            writeln!(f, "{number:>3}  tick {}  {}", step.ticks, step.event)?;
            for note in &step.notes {
                writeln!(f, "               - {note}")?;
            }
        }
        Ok(())
    }
}

fn describe(state: &State, action: Action) -> String {
    match action {
        Action::Tick { missed_by: None } => "time passes".into(),
        Action::Tick { missed_by: Some(owner) } => {
            format!("time passes, but the clock of {} misses the tick", owner_name(owner))
        }
        Action::Commit => format!(
            "a trade is committed at index {} in the term of {}, which need not know yet",
            state.log.last_index() + 1,
            replica_name(state.elected_replica)
        ),
        Action::Apply(replica) => format!("{} learns what is committed, and applies it", replica_name(replica)),
        Action::Elect(replica) => format!(
            "{} wins the election of term {}; {} does not notice",
            replica_name(replica),
            state.term + 1,
            replica_name(state.elected_replica)
        ),
        Action::Grant(replica) => format!("{} grants the catalog a lease", replica_name(replica)),
        Action::Publish { previous, through } => {
            format!("the catalog receives the changes after index {previous} through {through}")
        }
        Action::Inventory { index } => format!("the catalog accepts the inventory of index {index}"),
        Action::Expose => "the catalog exposes the pending change".into(),
        Action::Restart { copy: None } => "the catalog crashes and restarts".into(),
        Action::Restart { copy: Some(index) } => {
            format!("the catalog crashes and restarts with its copy of index {index}")
        }
        Action::RequestLease(frontend) => format!("{} requests a lease", frontend_name(frontend)),
        Action::Deliver { position, duplicate } => {
            let copy = if duplicate { " (and will arrive again)" } else { "" };
            format!("{}{copy}", describe_message(&state.network.messages()[position]))
        }
        Action::Lookup { frontend, stock } => describe_lookup(state, frontend, stock),
        Action::AnswerFetch { frontend, flight } => {
            let stock = state.frontends[frontend].flights[flight].stock;
            format!("the catalog answers the fetch of {} by {}", stock_name(stock), frontend_name(frontend))
        }
        Action::ReceiveFetch { frontend, flight } => {
            let stock = state.frontends[frontend].flights[flight].stock;
            format!("the answer to the fetch of {} arrives at {}", stock_name(stock), frontend_name(frontend))
        }
        Action::ResumeLookup { frontend, .. } => {
            format!("the lookup that waited at {} continues", frontend_name(frontend))
        }
    }
}

fn describe_lookup(state: &State, frontend: usize, stock: usize) -> String {
    let (who, what) = (frontend_name(frontend), stock_name(stock));
    if state.frontends[frontend].flights.iter().any(|flight| flight.stock == stock) {
        format!("a client looks up {what} at {who}, which is already fetching it")
    } else {
        format!("a client looks up {what} at {who}, which fetches it from the catalog")
    }
}

fn describe_message(message: &Message) -> String {
    match message {
        Message::Grant { .. } => "the grant reaches the catalog".into(),
        Message::Request { frontend, session, .. } => {
            format!("the lease request of {}, session {session}, reaches the catalog", frontend_name(*frontend))
        }
        Message::Reply { frontend, reply, .. } => {
            format!("the lease for session {} reaches {}", reply.session, frontend_name(*frontend))
        }
        Message::Invalidation { frontend, batch } => format!(
            "the invalidation of batch {} for session {} reaches {}",
            batch.batch,
            batch.session,
            frontend_name(*frontend)
        ),
        Message::Ack(ack) => {
            let from = usize::try_from(ack.frontend).map(frontend_name).unwrap_or_default();
            format!("an ack of {from} for batch {} and session {} reaches the catalog", ack.batch, ack.session)
        }
    }
}

pub fn describe_bounds(bounds: &Bounds) -> String {
    format!(
        "{} replicas, {} frontends, {} stocks; {} trades, {} elections, {} crashes, {} repeats, {} ticks (a lease lasts {}, margin {} %)",
        bounds.replicas,
        bounds.frontends,
        bounds.stocks,
        bounds.trades.len(),
        bounds.elections,
        bounds.crashes,
        bounds.repeats,
        bounds.ticks,
        bounds.ttl_ticks,
        bounds.margin_percent
    )
}
