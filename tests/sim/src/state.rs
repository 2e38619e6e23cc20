//! The applied state of a replica: the real state machine over an in-memory store.

use std::{collections::BTreeMap, ops::Bound, rc::Rc};

use bazaar_domain::{
    Command, IdempotencyKey, Listing, Order, Outcome, Stock,
    digest::Digest,
    internal::InventorySnapshot,
    order::{Decision, StoredOutcome},
    query::{Page, Query, QueryResult, TypedQuery},
};
use bazaar_order_raft::raft::fault::Fault;
use bazaar_order_raft::state_machine::{
    apply::{AppliedState, Applier, Store, Totals},
    holds::Holds,
    recent::{RecentEntries, RecentEntry},
};

use crate::raft::Position;

pub const CLUSTER: &str = "sim";

/// The content of a snapshot.
#[derive(Debug, Clone, Default)]
pub struct Applied {
    pub last: Position,
    state: AppliedState,
    store: MemoryStore,
}

#[derive(Debug, Clone, Default)]
struct MemoryStore {
    outcomes: BTreeMap<IdempotencyKey, StoredOutcome>,
    /// As records; order 1 is the first.
    orders: Vec<Rc<[u8]>>,
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl Store for MemoryStore {
    fn outcomes<'k>(
        &self,
        keys: impl Iterator<Item = &'k IdempotencyKey>,
    ) -> Result<Vec<Option<StoredOutcome>>, Fault> {
        Ok(keys.map(|key| self.outcomes.get(key).cloned()).collect())
    }

    fn order(&self, number: u64) -> Result<Option<Order>, Fault> {
        let record = number.checked_sub(1).and_then(|index| self.orders.get(index as usize));
        Ok(record.map(|record| bazaar_domain::codec::decode(record).expect("it was encoded here")))
    }

    fn row<T: serde::de::DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, Fault> {
        let record = self.rows.get(key).and_then(Option::as_ref);
        Ok(record.map(|record| bazaar_domain::codec::decode(record).expect("it was encoded here")))
    }
}

/// The effects of an entry, for the oracle.
#[derive(Debug, Clone, PartialEq)]
pub struct AppliedEntry {
    pub position: Position,
    pub command: Option<Rc<Command>>,
    pub decisions: Vec<Decision>,
    /// The digest over all orders afterwards.
    pub digest: Digest,
    /// The number of the last order afterwards.
    pub orders: u64,
    pub outcomes: Vec<(IdempotencyKey, StoredOutcome)>,
    /// Stocks that the entry names, as they are afterwards.
    pub stocks: Vec<Stock>,
}

impl Applied {
    /// The state after one entry that lists these stocks.
    pub fn with_stocks(listings: Vec<Listing>) -> (Self, AppliedEntry) {
        let mut state = Self::default();
        let position = Position { term: 0, index: 1 };
        let (_, note) =
            state.apply(position, Some(&Rc::new(Command::new(listings))), &mut RecentEntries::starting_at(0));
        (state, note)
    }

    /// Applies the next entry; `None` is an entry without a command.
    pub fn apply(
        &mut self,
        position: Position,
        command: Option<&Rc<Command>>,
        recent: &mut RecentEntries,
    ) -> (Vec<Decision>, AppliedEntry) {
        assert_eq!(position.index, self.last.index + 1, "entries are applied in order");
        self.last = position;
        let mut note = AppliedEntry {
            position,
            command: command.cloned(),
            decisions: Vec::new(),
            digest: Digest::default(),
            orders: 0,
            outcomes: Vec::new(),
            stocks: Vec::new(),
        };
        let mut published = Vec::new();
        if let Some(command) = command {
            let mut applier = Applier::new(&mut self.state, &self.store);
            let applied = applier.apply(position.index, command).expect("a store in memory does not fail");
            let changes = applier.changes;
            note.stocks = changes.stocks.iter().map(|name| self.state.stocks[name].stock).collect();
            note.stocks.sort_by_key(|stock| stock.name);
            note.outcomes = changes.outcomes.iter().map(|(key, outcome)| (key.clone(), outcome.clone())).collect();
            self.store.orders.extend(changes.orders.into_iter().map(|(_, record)| Rc::from(record)));
            self.store.outcomes.extend(changes.outcomes);
            self.store.rows.extend(changes.rows);
            note.decisions = applied.decisions;
            published.push(RecentEntry { index: position.index, changed: applied.changed, context: None });
        }
        recent.extend(published, position.index);
        note.digest = self.state.totals.digest;
        note.orders = self.state.totals.orders;
        (note.decisions.clone(), note)
    }

    /// Number of the last order, and the digest over all.
    pub fn totals(&self) -> Totals {
        self.state.totals
    }

    /// Answers an order read like the real state machine. Also returns the highest log index that the response shows.
    pub fn read(&self, read: &Query) -> (QueryResult, u64) {
        let shown = |number| self.order(number).map_or(0, |order| order.log_index);
        let newest = self.state.totals.orders;
        let index = self.last.index;
        match read {
            Query::Order(query) => (query.encode_output(&self.order(query.0)), shown(query.0)),
            Query::Newest(query) => (query.encode_output(&self.order(newest)), shown(newest)),
            Query::Outcome(query) => {
                let found = self.store.outcomes.get(&query.0).map(|stored| match stored.outcome {
                    Outcome::Accepted { number, .. } => (stored.clone(), self.order(number)),
                    _ => (stored.clone(), None),
                });
                (query.encode_output(&found), found.map_or(0, |(stored, _)| stored.log_index))
            }
            Query::Orders(query) => {
                let orders = (query.after + 1..).map_while(|number| self.order(number));
                (query.encode_output(&Page::new(orders, query.limit, index)), index)
            }
            Query::Find(_) | Query::Basket(_) | Query::Holds(_) | Query::Positions(_) | Query::Changed(_) => {
                unreachable!("no simulated client sends {read:?}")
            }
            Query::Stocks(query) => {
                let stocks = self.state.stocks.range((query.from, Bound::Unbounded)).map(|record| record.stock);
                (query.encode_output(&Page::new(stocks, query.limit, index)), index)
            }
        }
    }

    fn order(&self, number: u64) -> Option<Order> {
        self.store.order(number).expect("a store in memory does not fail")
    }

    pub fn holds(&self) -> &Holds {
        &self.state.holds
    }

    pub fn inventory(&self) -> InventorySnapshot {
        let stocks = self.state.stocks.range(..).map(|record| record.stock).collect();
        InventorySnapshot { index: self.last.index, stocks }
    }
}
