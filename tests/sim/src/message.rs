//! Messages between processes, and the effects that a process requests.

use std::{collections::BTreeMap, fmt, rc::Rc};

use bazaar_domain::{
    ApiError, MonotonicTime, Operation,
    internal::{
        CatalogToFrontend, FrontendToCatalog, InventorySnapshot, LeaseGrant, PublishBatch, PublishReply, StatusReport,
        Submitted,
    },
    query::{Query, QueryResult},
};
use bazaar_service::CallError;

use crate::{
    counters::Counter,
    plan::OpId,
    raft::{REPLICAS, RaftMessage},
    state::{Applied, AppliedEntry},
};

/// A process. Replicas and frontends count from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Process {
    Replica(usize),
    Catalog,
    Frontend(usize),
}

impl Process {
    /// Index among all processes.
    pub const fn index(self) -> usize {
        match self {
            Self::Replica(replica) => replica,
            Self::Catalog => REPLICAS,
            Self::Frontend(frontend) => REPLICAS + 1 + frontend,
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(replica) => write!(f, "replica {}", replica + 1),
            Self::Catalog => f.write_str("catalog"),
            Self::Frontend(frontend) => write!(f, "frontend {}", frontend + 1),
        }
    }
}

/// Unique within a run.
pub type CallId = u64;

#[derive(Debug, Clone)]
pub enum Request {
    /// To a replica: a health check.
    Health,
    /// To the leader.
    Trades(Vec<Operation>),
    /// To the leader.
    Reads(Vec<Query>),
    /// Catalog to replica, with the catalog's incarnation.
    Lease(u64),
    /// Leader to catalog.
    Publish(Rc<PublishBatch>),
    /// Leader to catalog.
    Inventory(Rc<InventorySnapshot>),
}

#[derive(Debug, Clone)]
pub enum Response {
    /// To [`Request::Health`].
    Health(Box<StatusReport>),
    /// To [`Request::Trades`].
    Submitted(Submitted),
    /// To [`Request::Reads`].
    Reads(Vec<QueryResult>),
    /// To [`Request::Lease`].
    Lease(LeaseGrant),
    /// To [`Request::Publish`] and [`Request::Inventory`].
    Published(PublishReply),
}

/// The place of a message in a link between a frontend and the catalog.
#[derive(Debug, Clone, Copy)]
pub struct Segment {
    /// Grows with each link of a frontend.
    pub link: CallId,
    /// The incarnation of the sender.
    pub incarnation: u64,
    pub number: u64,
}

/// One end of such a link. Like TCP, it delivers each message once and in order, and nothing after a lost one.
#[derive(Debug)]
pub struct LinkEnd<T> {
    next_sent: Segment,
    peer: Option<u64>,
    received: u64,
    early: BTreeMap<u64, T>,
}

impl<T> LinkEnd<T> {
    pub fn new(link: CallId, incarnation: u64) -> Self {
        Self { next_sent: Segment { link, incarnation, number: 0 }, peer: None, received: 0, early: BTreeMap::new() }
    }

    pub fn id(&self) -> CallId {
        self.next_sent.link
    }

    pub fn next_segment(&mut self) -> Segment {
        self.next_sent.number += 1;
        self.next_sent
    }

    /// Returns the messages that can now be delivered.
    pub fn receive(&mut self, segment: Segment, message: T) -> Vec<T> {
        if segment.link != self.id() || *self.peer.get_or_insert(segment.incarnation) != segment.incarnation {
            return Vec::new();
        }
        self.early.insert(segment.number, message);
        let mut delivered = Vec::new();
        while let Some(message) = self.early.remove(&(self.received + 1)) {
            self.received += 1;
            delivered.push(message);
        }
        delivered
    }
}

#[derive(Debug, Clone)]
pub enum Message {
    Call(CallId, Request),
    /// The response to a call.
    Answer(CallId, Result<Response, CallError>),
    ToCatalog(Segment, FrontendToCatalog),
    ToFrontend(Segment, CatalogToFrontend),
    /// Between replicas.
    Raft(RaftMessage),
    /// Between replicas: the state, sent instead of purged log entries.
    Snapshot {
        term: u64,
        state: Rc<Applied>,
    },
}

/// Marks the id of a repeated call.
const REPETITION: CallId = 1 << 63;

impl Message {
    /// A duplicate. A repeated call gets a new id that the caller does not know, as if it came on another connection.
    /// So its response does not end the first call, which may have a different result.
    pub fn repetition(&self) -> Self {
        match self.clone() {
            Self::Call(call, request) => Self::Call(call | REPETITION, request),
            message => message,
        }
    }
}

/// Why a process is woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timer {
    /// A periodic check.
    Tick,
    CallTimeout(CallId),
    /// Log entries are on disk.
    Synced,
    /// Committed entries are to be applied.
    Apply,
    /// Time to renew a lease.
    Renew,
    /// Time to check the health of the replicas.
    CheckHealth,
}

/// An effect that a process requests. Large values are boxed, because effects and messages are moved often.
#[derive(Debug)]
pub enum Effect {
    Send(Process, Box<Message>),
    /// Wake the process when its clock shows this time.
    Wake(MonotonicTime, Timer),
    /// Wake the process after a random time of at most this many microseconds.
    WakeWithin(u64, Timer),
    /// Answer a client.
    Reply(OpId, Box<Reply>),
    Applied(Box<AppliedEntry>),
    /// Increase a counter.
    Count(Counter),
    /// The process has noticed a broken rule. This ends the run.
    Violation(String),
}

/// What a client gets.
#[derive(Debug, Clone)]
pub enum Reply {
    /// To a lookup; `None` if the stock is not listed.
    Stock(Option<bazaar_domain::api::StockView>),
    Decided(bazaar_domain::order::Decision),
    /// To an order read.
    Read(QueryResult),
    /// None of these.
    Failed(ApiError),
}

#[derive(Debug, Default)]
pub struct Effects {
    /// In order.
    pub list: Vec<Effect>,
}

impl Effects {
    pub fn send(&mut self, to: Process, message: Message) {
        self.list.push(Effect::Send(to, Box::new(message)));
    }

    pub fn answer(&mut self, to: Process, call: CallId, result: Result<Response, ApiError>) {
        self.send(to, Message::Answer(call, result.map_err(CallError::Api)));
    }

    /// Asks to be woken.
    pub fn wake(&mut self, at: MonotonicTime, timer: Timer) {
        self.list.push(Effect::Wake(at, timer));
    }

    /// Asks to be woken some time soon.
    pub fn wake_within(&mut self, micros_max: u64, timer: Timer) {
        self.list.push(Effect::WakeWithin(micros_max, timer));
    }

    pub fn applied(&mut self, note: AppliedEntry) {
        self.list.push(Effect::Applied(Box::new(note)));
    }

    pub fn count(&mut self, counter: Counter) {
        self.list.push(Effect::Count(counter));
    }

    pub fn reply(&mut self, op: OpId, reply: Reply) {
        self.list.push(Effect::Reply(op, Box::new(reply)));
    }
}

#[derive(Debug, Clone)]
pub struct CallIds {
    next: CallId,
}

impl CallIds {
    /// Each incarnation of each process has its own range of ids.
    pub fn of(process: Process, incarnation: u64) -> Self {
        Self { next: ((process.index() as u64) << 56) | (incarnation << 40) }
    }

    pub fn next_id(&mut self) -> CallId {
        self.next += 1;
        self.next
    }
}
