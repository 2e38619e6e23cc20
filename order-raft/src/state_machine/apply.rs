//! Applies log entries: one outcome for each key, order numbers without gaps, and a digest over all orders.
//!
//! The result depends only on the log. Nothing here reads a clock, draws a random number or iterates over an unordered
//! map, so all replicas store the same bytes, however the entries were batched.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bazaar_domain::{
    Command, IdempotencyKey, Listing, Order, Outcome, Stock, StockChange, StockName, Timestamp, Trade, codec,
    inventory::{decide, decide_listing, decide_with_volume_limit},
    order::{Decision, StoredOutcome, digest::Digest},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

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

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StockRecord {
    pub stock: Stock,
    /// The total quantity that was listed or restocked, without what was left when the stock was removed. Negative if
    /// clients had sold more than was listed.
    /// Invariant: `stock.quantity == listed + sold by clients - bought by clients`, modulo 2^64.
    #[serde(serialize_with = "write_signed", deserialize_with = "read_signed")]
    pub listed: i64,
}

/// Records have a 64-bit number without a sign here, because the first versions had no negative ones.
fn write_signed<S: Serializer>(number: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(number.cast_unsigned())
}

fn read_signed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    u64::deserialize(deserializer).map(u64::cast_signed)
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
    /// Whether an entry with a time was applied. Then all members can read such entries.
    pub has_times: bool,
    /// Whether an entry of [`codec::ENTRY_VERSION`] was applied. Until then, the trade rule of earlier versions holds.
    pub is_volume_limit_lifted: bool,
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
    pub stocks: BTreeSet<StockName>,
    /// Digests to store, by order number.
    pub digests: Vec<(u64, Digest)>,
    /// Whether the first entry with a time was applied.
    pub has_first_time: bool,
    /// Whether the first entry of [`codec::ENTRY_VERSION`] was applied.
    pub lifts_volume_limit: bool,
}

/// The result of one entry.
#[derive(Debug)]
pub struct AppliedEntry {
    /// One decision for each item, for the proposer.
    pub decisions: Vec<Decision>,
    /// One change for each stock that the entry changed, for the catalog.
    pub changed: Vec<StockChange>,
}

/// Applies entries to the state in memory and collects the changes for the store.
pub struct Applier<'a, L> {
    state: &'a mut AppliedState,
    stored: &'a L,
    /// The time of the current entry.
    time: Option<Timestamp>,
    pub changes: Changes,
}

impl<'a, L: OutcomeLookup> Applier<'a, L> {
    pub fn new(state: &'a mut AppliedState, stored: &'a L) -> Self {
        Self { state, stored, time: None, changes: Changes::default() }
    }

    /// Changes to the current trade rule for good. The log decides when, so that all replicas change at the same entry.
    pub fn lift_volume_limit(&mut self) {
        self.changes.lifts_volume_limit |= !self.state.is_volume_limit_lifted;
        self.state.is_volume_limit_lifted = true;
    }

    /// Applies the command of the entry at `index`. `time` only becomes part of the orders.
    ///
    /// # Errors
    /// If the store fails. The state in memory is then incomplete and must not be used.
    pub fn apply(&mut self, index: u64, time: Option<Timestamp>, command: Command) -> Result<AppliedEntry, StoreFault> {
        self.time = time;
        if time.is_some() && !self.state.has_times {
            self.state.has_times = true;
            self.changes.has_first_time = true;
        }
        let mut entry = AppliedEntry { decisions: Vec::new(), changed: Vec::new() };
        match command {
            Command::Trades(trades) => {
                let stored = self.stored.outcomes(trades.iter().map(|trade| &trade.key))?;
                assert_eq!(stored.len(), trades.len(), "one lookup result for each key");
                for (trade, stored) in trades.into_iter().zip(stored) {
                    let fingerprint = trade.fingerprint();
                    let decision =
                        self.decide_once(index, &trade.key, fingerprint, stored, |this| this.trade(index, &trade));
                    self.record(&mut entry, decision, trade.name);
                }
            }
            Command::Listings(listings) => {
                let stored = self.stored.outcomes(listings.iter().map(|listing| &listing.key))?;
                assert_eq!(stored.len(), listings.len(), "one lookup result for each key");
                for (listing, stored) in listings.into_iter().zip(stored) {
                    let fingerprint = listing.fingerprint();
                    let decision =
                        self.decide_once(index, &listing.key, fingerprint, stored, |this| this.listing(&listing));
                    self.record(&mut entry, decision, listing.name);
                }
            }
        }
        entry.changed = StockChange::merge(entry.changed);
        Ok(entry)
    }

