//! Checks every entry against the model, and every response against the entries and against what clients have seen.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bazaar_domain::{
    self, CommitStatus, ErrorKind, IdempotencyKey, Operation, Order, Outcome, StockName,
    basket::BasketState,
    order::{Decision, StoredOutcome},
    query::{OrderByNumber, OrdersAfter, OutcomeByKey, Page, Query, QueryResult, StocksFrom, TypedQuery},
};
use bazaar_reference::Model;

use crate::{
    counters::{Counter, Counters},
    message::Reply,
    plan::{Action, Op},
    raft::Position,
    state::AppliedEntry,
};

/// Describes a broken promise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation(pub String);

/// What clients had seen when an operation began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Before {
    version: u64,
    orders: u64,
    key_is_known: bool,
}

#[derive(Debug, Default)]
pub struct Oracle {
    notes: BTreeMap<u64, AppliedEntry>,
    /// The versions of each stock that a client may see: those at the end of an entry. With quantity and log index.
    stocks: BTreeMap<(StockName, u64), (u64, u64)>,
    outcomes: BTreeMap<IdempotencyKey, StoredOutcome>,
    model: Model,
    shown: BTreeMap<StockName, u64>,
    orders_shown: u64,
    known_keys: BTreeSet<IdempotencyKey>,
}

type Verdict = Result<(), Violation>;

fn violated(text: String) -> Verdict {
    Err(Violation(text))
}

impl Oracle {
    /// Starts with the entry that lists the stocks.
    pub fn new(stocks: AppliedEntry) -> Self {
        let mut oracle = Self::default();
        let index = stocks.position.index;
        oracle.applied(stocks).expect("listings match the model");
        oracle.show_entry(index);
        oracle
    }

    /// Records an entry when the first replica applies it. Every other replica must get the same result.
    pub fn applied(&mut self, note: AppliedEntry) -> Verdict {
        if let Some(known) = self.notes.get(&note.position.index) {
            return if *known == note {
                Ok(())
            } else {
                violated(format!(
                    "two replicas applied different entries at {}: {known:?} and {note:?}",
                    note.position.index
                ))
            };
        }
        let index = note.position.index;
        for (key, stored) in &note.outcomes {
            if let Some(known) = self.outcomes.insert(key.clone(), stored.clone()) {
                return violated(format!("key {} got a second outcome: {known:?}, then {stored:?}", key.as_str()));
            }
        }
        let expected = note.command.as_ref().map(|command| self.model.apply(index, command)).unwrap_or_default();
        if note.decisions != expected.decisions {
            return violated(format!(
                "entry {index} was decided as {:?}, expected {:?}",
                note.decisions, expected.decisions
            ));
        }
        if !note.stocks.iter().eq(expected.changes.iter().map(|change| &change.stock)) {
            return violated(format!(
                "entry {index} left the stocks {:?}, expected {:?}",
                note.stocks, expected.changes
            ));
        }
        if (note.orders, note.digest) != (self.model.orders.len() as u64, self.model.digest()) {
            return violated(format!("the orders after entry {index} differ from those of the model"));
        }
        self.stocks.extend(note.stocks.iter().map(|stock| ((stock.name, stock.version), (stock.quantity, index))));
        self.notes.insert(index, note);
        Ok(())
    }

    /// What clients have seen before an operation begins.
    pub fn before(&self, action: &Action) -> Before {
        match action {
            Action::Lookup { stock } => Before { version: self.shown[stock], ..Before::default() },
            Action::Write(_) => Before::default(),
            Action::Read(Query::Stocks(StocksFrom { from: Bound::Included(stock), .. })) => {
                Before { version: self.shown.get(stock).copied().unwrap_or_default(), ..Before::default() }
            }
            Action::Read(Query::Outcome(OutcomeByKey(key))) => {
                Before { key_is_known: self.known_keys.contains(key), ..Before::default() }
            }
            Action::Read(_) => Before { orders: self.orders_shown, ..Before::default() },
        }
    }

