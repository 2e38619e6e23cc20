//! Applies an event, by calling the real decision code as the services do.

use std::{rc::Rc, sync::Arc, time::Duration};

use bazaar_catalog::ledger::{Advance, BatchVerdict, Change, InventoryCopy, Ledger, Serving, StockUpdate};
use bazaar_domain::{
    api::StockView,
    internal::{FrontendLease, InvalidationAck, SubscribeReply, SubscribeRequest},
};
use bazaar_frontend::lookup::cache::{Lookup, Sharing, StockResponse};

use crate::{
    action::Action,
    bounds::Bounds,
    goals::Goal,
    log::{CLUSTER, Content, name},
    network::Message,
    part::Part,
    properties::{Record, Violation, end_lookup, observe},
    replica::Deposed,
    state::{CatalogProcess, InFlightFetch, Owner, State, Waiter},
    trace::frontend_name,
};

impl State {
    /// Returns the state after an event, with all answers given, or `None` if the event changes nothing.
    pub fn after(&self, action: Action, bounds: &Bounds, record: &mut Record) -> Option<Self> {
        let mut next = self.clone();
        next.act(action, bounds, record)?;
        if !bounds.has_stale_messages {
            next.drop_stale();
        }
        observe(&mut next, self, record);
        Some(next)
    }

    fn act(&mut self, action: Action, bounds: &Bounds, record: &mut Record) -> Option<()> {
        match action {
            Action::Tick { missed_by } => self.tick(missed_by, bounds, record),
            Action::Commit => self.commit(bounds),
            Action::Apply(replica) => self.apply(replica),
            Action::Elect(replica) => self.elect(replica),
            Action::Grant(replica) => self.grant(replica, bounds, record),
            Action::Publish { previous, through } => self.publish(previous, through, bounds, record),
            Action::Inventory { index } => self.take_inventory(index, bounds),
            Action::Expose => self.expose(record),
            Action::Restart { copy } => self.restart(copy, bounds),
            Action::RequestLease(frontend) => self.request_lease(frontend, bounds),
            Action::Deliver { position, duplicate } => self.deliver(position, duplicate, bounds, record),
            Action::Lookup { frontend, stock } => self.start_lookup(frontend, stock, bounds),
            Action::AnswerFetch { frontend, flight } => self.answer_fetch(frontend, flight),
            Action::ReceiveFetch { frontend, flight } => self.receive_fetch(frontend, flight, bounds, record),
            Action::ResumeLookup { frontend, waiter } => self.resume_lookup(frontend, waiter, record),
        }
    }

    fn drop_stale(&mut self) {
        if self.network.messages().is_empty() {
            return;
        }
        let (incarnation, pending) = (self.catalog.ledger.incarnation(), self.catalog.ledger.pending());
        self.network().drop_stale(incarnation, pending.as_ref());
    }

    fn tick(&mut self, missed_by: Option<Owner>, bounds: &Bounds, record: &mut Record) -> Option<()> {
        self.spent.ticks += 1;
        if let Some(owner) = missed_by {
            self.spent.missed_ticks += 1;
            let missed = self.slow.map_or(0, |(_, missed)| missed);
            self.slow = Some((owner, missed + 1));
        }
        let waited_for_ack = self.waits_for_ack();
        self.forget_past(bounds);
        if waited_for_ack && !self.waits_for_ack() {
            record.goals.add(Goal::FreedByLeaseEnd);
        }
        let leases = bounds.leases();
        let waited = self.catalog.ledger.pending_since().map(|since| self.now(Owner::Catalog).since(since));
        if self.waits_for_ack() && waited >= Some(leases.granted(leases.ttl())) {
            record.fail(Violation::LongPause);
        }
        Some(())
    }

    /// Whether a batch waits for an ack.
    fn waits_for_ack(&self) -> bool {
        self.catalog.ledger.pending().is_some_and(|(_, waiting)| !waiting.is_empty())
    }

    /// Forgets what has expired, so that states that differ only in that become equal.
    fn forget_past(&mut self, bounds: &Bounds) {
        for replica in 0..self.replicas.len() {
            let now = self.now(Owner::Replica(replica));
            self.replica(replica).release.forget_past(now);
        }
        let now = self.now(Owner::Catalog);
        self.catalog().ledger.forget_past(now);
        let mut network = (*self.network).clone();
        network.forget_past(bounds.ttl_ticks, |asker| self.now(asker.map_or(Owner::Catalog, Owner::Frontend)));
        self.network = Part::new(network);
    }

