//! A frontend: the real gateway and cache. The code around them follows the real `lookup/mod.rs` and `link.rs`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, ErrorKind, MonotonicTime, StockName, api::StockView, config::LeaseConfig, internal::SubscribeRequest,
};
use bazaar_frontend::{
    leader_client::{
        batcher::{self, Input, Output, WorkId},
        state,
        state::{Effect as GatewayEffect, Event, Machine, Settings},
    },
    lookup::cache::{Cache, Lookup, Sharing, StockResponse, Ticket},
};
use bazaar_service::CallError;

use crate::{
    counters::Counter,
    message::{CallId, CallIds, Effects, Message, Process, Reply, Request, Response, StockReply, Timer},
    plan::{Action, OpId},
    processes::{replica::id_of, slot::StartContext},
    raft::REPLICAS,
};

/// Smaller than the number of stocks, so that entries are evicted.
const CACHE_SIZE: usize = 2;
const TRADE_DEADLINE: Duration = Duration::from_secs(3);
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The real frontend asks the leader instead of asking again. That is a read like any other, and fills no cache.
const LOOKUP_HELD_MAX: Duration = Duration::from_secs(3);
const LOOKUP_PAUSE: Duration = Duration::from_millis(25);

/// The purpose of a call in flight.
#[derive(Debug)]
enum Purpose {
    Probe(state::ProbeId),
    Trades(batcher::CallId),
    Reads(batcher::CallId),
    Fetch(OpId),
    Prefetch(Ticket),
}

#[derive(Debug)]
struct Fetch {
    name: StockName,
    /// `None` if the lookup bypasses the cache.
    ticket: Option<Ticket>,
    give_up: MonotonicTime,
}

#[derive(Debug, Clone, Copy)]
struct Waiter {
    op: OpId,
    sharing: Sharing,
}

/// A fetch in flight, and the lookups that wait for it.
#[derive(Debug)]
struct InFlightFetch {
    waiters: Vec<Waiter>,
}

#[derive(Debug)]
pub struct Frontend {
    incarnation: u128,
    leases: LeaseConfig,
    cache: Cache,
    fetches: BTreeMap<OpId, Fetch>,
    flights: BTreeMap<StockName, InFlightFetch>,
    gateway: Machine,
    calls: CallIds,
    purposes: BTreeMap<CallId, Purpose>,
    /// When each lease request was sent.
    lease_calls: BTreeMap<CallId, MonotonicTime>,
}

impl Frontend {
    pub fn start(own: usize, context: StartContext, out: &mut Effects) -> Self {
        let StartContext { incarnation, leases, now } = context;
        out.wake(now, Timer::Renew);
        let settings = Settings {
            replicas: (0..REPLICAS).map(id_of).collect(),
            trade_deadline: TRADE_DEADLINE,
            health_check_interval: HEALTH_CHECK_INTERVAL,
        };
        Self {
            incarnation: (u128::from(incarnation) << 8) | own as u128,
            leases,
            cache: Cache::new(CACHE_SIZE),
            fetches: BTreeMap::new(),
            flights: BTreeMap::new(),
            gateway: Machine::new(settings),
            calls: CallIds::of(Process::Frontend(own), incarnation),
            purposes: BTreeMap::new(),
            lease_calls: BTreeMap::new(),
        }
    }

    pub fn lapses(&self) -> u64 {
        self.cache.counts().lapses
    }

    pub fn asked(&mut self, op: OpId, action: &Action, now: MonotonicTime, out: &mut Effects) {
        let event = match action {
            Action::Lookup { stock } => return self.start_lookup(op, *stock, Sharing::default(), now, out),
            Action::Write(operation) => {
                Event::Operations(Input::Arrived(vec![(op as WorkId, vec![operation.clone()])]))
            }
            Action::Read(read) => Event::Queries(Input::Arrived(vec![(op as WorkId, vec![read.clone()])])),
        };
        self.gateway(event, now, out);
    }

