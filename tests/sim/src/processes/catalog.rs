//! The catalog: the real ledger, called in the same order as in the real `catalog/` and `lease.rs`.

use std::{
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

use bazaar_catalog::ledger::{Advance, BatchVerdict, CacheId, Change, InventoryCopy, Ledger, Serving, StockUpdate};
use bazaar_domain::{
    ApiError, ErrorKind, MonotonicTime,
    config::LeaseConfig,
    internal::{CatalogToFrontend, FrontendToCatalog, InventorySnapshot, PublishBatch},
};
use bazaar_service::CallError;
use rand::{RngExt, rngs::SmallRng};

use crate::{
    counters::{Counter, Counters},
    message::{CallId, CallIds, Effect, Effects, LinkEnd, Message, Process, Request, Response, Segment, Timer},
    processes::slot::StartContext,
    raft::REPLICAS,
};

/// Publishes that may wait at a time.
const PUBLISHES_MAX: usize = 8;
/// Copies that a power failure may restore, including the newest.
const COPIES_KEPT: usize = 3;

/// The newest copies. A power failure keeps one of them.
pub type Disk = VecDeque<InventoryCopy>;

#[derive(Debug)]
struct Publish {
    from: Process,
    call: CallId,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Batch(Rc<PublishBatch>),
    Inventory(Rc<InventorySnapshot>),
}

#[derive(Debug)]
struct Exposing {
    from: Process,
    call: CallId,
}

#[derive(Debug)]
pub struct Catalog {
    ledger: Ledger,
    leases: LeaseConfig,
    disk: Disk,
    waiting: VecDeque<Publish>,
    exposing: Option<Exposing>,
    incarnation: u64,
    /// The newest link of each frontend.
    frontends: BTreeMap<Process, (CacheId, LinkEnd<FrontendToCatalog>)>,
    /// When each lease request without a response was sent.
    asked: BTreeMap<CallId, MonotonicTime>,
    calls: CallIds,
}

impl Catalog {
    pub fn start(disk: Disk, context: StartContext, out: &mut Effects) -> Self {
        let StartContext { incarnation, leases, now } = context;
        let copy = disk.back().cloned().unwrap_or_default();
        out.wake(now, Timer::Renew);
        Self {
            ledger: Ledger::new(leases, copy, now),
            leases,
            disk,
            waiting: VecDeque::new(),
            exposing: None,
            incarnation,
            frontends: BTreeMap::new(),
            asked: BTreeMap::new(),
            calls: CallIds::of(Process::Catalog, incarnation),
        }
    }

    /// Returns what survives a crash.
    pub fn crash(mut self, rng: &mut SmallRng, counters: &mut Counters) -> Disk {
        if !self.disk.is_empty() {
            let kept = rng.random_range(1..=self.disk.len());
            counters.add(Counter::CopyLost, u64::from(kept < self.disk.len()));
            self.disk.truncate(kept);
        }
        self.disk
    }

    /// The log index up to which all changes are visible.
    pub fn exposed(&self) -> u64 {
        self.ledger.exposed()
    }

    pub fn is_ready(&self, now: MonotonicTime) -> bool {
        self.ledger.serving(now) == Serving::Yes
    }

    pub fn receive(&mut self, from: Process, message: Message, now: MonotonicTime, out: &mut Effects) {
        match message {
            Message::Call(call, request) => self.handle_call(from, call, request, out),
            Message::Answer(call, result) => self.answered(call, result, now),
            Message::ToCatalog(segment, message) => self.serve_frontend(from, segment, message, now, out),
            message => unreachable!("{from} does not send {message:?} to the catalog"),
        }
        self.go_on(now, out);
    }

    pub fn wake(&mut self, timer: Timer, now: MonotonicTime, out: &mut Effects) {
        match timer {
            Timer::Tick => {}
            Timer::Renew => self.request_lease(now, out),
            timer => unreachable!("the catalog does not ask for {timer:?}"),
        }
        self.go_on(now, out);
    }

    fn serve_frontend(
        &mut self,
        from: Process,
        segment: Segment,
        message: FrontendToCatalog,
        now: MonotonicTime,
        out: &mut Effects,
    ) {
        if self.frontends.get(&from).is_none_or(|(_, end)| end.id() < segment.link) {
            let link = (self.ledger.connect(), LinkEnd::new(segment.link, self.incarnation));
            if let Some((replaced, _)) = self.frontends.insert(from, link) {
                self.ledger.disconnect(replaced);
            }
        }
        let (cache, end) = self.frontends.get_mut(&from).expect("it has a link");
        let cache = *cache;
        for message in end.receive(segment, message) {
            match message {
                FrontendToCatalog::Renew { asked_at, .. } => {
                    let lease = self.ledger.renew(cache, now);
                    self.send(
                        cache,
                        CatalogToFrontend::Renewed { asked_at, lease, serving: self.ledger.serving(now) },
                        out,
                    );
                }
                FrontendToCatalog::Acknowledge { prefetch } => self.ledger.acknowledge(cache, prefetch),
                FrontendToCatalog::Fetch(fetches) => {
                    let readings = fetches.into_iter().map(|fetch| self.ledger.fetch(cache, fetch, now)).collect();
                    self.send(cache, CatalogToFrontend::Fetched(readings), out);
                }
                FrontendToCatalog::Leave => unreachable!("simulated frontends only crash"),
            }
        }
    }

    fn send(&mut self, to: CacheId, message: CatalogToFrontend, out: &mut Effects) {
        if let Some((frontend, (_, end))) = self.frontends.iter_mut().find(|(_, (cache, _))| *cache == to) {
            out.send(*frontend, Message::ToFrontend(end.next_segment(), message));
        }
    }

    fn handle_call(&mut self, from: Process, call: CallId, request: Request, out: &mut Effects) {
        let content = match request {
            Request::Publish(batch) => Content::Batch(batch),
            Request::Inventory(snapshot) => Content::Inventory(snapshot),
            request => unreachable!("nobody asks the catalog for {request:?}"),
        };
        if self.waiting.len() >= PUBLISHES_MAX {
            return out.answer(from, call, Err(ApiError::new(ErrorKind::Overloaded, "too many publishes wait")));
        }
        self.waiting.push_back(Publish { from, call, content });
    }

    /// Exposes the pending change if allowed, and then starts the next one.
    fn go_on(&mut self, now: MonotonicTime, out: &mut Effects) {
        loop {
            if let Some(exposing) = self.exposing.take() {
                match self.ledger.advance(now) {
                    Advance::Exposed(_) => {
                        let reply = self.ledger.reply(now);
                        out.answer(exposing.from, exposing.call, Ok(Response::Published(reply)));
                    }
                    Advance::Waits(at) => {
                        out.wake(at, Timer::Tick);
                        self.exposing = Some(exposing);
                        return;
                    }
                }
            }
            for (cache, stocks) in self.ledger.take_prefetches() {
                self.send(cache, CatalogToFrontend::Prefetched(stocks), out);
            }
            let Some(publish) = self.waiting.pop_front() else { return };
            self.begin(publish, now, out);
        }
    }

    fn begin(&mut self, publish: Publish, now: MonotonicTime, out: &mut Effects) {
        let Publish { from, call, content } = publish;
        let change = match self.check(&content, out) {
            Err(error) => return out.answer(from, call, Err(error)),
            Ok(None) => {
                let reply = self.ledger.reply(now);
                return out.answer(from, call, Ok(Response::Published(reply)));
            }
            Ok(Some(change)) => change,
        };
        self.write(&change, self.ledger.applied());
        self.exposing = Some(Exposing { from, call });
        for (cache, stocks) in self.ledger.begin(change) {
            self.send(cache, CatalogToFrontend::Invalidate(stocks), out);
        }
    }

    /// Returns `None` if the ledger does not accept the content.
    fn check(&self, content: &Content, out: &mut Effects) -> Result<Option<Change>, ApiError> {
        Ok(match content {
            Content::Batch(batch) => match self.ledger.check_batch(batch)? {
                BatchVerdict::Apply(change) => Some(change),
                // No simulated fault damages the copy, so this would be a false alarm, or hide a bug.
                BatchVerdict::NeedsInventory(change) => {
                    out.list.push(Effect::Violation(format!("the catalog's copy does not fit {change:?}")));
                    None
                }
            },
            Content::Inventory(snapshot) if self.ledger.accepts_inventory(snapshot)? => {
                Some(InventorySnapshot::clone(snapshot).into())
            }
            Content::Inventory(_) => None,
        })
    }

    /// Writes a change to the disk atomically, like the real store.
    fn write(&mut self, change: &Change, applied: u64) {
        if matches!(change.update, StockUpdate::Changed(_)) && change.through <= applied {
            return;
        }
        let mut copy = self.disk.back().cloned().unwrap_or_default();
        copy.applied = change.through;
        match &change.update {
            StockUpdate::Changed(stocks) => copy.stocks.extend(stocks.iter().map(|stock| (stock.name, *stock))),
            StockUpdate::All(stocks) => copy.stocks.clone_from(stocks),
        }
        self.disk.push_back(copy);
        if self.disk.len() > COPIES_KEPT {
            self.disk.pop_front();
        }
    }

    fn answered(&mut self, call: CallId, result: Result<Response, CallError>, now: MonotonicTime) {
        if let (Some(asked_at), Ok(Response::Lease(grant))) = (self.asked.remove(&call), result) {
            self.ledger.lease_granted(asked_at, grant, now);
        }
    }

    /// Asks all replicas for a lease, whether or not they have responded to the last request.
    fn request_lease(&mut self, now: MonotonicTime, out: &mut Effects) {
        for replica in 0..REPLICAS {
            let call = self.calls.next_id();
            self.asked.insert(call, now);
            out.send(Process::Replica(replica), Message::Call(call, Request::Lease(self.incarnation)));
        }
        out.wake(now.plus(self.leases.renew_every()), Timer::Renew);
    }
}
