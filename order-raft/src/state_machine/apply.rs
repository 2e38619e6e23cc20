//! Applies log entries: one outcome for each key, order numbers without gaps, and a digest over all orders.
//!
//! The result depends only on the log. Nothing here reads a clock, draws a random number or iterates over an unordered
//! map, so all replicas store the same bytes, however the entries were batched.

use std::{collections::BTreeMap, fmt, iter};

use bazaar_domain::{
    Command, IdempotencyKey, Listing, Operation, Order, Outcome, Rejection, StockChange, StockName, Timestamp, Trade,
    inventory::{StockRecord, decide, decide_listing},
    order::{Decision, StoredOutcome},
    records::{Record, digest::Digest, v1},
    version::ClusterVersion,
};
use serde::{Deserialize, Serialize};

/// The store keeps the digest at each multiple of this order number. The digest at any other number is computed from
/// the nearest stored one.
pub const DIGEST_EVERY_ORDERS: u64 = 1_024;

/// The store failed, or holds a record that cannot be read. The process must stop.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StoreFault(pub String);

/// Finds the outcomes of earlier entries. Everything else that apply needs is in [`AppliedState`].
pub trait OutcomeLookup {
    /// The stored outcome of each key, in the same order. Called once per command, because a database finds many keys
    /// together faster than one by one.
    fn outcomes<'k>(
        &self,
        keys: impl Iterator<Item = &'k IdempotencyKey>,
    ) -> Result<Vec<Option<StoredOutcome>>, StoreFault>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Totals {
    /// The number of orders, which is also the number of the last one.
    pub orders: u64,
    /// The digest over the orders 1 to `orders`.
    pub digest: Digest,
}

/// The part of the replicated state that is kept in memory. Orders and outcomes are in the store.
#[derive(Clone, Default)]
pub struct AppliedState {
    pub stocks: BTreeMap<StockName, StockRecord>,
    pub totals: Totals,
    /// The highest version of all applied entries; 0 before the first one, and in files of versions 1 and 2.
    pub version: ClusterVersion,
}

impl fmt::Debug for AppliedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AppliedState").field("stocks", &self.stocks.len()).field("totals", &self.totals).finish()
    }
}

/// Changes that the store must write together.
#[derive(Debug, Default)]
pub struct Changes {
    /// New orders: number and encoded record.
    pub orders: Vec<(u64, Vec<u8>)>,
    pub outcomes: BTreeMap<IdempotencyKey, StoredOutcome>,
    /// The changed stocks, each with the cluster version of its last change, which decides its layout.
    pub stocks: BTreeMap<StockName, ClusterVersion>,
    /// Digests to store, by order number.
    pub digests: Vec<(u64, Digest)>,
}

/// The result of one entry.
#[derive(Debug)]
pub struct AppliedEntry {
    /// One decision for each operation, for the proposer.
    pub decisions: Vec<Decision>,
    /// One change for each stock that the entry has changed, in name order, for the catalog.
    pub changed: Vec<StockChange>,
}

/// Applies entries to the state in memory and collects the changes for the store.
pub struct Applier<'a, L> {
    state: &'a mut AppliedState,
    stored: &'a L,
    pub changes: Changes,
    /// The log index of the current entry.
    index: u64,
    /// The time of the current entry.
    time: Option<Timestamp>,
    /// The stocks that the current entry has changed so far.
    changed: BTreeMap<StockName, StockChange>,
}

impl<'a, L: OutcomeLookup> Applier<'a, L> {
    pub fn new(state: &'a mut AppliedState, stored: &'a L) -> Self {
        Self { state, stored, changes: Changes::default(), index: 0, time: None, changed: BTreeMap::new() }
    }

    /// Applies the command of the entry at `index`.
    ///
    /// # Errors
    /// If the store fails. The state in memory is then incomplete and must not be used.
    pub fn apply(&mut self, index: u64, command: &Command) -> Result<AppliedEntry, StoreFault> {
        (self.index, self.time) = (index, command.time);
        // Entries that were proposed while the version was being raised still name the old one. It must not fall again.
        self.state.version = self.state.version.max(command.version);
        let stored = self.stored.outcomes(command.operations.iter().map(Operation::key))?;
        assert_eq!(stored.len(), command.operations.len(), "one lookup result for each key");
        let mut decisions = Vec::with_capacity(stored.len());
        for (operation, stored) in command.operations.iter().zip(stored) {
            decisions.push(self.decide_once(operation, stored)?);
        }
        Ok(AppliedEntry { decisions, changed: std::mem::take(&mut self.changed).into_values().collect() })
    }

