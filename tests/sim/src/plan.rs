//! The plan of a run. It is generated from a seed before the run begins, so that `shrink` can remove parts of it.

use std::fmt;

use bazaar_domain::{
    Cents, IdempotencyKey, Listing, ListingChange, Operation, Quantity, Sellers, Side, StockName, Trade, query::Query,
};

use crate::{
    clock::{MILLI, Micros, SECOND},
    message::Process,
    raft::REPLICAS,
};

pub const FRONTENDS: usize = 2;
/// Stocks that are traded.
pub(crate) const STOCKS: [&str; 3] = ["A", "B", "C"];
/// Only baskets trade this stock. Only owners can sell it, and an account can have few units.
pub(crate) const TICKET: &str = "T";
/// Initial quantity of each stock: few, so that some buys are rejected.
const LISTED: u64 = 40;
/// All processes, ordered by `Process::index`.
pub const PROCESSES: [Process; REPLICAS + 1 + FRONTENDS] = [
    Process::Replica(0),
    Process::Replica(1),
    Process::Replica(2),
    Process::Catalog,
    Process::Frontend(0),
    Process::Frontend(1),
];

/// An operation's index in the plan.
pub type OpId = usize;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Lookup { stock: StockName },
    Write(Operation),
    Read(Query),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    pub at: Micros,
    pub frontend: usize,
    pub action: Action,
}

/// The process that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The leader at that time.
    Leader,
    /// The first replica that does not lead.
    Follower,
    Process(Process),
}

/// The processes that a process is disconnected from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Others {
    All,
    /// Disconnects a leader only from the other replicas, so that they replace it while others still reach it.
    Replicas,
    Catalog,
}

