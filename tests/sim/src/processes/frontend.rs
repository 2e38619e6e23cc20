//! A frontend: the real gateway and cache. The code around them follows the real `lookup/mod.rs` and `link.rs`.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bazaar_domain::{
    ApiError, ErrorKind, MonotonicTime, ReplicaId, StockName,
    api::{ServiceAddress, StockView},
    config::LeaseConfig,
    internal::{CatalogToFrontend, Fetch, FrontendToCatalog},
};
use bazaar_frontend::{
    leader_client::{
        batcher::{self, Input, Output, WorkId},
        state::{Effect as GatewayEffect, Event, Machine, Route},
    },
    lookup::cache::{Cache, Lookup, StockResponse},
};
use bazaar_service::{CallError, link::directory::Directory};

use crate::{
    counters::Counter,
    message::{CallId, CallIds, Effects, LinkEnd, Message, Process, Reply, Request, Response, Timer},
    plan::{Action, OpId},
    processes::{replica::id_of, slot::StartContext},
    raft::REPLICAS,
    state::CLUSTER,
};

/// Smaller than the number of stocks, so that entries are evicted.
const CACHE_SIZE: usize = 2;
const TRADE_DEADLINE: Duration = Duration::from_secs(3);
/// Short, because simulated replicas do not push their status.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(150);
/// Stands for the time until a link that has lost a message closes.
const SILENCE_MAX: Duration = Duration::from_millis(600);

/// The purpose of a call in flight.
#[derive(Debug)]
enum Purpose {
    Probe(ReplicaId),
    Trades(batcher::CallId),
    Reads(batcher::CallId),
}

#[derive(Debug)]
pub struct Frontend {
    incarnation: u64,
    leases: LeaseConfig,
    cache: Cache,
    link: LinkEnd<CatalogToFrontend>,
    /// When the link last delivered a message.
    heard_at: MonotonicTime,
    /// The lookups that wait for the catalog, oldest first.
    fetches: VecDeque<OpId>,
    directory: Directory,
    gateway: Machine,
    calls: CallIds,
    purposes: BTreeMap<CallId, Purpose>,
}

impl Frontend {
    pub fn start(own: usize, context: StartContext, out: &mut Effects) -> Self {
        let StartContext { incarnation, leases, now } = context;
        out.wake(now, Timer::Renew);
        out.wake(now, Timer::CheckHealth);
        let mut calls = CallIds::of(Process::Frontend(own), incarnation);
        let replicas = (0..REPLICAS).map(|replica| ServiceAddress { id: id_of(replica), service: String::new() });
        Self {
            incarnation,
            leases,
            cache: Cache::new(CACHE_SIZE),
            link: LinkEnd::new(calls.next_id(), incarnation),
            heard_at: now,
            fetches: VecDeque::new(),
            directory: Directory::new(replicas, None),
            gateway: Machine::new(TRADE_DEADLINE),
            calls,
            purposes: BTreeMap::new(),
        }
    }

    pub fn lapses(&self) -> u64 {
        self.cache.counts().lapses
    }

    pub fn asked(&mut self, op: OpId, action: &Action, now: MonotonicTime, out: &mut Effects) {
        let event = match action {
            Action::Lookup { stock } => return self.start_lookup(op, *stock, now, out),
            Action::Write(operation) => {
                Event::Operations(Input::Arrived(vec![(op as WorkId, vec![operation.clone()])]))
            }
            Action::Read(read) => Event::Queries(Input::Arrived(vec![(op as WorkId, vec![read.clone()])])),
        };
        self.gateway(event, now, out);
    }

    pub fn receive(&mut self, from: Process, message: Message, now: MonotonicTime, out: &mut Effects) {
        match message {
            Message::ToFrontend(segment, message) => {
                for message in self.link.receive(segment, message) {
                    self.heard_at = now;
                    self.handle(message, now, out);
                }
            }
            Message::Answer(call, result) => self.answered(call, result, now, out),
            message => unreachable!("{from} does not send {message:?} to a frontend"),
        }
    }

    pub fn wake(&mut self, timer: Timer, now: MonotonicTime, out: &mut Effects) {
        match timer {
            Timer::Tick => self.gateway(Event::Tick, now, out),
            Timer::CallTimeout(call) => self.answered(call, Err(CallError::Timeout), now, out),
            Timer::Renew => self.request_lease(now, out),
            Timer::CheckHealth => {
                for id in (0..REPLICAS).rev().map(id_of) {
                    self.call(replica_of(id), Request::Health, SILENCE_MAX, Purpose::Probe(id), now, out);
                }
                out.wake(now.plus(HEALTH_CHECK_INTERVAL), Timer::CheckHealth);
            }
            timer => unreachable!("a frontend does not ask for {timer:?}"),
        }
    }

    fn call(
        &mut self,
        to: Process,
        request: Request,
        timeout: Duration,
        purpose: Purpose,
        now: MonotonicTime,
        out: &mut Effects,
    ) {
        let call = self.calls.next_id();
        self.purposes.insert(call, purpose);
        out.send(to, Message::Call(call, request));
        out.wake(now.plus(timeout), Timer::CallTimeout(call));
    }

