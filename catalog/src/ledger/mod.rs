//! The catalog's copy of the inventory: what is applied, what is exposed, and which frontends may still show older
//! values. Without I/O; the caller passes the time.
//!
//! For each change, the caller checks it ([`Ledger::check_batch`], [`Ledger::accepts_inventory`]), stores it, calls
//! [`Ledger::begin`], and sends the invalidations. It passes the acknowledgements to [`Ledger::acknowledge`], and calls
//! [`Ledger::advance`] until the change is exposed. `docs/leases.md` explains the numbered rules.

mod grants;
mod incoming;
mod messages;
mod model_checking;
mod subscriptions;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use bazaar_domain::{
    MonotonicTime, Stock, StockName,
    api::stock_list::{StockList, StockPage},
    config::LeaseConfig,
    internal::{
        FrontendLease, InvalidatedStocks, InvalidationAck, InvalidationBatch, PublishReply, SubscribeReply,
        SubscribeRequest, UnsubscribeRequest,
    },
};

pub use bazaar_domain::internal::{Reading, Serving};
use grants::Grants;
pub use messages::{Advance, BatchVerdict, Change, InventoryCopy, SendInvalidation, StockUpdate};
pub use subscriptions::FRONTENDS_MAX;
use subscriptions::{SubscriptionState, Subscriptions};

/// The change that is applied but not exposed yet.
#[derive(Debug, Clone)]
struct Pending {
    /// Counts the changes of this incarnation. Invalidations and their acknowledgements carry it (R7).
    number: u64,
    update: StockUpdate,
    started: MonotonicTime,
    /// The frontends that have not acknowledged, with their sessions. They may still show the old values.
    waiting: BTreeMap<u128, u64>,
}

/// See the module documentation.
#[derive(Debug, Clone)]
pub struct Ledger {
    incarnation: u64,
    leases: LeaseConfig,
    cluster_id: Option<String>,
    /// Invariant: `applied >= exposed`, and equal while no change is pending.
    applied: u64,
    exposed: u64,
    /// The stocks as of `exposed`.
    stocks: BTreeMap<StockName, Stock>,
    pending: Option<Pending>,
    /// The number of changes since the start.
    batches: u64,
    grants: Grants,
    frontends: Subscriptions,
    /// Until then, frontends may hold leases from before the start (R6).
    silent_until: MonotonicTime,
}

impl Ledger {
    /// `incarnation` must be a new random number for each start of the catalog.
    pub fn new(incarnation: u64, leases: LeaseConfig, copy: InventoryCopy, now: MonotonicTime) -> Self {
        let silence = leases.granted(leases.ttl());
        Self {
            incarnation,
            leases,
            cluster_id: copy.cluster_id,
            applied: copy.applied,
            exposed: copy.applied,
            stocks: copy.stocks,
            pending: None,
            batches: 0,
            grants: Grants::default(),
            frontends: Subscriptions::default(),
            silent_until: now.plus(silence),
        }
    }

