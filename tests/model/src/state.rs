//! The state of all processes and messages at one moment.

use std::{
    hash::{Hash, Hasher},
    rc::Rc,
};

use bazaar_catalog::mirror::{InventoryCopy, Mirror};
use bazaar_frontend::lookup::cache::Cache;
use bazaar_protocol::{LogPosition, MonotonicTime, internal::LeaseGrant};

use crate::{
    bounds::Bounds,
    link::Link,
    log::{FIRST_INDEX, Log},
    part::{Part, fingerprint_of},
    replica::Replica,
};

/// Late enough that the start of the processes no longer matters.
pub const START_MILLIS: u64 = 100;
/// Maximum number of stocks in a search.
pub const STOCKS_MAX: usize = 2;

/// The process that a clock belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Owner {
    Replica(usize),
    Catalog,
    Frontend(usize),
}

#[derive(Debug, Clone)]
pub struct CatalogProcess {
    pub mirror: Mirror,
    pub disk: Rc<InventoryCopy>,
    /// The highest index exposed in this incarnation.
    pub exposed: u64,
    /// When the pending change started.
    pub pending_since: Option<MonotonicTime>,
    /// Grants in flight, each with its request time. They may come from different leaders, and so in any order.
    pub late_grants: Vec<(MonotonicTime, LeaseGrant)>,
    pub lookup: Option<WaitingLookup>,
}

/// A lookup that waits at the catalog for an announced entry.
#[derive(Debug, Clone, Copy, Hash)]
pub struct WaitingLookup {
    pub stock: usize,
    pub entry: LogPosition,
    /// The highest version that a client had seen when the lookup started.
    pub shown: u64,
}

impl CatalogProcess {
    pub fn new(mirror: Mirror, disk: Rc<InventoryCopy>) -> Self {
        Self { exposed: mirror.exposed(), mirror, disk, pending_since: None, late_grants: Vec::new(), lookup: None }
    }
}

impl Hash for CatalogProcess {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // `applied` determines the content of the disk.
        (self.disk.applied, self.exposed, self.pending_since, &self.late_grants, self.lookup).hash(state);
        self.mirror.hash(state);
    }
}

#[derive(Debug, Clone, Hash)]
pub struct Frontend {
    pub cache: Cache,
    pub link: Link,
}

/// What clients have seen. No later response may be older.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Shown {
    /// The highest version of each stock, seen in a trade's response, an order or a lookup.
    pub versions: [u64; STOCKS_MAX],
    /// Log index of the newest order.
    pub order_index: u64,
}

/// How much of the bounds is used up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Spent {
    pub ticks: u64,
    pub elections: u32,
    pub announcements: u32,
    pub crashes: u32,
    pub replica_crashes: u32,
    pub closed_links: u32,
    pub missed_ticks: u32,
}

/// Unchanged parts are shared with the previous state.
#[derive(Debug, Clone)]
pub struct State {
    pub log: Part<Log>,
    pub term: u64,
    /// The leader of the newest term.
    pub elected_replica: usize,
    pub replicas: Vec<Part<Replica>>,
    pub catalog: Part<CatalogProcess>,
    pub frontends: Vec<Part<Frontend>>,
    pub shown: Shown,
    pub spent: Spent,
    /// The slow clock, and the number of ticks it has missed.
    pub slow: Option<(Owner, u64)>,
}

impl State {
    /// The first replica leads, the catalog is up to date, and there are no leases.
    pub fn initial(bounds: &Bounds) -> Self {
        let leases = bounds.leases();
        let leader = Part::new(Replica::leading(leases));
        let follower = Part::new(Replica::following(leases));
        let log = Log::default();
        let mut disk = log.copy(bounds.stocks, FIRST_INDEX);
        // Nobody can notice a wrong copy before the first trade, so clients may see it until then.
        let first_version = if bounds.has_wrong_copy { 0 } else { 1 };
        disk.stocks.values_mut().for_each(|stock| stock.version = first_version);
        let mut mirror = Mirror::new(leases, disk.clone(), MonotonicTime::ZERO);
        mirror.forget_past(MonotonicTime::from_millis(START_MILLIS));
        let frontend =
            |_| Part::new(Frontend { cache: Cache::new(bounds.cache_size), link: Link::new(mirror.connect()) });
        let frontends = (0..bounds.frontends).map(frontend).collect();
        let mut replicas = vec![follower; bounds.replicas];
        replicas[0] = leader;
        Self {
            log: Part::new(log),
            term: 1,
            elected_replica: 0,
            replicas,
            catalog: Part::new(CatalogProcess::new(mirror, Rc::new(disk))),
            frontends,
            shown: Shown { versions: [first_version; STOCKS_MAX], order_index: 0 },
            spent: Spent::default(),
            slow: None,
        }
    }

    pub fn stocks(&self) -> usize {
        self.catalog.disk.stocks.len()
    }

    /// The time on a process's clock.
    pub fn now(&self, of: Owner) -> MonotonicTime {
        let missed = self.slow.filter(|(owner, _)| *owner == of).map_or(0, |(_, missed)| missed);
        MonotonicTime::from_millis(START_MILLIS + self.spent.ticks - missed)
    }

    pub fn replica(&mut self, replica: usize) -> &mut Replica {
        self.replicas[replica].change()
    }

    pub fn catalog(&mut self) -> &mut CatalogProcess {
        self.catalog.change()
    }

    pub fn frontend(&mut self, frontend: usize) -> &mut Frontend {
        self.frontends[frontend].change()
    }

    /// Identifies the state. States with the same behavior have the same fingerprint.
    pub fn fingerprint(&self) -> u64 {
        let raft = (&self.log, self.term, self.elected_replica, &self.replicas);
        fingerprint_of((raft, &self.catalog, &self.frontends, self.shown, self.spent, self.slow))
    }
}
