//! The connections of the frontends, and how much each frontend has delayed trades (R15).
//!
//! Their leases are in the ledger, and do not depend on anything here. In particular, a closed connection ends no lease:
//! the frontend may still be running and using its cache.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use bazaar_domain::{
    MonotonicTime,
    api::leases::{FrontendStatus, HolderStatus},
    config::LeaseConfig,
    delay_budget::{DelayBudget, Holder},
    internal::CatalogToFrontend,
};
use bazaar_service::{RequestContext, link::LinkSender, server::fair::Client};

use crate::{
    ledger::{Ledger, SendInvalidation},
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
    link: LinkSender<CatalogToFrontend>,
    /// When it was last seen open.
    open_at: MonotonicTime,
    /// As the frontend has last reported it.
    lists_stall: bool,
}

pub(super) struct Frontends {
    leases: LeaseConfig,
    /// What a commit takes at the leader.
    pub(super) commit_time: Duration,
    /// The newest connection of each incarnation, open or not.
    connections: HashMap<u128, Connection>,
    /// One for the location of each connection.
    budgets: HashMap<Location, DelayBudget>,
    /// The invalidations for which the pending change waits, and when they were first sent.
    awaited: Vec<SendInvalidation>,
    sent_at: MonotonicTime,
}

impl Frontends {
    pub(super) fn new(leases: LeaseConfig) -> Self {
        let (connections, budgets, awaited) = Default::default();
        Self { leases, commit_time: Duration::ZERO, connections, budgets, awaited, sent_at: MonotonicTime::ZERO }
    }

    pub(super) fn connect(
        &mut self,
        frontend: u128,
        location: Location,
        link: LinkSender<CatalogToFrontend>,
        now: MonotonicTime,
    ) {
        if let Some(send) = self.awaited.iter().find(|send| send.frontend == frontend) {
            // The invalidation or its acknowledgement was lost with the previous connection.
            metrics::PUSH_RETRIES.counter().increment(1);
            link.send(&CatalogToFrontend::Invalidate(send.batch.clone()), None);
        }
        if self.connections.len() >= crate::ledger::FRONTENDS_MAX {
            // Lost frontends are only remembered for the status and their budgets.
            self.connections.retain(|_, connection| connection.link.is_open());
        }
        self.budgets.entry(location.clone()).or_insert_with(|| DelayBudget::new(self.leases, now));
        if let Some(replaced) =
            self.connections.insert(frontend, Connection { location, link, open_at: now, lists_stall: false })
        {
            // Otherwise the lease could be renewed over a connection that invalidations no longer take (R14).
            replaced.link.close();
        }
    }

    pub(super) fn set_lists_stall(&mut self, frontend: u128, lists_stall: bool) {
        self.connections.entry(frontend).and_modify(|connection| connection.lists_stall = lists_stall);
    }

    /// Forgets a frontend that has stopped cleanly, with its earlier incarnations.
    pub(super) fn leave(&mut self, frontend: u128) {
        if let Some(left) = self.connections.remove(&frontend) {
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

    pub(super) fn invalidate(
        &mut self,
        sends: Vec<SendInvalidation>,
        context: Option<&RequestContext>,
        now: MonotonicTime,
    ) {
        for send in &sends {
            if let Some(connection) = self.connections.get(&send.frontend) {
                connection.link.send(&CatalogToFrontend::Invalidate(send.batch.clone()), context);
            }
        }
        (self.awaited, self.sent_at) = (sends, now);
    }

    /// Charges the frontends for which the pending change has just stopped waiting.
    pub(super) fn end_waits(&mut self, ledger: &Ledger, now: MonotonicTime) {
        let waited = now.since(self.sent_at);
        let ended: Vec<_> = self.awaited.extract_if(.., |send| !ledger.awaits_ack(send)).collect();
        for send in ended {
            let Some((holder, public, budget)) = self.budget(send.frontend) else { continue };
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
    pub(super) fn admits(&mut self, frontend: u128, now: MonotonicTime) -> bool {
        let round_trip_max = self.leases.ttl() / ROUND_TRIP_TTL_DIVISOR;
        let Some((holder, public, budget)) = self.budget(frontend) else { return false };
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

    fn budget(&mut self, frontend: u128) -> Option<(Holder, SocketAddr, &mut DelayBudget)> {
        let Connection { location, link, .. } = self.connections.get(&frontend)?;
        let holder = Holder {
            incarnation: frontend,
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

    pub(super) fn is_suspended(&self, location: &Location) -> bool {
        self.budgets.get(location).is_some_and(DelayBudget::is_suspended)
    }

    pub(super) fn suspended(&self) -> usize {
        self.budgets.values().filter(|budget| budget.is_suspended()).count()
    }

    pub(super) fn status(&self, now: MonotonicTime) -> Vec<FrontendStatus> {
        let mut all = Vec::new();
        for (location, budget) in &self.budgets {
            let own = self.connections.values().filter(|connection| connection.location == *location);
            let Some(Connection { link, lists_stall, .. }) = own.max_by_key(|connection| connection.link.is_open())
            else {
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
            } else if *lists_stall && status.problem.is_none() {
                status.problem = Some("receives no lists from the catalog; check the MTU between them".into());
            }
            all.push(FrontendStatus { public: location.public.to_string(), link: status });
        }
        all.sort_by(|first, second| first.public.cmp(&second.public));
        all
    }
}