    fn commit(&mut self, bounds: &Bounds) -> Option<()> {
        let leader = &self.replicas[self.elected_replica];
        let term = leader.release.term().filter(|_| leader.admits(self.now(Owner::Replica(self.elected_replica))))?;
        let stock = bounds.trades[self.log.trades()];
        self.log.change().append(term, Content::Trade(stock));
        Some(())
    }

    fn apply(&mut self, replica: usize) -> Option<()> {
        let deposed = self.replicas[replica].deposed;
        let committed = deposed.map_or(self.log.last_index(), |deposed| deposed.last_index);
        if self.replicas[replica].applied >= committed {
            return None;
        }
        self.replica(replica).applied = committed;
        Some(())
    }

    fn elect(&mut self, replica: usize) -> Option<()> {
        self.spent.elections += 1;
        let deposed = Deposed { last_index: self.log.last_index(), at: self.now(Owner::Replica(self.elected_replica)) };
        let before = self.elected_replica;
        self.replica(before).deposed = Some(deposed);
        self.term += 1;
        self.elected_replica = replica;
        let own_first = self.log.change().append(self.term, Content::Blank);
        let (term, now) = (self.term, self.now(Owner::Replica(replica)));
        self.replica(replica).elected(term, own_first, now);
        Some(())
    }

    fn grant(&mut self, replica: usize, bounds: &Bounds, record: &mut Record) -> Option<()> {
        let now = self.now(Owner::Replica(replica));
        if !self.replicas[replica].admits(now) {
            return None;
        }
        let granted = self.replica(replica).grant(now)?;
        self.replica(replica).release.forget_past(now);
        if self.replicas[replica].deposed.is_some() {
            record.goals.add(Goal::DeposedGranted);
        }
        let asked_at = self.now(Owner::Catalog);
        record.note(|| format!("it lasts {:?} and has floor {}", granted.duration, granted.floor));
        let message = Message::Grant { asked_at, duration: granted.duration, floor: granted.floor };
        if bounds.has_late_grants {
            self.network().send(message);
            return Some(());
        }
        self.take_message(message, bounds, record)
    }

    fn publish(&mut self, previous: u64, through: u64, bounds: &Bounds, record: &mut Record) -> Option<()> {
        let ledger = &self.catalog.ledger;
        match ledger.check_batch(&self.log.batch(previous, through)).expect("the batch is well-formed") {
            BatchVerdict::Apply(change) if change == ledger.empty_change(CLUSTER) => None,
            BatchVerdict::Apply(change) => self.begin(change),
            BatchVerdict::NeedsInventory(_) => {
                if !bounds.has_wrong_copy {
                    record.fail(Violation::FalseAlarm);
                }
                record.goals.add(Goal::InventoryRequested);
                // The request changes no state, so a late or lost inventory is the same as a late or lost batch.
                self.take_inventory(through, bounds)
            }
        }
    }

    fn take_inventory(&mut self, index: u64, bounds: &Bounds) -> Option<()> {
        let snapshot = self.log.snapshot(bounds.stocks, index);
        if !self.catalog.ledger.accepts_inventory(&snapshot).expect("the inventory is valid") {
            return None;
        }
        self.begin(snapshot.into())
    }

    /// Stores a change, begins its exposure, and sends the invalidations.
    fn begin(&mut self, change: Change) -> Option<()> {
        let now = self.now(Owner::Catalog);
        let catalog = self.catalog();
        store(Rc::make_mut(&mut catalog.disk), &change);
        let sends = catalog.ledger.begin(change, now);
        for send in sends {
            let frontend = usize::try_from(send.frontend).ok()?;
            self.network().send(Message::Invalidation { frontend, batch: send.batch });
        }
        Some(())
    }

    fn expose(&mut self, record: &mut Record) -> Option<()> {
        let now = self.now(Owner::Catalog);
        let Advance::Exposed(replaced) = self.catalog().ledger.advance(now) else { return None };
        if replaced.is_some() {
            record.goals.add(Goal::InventoryExposed);
        }
        Some(())
    }

    fn restart(&mut self, copy: Option<u64>, bounds: &Bounds) -> Option<()> {
        self.spent.crashes += 1;
        let disk = copy.map(|index| Rc::new(self.log.copy(bounds.stocks, index)));
        let disk = disk.unwrap_or_else(|| Rc::clone(&self.catalog.disk));
        let incarnation = self.catalog.ledger.incarnation() + 1;
        let ledger = Ledger::new(incarnation, bounds.leases(), (*disk).clone(), self.now(Owner::Catalog));
        let exposed = ledger.exposed();
        self.catalog = Part::new(CatalogProcess { ledger, disk, exposed });
        self.network().drop_grants();
        Some(())
    }