    pub fn receive(&mut self, from: Process, message: Message, now: MonotonicTime, out: &mut Effects) {
        match message {
            Message::Call(call, Request::Invalidate(batch)) => {
                let ack = self.cache.invalidate(self.incarnation, &batch, now);
                out.answer(from, call, Ok(Response::Acknowledged(ack)));
                // The real catalog holds a prefetch back until the exposure. Here it can also arrive too early.
                let Some((ticket, names)) = self.cache.to_prefetch(&batch) else { return };
                for name in names {
                    let request = Request::Stock(self.incarnation, name);
                    self.call(Process::Catalog, request, LOOKUP_TIMEOUT, Purpose::Prefetch(ticket), now, out);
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
            Timer::RetryFetch(op) => self.fetch(op, now, out),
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
        if let (Ok(Response::Subscribed(reply)), Some(asked_at)) = (&result, self.lease_calls.get(&call)) {
            // Also pass late and repeated answers to the cache, which must handle them.
            self.cache.lease_reply(reply, *asked_at, now);
        }
        match self.purposes.remove(&call) {
            Some(Purpose::Probe(probe)) => {
                let result = result.map(|response| match response {
                    Response::Health(health) => *health,
                    response => unreachable!("{response:?} is no health"),
                });
                self.gateway(Event::ProbeDone { probe, result }, now, out);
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
            Some(Purpose::Fetch(op)) => self.fetched(op, result, now, out),
            Some(Purpose::Prefetch(ticket)) => {
                if let Ok(Response::Stock(StockReply { stock: Some(stock), index, cacheable })) = result {
                    let response = Arc::new(StockResponse::new(StockView::from(&stock), index, None));
                    self.cache.refill(ticket, &response, cacheable, now);
                }
            }
            None => {}
        }
    }

    fn gateway(&mut self, event: Event, now: MonotonicTime, out: &mut Effects) {
        for effect in self.gateway.step(event, now) {
            match effect {
                GatewayEffect::Probe { probe, replica, timeout } => {
                    self.call(replica_of(replica), Request::Health, timeout, Purpose::Probe(probe), now, out);
                }
                GatewayEffect::Operations(Output::Call { call, replica, items, timeout, .. }) => {
                    self.call(replica_of(replica), Request::Trades(items), timeout, Purpose::Trades(call), now, out);
                }
                GatewayEffect::Queries(Output::Call { call, replica, items, timeout, .. }) => {
                    self.call(replica_of(replica), Request::Reads(items), timeout, Purpose::Reads(call), now, out);
                }
                // Leaders do not hand over in the simulation.
                GatewayEffect::AskToLead { .. } => {}
                GatewayEffect::Operations(Output::Respond { id, result }) => {
                    out.reply(
                        id as OpId,
                        result.map_or_else(Reply::Failed, |decisions| Reply::Decided(decisions[0].clone())),
                    );
                }
                GatewayEffect::Queries(Output::Respond { id, result }) => {
                    out.reply(id as OpId, result.map_or_else(Reply::Failed, |mut all| Reply::Read(all.remove(0))));
                }
                GatewayEffect::Leader(_) => unreachable!("nobody asks for the leader"),
            }
        }
        if let Some(at) = self.gateway.next_wake() {
            out.wake(at, Timer::Tick);
        }
    }

    fn start_lookup(&mut self, op: OpId, name: StockName, sharing: Sharing, now: MonotonicTime, out: &mut Effects) {
        let give_up = now.plus(LOOKUP_HELD_MAX);
        let ticket = match self.cache.lookup(&name, now) {
            Lookup::Hit(answer) => {
                out.count(Counter::Hit);
                return out.reply(op, Reply::Stock(Some(answer.stock.clone())));
            }
            Lookup::Bypass(_) => None,
            Lookup::Miss(ticket) => {
                if let Some(flight) = self.flights.get_mut(&name) {
                    flight.waiters.push(Waiter { op, sharing });
                    return;
                }
                self.flights.insert(name, InFlightFetch { waiters: Vec::new() });
                Some(ticket)
            }
        };
        self.fetches.insert(op, Fetch { name, ticket, give_up });
        self.fetch(op, now, out);
    }

    fn fetch(&mut self, op: OpId, now: MonotonicTime, out: &mut Effects) {
        let Some(fetch) = self.fetches.get(&op) else { return };
        let request = Request::Stock(self.incarnation, fetch.name);
        self.call(Process::Catalog, request, LOOKUP_TIMEOUT, Purpose::Fetch(op), now, out);
    }

    fn fetched(&mut self, op: OpId, result: Result<Response, CallError>, now: MonotonicTime, out: &mut Effects) {
        let Some(fetch) = self.fetches.get(&op) else { return };
        let reply = match result {
            Ok(Response::Stock(reply)) => Ok(reply),
            Err(CallError::Api(_)) if now < fetch.give_up => {
                return out.wake(now.plus(LOOKUP_PAUSE), Timer::RetryFetch(op));
            }
            _ => Err(ApiError::new(ErrorKind::CatalogUnavailable, "the catalog cannot be asked")),
        };
        let fetch = self.fetches.remove(&op).expect("it was there just now");
        let answer = reply.map(|StockReply { stock, index, cacheable }| {
            let answer = stock.map(|stock| Arc::new(StockResponse::new(StockView::from(&stock), index, None)));
            if let (Some(answer), Some(ticket)) = (&answer, fetch.ticket) {
                self.cache.fill(ticket, answer, cacheable, now);
            }
            answer.map(|answer| answer.stock.clone())
        });
        let reply_to = |answer: &Result<Option<StockView>, ApiError>| match answer {
            Ok(stock) => Reply::Stock(stock.clone()),
            Err(error) => Reply::Failed(error.clone()),
        };
        out.reply(op, reply_to(&answer));
        let flight = if fetch.ticket.is_some() { self.flights.remove(&fetch.name) } else { None };
        for mut waiter in flight.into_iter().flat_map(|flight| flight.waiters) {
            if waiter.sharing.is_allowed() {
                out.reply(waiter.op, reply_to(&answer));
            } else {
                waiter.sharing.waited();
                self.start_lookup(waiter.op, fetch.name, waiter.sharing, now, out);
            }
        }
    }

    fn request_lease(&mut self, now: MonotonicTime, out: &mut Effects) {
        let request = SubscribeRequest { frontend: self.incarnation, session: self.cache.session(now) };
        let call = self.calls.next_id();
        self.lease_calls.insert(call, now);
        out.send(Process::Catalog, Message::Call(call, Request::Subscribe(request)));
        out.wake(now.plus(self.leases.renew_every()), Timer::Renew);
    }
}

fn replica_of(id: u64) -> Process {
    Process::Replica(usize::try_from(id - 1).expect("ids are small"))
}