    /// Decides only new keys. A known key gets its first outcome, or `KeyReused` if it came with a different item.
    fn decide_once(
        &mut self,
        index: u64,
        key: &IdempotencyKey,
        fingerprint: u64,
        stored: Option<StoredOutcome>,
        decide: impl FnOnce(&mut Self) -> Outcome,
    ) -> Decision {
        match self.changes.outcomes.get(key).copied().or(stored) {
            Some(known) if known.fingerprint == fingerprint => Decision::Replayed(known.outcome),
            Some(_) => Decision::KeyReused,
            None => {
                let outcome = decide(self);
                self.changes.outcomes.insert(key.clone(), StoredOutcome { fingerprint, log_index: index, outcome });
                Decision::Fresh(outcome)
            }
        }
    }

    fn trade(&mut self, index: u64, trade: &Trade) -> Outcome {
        let record = self.state.stocks.get_mut(&trade.name);
        let stock = record.as_deref().map(|record| &record.stock).filter(|stock| stock.is_listed());
        let rule = if self.state.is_volume_limit_lifted { decide } else { decide_with_volume_limit };
        let next = match rule(stock, trade) {
            Ok(next) => next,
            Err(rejection) => return Outcome::Rejected(rejection),
        };
        record.expect("only trades with listed stocks are accepted").stock = next;
        self.changes.stocks.insert(trade.name);
        let order = Order {
            number: self.state.totals.orders + 1,
            key: trade.key.clone(),
            name: trade.name,
            side: trade.side,
            quantity: trade.quantity,
            price: next.price,
            stock_version: next.version,
            log_index: index,
            time: self.time,
            reference: trade.reference.clone(),
        };
        self.add_order(&order);
        Outcome::Accepted { number: order.number, stock_version: next.version }
    }

    fn add_order(&mut self, order: &Order) {
        let record = codec::encode(order);
        let digest = self.state.totals.digest.extended_by_record(&record);
        self.state.totals = Totals { orders: order.number, digest };
        if order.number.is_multiple_of(DIGEST_EVERY_ORDERS) {
            self.changes.digests.push((order.number, digest));
        }
        self.changes.orders.push((order.number, record));
    }

    fn listing(&mut self, listing: &Listing) -> Outcome {
        let stock_count = self.state.stocks.len();
        let before = self.state.stocks.get(&listing.name).copied();
        match decide_listing(before.as_ref().map(|record| &record.stock), stock_count, listing) {
            Ok(stock) => {
                let (quantity, listed) = before.map_or((0, 0), |record| (record.stock.quantity, record.listed));
                let added = stock.quantity.cast_signed() - quantity.cast_signed();
                // Nothing limits the sum of all restocks, and an overflow would stop every replica at this entry.
                let record = StockRecord { stock, listed: listed.wrapping_add(added) };
                self.state.stocks.insert(listing.name, record);
                self.changes.stocks.insert(listing.name);
                Outcome::Listed { stock_version: stock.version }
            }
            Err(rejection) => Outcome::Rejected(rejection),
        }
    }

    /// Adds the decision to the entry, and the stock if it changed.
    fn record(&self, entry: &mut AppliedEntry, decision: Decision, name: StockName) {
        let decision = match (decision, self.state.stocks.get(&name)) {
            (Decision::Fresh(Outcome::Accepted { .. } | Outcome::Listed { .. }), Some(StockRecord { stock, .. })) => {
                let previous_version = if stock.version > 1 { Some(stock.version - 1) } else { None };
                entry.changed.push(StockChange { previous_version, stock: *stock });
                decision.with_details(stock.price, self.time)
            }
            _ => decision,
        };
        entry.decisions.push(decision);
    }
}
