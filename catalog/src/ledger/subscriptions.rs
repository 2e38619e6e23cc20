//! The leases of the frontends. A frontend with a lease may cache the catalog's responses.

use std::collections::{BTreeMap, BTreeSet};

use bazaar_domain::{MonotonicTime, StockName, internal::SubscribeRequest};

/// Most frontends with a lease. Others work without a cache.
pub const FRONTENDS_MAX: usize = 1_024;

/// The lease of one frontend.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Subscription {
    /// The session that holds the lease (R8).
    pub(super) session: u64,
    /// With the margin for clock drift.
    pub(super) lease_end: MonotonicTime,
    /// The stocks that it has looked up since their last invalidation. Only they need another one (R12).
    pub(super) cached: BTreeSet<StockName>,
}

/// How the session in a request compares with the recorded one (R8).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SubscriptionState {
    /// The frontend has no lease.
    Unknown,
    /// The request is late: the frontend has a newer session.
    Older,
    Same,
    /// The frontend started a new session, and no longer uses the cache of the recorded one.
    Newer,
}

/// All frontends with a lease. The map is ordered, so that every run of a simulation has the same order of effects.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Subscriptions {
    leases: BTreeMap<u128, Subscription>,
}

impl Subscriptions {
    pub(super) fn state(&self, frontend: u128, session: u64) -> SubscriptionState {
        match self.leases.get(&frontend) {
            None => SubscriptionState::Unknown,
            Some(known) => match session.cmp(&known.session) {
                std::cmp::Ordering::Less => SubscriptionState::Older,
                std::cmp::Ordering::Equal => SubscriptionState::Same,
                std::cmp::Ordering::Greater => SubscriptionState::Newer,
            },
        }
    }

    /// Adds or extends a lease, but never shortens one. Returns false if there are too many frontends.
    pub(super) fn record(&mut self, request: &SubscribeRequest, lease_end: MonotonicTime) -> bool {
        if let Some(known) = self.leases.get_mut(&request.frontend) {
            known.session = request.session;
            // The frontend keeps the longest of its leases, and may never receive this one.
            known.lease_end = known.lease_end.max(lease_end);
            return true;
        }
        if self.leases.len() >= FRONTENDS_MAX {
            return false;
        }
        self.leases
            .insert(request.frontend, Subscription { session: request.session, lease_end, cached: BTreeSet::new() });
        true
    }

    pub(super) fn forget(&mut self, frontend: u128) {
        self.leases.remove(&frontend);
    }

    pub(super) fn forget_lapsed(&mut self, now: MonotonicTime) {
        self.leases.retain(|_, known| known.lease_end > now);
    }

    pub(super) fn get(&self, frontend: u128) -> Option<&Subscription> {
        self.leases.get(&frontend)
    }

    pub(super) fn get_mut(&mut self, frontend: u128) -> Option<&mut Subscription> {
        self.leases.get_mut(&frontend)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (u128, &mut Subscription)> {
        self.leases.iter_mut().map(|(frontend, known)| (*frontend, known))
    }

    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }
}