impl Others {
    pub fn contain(self, process: Process) -> bool {
        match self {
            Self::All => true,
            Self::Replicas => matches!(process, Process::Replica(_)),
            Self::Catalog => process == Process::Catalog,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// A process crashes and restarts later. A replica may lose unsynced data.
    Crash(Target),
    /// A process is paused.
    Pause(Target),
    /// A process and these others cannot reach each other.
    CutOff(Target, Others),
    /// Messages from one process to another are lost.
    OneWay(Process, Process),
    /// Messages from one process to another are delayed until the fault ends.
    Hold(Process, Process),
    /// Like `Hold`, but only for a frontend's lease requests, which use their own connection.
    HoldLeaseRequests(Process),
    /// Messages from one process to another arrive twice.
    Repeat(Process, Process),
    /// The other replicas are disconnected from the leader and the catalog.
    Split,
    /// All replicas and the catalog crash at once.
    PowerCut,
    /// The time that the leader writes into its entries is wrong by this much.
    WrongClock { seconds: i64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    pub at: Micros,
    pub lasts: Micros,
    pub kind: FaultKind,
}

/// Random disturbances of each message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    /// Longest normal delay.
    pub delay_max: Micros,
    /// Messages lost per million.
    pub lost_ppm: u32,
    /// Messages delivered twice per million.
    pub repeated_ppm: u32,
    /// Messages delayed per million.
    pub late_ppm: u32,
    /// Longest extra delay.
    pub late_max: Micros,
}

impl Network {
    /// The network after all faults.
    pub const CALM: Self = Self { delay_max: 300, lost_ppm: 0, repeated_ppm: 0, late_ppm: 0, late_max: 0 };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Seeds the random choices during the run.
    pub seed: u64,
    /// Clock drift of each process, in parts per million.
    pub drifts_ppm: [i64; PROCESSES.len()],
    /// The network, until the end of the faults.
    pub network: Network,
    /// A replica's sync takes at most this long, in microseconds.
    pub sync_max: Micros,
    /// Ordered by time.
    pub ops: Vec<Op>,
    /// Ordered by time.
    pub faults: Vec<Fault>,
    /// When all faults end.
    pub healed_at: Micros,
    /// Restart the catalog only after each frontend accepted a trade, because trades do not need it.
    pub catalog_comes_last: bool,
}

/// The length of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Length {
    /// How long clients send operations and faults occur.
    pub faulty: Micros,
    pub ops: usize,
}

impl Length {
    /// Short enough to run thousands.
    pub const SHORT: Self = Self { faulty: 3 * SECOND, ops: 48 };
    /// Long enough for many leases.
    pub const LONG: Self = Self { faulty: 30 * SECOND, ops: 480 };
}

/// The initial stocks.
pub(crate) fn listings() -> Vec<Listing> {
    let change = |stock| ListingChange::list(Cents::new(100 + stock as u64).expect("a small price"), LISTED);
    let listing = |(stock, text): (usize, &&str)| Listing {
        key: key(&format!("list-{text}")),
        name: name(text),
        change: change(stock),
    };
    let price = Cents::new(100).expect("a small price");
    let rules = ListingChange::List {
        price,
        quantity: LISTED,
        max_quantity: None,
        sellers: Sellers::Owners,
        max_per_account: Some(4),
    };
    let ticket = Listing { key: key("list-ticket"), name: name(TICKET), change: rules };
    STOCKS.iter().enumerate().map(listing).chain([ticket]).collect()
}

pub(crate) fn stocks() -> impl Iterator<Item = StockName> {
    STOCKS.iter().map(|text| name(text))
}

pub(crate) fn name(text: &str) -> StockName {
    StockName::new(text).expect("a letter is a name")
}

pub(crate) fn key(text: &str) -> IdempotencyKey {
    IdempotencyKey::new(text).expect("letters and digits are a key")
}

pub(crate) fn trade(key_text: &str, stock: StockName, side: Side, quantity: u64) -> Trade {
    let quantity = Quantity::new(quantity).expect("a small quantity");
    Trade::new(key(key_text), stock, side, quantity)
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}, operations: {}, faults: {}", self.seed, self.ops.len(), self.faults.len())?;
        for (process, drift) in PROCESSES.iter().zip(&self.drifts_ppm).filter(|(_, drift)| **drift != 0) {
            writeln!(f, "  the clock of {process} is wrong by {drift} in a million")?;
        }
        let Network { delay_max, lost_ppm, repeated_ppm, late_ppm, late_max } = self.network;
        writeln!(f, "  a message takes up to {delay_max} us, a sync up to {} us", self.sync_max)?;
        if self.network != Network::CALM {
            let late_max_ms = late_max / MILLI;
            writeln!(f, "  of a million messages {lost_ppm} are lost, {repeated_ppm} come twice,")?;
            writeln!(f, "  and {late_ppm} are up to {late_max_ms} ms late")?;
        }
        if self.catalog_comes_last {
            writeln!(f, "  the catalog restarts last")?;
        }
        for fault in &self.faults {
            let at = fault.at as f64 / MILLI as f64;
            let lasts = fault.lasts as f64 / MILLI as f64;
            writeln!(f, "{at:>10.3} ms  for {lasts:.3} ms: {}", fault.kind)?;
        }
        Ok(())
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lookup { stock } => write!(f, "look up {stock}"),
            Self::Write(operation) => write!(f, "{operation} with key {}", operation.key()),
            Self::Read(read) => write!(f, "read {read:?}"),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("the leader"),
            Self::Follower => f.write_str("a follower"),
            Self::Process(process) => write!(f, "{process}"),
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash(target) => write!(f, "{target} crashes"),
            Self::Pause(target) => write!(f, "{target} is paused"),
            Self::CutOff(target, Others::All) => write!(f, "{target} is disconnected"),
            Self::CutOff(target, Others::Replicas) => write!(f, "{target} is disconnected from the replicas"),
            Self::CutOff(target, Others::Catalog) => write!(f, "{target} is disconnected from the catalog"),
            Self::OneWay(from, to) => write!(f, "messages from {from} to {to} are lost"),
            Self::Hold(from, to) => write!(f, "messages from {from} to {to} are delayed"),
            Self::HoldLeaseRequests(from) => write!(f, "the lease requests of {from} are held back"),
            Self::Repeat(from, to) => write!(f, "messages from {from} to {to} arrive twice"),
            Self::Split => f.write_str("the other replicas are cut off from the leader and the catalog"),
            Self::WrongClock { seconds } => write!(f, "the leader's wall clock is wrong by {seconds} s"),
            Self::PowerCut => f.write_str("all replicas and the catalog lose power"),
        }
    }
}
