//! The applied state of a replica: the real state machine over an in-memory store.

use std::{collections::BTreeMap, ops::Bound, rc::Rc};

use bazaar_domain::{
    Command, IdempotencyKey, Listing, Order, Outcome, Stock, codec,
    internal::{InventorySnapshot, OrderRead, OrderReadAnswer},
    order::{Decision, StoredOutcome, digest::Digest},
};
use bazaar_order_raft::state_machine::{
    apply::{AppliedState, Applier, OutcomeLookup, StoreFault, Totals},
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
}

impl OutcomeLookup for MemoryStore {
    fn outcomes<'k>(
        &self,
        keys: impl Iterator<Item = &'k IdempotencyKey>,
    ) -> Result<Vec<Option<StoredOutcome>>, StoreFault> {
        Ok(keys.map(|key| self.outcomes.get(key).copied()).collect())
    }
}

/// The effects of an entry, for the oracle.
#[derive(Debug, Clone, PartialEq)]
pub struct AppliedEntry {
    pub position: Position,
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
        let (_, note) = state.apply(position, Some(&Command::Listings(listings)), &mut RecentEntries::starting_at(0));
        (state, note)
    }

    /// Applies the next entry; `None` is an entry without a command.
    pub fn apply(
        &mut self,
        position: Position,
        command: Option<&Command>,
        recent: &mut RecentEntries,
    ) -> (Vec<Decision>, AppliedEntry) {
        assert_eq!(position.index, self.last.index + 1, "entries are applied in order");
        self.last = position;
        let mut note =
            AppliedEntry { position, digest: Digest::default(), orders: 0, outcomes: Vec::new(), stocks: Vec::new() };
        let mut decisions = Vec::new();
        let mut published = Vec::new();
        if let Some(command) = command {
            let mut applier = Applier::new(&mut self.state, &self.store);
            let applied =
                applier.apply(position.index, None, command.clone()).expect("a store in memory does not fail");
            let changes = applier.changes;
            note.stocks = changes.stocks.iter().map(|name| self.state.stocks[name].stock).collect();
            note.outcomes = changes.outcomes.iter().map(|(key, outcome)| (key.clone(), *outcome)).collect();
            self.store.orders.extend(changes.orders.into_iter().map(|(_, record)| Rc::from(record)));
            self.store.outcomes.extend(changes.outcomes);
            decisions = applied.decisions;
            published.push(RecentEntry { index: position.index, changed: applied.changed, context: None });
        }
        recent.extend(published, position.index);
        note.digest = self.state.totals.digest;
        note.orders = self.state.totals.orders;
        (decisions, note)
    }

    /// Number of the last order, and the digest over all.
    pub fn totals(&self) -> Totals {
        self.state.totals
    }

    /// Answers an order read like the real state machine. Also returns the highest log index that the answer shows.
    pub fn read(&self, read: &OrderRead) -> (OrderReadAnswer, u64) {
        match read {
            OrderRead::ByNumber(number) => self.one_order(*number),
            OrderRead::Newest => self.one_order(self.state.totals.orders),
            OrderRead::ByKey(key) => match self.store.outcomes.get(key).copied() {
                None => (OrderReadAnswer::Key(None), 0),
                Some(stored) => {
                    let order = match stored.outcome {
                        Outcome::Accepted { number, .. } => self.order(number),
                        Outcome::Listed { .. } | Outcome::Rejected(_) => None,
                    };
                    (OrderReadAnswer::Key(Some((stored, order))), stored.log_index)
                }
            },
            OrderRead::After { after, limit } => {
                let mut orders: Vec<Order> =
                    (after + 1..).map_while(|number| self.order(number)).take(limit + 1).collect();
                let more = orders.len() > *limit;
                orders.truncate(*limit);
                (OrderReadAnswer::Page { orders, more, log_index: self.last.index }, self.last.index)
            }
            OrderRead::Stocks { from, limit } => {
                let stocks = self.state.stocks.range((*from, Bound::Unbounded)).take(*limit);
                let stocks = stocks.map(|(_, record)| record.stock).collect();
                (OrderReadAnswer::Stocks { stocks, log_index: self.last.index }, self.last.index)
            }
        }
    }

    fn one_order(&self, number: u64) -> (OrderReadAnswer, u64) {
        let order = self.order(number);
        let shows = order.as_ref().map_or(0, |order| order.log_index);
        (OrderReadAnswer::Order(order), shows)
    }

    fn order(&self, number: u64) -> Option<Order> {
        let record = self.store.orders.get(usize::try_from(number.checked_sub(1)?).ok()?)?;
        Some(codec::decode(record).expect("it was encoded here"))
    }

    pub fn inventory(&self) -> InventorySnapshot {
        let stocks = self.state.stocks.values().map(|record| record.stock).collect();
        InventorySnapshot { cluster_id: CLUSTER.into(), index: self.last.index, stocks }
    }
}
