//! The links of the frontends, and how much each frontend has delayed trades (R10).
//!
//! Their leases are in the ledger, and do not depend on anything here. In particular, a closed link ends no lease:
//! the frontend may still be running and using its cache.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    time::Duration,
};

use bazaar_protocol::{
    MonotonicTime,
    api::leases::{FrontendStatus, HolderStatus},
    config::LeaseConfig,
    delay_budget::{DelayBudget, Holder},
    internal::{CatalogToFrontend, InvalidatedStocks},
};
use bazaar_server::{RequestContext, http::fair::Client, link::LinkSender};

use crate::{
    ledger::{CacheId, Ledger},
    metrics,
};

/// How long a frontend is remembered after its connection has closed.
const LOST_FOR_MAX: Duration = Duration::from_secs(60);
/// A frontend gets no lease if its round trip exceeds this fraction of the TTL. A change and a renewal each cross two
/// links in both directions, so its invalidations would let the catalog's own lease lapse.
const ROUND_TRIP_TTL_DIVISOR: u32 = 6;

/// Identifies a frontend across its restarts. Frontends on different hosts can listen on the same loopback address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Location {
    pub(super) public: SocketAddr,
    pub(super) host: Client,
}

struct Connection {
    location: Location,
    incarnation: u64,
    link: LinkSender<CatalogToFrontend>,
    /// When it was last seen open.
    open_at: MonotonicTime,
}

pub(super) struct Frontends {
    leases: LeaseConfig,
    /// What a commit takes at the leader.
    pub(super) commit_time: Duration,
    /// Open and recently closed ones.
    connections: BTreeMap<CacheId, Connection>,
    /// One for the location of each connection.
    budgets: HashMap<Location, DelayBudget>,
    /// The caches for which the pending change waits, and when their invalidations were sent.
    awaited: Vec<CacheId>,
    sent_at: MonotonicTime,
}

impl Frontends {
    pub(super) fn new(leases: LeaseConfig) -> Self {
        Self {
            leases,
            commit_time: Duration::ZERO,
            connections: BTreeMap::new(),
            budgets: HashMap::new(),
            awaited: Vec::new(),
            sent_at: MonotonicTime::ZERO,
        }
    }

    pub(super) fn connect(
        &mut self,
        cache: CacheId,
        incarnation: u64,
        location: Location,
        link: LinkSender<CatalogToFrontend>,
        now: MonotonicTime,
    ) {
        if self.connections.len() >= super::FRONTENDS_MAX {
            // Lost frontends are only remembered for the status and their budgets.
            self.connections.retain(|_, connection| connection.link.is_open());
        }
        // A frontend that listens on 0.0.0.0 learns its address from its first link to a replica, which can come after
        // its first link to the catalog. The earlier address must not remain in the status as a lost frontend.
        self.connections.retain(|_, other| other.incarnation != incarnation || other.location == location);
        self.budgets.entry(location.clone()).or_insert_with(|| DelayBudget::new(self.leases, now));
        self.connections.insert(cache, Connection { location, incarnation, link, open_at: now });
    }

    /// Forgets a frontend that has stopped cleanly, with its earlier incarnations.
    pub(super) fn leave(&mut self, cache: CacheId) {
        if let Some(left) = self.connections.remove(&cache) {
            self.connections.retain(|_, other| other.location != left.location || other.link.is_open());
        }
    }

    pub(super) fn tick(&mut self, now: MonotonicTime) {
        self.connections.retain(|_, connection| {
            if connection.link.is_open() {
                connection.open_at = now;
            }
            now.since(connection.open_at) < LOST_FOR_MAX
        });
        self.budgets.retain(|location, budget| {
            budget.tick(now);
            self.connections.values().any(|connection| connection.location == *location)
        });
    }

    fn send(&self, cache: CacheId, message: &CatalogToFrontend, context: Option<&RequestContext>) {
        if let Some(connection) = self.connections.get(&cache) {
            connection.link.send(message, context);
        }
    }

    /// `awaited` are the caches that have a lease.
    pub(super) fn invalidate(
        &mut self,
        invalidations: Vec<(CacheId, InvalidatedStocks)>,
        awaited: Vec<CacheId>,
        context: Option<&RequestContext>,
        now: MonotonicTime,
    ) {
        for (cache, stocks) in invalidations {
            self.send(cache, &CatalogToFrontend::Invalidate(stocks), context);
        }
        self.awaited = awaited;
        self.sent_at = now;
    }

