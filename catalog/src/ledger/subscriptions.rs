//! The leases of the frontends. A frontend with a lease may cache the catalog's responses.

use std::{collections::BTreeMap, time::Duration};

use bazaar_domain::{MonotonicTime, internal::SubscribeRequest};

/// Most frontends with a lease. Others work without a cache.
pub const FRONTENDS_MAX: usize = 1_024;

/// An acknowledgement within 1/20 of the TTL counts as no delay.
const QUICK_ACK_TTL_DIVISOR: u32 = 20;
/// One change counts as at most 1/2 TTL of delay, because the catalog itself may have been suspended.
const DELAY_MAX_TTL_DIVISOR: u32 = 2;
/// Delays are added up over this time, in TTLs.
const WINDOW_TTLS: u32 = 10;
/// A slow frontend gets no lease for this time, in TTLs.
const SUSPENSION_TTLS: u32 = 10;

/// The lease of one frontend.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Subscription {
    /// The session that holds the lease (R8).
    pub(super) session: u64,
    /// With the margin for clock drift.
    pub(super) lease_end: MonotonicTime,
    pub(super) internal_address: String,
    slowness: Slowness,
}

/// How much a frontend's slow acknowledgements have recently delayed changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Slowness {
    window_end: MonotonicTime,
    delay: Duration,
}

impl Slowness {
    /// Adds the time until an acknowledgement. Returns whether the delays in the window exceed one TTL.
    fn add(&mut self, waited: Duration, ttl: Duration, now: MonotonicTime) -> bool {
        if now >= self.window_end {
            *self = Self { window_end: now.plus(ttl * WINDOW_TTLS), delay: Duration::ZERO };
        }
        self.delay += waited.saturating_sub(ttl / QUICK_ACK_TTL_DIVISOR).min(ttl / DELAY_MAX_TTL_DIVISOR);
        self.delay > ttl
    }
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
    /// Slow frontends, with the end of their suspension. Its size is bounded, because each of them had a lease.
    suspended: BTreeMap<u128, MonotonicTime>,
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
            known.internal_address.clone_from(&request.internal_address);
            return true;
        }
        if self.leases.len() >= FRONTENDS_MAX {
            return false;
        }
        let internal_address = request.internal_address.clone();
        self.leases.insert(
            request.frontend,
            Subscription { session: request.session, lease_end, internal_address, slowness: Slowness::default() },
        );
        true
    }

    /// Records how long a change waited for a frontend. Suspends a frontend that is slow repeatedly.
    pub(super) fn acked_after(&mut self, frontend: u128, waited: Duration, ttl: Duration, now: MonotonicTime) {
        let Some(known) = self.leases.get_mut(&frontend) else { return };
        if known.slowness.add(waited, ttl, now) {
            self.suspend(frontend, ttl, now);
        }
    }

    /// Refuses the frontend new leases for a while. After its current lease expires, changes no longer wait for it, and
    /// it works without a cache.
    pub(super) fn suspend(&mut self, frontend: u128, ttl: Duration, now: MonotonicTime) {
        self.suspended.insert(frontend, now.plus(ttl * SUSPENSION_TTLS));
    }

    pub(super) fn suspended(&self) -> usize {
        self.suspended.len()
    }

    pub(super) fn is_suspended(&self, frontend: u128, now: MonotonicTime) -> bool {
        self.suspended.get(&frontend).is_some_and(|until| *until > now)
    }

    pub(super) fn forget(&mut self, frontend: u128) {
        self.leases.remove(&frontend);
    }

    pub(super) fn forget_lapsed(&mut self, now: MonotonicTime) {
        self.leases.retain(|_, known| known.lease_end > now);
        self.suspended.retain(|_, until| *until > now);
    }

    pub(super) fn get(&self, frontend: u128) -> Option<&Subscription> {
        self.leases.get(&frontend)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u128, &Subscription)> {
        self.leases.iter().map(|(frontend, known)| (*frontend, known))
    }

    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }
}