    fn request_lease(&mut self, frontend: usize, bounds: &Bounds) -> Option<()> {
        let asked_at = self.now(Owner::Frontend(frontend));
        let cache = &mut self.frontend(frontend).cache;
        let best = asked_at.plus(Duration::from_millis(bounds.ttl_ticks));
        // Another request at the same time would not extend the lease.
        if cache.leased_until(asked_at).is_some_and(|end| end >= best) {
            return None;
        }
        let session = cache.session(asked_at);
        self.network().send(Message::Request { frontend, session, asked_at });
        Some(())
    }

    fn deliver(&mut self, position: usize, duplicate: bool, bounds: &Bounds, record: &mut Record) -> Option<()> {
        self.spent.repeats += u32::from(duplicate);
        let message = self.network().take(position, duplicate);
        self.take_message(message, bounds, record)
    }

    fn take_message(&mut self, message: Message, bounds: &Bounds, record: &mut Record) -> Option<()> {
        match message {
            Message::Grant { asked_at, duration, floor } => {
                let now = self.now(Owner::Catalog);
                let ledger = &mut self.catalog().ledger;
                ledger.lease_granted(CLUSTER, asked_at, duration, floor, now);
                ledger.forget_past(now);
            }
            Message::Request { frontend, session, asked_at } => self.subscribe(frontend, session, asked_at, record),
            Message::Reply { frontend, asked_at, reply } => self.take_lease(frontend, asked_at, &reply, record),
            Message::Invalidation { frontend, batch } => {
                let now = self.now(Owner::Frontend(frontend));
                let ack = self.frontend(frontend).cache.invalidate(frontend as u128, &batch, now);
                self.network().send(Message::Ack(ack));
                let known = self.frontend(frontend);
                if bounds.has_prefetches
                    && let Some((ticket, names)) = known.cache.to_prefetch(&batch)
                {
                    let stocks = (0..bounds.stocks).filter(|stock| names.contains(&name(*stock)));
                    known.flights.extend(stocks.map(|stock| InFlightFetch {
                        stock,
                        ticket,
                        is_prefetch: true,
                        must_see: 0,
                        answer: None,
                    }));
                }
            }
            Message::Ack(ack) => self.take_ack(ack, record),
        }
        Some(())
    }

    fn subscribe(
        &mut self,
        frontend: usize,
        session: u64,
        asked_at: bazaar_domain::MonotonicTime,
        record: &mut Record,
    ) {
        let now = self.now(Owner::Catalog);
        let request = SubscribeRequest { frontend: frontend as u128, session };
        let reply = self.catalog().ledger.subscribe(&request, now);
        record.note(|| format!("the catalog replies {:?}", reply.lease));
        if reply.lease != FrontendLease::Refused {
            self.network().send(Message::Reply { frontend, asked_at, reply });
        }
    }

    fn take_lease(
        &mut self,
        frontend: usize,
        asked_at: bazaar_domain::MonotonicTime,
        reply: &SubscribeReply,
        record: &mut Record,
    ) {
        let now = self.now(Owner::Frontend(frontend));
        let cache = &mut self.frontend(frontend).cache;
        cache.lease_reply(reply, asked_at, now);
        if cache.session(now) > 1 && cache.leased_until(now).is_some() {
            record.goals.add(Goal::LeasedAgain);
        }
    }

    fn take_ack(&mut self, ack: InvalidationAck, record: &mut Record) {
        let is_accepted = self.catalog().ledger.acknowledge(ack);
        record.goals.add(if is_accepted { Goal::AckCounted } else { Goal::AckIgnored });
        record.note(|| if is_accepted { "the ack is accepted".into() } else { "the ack is ignored".into() });
    }

    /// A cache miss. Lookups without a lease go to the catalog, whose answers are checked anyway.
    fn start_lookup(&mut self, frontend: usize, stock: usize, bounds: &Bounds) -> Option<()> {
        let now = self.now(Owner::Frontend(frontend));
        let must_see = self.shown.versions[stock];
        let known = self.frontend(frontend);
        let Lookup::Miss(ticket) = known.cache.lookup(&name(stock), now) else { return None };
        if known.flights.iter().any(|flight| flight.stock == stock && !flight.is_prefetch) {
            if !bounds.has_joins || !known.waiters.is_empty() {
                return None;
            }
            known.waiters.push(Waiter { stock, must_see, sharing: Sharing::default(), is_waiting: true });
            return Some(());
        }
        known.flights.push(InFlightFetch { stock, ticket, is_prefetch: false, must_see, answer: None });
        if bounds.has_slow_fetches {
            return Some(());
        }
        let flight = known.flights.len() - 1;
        self.answer_fetch(frontend, flight)
    }