    /// Executes an operation unless its key is known. `stored` is what the store has under the key.
    ///
    /// Raft alone executes a request at least once: if a leader commits it and crashes, the retry is committed again.
    /// Stored outcomes make that exactly once (Ongaro's thesis, section 6.3, with keys in place of sessions).
    fn decide_once(&mut self, operation: &Operation, stored: Option<StoredOutcome>) -> Result<Decision, StoreFault> {
        // The store lacks the newest outcomes, such as those of earlier operations in this entry.
        let mut key = operation.key().clone();
        let mut known = self.changes.outcomes.get(&key).copied().or(stored);
        // Quotes and spaces around a key are not part of it. The spelling as it was sent comes first, because old data
        // can have it in that form, and its retry would otherwise trade a second time.
        if known.is_none()
            && self.state.version > v1::LAST_VERSION
            && let Some(normalized) = key.normalized()
        {
            key = normalized;
            known = self.changes.outcomes.get(&key).copied().or(self.stored.outcomes(iter::once(&key))?[0]);
        }
        let fingerprint = operation.fingerprint();
        match known {
            // A retry. It gets the first outcome, even if it would be decided differently by now.
            Some(known) if known.fingerprint == fingerprint => Ok(Decision::Replayed(known.outcome)),
            // A mistake of the client. Nothing is stored, so that retries of the first request still get their outcome.
            Some(_) => Ok(Decision::KeyReused),
            // Rejections are stored too. Otherwise a delayed copy of the request could succeed after the client was
            // told that it has failed.
            None => {
                let result = self.execute(&key, operation);
                let decision = result.unwrap_or_else(|rejection| Decision::Fresh(Outcome::Rejected(rejection)));
                let outcome = decision.outcome().expect("an executed operation has an outcome");
                self.changes.outcomes.insert(key, StoredOutcome { fingerprint, log_index: self.index, outcome });
                Ok(decision)
            }
        }
    }

    /// Nothing is rolled back after a rejection, so each operation must finish its checks before its first change.
    fn execute(&mut self, key: &IdempotencyKey, operation: &Operation) -> Result<Decision, Rejection> {
        match operation {
            Operation::Trade(trade) => self.trade(key, trade),
            Operation::Listing(listing) => self.listing(listing),
        }
    }

    fn trade(&mut self, key: &IdempotencyKey, trade: &Trade) -> Result<Decision, Rejection> {
        let before = *self.state.stocks.get(&trade.name).ok_or(Rejection::StockNotFound)?;
        let stock = decide(Some(&before.stock), trade)?;
        v1::check_volume(self.state.version, &before.stock, trade)?;
        self.put_stock(StockRecord { stock, ..before });
        // Only accepted trades take a number, so there are no gaps.
        let number = self.state.totals.orders + 1;
        self.put_order(&Order {
            number,
            key: key.clone(),
            name: trade.name,
            side: trade.side,
            quantity: trade.quantity,
            price: stock.price,
            stock_version: stock.version,
            log_index: self.index,
            time: self.time,
            reference: trade.reference.clone(),
        });
        Ok(Decision::Ordered { number, stock_version: stock.version, price: stock.price, time: self.time })
    }

    fn listing(&mut self, listing: &Listing) -> Result<Decision, Rejection> {
        let before = self.state.stocks.get(&listing.name);
        let stock = decide_listing(before.map(|record| &record.stock), self.state.stocks.len(), listing)?;
        let stock = v1::interpret(self.state.version, stock);
        let (quantity, listed) = before.map_or((0, 0), |record| (record.stock.quantity, record.listed));
        let added = stock.quantity.cast_signed() - quantity.cast_signed();
        // Nothing limits the sum of all restocks, and an overflow would stop every replica at this entry.
        self.put_stock(StockRecord { stock, listed: listed.wrapping_add(added) });
        Ok(Decision::Fresh(Outcome::Listed { stock_version: stock.version }))
    }

    /// The only way to change a stock. It tells the store and the catalog, which invalidates the caches.
    fn put_stock(&mut self, record: StockRecord) {
        let stock = record.stock;
        let previous_version = self.state.stocks.insert(stock.name, record).map(|before| before.stock.version);
        assert_eq!(stock.version, previous_version.unwrap_or(0) + 1, "each change raises the version by one");
        self.changes.stocks.insert(stock.name, self.state.version);
        // The catalog needs the version from before the entry, and the stock from after it.
        self.changed.entry(stock.name).or_insert(StockChange { previous_version, stock }).stock = stock;
    }

    /// The only way to add an order.
    fn put_order(&mut self, order: &Order) {
        assert_eq!(order.number, self.state.totals.orders + 1, "order numbers have no gaps");
        let record = order.to_record(self.state.version);
        let digest = self.state.totals.digest.extended_by_record(&record);
        self.state.totals = Totals { orders: order.number, digest };
        if order.number.is_multiple_of(DIGEST_EVERY_ORDERS) {
            self.changes.digests.push((order.number, digest));
        }
        self.changes.orders.push((order.number, record));
    }
}