    /// Checks a response. Returns the position of the entry that it shows, which must be durable.
    pub fn answered(&mut self, action: &Action, before: Before, reply: &Reply) -> Result<Option<Position>, Violation> {
        match (action, reply) {
            (_, Reply::Failed(_)) => Ok(None),
            (Action::Lookup { stock }, Reply::Stock(view)) => {
                let Some(view) = view else { return Err(Violation(format!("{stock} is reported as not listed"))) };
                self.show_stock(*stock, before, view.version, view.quantity).map(|()| None)
            }
            (Action::Write(operation), Reply::Decided(decision)) => self.decided(operation, decision.clone()),
            (Action::Read(read), Reply::Read(answer)) => self.read(read, before, answer).map(|()| None),
            (action, reply) => unreachable!("{reply:?} is no answer to {action}"),
        }
    }

    fn decided(&mut self, operation: &Operation, decision: Decision) -> Result<Option<Position>, Violation> {
        let Some(stored) = self.outcomes.get(operation.key()).cloned() else {
            return Err(Violation(format!(
                "{decision:?} under {}, which no replica has applied",
                operation.key().as_str()
            )));
        };
        let is_same = stored.fingerprint == operation.fingerprint();
        let is_true =
            if is_same { decision.outcome() == Some(stored.outcome.clone()) } else { decision == Decision::KeyReused };
        if !is_true {
            return Err(Violation(format!("{decision:?} under {}, which has {stored:?}", operation.key().as_str())));
        }
        self.known_keys.insert(operation.key().clone());
        self.show_entry(stored.log_index);
        Ok(self.notes.get(&stored.log_index).map(|note| note.position))
    }

    /// Checks a stock that the catalog, a cache or the leader returned.
    fn show_stock(&mut self, stock: StockName, before: Before, version: u64, quantity: u64) -> Verdict {
        if version < before.version {
            return violated(format!(
                "a lookup of {stock} showed version {version}, after version {} had been shown",
                before.version
            ));
        }
        let Some(&(_, index)) = self.stocks.get(&(stock, version)).filter(|(actual, _)| *actual == quantity) else {
            return violated(format!("{stock} never had the quantity {quantity} at version {version}"));
        };
        self.show_entry(index);
        Ok(())
    }

    fn read(&mut self, read: &Query, before: Before, answer: &QueryResult) -> Verdict {
        let corrupt = |error: bazaar_domain::ApiError| Violation(error.message);
        match read {
            Query::Find(_) | Query::Basket(_) | Query::Holds(_) | Query::Positions(_) | Query::Changed(_) => {
                unreachable!("no simulated client sends {read:?}")
            }
            Query::Stocks(query) => {
                let stocks = query.decode_output(answer).map_err(corrupt)?.items;
                match stocks.first().filter(|stock| Bound::Included(stock.name) == query.from) {
                    Some(stock) => self.show_stock(stock.name, before, stock.version, stock.quantity),
                    None if before.version > 0 => violated("a listed stock is reported as missing".to_owned()),
                    None => Ok(()),
                }
            }
            Query::Order(query @ OrderByNumber(number)) => match query.decode_output(answer).map_err(corrupt)? {
                None if *number <= before.orders => {
                    violated(format!("order {number} is reported as missing, after order {} was shown", before.orders))
                }
                Some(order) if order.number != *number => violated(format!("order {number} is shown as {order:?}")),
                order => order.iter().try_for_each(|order| self.show_order(order)),
            },
            Query::Newest(query) => {
                let newest = query.decode_output(answer).map_err(corrupt)?;
                let number = newest.as_ref().map_or(0, |order| order.number);
                if number < before.orders {
                    return violated(format!(
                        "order {number} is reported as the newest, after order {} was shown",
                        before.orders
                    ));
                }
                newest.iter().try_for_each(|order| self.show_order(order))
            }
            Query::Outcome(query @ OutcomeByKey(key)) => match &query.decode_output(answer).map_err(corrupt)? {
                None if before.key_is_known => {
                    violated(format!("key {} is reported as unknown, after a client saw its outcome", key.as_str()))
                }
                None => Ok(()),
                Some((stored, order)) => {
                    if self.outcomes.get(key) != Some(stored) {
                        return violated(format!("key {} is shown with {stored:?}", key.as_str()));
                    }
                    self.known_keys.insert(key.clone());
                    order.iter().try_for_each(|order| self.show_order(order))
                }
            },
            Query::Orders(query @ OrdersAfter { after, .. }) => {
                let Page { items: orders, more, .. } = query.decode_output(answer).map_err(corrupt)?;
                let through = after + orders.len() as u64;
                if !orders.iter().map(|order| order.number).eq(after + 1..=through) {
                    return violated(format!("the orders after {after} are reported as {orders:?}"));
                }
                if !more && through < before.orders {
                    return violated(format!(
                        "order {through} is reported as the last, after order {} was shown",
                        before.orders
                    ));
                }
                orders.iter().try_for_each(|order| self.show_order(order))
            }
        }
    }

