//! Tracks each frontend's link and how long it delays trades. A frontend that delays them too much gets no lease for a
//! while (lease rule R10).
//!
//! The leases themselves are in the mirror, and do not depend on anything here. In particular, closing a link does not
//! end its lease: the frontend may still be running and using its cache.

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
use bazaar_runtime::{RequestContext, http::fair::Client, link::LinkSender, telemetry::traces};
use tracing::Span;

use crate::{
    metrics,
    mirror::{CacheId, Mirror, Serving},
};

/// How long a frontend is remembered after its connection closes.
const LOST_FOR_MAX: Duration = Duration::from_secs(60);
/// A frontend gets no lease if its round trip exceeds the lease duration divided by this number. Waiting for
/// acknowledgements from such a distant frontend would take so long that the catalog's own lease could expire.
const ROUND_TRIP_TTL_DIVISOR: u32 = 6;

/// Identifies a frontend across its restarts. Frontends on different hosts can listen on the same loopback address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Location {
    pub(super) public: SocketAddr,
    pub(super) host: Client,
}

/// One link from a frontend. It is kept for up to [`LOST_FOR_MAX`] after it closes.
struct Connection {
    location: Location,
    incarnation: u64,
    link: LinkSender<CatalogToFrontend>,
    /// When the link was last seen open.
    open_at: MonotonicTime,
}

/// The links of all frontends, with a record of how much each frontend has delayed trades.
pub(super) struct Frontends {
    leases: LeaseConfig,
    /// The leader's recent commit latency, the baseline for frontend delays.
    pub(super) commit_time: Duration,
    /// Open and recently closed links. A link must stay here for as long as it is served. Otherwise its frontend would
    /// get no lease and no invalidation, and would have no reason to reconnect.
    connections: BTreeMap<CacheId, Connection>,
    /// The delay budget of each frontend. The key is the location, so that a restart does not reset the budget.
    budgets: HashMap<Location, DelayBudget>,
    /// The caches that have yet to acknowledge the pending change.
    awaited: Vec<CacheId>,
    /// When the pending change started waiting.
    began_at: MonotonicTime,
}

impl Frontends {
    pub(super) fn new(leases: LeaseConfig) -> Self {
        Self {
            leases,
            commit_time: Duration::ZERO,
            connections: BTreeMap::new(),
            budgets: HashMap::new(),
            awaited: Vec::new(),
            began_at: MonotonicTime::ZERO,
        }
    }

    /// Registers a frontend's new link. A frontend that has connected before keeps its delay budget.
    pub(super) fn connect(
        &mut self,
        cache: CacheId,
        incarnation: u64,
        location: Location,
        link: LinkSender<CatalogToFrontend>,
        now: MonotonicTime,
    ) {
        if self.connections.len() >= super::FRONTENDS_MAX {
            // The table is full, so drop the closed links. They are kept only for the status and the delay budgets.
            self.connections.retain(|_, connection| connection.link.is_open());
        }
        self.budgets.entry(location.clone()).or_insert_with(|| DelayBudget::new(self.leases, now));
        self.connections.insert(cache, Connection { location, incarnation, link, open_at: now });
        self.forget_other_locations();
    }

    /// Forgets the closed links of each process that has an open link at another location. Otherwise the status would
    /// show them as lost frontends. A frontend that listens on 0.0.0.0 changes its location when it learns its address
    /// from a replica, and so does one whose connections pass through a NAT with several addresses.
    ///
    /// The order of arrival does not tell which link the frontend uses, because a connection attempt that it has given
    /// up can arrive last. So only the link's end shows that it is unused.
    fn forget_other_locations(&mut self) {
        let open = self.connections.values().filter(|connection| connection.link.is_open());
        let locations: HashMap<u64, Location> = open.map(|it| (it.incarnation, it.location.clone())).collect();
        self.connections.retain(|_, connection| {
            let has_moved = locations.get(&connection.incarnation).is_some_and(|open| *open != connection.location);
            connection.link.is_open() || !has_moved
        });
    }

    /// Forgets a frontend that shut down cleanly, with all its links, and the closed links of earlier processes at its
    /// location.
    pub(super) fn leave(&mut self, cache: CacheId) {
        let Some(left) = self.connections.remove(&cache) else { return };
        self.connections.retain(|_, other| {
            if other.incarnation == left.incarnation {
                other.link.close();
                return false;
            }
            other.location != left.location || other.link.is_open()
        });
    }

