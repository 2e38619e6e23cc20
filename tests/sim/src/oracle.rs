//! Checks every response against the entries as first applied and against what clients have seen.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bazaar_domain::{
    self, CommitStatus, ErrorKind, IdempotencyKey, Order, Outcome, Side, Stock, StockName, Trade,
    order::{Decision, StoredOutcome},
    query::{OrderByNumber, OrdersAfter, OutcomeByKey, Page, Query, QueryResult, StocksFrom, TypedQuery},
};

use crate::{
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
    /// The versions of each stock that a client may see: those at the end of an entry.
    stocks: BTreeMap<(StockName, u64), Stock>,
    outcomes: BTreeMap<IdempotencyKey, StoredOutcome>,
    /// The key of each order.
    orders: BTreeMap<u64, IdempotencyKey>,
    /// The quantities that follow from the trades so far.
    quantities: BTreeMap<StockName, u64>,
    /// All trades that clients send, by key.
    trades: BTreeMap<IdempotencyKey, Vec<Trade>>,
    shown: BTreeMap<StockName, u64>,
    orders_shown: u64,
    known_keys: BTreeSet<IdempotencyKey>,
}

type Verdict = Result<(), Violation>;

fn violated(text: String) -> Verdict {
    Err(Violation(text))
}

impl Oracle {
    /// Starts with these stocks, and the operations that clients will send.
    pub fn new<'a>(stocks: AppliedEntry, ops: impl Iterator<Item = &'a Op>) -> Self {
        let mut oracle = Self::default();
        for stock in &stocks.stocks {
            oracle.stocks.insert((stock.name, stock.version), *stock);
            oracle.quantities.insert(stock.name, stock.quantity);
            oracle.shown.insert(stock.name, stock.version);
        }
        oracle.notes.insert(stocks.position.index, stocks);
        ops.for_each(|op| oracle.expect(op));
        oracle
    }

    pub fn expect(&mut self, op: &Op) {
        if let Action::Trade(trade) = &op.action {
            self.trades.entry(trade.key.clone()).or_default().push(trade.clone());
        }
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
        let before = self.notes.values().next_back().map_or(0, |last| last.orders);
        let mut numbers = Vec::new();
        for (key, stored) in &note.outcomes {
            if let Some(known) = self.outcomes.insert(key.clone(), stored.clone()) {
                return violated(format!("key {} got a second outcome: {known:?}, then {stored:?}", key.as_str()));
            }
            if let Outcome::Accepted { number, .. } = stored.outcome {
                numbers.push(number);
                self.orders.insert(number, key.clone());
                self.count(key, stored);
            }
        }
        numbers.sort_unstable();
        if !numbers.iter().copied().eq(before + 1..=note.orders) {
            return violated(format!("orders {numbers:?} follow order {before}, and there are {}", note.orders));
        }
        for stock in &note.stocks {
            if self.quantities.get(&stock.name) != Some(&stock.quantity) {
                return violated(format!(
                    "{stock:?} does not match the quantity from its trades: {:?}",
                    self.quantities.get(&stock.name)
                ));
            }
            self.stocks.insert((stock.name, stock.version), *stock);
        }
        self.notes.insert(note.position.index, note);
        Ok(())
    }

    fn count(&mut self, key: &IdempotencyKey, stored: &StoredOutcome) {
        let sent = self.trades.get(key).into_iter().flatten();
        let Some(trade) = sent.into_iter().find(|trade| trade.fingerprint() == stored.fingerprint) else { return };
        let quantity = self.quantities.entry(trade.name).or_default();
        *quantity = match trade.side {
            Side::Buy => quantity.wrapping_sub(trade.quantity.get()),
            Side::Sell => quantity.wrapping_add(trade.quantity.get()),
        };
    }

    /// What clients have seen before an operation begins.
    pub fn before(&self, action: &Action) -> Before {
        match action {
            Action::Lookup { stock } => Before { version: self.shown[stock], ..Before::default() },
            Action::Trade(_) => Before::default(),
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
            (Action::Trade(trade), Reply::Decided(decision)) => self.decided(trade, decision.clone()),
            (Action::Read(read), Reply::Read(answer)) => self.read(read, before, answer).map(|()| None),
            (action, reply) => unreachable!("{reply:?} is no answer to {action}"),
        }
    }

    fn decided(&mut self, trade: &Trade, decision: Decision) -> Result<Option<Position>, Violation> {
        let Some(stored) = self.outcomes.get(&trade.key).cloned() else {
            return Err(Violation(format!("{decision:?} under {}, which no replica has applied", trade.key.as_str())));
        };
        let is_same = stored.fingerprint == trade.fingerprint();
        let is_true =
            if is_same { decision.outcome() == Some(stored.outcome.clone()) } else { decision == Decision::KeyReused };
        if !is_true {
            return Err(Violation(format!("{decision:?} under {}, which has {stored:?}", trade.key.as_str())));
        }
        self.known_keys.insert(trade.key.clone());
        if let (true, Outcome::Accepted { number, stock_version }) = (is_same, stored.outcome) {
            self.show_version(trade.name, stock_version);
            self.orders_shown = self.orders_shown.max(number);
        }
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
        if self.stocks.get(&(stock, version)).is_none_or(|actual| actual.quantity != quantity) {
            return violated(format!("{stock} never had the quantity {quantity} at version {version}"));
        }
        self.show_version(stock, version);
        Ok(())
    }

    fn read(&mut self, read: &Query, before: Before, answer: &QueryResult) -> Verdict {
        let corrupt = |error: bazaar_domain::ApiError| Violation(error.message);
        match read {
            Query::Find(_) | Query::Basket(_) | Query::Holds(_) | Query::Positions(_) | Query::Changed(_) => {
                unreachable!("no test sends these")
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
        if self.orders.get(&order.number) != Some(&order.key) {
            return violated(format!("this order was never made: {order:?}"));
        }
        self.show_version(order.name, order.stock_version);
        self.orders_shown = self.orders_shown.max(order.number);
        Ok(())
    }

    fn show_version(&mut self, stock: StockName, version: u64) {
        let shown = self.shown.entry(stock).or_default();
        *shown = (*shown).max(version);
    }

    /// After the run, checks that no trade was applied whose clients were all told that it was not.
    pub fn refused_trades_did_not_happen(&self, ops: &[Op], replies: &[Option<Reply>]) -> Verdict {
        let is_refused = |reply: &Option<Reply>| {
            matches!(reply, Some(Reply::Failed(error))
                if error.outcome == Some(CommitStatus::NotApplied) && error.kind != ErrorKind::OutcomeUnknown)
        };
        for key in self.outcomes.keys() {
            let of_key = |op: &Op| matches!(&op.action, Action::Trade(trade) if trade.key == *key);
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

    pub fn shared_entries(&self) -> u64 {
        self.notes.values().filter(|note| note.position.index > 1 && note.outcomes.len() > 1).count() as u64
    }

    pub fn orders(&self) -> u64 {
        self.orders.len() as u64
    }
}