    /// Checks that an order was really made. No later answer may be older.
    fn show_order(&mut self, order: &Order) -> Verdict {
        if !self.model.orders.contains(order) {
            return violated(format!("this order was never made: {order:?}"));
        }
        self.show_entry(order.log_index);
        Ok(())
    }

    /// After a client has seen a part of an entry, all clients must see all of it. Otherwise they could see half a basket.
    fn show_entry(&mut self, index: u64) {
        let note = &self.notes[&index];
        self.orders_shown = self.orders_shown.max(note.orders);
        for stock in &note.stocks {
            let shown = self.shown.entry(stock.name).or_default();
            *shown = (*shown).max(stock.version);
        }
    }

    /// After the run, checks that no trade was applied whose clients were all told that it was not.
    pub fn refused_trades_did_not_happen(&self, ops: &[Op], replies: &[Option<Reply>]) -> Verdict {
        let is_refused = |reply: &Option<Reply>| {
            matches!(reply, Some(Reply::Failed(error))
                if error.outcome == Some(CommitStatus::NotApplied) && error.kind != ErrorKind::OutcomeUnknown)
        };
        for key in self.outcomes.keys() {
            let of_key = |op: &Op| matches!(&op.action, Action::Write(operation) if operation.key() == key);
            let mut replies_to_key =
                ops.iter().zip(replies).filter(|(op, _)| of_key(op)).map(|(_, reply)| reply).peekable();
            if replies_to_key.peek().is_some() && replies_to_key.all(is_refused) {
                return violated(format!("key {} was reported as not applied, but was applied", key.as_str()));
            }
        }
        Ok(())
    }

    pub fn newest(&self, stock: StockName) -> u64 {
        self.stocks.range((stock, 0)..=(stock, u64::MAX)).next_back().map_or(0, |((_, version), _)| *version)
    }

    pub fn have_holds_ended(&self) -> bool {
        self.model.holds().next().is_none()
    }

    /// Counts what the applied entries have done.
    pub fn count(&self, counters: &mut Counters) {
        let Model { orders, baskets, .. } = &self.model;
        let holds = |state| baskets.iter().filter(|basket| basket.expires.is_some() && basket.state == state).count();
        let rejected = self.outcomes.values().filter(|stored| matches!(stored.outcome, Outcome::BasketRejected(_)));
        let shared = self.notes.values().filter(|note| note.position.index > 1 && note.outcomes.len() > 1);
        for (counter, times) in [
            (Counter::Order, orders.len()),
            (Counter::SharedEntry, shared.count()),
            (Counter::RejectedBasket, rejected.count()),
            (Counter::ConfirmedHold, holds(BasketState::Confirmed)),
            (Counter::CancelledHold, holds(BasketState::Cancelled)),
            (Counter::ExpiredHold, holds(BasketState::Expired)),
            (Counter::Return, orders.iter().filter(|order| order.returns.is_some()).count()),
        ] {
            counters.add(counter, times as u64);
        }
    }
}
