//! The catalog's copy of the inventory: what is applied, what is exposed, and which frontends may still show older
//! values. Without I/O; the caller passes the time.
//!
//! For each change, the caller checks that the ledger accepts it ([`Ledger::takes_batch`], [`Ledger::takes_snapshot`]),
//! decides and stores it, calls [`Ledger::begin`], and sends the invalidations. It passes the acknowledgements to
//! [`Ledger::acknowledge`], and calls [`Ledger::advance`] until the change is exposed.

mod grants;
mod messages;
mod model_checking;
mod subscriptions;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use bazaar_domain::{
    ApiError, ErrorKind, MonotonicTime, Stock, StockName,
    config::LeaseConfig,
    internal::{
        InvalidationAck, InvalidationBatch, InventorySnapshot, ItemStatus, PublishBatch, PublishReply, SubscribeReply,
        SubscribeRequest, UnsubscribeRequest,
    },
};

use crate::decide::{Base, check_batch, check_inventory};

use grants::Grants;
pub use messages::{Advance, Change, InventoryCopy, Reading, SendInvalidation, Serving, StockUpdate};
pub use subscriptions::FRONTENDS_MAX;
use subscriptions::{SubscriptionState, Subscriptions};

/// The change that is applied but not exposed yet.
#[derive(Debug, Clone)]
struct Pending {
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
    stocks: HashMap<StockName, Stock>,
    pending: Option<Pending>,
    /// The number of changes since the start.
    batches: u64,
    grants: Grants,
    frontends: Subscriptions,
    /// Stocks that a frontend may have cached: looked up since their last invalidation. Only they need another one (R12).
    cached: BTreeSet<StockName>,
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
            cached: BTreeSet::new(),
            silent_until: now.plus(silence),
        }
    }

    /// The cluster that the copy belongs to; `None` before the first change.
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.as_deref()
    }

    /// Whether the copy belongs to a cluster other than `cluster_id`.
    pub fn is_of_another_cluster(&self, cluster_id: &str) -> bool {
        self.cluster_id.as_ref().is_some_and(|own| own != cluster_id)
    }

    /// Starts over with an empty copy for another cluster. Call it while no change is pending.
    pub fn reset(&mut self, incarnation: u64, cluster_id: String, now: MonotonicTime) {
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

    /// The exposed stocks, without removed ones.
    fn listed(&self) -> impl Iterator<Item = &Stock> {
        self.stocks.values().filter(|stock| stock.is_listed())
    }

    /// The number of exposed stocks, without removed ones.
    pub fn stock_count(&self) -> usize {
        self.listed().count()
    }

    /// The number of frontends with a lease.
    pub fn frontends(&self) -> usize {
        self.frontends.len()
    }

    /// The number of frontends that get no lease because they acknowledged too slowly.
    pub fn suspended(&self) -> usize {
        self.frontends.suspended()
    }

    /// Whether a published batch can be applied. If entries before it are missing, it cannot, and the reply tells the
    /// leader from where to send.
    ///
    /// # Errors
    /// If the batch belongs to another cluster, or is inconsistent.
    pub fn takes_batch(&self, batch: &PublishBatch) -> Result<bool, ApiError> {
        self.check_cluster(&batch.cluster_id)?;
        check_batch(batch).map_err(ApiError::invalid)?;
        Ok(batch.previous <= self.applied)
    }

    /// Whether a snapshot of the inventory replaces the copy. An older one never does, and one at the same index only
    /// if it repairs a divergence (R10).
    ///
    /// # Errors
    /// If the snapshot belongs to another cluster, or contains impossible values.
    pub fn takes_snapshot(&self, snapshot: &InventorySnapshot) -> Result<bool, ApiError> {
        self.check_cluster(&snapshot.cluster_id)?;
        check_inventory(snapshot).map_err(ApiError::invalid)?;
        Ok(snapshot.index > self.applied || (snapshot.index == self.applied && snapshot.heals))
    }

    fn check_cluster(&self, cluster_id: &str) -> Result<(), ApiError> {
        match &self.cluster_id {
            Some(own) if own != cluster_id => Err(ApiError::new(
                ErrorKind::WrongCluster,
                format!("this catalog belongs to cluster {own}, but the request is for cluster {cluster_id}"),
            )),
            _ => Ok(()),
        }
    }

    /// The stocks with these names, including removed ones. Call it while no change is pending.
    pub fn base(&self, names: impl Iterator<Item = StockName>) -> Base {
        let stocks = names.filter_map(|name| self.stocks.get(&name).map(|stock| (name, *stock))).collect();
        Base { stocks, records: self.stocks.len() }
    }

    /// Applies a change that was decided and stored. A later [`Self::advance`] exposes it. Returns the invalidations to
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
        let sends = match &change.update {
            StockUpdate::All(_) => {
                self.cached.clear();
                self.invalidations(&[])
            }
            StockUpdate::Changed(stocks) => {
                let names = stocks.iter().map(|stock| stock.name);
                let cached: Vec<StockName> = names.filter(|name| self.cached.remove(name)).collect();
                if cached.is_empty() { Vec::new() } else { self.invalidations(&cached) }
            }
        };
        let waiting = sends.iter().map(|send| (send.frontend, send.batch.session)).collect();
        self.pending = Some(Pending { number: self.batches, update: change.update, started: now, waiting });
        sends
    }

    /// An empty list of names invalidates all stocks.
    fn invalidations(&self, names: &[StockName]) -> Vec<SendInvalidation> {
        let send = |(frontend, known): (u128, &subscriptions::Subscription)| SendInvalidation {
            frontend,
            address: known.internal_address.clone(),
            batch: InvalidationBatch {
                incarnation: self.incarnation,
                session: known.session,
                batch: self.batches,
                index: self.applied,
                names: names.to_vec(),
            },
        };
        self.frontends.iter().map(send).collect()
    }

    /// Handles an acknowledgement. It counts only for this incarnation, the invalidated session and the pending change
    /// (R7). Returns whether it counts.
    pub fn acknowledge(&mut self, ack: InvalidationAck, now: MonotonicTime) -> bool {
        let Some(pending) = &mut self.pending else { return false };
        let counts = ack.incarnation == self.incarnation
            && ack.batch == pending.number
            && pending.waiting.get(&ack.frontend) == Some(&ack.session);
        if counts {
            pending.waiting.remove(&ack.frontend);
            self.frontends.acked_after(ack.frontend, now.since(pending.started), self.leases.ttl(), now);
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
        if now < self.silent_until || !self.pending.as_ref().is_some_and(|pending| pending.waiting.is_empty()) {
            return if self.pending.is_some() { Advance::Waits(self.wake_at()) } else { Advance::Exposed(None) };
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

    /// When the pending change may be exposed without another acknowledgement.
    fn wake_at(&self) -> MonotonicTime {
        let waiting = self.pending.iter().flat_map(|pending| pending.waiting.keys());
        let ends = waiting.filter_map(|frontend| self.frontends.get(*frontend)).map(|known| known.lease_end);
        ends.min().unwrap_or(self.silent_until)
    }

    /// A frontend without a valid lease does not use its cache, so the change need not wait for it.
    fn forget_lapsed(&mut self, now: MonotonicTime) {
        self.frontends.forget_lapsed(now);
        self.forget_cached();
        let Some(pending) = &mut self.pending else { return };
        pending.waiting.retain(|frontend, _| self.frontends.get(*frontend).is_some());
    }

    /// Without a lease, no frontend has a cached stock.
    fn forget_cached(&mut self) {
        if self.frontends.len() == 0 {
            self.cached.clear();
        }
    }

    fn forget(&mut self, frontend: u128) {
        self.frontends.forget(frontend);
        self.forget_cached();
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
        if self.is_of_another_cluster(cluster_id) {
            return;
        }
        self.grants.add(floor, asked_at.plus(duration), now);
    }

    /// Grants or renews the lease of a frontend's session (R2).
    pub fn subscribe(&mut self, request: &SubscribeRequest, now: MonotonicTime) -> SubscribeReply {
        let duration = self.frontend_lease(request, now);
        SubscribeReply {
            incarnation: self.incarnation,
            session: request.session,
            duration_micros: u64::try_from(duration.as_micros()).expect("a lease lasts seconds"),
        }
    }

    fn frontend_lease(&mut self, request: &SubscribeRequest, now: MonotonicTime) -> Duration {
        self.forget_lapsed(now);
        if self.frontends.is_suspended(request.frontend, now) {
            return Duration::ZERO;
        }
        match self.frontends.state(request.frontend, request.session) {
            SubscriptionState::Older => return Duration::ZERO,
            SubscriptionState::Same if self.ack_is_overdue(request.frontend, now) => {
                // Otherwise each new session of the frontend could delay changes for as long again.
                self.frontends.suspend(request.frontend, self.leases.ttl(), now);
                return Duration::ZERO;
            }
            SubscriptionState::Newer => self.forget(request.frontend),
            SubscriptionState::Same | SubscriptionState::Unknown => {}
        }
        let backed = self.own_lease(now).min(self.leases.ttl());
        // With empty caches, a lease needs no backing until the next cacheable answer.
        let provisional = self.leases.ttl() / 2;
        let is_provisional = backed < provisional && now >= self.silent_until && !self.may_be_cached();
        let duration = if is_provisional { provisional } else { backed };
        let end = now.plus(self.leases.granted(duration));
        if duration.is_zero() || !self.frontends.record(request, end, is_provisional) {
            return Duration::ZERO;
        }
        duration
    }

    /// After one TTL without an acknowledgement, a frontend's lease is not renewed. Otherwise it could block trades
    /// forever.
    fn ack_is_overdue(&self, frontend: u128, now: MonotonicTime) -> bool {
        self.pending.as_ref().is_some_and(|pending| {
            pending.waiting.contains_key(&frontend) && now.since(pending.started) > self.leases.ttl()
        })
    }

    /// Ends a frontend's lease. A late request from an older session is ignored.
    pub fn unsubscribe(&mut self, request: UnsubscribeRequest) {
        match self.frontends.state(request.frontend, request.session) {
            SubscriptionState::Same | SubscriptionState::Newer => self.forget(request.frontend),
            SubscriptionState::Older | SubscriptionState::Unknown => {}
        }
    }

    /// Whether a frontend may have a stock in its cache.
    pub fn may_be_cached(&self) -> bool {
        !self.cached.is_empty() || self.pending.as_ref().is_some_and(|pending| !pending.waiting.is_empty())
    }

    /// How long the catalog may still answer reads and grant leases.
    fn own_lease(&self, now: MonotonicTime) -> Duration {
        if now < self.silent_until { Duration::ZERO } else { self.grants.longest(self.exposed, now) }
    }

    pub fn serving(&self, now: MonotonicTime) -> Serving {
        if now < self.silent_until {
            Serving::Silent
        } else if !self.own_lease(now).is_zero() {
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
    pub fn lookup(&mut self, name: StockName, now: MonotonicTime) -> Reading<Option<Stock>> {
        let is_changing = self.pending.as_ref().is_some_and(|pending| pending.update.contains(name));
        let Reading { value, serving, .. } = self.peek(name, now);
        let is_backed = self.frontends.provisional_until() <= now.plus(self.own_lease(now));
        let cacheable =
            value.is_some() && !is_changing && serving == Serving::Yes && is_backed && self.frontends.len() > 0;
        if cacheable {
            self.cached.insert(name);
        }
        Reading { value, index: self.exposed, cacheable, serving }
    }

    /// Reads one exposed stock for somebody who does not cache it.
    pub fn peek(&self, name: StockName, now: MonotonicTime) -> Reading<Option<Stock>> {
        Reading { value: self.stock(name).copied(), index: self.exposed, cacheable: false, serving: self.serving(now) }
    }

    /// Reads all exposed stocks, unsorted. The caller sorts them after it released the lock.
    pub fn list(&self, now: MonotonicTime) -> Reading<Vec<Stock>> {
        let stocks = self.listed().copied().collect();
        Reading { value: stocks, index: self.exposed, cacheable: false, serving: self.serving(now) }
    }

    /// The reply to a publish request. While the catalog is silent after its start, it reports nothing as exposed (R6).
    pub fn reply(&self, statuses: Vec<(u64, Vec<ItemStatus>)>, now: MonotonicTime) -> PublishReply {
        let exposed = if now < self.silent_until { 0 } else { self.exposed };
        PublishReply { incarnation: self.incarnation, applied: self.applied, exposed, statuses }
    }
}
