//! A replica with a map in place of the database. It stores the same rows.

use std::collections::BTreeMap;

use bazaar_order_raft::{
    raft::{
        fault::Fault,
        types::{Entry, LogId},
    },
    state_machine::{
        apply_entry,
        families::{META, ORDERS, OUTCOMES, ROWS, STOCKS},
        index_of,
        order_rows::{self, OrderRow},
        recent::RecentChanges,
        store::{
            LAST_APPLIED_KEY, LAST_BASKET_KEY, LastApplied, OTHER_EVENTS_KEY, Row, TIME_PEAK_KEY, TOTALS_KEY,
            VERSION_KEY, digest_key, put_rows,
        },
    },
};
use bazaar_shop::{
    IdempotencyKey, Order, StockChange, StockName,
    apply::{AppliedState, Applier, DIGEST_EVERY_ORDERS, Store, Totals, rows::HOLD},
    codec,
    digest::{Digest, StocksChecksum},
    inventory::Stock,
    order::{Decision, StoredOutcome},
    values::StoredKey,
};
use serde::de::DeserializeOwned;

use super::{Replica, plan::Role};

/// Records by column family and key.
#[derive(Debug, Clone, Default)]
pub(super) struct Rows(BTreeMap<(&'static str, Vec<u8>), Vec<u8>>);

impl Rows {
    fn read<T: DeserializeOwned>(&self, family: &'static str, key: &[u8]) -> Option<T> {
        let record = self.0.get(&(family, key.to_vec()))?;
        Some(codec::decode(record).expect("a stored record can be decoded"))
    }

    fn of_family<T: DeserializeOwned>(&self, family: &'static str) -> Vec<T> {
        let rows = self.0.iter().filter(|((found, _), _)| *found == family);
        rows.map(|(_, record)| bazaar_shop::codec::decode(record).expect("a stored record can be decoded")).collect()
    }
}

impl Store for Rows {
    type Error = Fault;

    fn outcomes(&self, keys: &[StoredKey]) -> Result<Vec<Option<StoredOutcome>>, Fault> {
        Ok(keys.iter().map(|key| self.read(OUTCOMES, &key.to_bytes())).collect())
    }

    fn order(&self, number: u64) -> Result<Option<Order>, Fault> {
        let record = order_rows::find::<Fault>(number, |key| Ok(self.read(ORDERS, key)))?;
        Ok(record.map(|record| codec::decode(&record).expect("a stored record can be decoded")))
    }

    fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, Fault> {
        Ok(self.read(ROWS, key))
    }
}

pub(super) struct InMemory {
    rows: Rows,
    state: AppliedState,
    position: LastApplied,
    recent: RecentChanges,
}

impl InMemory {
    fn load(rows: Rows) -> Self {
        let position: LastApplied = rows.read(META, LAST_APPLIED_KEY).unwrap_or_default();
        let totals = rows.read(META, TOTALS_KEY).unwrap_or_default();
        let records: Vec<Stock> = rows.of_family(STOCKS);
        let checksum = StocksChecksum::of(&records);
        let time_peak = rows.read(META, TIME_PEAK_KEY).unwrap_or_default();
        let stocks = records.into_iter().map(|stock| (stock.name, stock)).collect();
        let recent = RecentChanges::starting_at(index_of(position.last_applied), checksum);
        let version = rows.read(META, VERSION_KEY).unwrap_or_default();
        let holds = rows.0.keys().filter(|(family, key)| *family == ROWS && key[0] == HOLD);
        let holds = holds.filter_map(|(_, key)| rows.read(ROWS, key)).collect();
        let last_basket = rows.read(META, LAST_BASKET_KEY).unwrap_or_default();
        let other_events = rows.read(META, OTHER_EVENTS_KEY).unwrap_or_default();
        Self {
            rows,
            state: AppliedState { stocks, checksum, totals, holds, last_basket, other_events, time_peak, version },
            position,
            recent,
        }
    }
}

impl Replica for InMemory {
    type Snapshot = Rows;

    fn new(_: Role) -> Self {
        Self::load(Rows::default())
    }

    fn apply(&mut self, entries: &[&Entry]) -> Vec<Vec<Decision>> {
        let mut decisions = Vec::new();
        let mut published = Vec::new();
        let mut applier = Applier::new(&mut self.state, &self.rows);
        for entry in entries {
            let applied = apply_entry(&mut applier, &mut self.position, entry, |applier, command| {
                applier.apply(entry.log_id.index, &command.decode().expect("the plan has encoded it"))
            });
            let (decided, recent) = applied.expect("a map does not fail");
            decisions.push(decided);
            published.extend(recent);
        }
        let changes = applier.changes;
        put_rows(&changes, &self.state, &self.position, |family, key, record| {
            match record {
                Some(record) => self.rows.0.insert((family, key.to_vec()), record.to_vec()),
                None => self.rows.0.remove(&(family, key.to_vec())),
            };
        });
        self.recent.extend(published, index_of(self.position.last_applied));
        decisions
    }

    fn snapshot(&self) -> Rows {
        self.rows.clone()
    }

    fn install(&mut self, snapshot: &Rows, last: Option<LogId>) {
        *self = Self::load(snapshot.clone());
        assert_eq!(self.position.last_applied, last, "the snapshot has the expected position");
    }

    fn restart(&mut self) {
        *self = Self::load(std::mem::take(&mut self.rows));
    }

    fn totals(&self) -> Totals {
        self.state.totals
    }

    fn stocks(&self, names: &[StockName]) -> (usize, Vec<Stock>) {
        (self.state.stocks.len(), names.iter().filter_map(|name| self.state.stocks.get(name)).copied().collect())
    }

    fn outcome(&self, key: &IdempotencyKey) -> Option<StoredOutcome> {
        self.rows.read(OUTCOMES, &key.stored().to_bytes())
    }

    fn orders(&self) -> Vec<Order> {
        let records = self.rows.of_family::<OrderRow>(ORDERS).concat();
        records.iter().map(|record| codec::decode(record).expect("a stored record can be decoded")).collect()
    }

    /// Starts at the nearest stored digest, as the database does.
    fn digest_at(&self, number: u64) -> Option<Digest> {
        let stored = number - number % DIGEST_EVERY_ORDERS;
        let start = if stored == 0 { Digest::default() } else { self.rows.read(META, &digest_key(stored))? };
        (stored + 1..=number).try_fold(start, |digest, next| {
            Some(digest.extended_by_record(&codec::encode(&self.rows.order(next).expect("a map does not fail")?)))
        })
    }

    fn published(&self, after: u64) -> Option<Vec<StockChange>> {
        let range = self.recent.after(after, usize::MAX)?;
        Some(range.changes)
    }

    fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Option<T> {
        self.rows.read(ROWS, key)
    }

    fn rows(&self) -> Vec<Row> {
        self.rows.0.iter().map(|((_, key), record)| (key.clone(), record.clone())).collect()
    }
}