    fn answer_fetch(&mut self, frontend: usize, flight: usize) -> Option<()> {
        let now = self.now(Owner::Catalog);
        let stock = self.frontends[frontend].flights[flight].stock;
        let reading = self.catalog().ledger.lookup(frontend as u128, name(stock), now);
        let read = reading.value.filter(|_| reading.serving == Serving::Yes)?;
        let answer = StockResponse::new(StockView::from(&read), reading.index, None);
        let flight = &mut self.frontend(frontend).flights[flight];
        if read.version >= flight.must_see {
            // The response satisfies the lookup that sent the fetch.
            flight.must_see = 0;
        }
        flight.answer = Some((Arc::new(answer), reading.cacheable));
        Some(())
    }

    fn receive_fetch(&mut self, frontend: usize, flight: usize, bounds: &Bounds, record: &mut Record) -> Option<()> {
        let now = self.now(Owner::Frontend(frontend));
        let known = self.frontend(frontend);
        let landed = known.flights.remove(flight);
        let (answer, cacheable) = landed.answer?;
        if landed.is_prefetch {
            let kept = known.cache.refill(landed.ticket, &answer, cacheable, now);
            record.goals.add(if kept { Goal::Prefetched } else { Goal::FillRefused });
            return Some(());
        }
        let is_full = known.cache.names().count() == bounds.cache_size;
        let is_new = !known.cache.names().any(|name| name == answer.stock.name);
        let kept = known.cache.fill(landed.ticket, &answer, cacheable, now);
        record.note(|| format!("version {} is {}", answer.stock.version, if kept { "cached" } else { "not cached" }));
        match kept {
            true if is_full && is_new => record.goals.add(Goal::Evicted),
            true => {}
            false => record.goals.add(Goal::FillRefused),
        }
        let version = answer.stock.version;
        end_lookup(self, &frontend_name(frontend), landed.stock, landed.must_see, version, record);
        self.wake_waiters(frontend, landed.stock, version, record);
        Some(())
    }

    fn wake_waiters(&mut self, frontend: usize, stock: usize, version: u64, record: &mut Record) {
        if self.frontends[frontend].waiters.is_empty() {
            return;
        }
        let (ended, waiting): (Vec<Waiter>, Vec<Waiter>) = self.frontends[frontend]
            .waiters
            .iter()
            .partition(|waiter| waiter.stock == stock && waiter.is_waiting && waiter.sharing.is_allowed());
        let known = self.frontend(frontend);
        known.waiters = waiting;
        for waiter in known.waiters.iter_mut().filter(|waiter| waiter.stock == stock && waiter.is_waiting) {
            waiter.sharing.waited();
            waiter.is_waiting = false;
        }
        for waiter in ended {
            record.goals.add(Goal::Shared);
            record.note(|| "a waiting lookup shares the answer".into());
            end_lookup(self, &frontend_name(frontend), stock, waiter.must_see, version, record);
        }
    }

    fn resume_lookup(&mut self, frontend: usize, waiter: usize, record: &mut Record) -> Option<()> {
        let now = self.now(Owner::Frontend(frontend));
        let known = self.frontend(frontend);
        let Waiter { stock, must_see, .. } = known.waiters[waiter];
        match known.cache.lookup(&name(stock), now) {
            Lookup::Miss(_) if known.flights.iter().any(|flight| flight.stock == stock && !flight.is_prefetch) => {
                known.waiters[waiter].is_waiting = true;
            }
            // It fetches like any new lookup.
            Lookup::Miss(_) | Lookup::Bypass(_) => drop(known.waiters.remove(waiter)),
            Lookup::Hit(answer) => {
                known.waiters.remove(waiter);
                end_lookup(self, &frontend_name(frontend), stock, must_see, answer.stock.version, record);
            }
        }
        Some(())
    }
}

/// Like the catalog's store.
fn store(disk: &mut InventoryCopy, change: &Change) {
    disk.applied = change.through;
    match &change.update {
        StockUpdate::Changed(stocks) => disk.stocks.extend(stocks.iter().map(|stock| (stock.name, *stock))),
        StockUpdate::All(stocks) => disk.stocks.clone_from(stocks),
    }
}