    /// Forgets links that have been closed for [`LOST_FOR_MAX`], and the budgets of frontends that have no link left.
    /// Call this once per renewal interval.
    pub(super) fn tick(&mut self, now: MonotonicTime) {
        self.forget_other_locations();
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

    /// Queues a message for the frontend that owns `cache`. Does nothing if that link has been forgotten.
    fn send(&self, cache: CacheId, message: &CatalogToFrontend, context: Option<&RequestContext>) {
        if let Some(connection) = self.connections.get(&cache) {
            connection.link.send(message, context);
        }
    }

    /// Sends invalidations. Returns the span in which the frontends handle them.
    pub(super) fn invalidate(&self, invalidations: Vec<(CacheId, InvalidatedStocks)>) -> Span {
        let context = RequestContext::current().filter(|_| !invalidations.is_empty());
        let span = traces::continued(context.as_ref().and_then(|context| context.trace.as_ref()), || {
            tracing::debug_span!("invalidate", otel.kind = "client")
        });
        let context = context.map(|context| context.within(&span));
        for (cache, stocks) in invalidations {
            self.send(cache, &CatalogToFrontend::Invalidate(stocks), context.as_ref());
        }
        span
    }

    /// Starts measuring how long the pending change waits for the `awaited` caches.
    pub(super) fn begin_waits(&mut self, awaited: Vec<CacheId>, now: MonotonicTime) {
        self.awaited = awaited;
        self.began_at = now;
    }

    /// Sends each frontend the results of its unblocked lookups, and the new values with which it refills its cache.
    pub(super) fn send_new_values(&self, mirror: &mut Mirror, now: MonotonicTime) {
        for (cache, readings) in mirror.take_awaited(now) {
            readings.iter().for_each(|(_, reading)| count_refusal(reading.serving));
            self.send(cache, &CatalogToFrontend::Awaited(readings), None);
        }
        for (cache, stocks) in mirror.take_refills() {
            self.send(cache, &CatalogToFrontend::Refill(stocks), None);
        }
    }

    /// Finds the frontends that the pending change no longer waits for, and charges the waiting time to their delay
    /// budgets. Logs a warning if that suspends a frontend.
    pub(super) fn end_waits(&mut self, mirror: &Mirror, now: MonotonicTime) {
        let waited = now.since(self.began_at);
        // Store the caches that are still awaited, and iterate over those that were awaited at the previous call.
        for cache in std::mem::replace(&mut self.awaited, mirror.awaited(now)) {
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

    /// Records a frontend's renewal and returns whether it may have a lease. It may not if it is suspended for delaying
    /// trades, or if its round trip is too long.
    pub(super) fn admits(&mut self, cache: CacheId, now: MonotonicTime) -> bool {
        let round_trip_max = self.leases.ttl() / ROUND_TRIP_TTL_DIVISOR;
        let Some((holder, public, budget)) = self.budget(cache) else { return false };
        let was_suspended = budget.is_suspended();
        if !budget.admits(holder, now) {
            metrics::REFUSED_LEASES.counter().increment(1);
            return false;
        }
        if was_suspended {
            tracing::info!(frontend = %public, "resumed granting leases to a frontend");
        }
        holder.round_trip <= round_trip_max
    }

    /// Returns the current measurements, the public address and the delay budget of the frontend that owns `cache`, or
    /// `None` if its link has been forgotten.
    fn budget(&mut self, cache: CacheId) -> Option<(Holder, SocketAddr, &mut DelayBudget)> {
        let Connection { location, incarnation, link, .. } = self.connections.get(&cache)?;
        let holder = Holder {
            incarnation: *incarnation,
            round_trip: link.round_trip().unwrap_or_default(),
            usual: self.usual(location),
        };
        Some((holder, location.public, self.budgets.get_mut(location)?))
    }

    /// The baseline trade latency without the frontend at this location. The frontend is blamed only for delays beyond
    /// this time.
    fn usual(&self, location: &Location) -> Duration {
        let others = self.connections.values().filter(|other| other.location != *location && other.link.is_open());
        match others.filter_map(|other| other.link.round_trip()).min() {
            // Compare with the nearest other frontend. If all frontends are slow, the cause is the catalog or the load.
            // None of them is blamed then, because losing their caches would add to the load.
            Some(nearest) => nearest.max(self.commit_time),
            // A lone frontend delays only its own clients, so it may take as long as a whole lease.
            None => self.leases.ttl(),
        }
    }

    /// Whether the frontend that owns `cache` is currently denied a lease for delaying trades.
    pub(super) fn is_suspended(&self, cache: CacheId) -> bool {
        let budget = self.connections.get(&cache).and_then(|connection| self.budgets.get(&connection.location));
        budget.is_some_and(DelayBudget::is_suspended)
    }

    /// The number of frontends currently denied a lease for delaying trades.
    pub(super) fn suspended(&self) -> usize {
        self.budgets.values().filter(|budget| budget.is_suspended()).count()
    }

    /// Describes each known frontend for `GET /frontends`, sorted by address.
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
                status = HolderStatus::disconnected("not connected to the catalog");
            } else if round_trip > self.leases.ttl() / ROUND_TRIP_TTL_DIVISOR
                && !self.commit_time.is_zero()
                && round_trip > self.usual(location) * 2
            {
                // Distance is reported only if the round trip is more than twice the usual delay. Otherwise all hosts
                // are about this far apart, and this frontend is not at fault.
                let millis = round_trip.as_millis();
                status.is_slow = false;
                status.problem =
                    Some(format!("gets no lease, because it is too far from the catalog (round trip {millis} ms)"));
            }
            all.push(FrontendStatus { public: location.public.to_string(), link: status });
        }
        all.sort_by(|first, second| first.public.cmp(&second.public));
        all
    }
}

/// Counts a frontend's lookup as refused if its final reading is not current.
pub(super) fn count_refusal(serving: Serving) {
    if !matches!(serving, Serving::Yes | Serving::Awaits(_)) {
        metrics::REFUSED_LOOKUPS.counter().increment(1);
    }
}
