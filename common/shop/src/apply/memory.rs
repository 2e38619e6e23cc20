//! A shop that keeps everything in memory, for examples and experiments. A replica uses RocksDB instead.

use std::collections::{BTreeMap, HashMap};

use serde::de::DeserializeOwned;

use super::{AppliedState, Applier, NewOrder, Store, StoreError, sorted};
use crate::{
    Command, Order,
    codec::{self, DecodeError},
    digest::Digest,
    order::{Decision, StoredOutcome},
    values::StoredKey,
};

/// The complete state of a shop. See the [crate documentation](crate) for usage.
#[derive(Debug, Default)]
pub struct MemoryShop {
    pub state: AppliedState,
    pub store: MemoryStore,
    /// How many commands have been applied, which is the log index of the last one.
    applied: u64,
}

impl MemoryShop {
    /// Applies a command as the next log entry. Returns one decision per operation.
    pub fn apply(&mut self, command: &Command) -> Result<Vec<Decision>, Corrupt> {
        self.applied += 1;
        let mut applier = Applier::new(&mut self.state, &self.store);
        let decisions = applier.apply(self.applied, command)?.decisions;
        let changes = applier.changes;
        self.store.orders.extend(changes.orders);
        self.store.digests.extend(changes.digests);
        self.store.outcomes.extend(changes.outcomes);
        for (key, record) in changes.rows {
            match record {
                Some(record) => self.store.rows.insert(key, record),
                None => self.store.rows.remove(&key),
            };
        }
        Ok(decisions)
    }

    /// A hash of everything that a replica would store, or compare with other processes.
    pub fn hash(&self) -> [u8; 32] {
        // No `..`, so that whoever adds a field must decide here. The holds are also among the rows.
        let AppliedState { stocks, checksum, totals, holds: _, last_basket, other_events, time_peak, version } =
            &self.state;
        let MemoryStore { orders, outcomes, digests, rows } = &self.store;
        let stocks = Vec::from_iter(stocks.range(..));
        let orders = Vec::from_iter(orders.iter().map(|order| &order.record));
        let outcomes = Vec::from_iter(sorted(outcomes).map(|(key, outcome)| (key.to_bytes(), outcome)));
        let state = (stocks, checksum, totals, last_basket, other_events, time_peak, version);
        blake3::hash(&codec::encode(&(state, orders, outcomes, digests, rows))).into()
    }
}

/// The records written by earlier commands.
#[derive(Debug, Default)]
pub struct MemoryStore {
    /// All orders, from number 1 on.
    pub orders: Vec<NewOrder>,
    digests: Vec<(u64, Digest)>,
    outcomes: HashMap<StoredKey, StoredOutcome>,
    /// The encoded records under the keys of [`super::rows`].
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Store for MemoryStore {
    type Error = Corrupt;

    fn outcomes(&self, keys: &[StoredKey]) -> Result<Vec<Option<StoredOutcome>>, Corrupt> {
        Ok(keys.iter().map(|key| self.outcomes.get(key).cloned()).collect())
    }

    fn order(&self, number: u64) -> Result<Option<Order>, Corrupt> {
        let found = self.orders.binary_search_by_key(&number, |order| order.number);
        decoded(found.ok().map(|position| &self.orders[position].record))
    }

    fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, Corrupt> {
        decoded(self.rows.get(key))
    }
}

/// Decodes the result of a lookup. Returns `None` if no record was found.
fn decoded<T: DeserializeOwned>(record: Option<&Vec<u8>>) -> Result<Option<T>, Corrupt> {
    let value = record.map(|record| codec::decode(record)).transpose();
    value.map_err(|error: DecodeError| Corrupt(error.to_string()))
}

/// A record was read as the wrong type, or the state was changed without applying a command.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Corrupt(String);

impl StoreError for Corrupt {
    fn corrupt(message: String) -> Self {
        Self(message)
    }
}