    /// The cluster that the copy belongs to; `None` before the first change.
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.as_deref()
    }

    /// Starts over with an empty copy for another cluster.
    ///
    /// # Panics
    /// If a change is pending.
    pub fn reset(&mut self, incarnation: u64, cluster_id: String, now: MonotonicTime) {
        assert!(self.pending.is_none(), "a change is exposed before the copy is reset");
        // This is a restart, with its silence (R6): caches may still hold stocks of the earlier cluster.
        let copy = InventoryCopy { cluster_id: Some(cluster_id), ..InventoryCopy::default() };
        *self = Self::new(incarnation, self.leases, copy, now);
    }

    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The log index up to which changes are in the copy.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The log index up to which readers see changes.
    pub fn exposed(&self) -> u64 {
        self.exposed
    }

    /// The number of exposed stocks, without removed ones.
    pub fn stock_count(&self) -> usize {
        self.stocks.values().filter(|stock| stock.is_listed()).count()
    }

    /// The number of frontends with a lease.
    pub fn frontends(&self) -> usize {
        self.frontends.len()
    }

    /// An exposed stock, even if it was removed.
    pub fn record(&self, name: StockName) -> Option<&Stock> {
        self.stocks.get(&name)
    }

    /// The number of exposed stocks, including removed ones.
    pub fn record_count(&self) -> usize {
        self.stocks.len()
    }

    /// Applies a change that was checked and stored. A later [`Self::advance`] exposes it. Returns the invalidations to
    /// send, none if no frontend can have cached the stocks. Frontends that subscribe after this need not acknowledge,
    /// because they cannot cache the pending stocks.
    ///
    /// # Panics
    /// If another change is pending, or the change would move the copy back.
    pub fn begin(&mut self, change: Change, now: MonotonicTime) -> Vec<SendInvalidation> {
        assert!(self.pending.is_none(), "a change is exposed before the next one begins");
        assert!(change.through >= self.applied, "the copy never moves back");
        self.cluster_id.get_or_insert(change.cluster_id);
        self.applied = change.through;
        self.batches += 1;
        self.forget_lapsed(now);
        let sends = self.invalidations(&change.update);
        let waiting = sends.iter().map(|send| (send.frontend, send.batch.session)).collect();
        self.pending = Some(Pending { number: self.batches, update: change.update, started: now, waiting });
        sends
    }

    /// One invalidation for each frontend that may have cached one of the stocks.
    fn invalidations(&mut self, update: &StockUpdate) -> Vec<SendInvalidation> {
        let (incarnation, batch, index) = (self.incarnation, self.batches, self.applied);
        let mut sends = Vec::new();
        for (frontend, known) in self.frontends.iter_mut() {
            let stocks = match update {
                // Any stock may differ in a new inventory, or be missing from it (R10).
                StockUpdate::All(_) => {
                    known.cached.clear();
                    InvalidatedStocks::All
                }
                // A stock that the frontend has not looked up since its last invalidation is not in its cache (R12). The
                // others can leave `cached` already, because they are not cacheable while the change is pending.
                StockUpdate::Changed(stocks) => {
                    let names = stocks.iter().map(|stock| stock.name);
                    let cached: Vec<StockName> = names.filter(|name| known.cached.remove(name)).collect();
                    if cached.is_empty() {
                        continue;
                    }
                    InvalidatedStocks::Named(cached)
                }
            };
            let batch = InvalidationBatch { incarnation, session: known.session, batch, index, stocks };
            sends.push(SendInvalidation { frontend, batch });
        }
        sends
    }

    /// Handles an acknowledgement. It counts only for this incarnation, the invalidated session and the pending change
    /// (R7). Returns whether it counts.
    pub fn acknowledge(&mut self, ack: InvalidationAck) -> bool {
        let Some(pending) = &mut self.pending else { return false };
        // Batch numbers start again in each incarnation, so a late acknowledgement needs both to be told apart. A frontend
        // that names another session has ignored the invalidation.
        let counts = ack.incarnation == self.incarnation
            && ack.batch == pending.number
            && pending.waiting.get(&ack.frontend) == Some(&ack.session);
        if counts {
            pending.waiting.remove(&ack.frontend);
        }
        counts
    }

    /// Whether the change still waits for the acknowledgement of this invalidation.
    pub fn awaits_ack(&self, send: &SendInvalidation) -> bool {
        self.pending.as_ref().is_some_and(|pending| {
            pending.number == send.batch.batch && pending.waiting.get(&send.frontend) == Some(&send.batch.session)
        })
    }

    /// Exposes the pending change if no frontend can show the old values any more.
    pub fn advance(&mut self, now: MonotonicTime) -> Advance {
        self.forget_lapsed(now);
        let Some(pending) = &self.pending else {
            assert_eq!(self.exposed, self.applied, "only a pending change is applied but not exposed");
            return Advance::Exposed(None);
        };
        if now < self.silent_until {
            // Frontends that this incarnation has never heard of may still use leases from the previous one (R6).
            return Advance::Waits(self.silent_until);
        }
        let lease_end =
            |frontend: &u128| self.frontends.get(*frontend).expect("lapsed frontends were removed").lease_end;
        if let Some(first_end) = pending.waiting.keys().map(lease_end).min() {
            // If lookups returned the new value now, a client could see it and then the old one from such a cache.
            return Advance::Waits(first_end);
        }
        let pending = self.pending.take().expect("a change is pending");
        self.exposed = self.applied;
        match pending.update {
            StockUpdate::Changed(stocks) => {
                self.stocks.extend(stocks.into_iter().map(|stock| (stock.name, stock)));
                Advance::Exposed(None)
            }
            StockUpdate::All(stocks) => Advance::Exposed(Some(std::mem::replace(&mut self.stocks, stocks))),
        }
    }

    /// A frontend without a valid lease does not use its cache, so the change need not wait for it.
    fn forget_lapsed(&mut self, now: MonotonicTime) {
        self.frontends.forget_lapsed(now);
        let Some(pending) = &mut self.pending else { return };
        pending.waiting.retain(|frontend, _| self.frontends.get(*frontend).is_some());
    }

    fn forget(&mut self, frontend: u128) {
        self.frontends.forget(frontend);
        if let Some(pending) = &mut self.pending {
            pending.waiting.remove(&frontend);
        }
    }

    /// Records a lease from the leader. It starts when the catalog sent its request. A lease from another cluster is
    /// ignored, because its floor is an index of another log.
    pub fn lease_granted(
        &mut self,
        cluster_id: &str,
        asked_at: MonotonicTime,
        duration: Duration,
        floor: u64,
        now: MonotonicTime,
    ) {
        if self.cluster_id().is_some_and(|own| own != cluster_id) {
            return;
        }
        // The leader counts from its grant, which was later than the request. Counting from the response instead would
        // let a delayed response extend the lease beyond the time for which the leader waits.
        self.grants.add(floor, asked_at.plus(duration), now);
    }

    /// Grants or renews the lease of a frontend's session (R2).
    pub fn subscribe(&mut self, request: &SubscribeRequest, now: MonotonicTime) -> SubscribeReply {
        let lease = self.frontend_lease(request, now);
        SubscribeReply { incarnation: self.incarnation, session: request.session, lease }
    }

    fn frontend_lease(&mut self, request: &SubscribeRequest, now: MonotonicTime) -> FrontendLease {
        self.forget_lapsed(now);
        match self.frontends.state(request.frontend, request.session) {
            // The request was delayed. If it replaced the current session, invalidations would name a session that the
            // frontend ignores, and its next renewal would look like a new session with an empty cache (R8).
            SubscriptionState::Older => return FrontendLease::Refused,
            // The frontend cleared its cache when the recorded session ended, which is as good as an acknowledgement.
            SubscriptionState::Newer => self.forget(request.frontend),
            SubscriptionState::Same | SubscriptionState::Unknown => {}
        }
        // The leader knows nothing of frontends, and waits only for the catalog's lease. So theirs must end first (R2).
        // This also stops the renewals of a frontend that does not acknowledge (R14): all newer leases of the catalog have
        // the pending change in their floor, and cannot be used before it is exposed.
        let Some(remaining) = self.own_lease(now) else { return FrontendLease::Refused };
        // After a crash, the next incarnation is silent for only one TTL (R6).
        let duration = remaining.min(self.leases.ttl());
        // The recorded end includes the margin, because the frontend's clock may be slower than this one.
        if self.frontends.record(request, now.plus(self.leases.granted(duration))) {
            FrontendLease::Granted(duration)
        } else {
            FrontendLease::Refused
        }
    }

    /// Ends a frontend's lease. A late request from an older session is ignored.
    pub fn unsubscribe(&mut self, request: UnsubscribeRequest) {
        match self.frontends.state(request.frontend, request.session) {
            SubscriptionState::Same | SubscriptionState::Newer => self.forget(request.frontend),
            SubscriptionState::Older | SubscriptionState::Unknown => {}
        }
    }

    /// How long the catalog may still serve reads and grant leases; `None` if it may not.
    fn own_lease(&self, now: MonotonicTime) -> Option<Duration> {
        if now < self.silent_until { None } else { self.grants.longest(self.exposed, now) }
    }

    /// Whether the exposed stocks are current at `now`.
    pub fn serving(&self, now: MonotonicTime) -> Serving {
        if now < self.silent_until {
            Serving::Silent
        } else if self.own_lease(now).is_some() {
            Serving::Yes
        } else if self.grants.any(now) {
            Serving::Behind
        } else {
            Serving::NoLease
        }
    }

    /// An exposed stock.
    pub fn stock(&self, name: StockName) -> Option<&Stock> {
        self.stocks.get(&name).filter(|stock| stock.is_listed())
    }

    /// Reads one exposed stock for a frontend, which may cache it.
    pub fn lookup(&mut self, frontend: u128, name: StockName, now: MonotonicTime) -> Reading<Option<Stock>> {
        let is_changing = self.pending.as_ref().is_some_and(|pending| pending.update.contains(name));
        let Reading { value, serving, .. } = self.peek(name, now);
        // The invalidation of a changing stock has been sent already, so nothing would remove the old value from a cache
        // again (R9). And a frontend without a lease gets no invalidations at all.
        let known = self.frontends.get_mut(frontend);
        let cacheable = value.is_some() && !is_changing && serving == Serving::Yes && known.is_some();
        if cacheable && let Some(known) = known {
            // From now on, the next change of this stock needs an invalidation (R12).
            known.cached.insert(name);
        }
        // The pending change leaves a cacheable stock as it is. With the exposed index, the frontend would take the response
        // for one that the pending invalidation has overtaken (R9), and under load a change is nearly always pending.
        Reading { value, index: if cacheable { self.applied } else { self.exposed }, cacheable, serving }
    }

    /// Reads one exposed stock for somebody who does not cache it.
    pub fn peek(&self, name: StockName, now: MonotonicTime) -> Reading<Option<Stock>> {
        Reading { value: self.stock(name).copied(), index: self.exposed, cacheable: false, serving: self.serving(now) }
    }

    /// Reads a page of the exposed stocks, or all of them.
    pub fn list(&self, page: Option<&StockPage>, now: MonotonicTime) -> Reading<StockList> {
        let stocks = match page {
            Some(page) => page.select(self.stocks.range((page.start(), Bound::Unbounded)).map(|(_, stock)| stock)),
            None => StockList::all(self.stocks.values()),
        };
        Reading { value: stocks, index: self.exposed, cacheable: false, serving: self.serving(now) }
    }

    /// The reply to a publish request. While the catalog is silent after its start, it reports nothing as exposed (R6).
    pub fn reply(&self, now: MonotonicTime) -> PublishReply {
        let exposed = if now < self.silent_until { 0 } else { self.exposed };
        PublishReply { incarnation: self.incarnation, applied: self.applied, exposed, needs_inventory: false }
    }
}