    fn answered(&mut self, call: CallId, result: Result<Response, CallError>, now: MonotonicTime, out: &mut Effects) {
        match self.purposes.remove(&call) {
            Some(Purpose::Probe(id)) => {
                match result {
                    Ok(Response::Health(report)) => self.directory.reported(id, &CLUSTER.into(), *report),
                    Ok(response) => unreachable!("{response:?} is no health"),
                    Err(error) => self.directory.failed(id, error),
                }
                let route = self.directory.leader().map(|(replica, report)| Route { replica, term: report.term });
                self.gateway(Event::Leader(route.ok_or_else(|| self.directory.why_no_leader())), now, out);
            }
            Some(Purpose::Trades(call)) => {
                let result = result.map(|response| match response {
                    Response::Submitted(submitted) => submitted.decisions,
                    response => unreachable!("{response:?} has no decisions"),
                });
                self.gateway(Event::Operations(Input::CallDone { call, result }), now, out);
            }
            Some(Purpose::Reads(call)) => {
                let result = result.map(|response| match response {
                    Response::Reads(results) => results,
                    response => unreachable!("{response:?} has no results"),
                });
                self.gateway(Event::Queries(Input::CallDone { call, result }), now, out);
            }
            None => {}
        }
    }

    fn gateway(&mut self, event: Event, now: MonotonicTime, out: &mut Effects) {
        for effect in self.gateway.step(event, now) {
            match effect {
                GatewayEffect::Operations(Output::Call { call, replica, items, .. }) => {
                    self.call(
                        replica_of(replica),
                        Request::Trades(items),
                        SILENCE_MAX * 5,
                        Purpose::Trades(call),
                        now,
                        out,
                    );
                }
                GatewayEffect::Queries(Output::Call { call, replica, items, .. }) => {
                    self.call(
                        replica_of(replica),
                        Request::Reads(items),
                        SILENCE_MAX * 5,
                        Purpose::Reads(call),
                        now,
                        out,
                    );
                }
                GatewayEffect::Operations(Output::Respond { id, result }) => {
                    out.reply(
                        id as OpId,
                        result.map_or_else(Reply::Failed, |decisions| Reply::Decided(decisions[0].clone())),
                    );
                }
                GatewayEffect::Queries(Output::Respond { id, result }) => {
                    out.reply(id as OpId, result.map_or_else(Reply::Failed, |mut all| Reply::Read(all.remove(0))));
                }
            }
        }
        if let Some(at) = self.gateway.next_wake() {
            out.wake(at, Timer::Tick);
        }
    }

    fn start_lookup(&mut self, op: OpId, name: StockName, now: MonotonicTime, out: &mut Effects) {
        let for_cache = match self.cache.lookup(&name, now) {
            Lookup::Hit(answer) => {
                out.count(Counter::Hit);
                return out.reply(op, Reply::Stock(Some(answer.stock.clone())));
            }
            Lookup::Bypass => false,
            Lookup::Miss => true,
        };
        self.fetches.push_back(op);
        self.send(FrontendToCatalog::Fetch(vec![Fetch { name, for_cache }]), out);
    }

    fn send(&mut self, message: FrontendToCatalog, out: &mut Effects) {
        out.send(Process::Catalog, Message::ToCatalog(self.link.next_segment(), message));
    }

    fn handle(&mut self, message: CatalogToFrontend, now: MonotonicTime, out: &mut Effects) {
        match message {
            CatalogToFrontend::Renewed { asked_at, lease, .. } => {
                self.cache.renewed(MonotonicTime::from_origin(asked_at), lease.unwrap_or_default(), now);
            }
            CatalogToFrontend::Invalidate(stocks) => {
                let prefetch = self.cache.invalidate(&stocks);
                self.send(FrontendToCatalog::Acknowledge { prefetch }, out);
            }
            CatalogToFrontend::Fetched(readings) => {
                let reading = &readings[0];
                if let Some(stock) = reading.value.filter(|_| reading.cacheable) {
                    self.cache.fill(Arc::new(StockResponse::new(&stock, None)));
                }
                // The real frontend asks the leader instead of failing. That is a read like any other.
                let stock = reading.serving.check().map(|()| reading.value.as_ref().map(StockView::from));
                let op = self.fetches.pop_front().expect("the catalog answers each fetch once");
                out.reply(op, stock.map_or_else(Reply::Failed, Reply::Stock));
            }
            CatalogToFrontend::Prefetched(stocks) => stocks.iter().for_each(|stock| self.cache.refill(stock, None)),
        }
    }

    fn request_lease(&mut self, now: MonotonicTime, out: &mut Effects) {
        if now.since(self.heard_at) > SILENCE_MAX {
            self.cache.disconnect();
            for op in self.fetches.drain(..) {
                out.reply(op, Reply::Failed(ApiError::new(ErrorKind::CatalogUnavailable, "the link closed")));
            }
            self.link = LinkEnd::new(self.calls.next_id(), self.incarnation);
            self.heard_at = now;
        }
        self.send(FrontendToCatalog::Renew { asked_at: now.since_origin(), wants_lease: true }, out);
        out.wake(now.plus(self.leases.renew_every()), Timer::Renew);
    }
}

fn replica_of(id: u64) -> Process {
    Process::Replica(usize::try_from(id - 1).expect("ids are small"))
}