    pub(super) fn send_prefetches(&self, ledger: &mut Ledger) {
        for (cache, stocks) in ledger.take_prefetches() {
            self.send(cache, &CatalogToFrontend::Prefetched(stocks), None);
        }
    }

    /// Charges the frontends for which the pending change has just stopped waiting.
    pub(super) fn end_waits(&mut self, ledger: &Ledger, now: MonotonicTime) {
        let waited = now.since(self.sent_at);
        for cache in std::mem::replace(&mut self.awaited, ledger.awaited(now)) {
            if self.awaited.contains(&cache) {
                continue;
            }
            let Some((holder, public, budget)) = self.budget(cache) else { continue };
            let was_suspended = budget.is_suspended();
            budget.charge(holder, waited, waited, now);
            if budget.is_suspended() && !was_suspended {
                tracing::warn!(
                    frontend = %public,
                    round_trip = ?holder.round_trip,
                    usual = ?holder.usual,
                    "a frontend has delayed trades; it gets no lease until it responds quickly"
                );
            }
        }
    }

    /// Records a renewal, and returns whether the frontend may have a lease.
    pub(super) fn admits(&mut self, cache: CacheId, now: MonotonicTime) -> bool {
        let round_trip_max = self.leases.ttl() / ROUND_TRIP_TTL_DIVISOR;
        let Some((holder, public, budget)) = self.budget(cache) else { return false };
        let was_suspended = budget.is_suspended();
        if !budget.admits(holder, now) {
            metrics::REFUSED_LEASES.counter().increment(1);
            return false;
        }
        if was_suspended {
            tracing::info!(frontend = %public, "a frontend gets leases again");
        }
        holder.round_trip <= round_trip_max
    }

    fn budget(&mut self, cache: CacheId) -> Option<(Holder, SocketAddr, &mut DelayBudget)> {
        let Connection { location, incarnation, link, .. } = self.connections.get(&cache)?;
        let holder = Holder {
            incarnation: *incarnation,
            round_trip: link.round_trip().unwrap_or_default(),
            usual: self.usual(location),
        };
        Some((holder, location.public, self.budgets.get_mut(location)?))
    }

    /// The delay that trades would have without the frontend at this location.
    fn usual(&self, location: &Location) -> Duration {
        let others = self.connections.values().filter(|other| other.location != *location && other.link.is_open());
        match others.filter_map(|other| other.link.round_trip()).min() {
            // If all frontends are slow, the cause is the catalog or the load, and losing the caches would add to it.
            Some(nearest) => nearest.max(self.commit_time),
            // The only frontend delays nobody but its own clients.
            None => self.leases.ttl(),
        }
    }

    pub(super) fn is_suspended(&self, cache: CacheId) -> bool {
        let budget = self.connections.get(&cache).and_then(|connection| self.budgets.get(&connection.location));
        budget.is_some_and(DelayBudget::is_suspended)
    }

    pub(super) fn suspended(&self) -> usize {
        self.budgets.values().filter(|budget| budget.is_suspended()).count()
    }

    pub(super) fn status(&self, now: MonotonicTime) -> Vec<FrontendStatus> {
        let mut all = Vec::new();
        for (location, budget) in &self.budgets {
            let own = self.connections.values().filter(|connection| connection.location == *location);
            let Some(Connection { link, .. }) = own.max_by_key(|connection| connection.link.is_open()) else {
                continue;
            };
            let round_trip = link.round_trip().unwrap_or_default();
            let mut status = budget.status(link.round_trip(), now);
            if !link.is_open() {
                status = HolderStatus { round_trip_micros: None, problem: Some("not connected to the catalog".into()) };
            } else if round_trip > self.leases.ttl() / ROUND_TRIP_TTL_DIVISOR
                && !self.commit_time.is_zero()
                && round_trip > self.usual(location) * 2
            {
                // If commits take as long, all hosts are this far apart, and no part is faulty.
                let millis = round_trip.as_millis();
                status.problem =
                    Some(format!("gets no lease, because it is too far from the catalog (round trip {millis} ms)"));
            }
            all.push(FrontendStatus { public: location.public.to_string(), link: status });
        }
        all.sort_by(|first, second| first.public.cmp(&second.public));
        all
    }
}
