//! The catalog: the real ledger, called in the same order as in the real `catalog/` and `lease.rs`.

use std::{
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    time::Duration,
};

use bazaar_catalog::ledger::{
    Advance, BatchVerdict, Change, InventoryCopy, Ledger, SendInvalidation, Serving, StockUpdate,
};
use bazaar_domain::{
    ApiError, ErrorKind, MonotonicTime,
    config::LeaseConfig,
    internal::{InventorySnapshot, PublishBatch},
};
use bazaar_service::CallError;
use rand::{RngExt, rngs::SmallRng};

use crate::{
    counters::{Counter, Counters},
    message::{CallId, CallIds, Effect, Effects, Message, Process, Request, Response, StockReply, Timer},
    processes::slot::StartContext,
    raft::REPLICAS,
};

/// Publishes that may wait at a time.
const PUBLISHES_MAX: usize = 8;
/// Stands for the time until a frontend reconnects, and gets a lost invalidation again.
const PUSH_TIMEOUT: Duration = Duration::from_millis(300);
const PUSH_PAUSE: Duration = Duration::from_millis(25);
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
    pushes: BTreeMap<u128, SendInvalidation>,
}

#[derive(Debug)]
pub struct Catalog {
    ledger: Ledger,
    leases: LeaseConfig,
    disk: Disk,
    waiting: VecDeque<Publish>,
    exposing: Option<Exposing>,
    /// The frontend's incarnation that each push was sent to.
    pushes: BTreeMap<CallId, u128>,
    frontends: BTreeMap<u128, Process>,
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
            ledger: Ledger::new(incarnation, leases, copy, now),
            leases,
            disk,
            waiting: VecDeque::new(),
            exposing: None,
            pushes: BTreeMap::new(),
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
            Message::Call(call, request) => self.handle_call(from, call, request, now, out),
            Message::Answer(call, result) => self.answered(call, result, now, out),
            message => unreachable!("{from} does not send {message:?} to the catalog"),
        }
        self.go_on(now, out);
    }

    pub fn wake(&mut self, timer: Timer, now: MonotonicTime, out: &mut Effects) {
        match timer {
            Timer::Tick => {}
            Timer::Renew => self.request_lease(now, out),
            Timer::RetryPush(frontend) => self.push(frontend, now, out),
            Timer::CallTimeout(call) => self.answered(call, Err(CallError::Timeout), now, out),
            timer => unreachable!("the catalog does not ask for {timer:?}"),
        }
        self.go_on(now, out);
    }

    fn handle_call(&mut self, from: Process, call: CallId, request: Request, now: MonotonicTime, out: &mut Effects) {
        let content = match request {
            Request::Stock(frontend, name) => {
                let reading = self.ledger.lookup(frontend, name, now);
                let reply = StockReply { stock: reading.value, index: reading.index, cacheable: reading.cacheable };
                let result = match reading.serving {
                    Serving::Yes => Ok(Response::Stock(reply)),
                    _ => Err(ApiError::new(ErrorKind::CatalogUnavailable, "no lease")),
                };
                return out.answer(from, call, result);
            }
            Request::Subscribe(request) => {
                self.frontends.insert(request.frontend, from);
                let reply = self.ledger.subscribe(&request, now);
                return out.answer(from, call, Ok(Response::Subscribed(reply)));
            }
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
        let sends = self.ledger.begin(change, now);
        let pushes: BTreeMap<u128, SendInvalidation> = sends.into_iter().map(|send| (send.frontend, send)).collect();
        let frontends: Vec<u128> = pushes.keys().copied().collect();
        self.exposing = Some(Exposing { from, call, pushes });
        for frontend in frontends {
            self.push(frontend, now, out);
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
        copy.cluster_id = Some(change.cluster_id.clone());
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

    /// Sends an invalidation, and retries until its ack is no longer needed.
    fn push(&mut self, frontend: u128, now: MonotonicTime, out: &mut Effects) {
        let Some(send) = self.exposing.as_ref().and_then(|exposing| exposing.pushes.get(&frontend)) else { return };
        if !self.ledger.awaits_ack(send) {
            return;
        }
        let Some(to) = self.frontends.get(&frontend) else { return };
        let call = self.calls.next_id();
        self.pushes.insert(call, frontend);
        out.send(*to, Message::Call(call, Request::Invalidate(Rc::new(send.batch.clone()))));
        out.wake(now.plus(PUSH_TIMEOUT), Timer::CallTimeout(call));
    }

    fn answered(&mut self, call: CallId, result: Result<Response, CallError>, now: MonotonicTime, out: &mut Effects) {
        if let (Some(asked_at), Ok(Response::Lease(grant))) = (self.asked.remove(&call), &result) {
            let duration = Duration::from_micros(grant.duration_micros);
            return self.ledger.lease_granted(&grant.cluster_id, asked_at, duration, grant.floor, now);
        }
        let counts = match result {
            // Also pass late and repeated acks to the ledger, which must handle them.
            Ok(Response::Acknowledged(ack)) => self.ledger.acknowledge(ack),
            _ => false,
        };
        if let Some(frontend) = self.pushes.remove(&call)
            && !counts
        {
            out.wake(now.plus(PUSH_PAUSE), Timer::RetryPush(frontend));
        }
    }

    /// Asks all replicas for a lease, whether or not they have responded to the last request.
    fn request_lease(&mut self, now: MonotonicTime, out: &mut Effects) {
        for replica in 0..REPLICAS {
            let call = self.calls.next_id();
            self.asked.insert(call, now);
            out.send(Process::Replica(replica), Message::Call(call, Request::Lease(self.ledger.incarnation())));
        }
        out.wake(now.plus(self.leases.renew_every()), Timer::Renew);
    }
}
