//! Stores the copy of the inventory on disk. Writes are not synced. After a power failure the leader publishes the lost
//! changes again, because their log position is lost in the same write.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use bazaar_domain::{
    Stock,
    codec::{self, DecodeError},
    records::Record,
    version,
};
use bazaar_service::process::open_files;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, IteratorMode, Options, WriteBatch, WriteOptions,
};
use serde::{Deserialize, Serialize};

use crate::ledger::{Change, InventoryCopy, StockUpdate};

/// The column family with the stocks, by name.
const STOCKS: &str = "stocks";
/// The column family with the log position.
const META: &str = "meta";
/// The only key in [`META`].
const POSITION: &[u8] = b"position";
/// Greater than every name, because names are ASCII.
const AFTER_ALL_NAMES: &[u8] = &[0xff];
/// For each column family.
const WRITE_BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// Small, because the files are read only at the start.
const BLOCK_CACHE_BYTES: usize = 2 * 1024 * 1024;
const OPEN_FILES_MAX: usize = 64;
const INFO_LOGS_MAX: usize = 2;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot {action} the catalog's data in {}: {cause}; {}", path.display(), ADVICE)]
    Database {
        path: PathBuf,
        /// A verb: open, read or write.
        action: &'static str,
        cause: rocksdb::Error,
    },
    #[error("the catalog's data in {} is corrupt at key '{key}': {cause}; {}", path.display(), ADVICE)]
    Record { path: PathBuf, key: String, cause: DecodeError },
}

const ADVICE: &str =
    "check the disk, or remove the catalog's data directory and start it again; it then gets its data from the leader";

pub trait Store: Send + Sync {
    /// Stores a change atomically. The catalog must stop after an error.
    fn write(&self, change: &Change) -> Result<(), StoreError>;
}

/// The cluster and the log index of the copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub cluster_id: String,
    pub applied: u64,
}

pub struct RocksStore {
    db: DB,
    path: PathBuf,
}

impl RocksStore {
    /// Opens or creates the database, and reads the copy. Fails if any record is corrupt.
    pub fn open(path: &Path) -> Result<(Self, InventoryCopy), StoreError> {
        let families = [STOCKS, META].map(|name| ColumnFamilyDescriptor::new(name, family_options()));
        let db = DB::open_cf_descriptors(&database_options(), path, families)
            .map_err(|cause| StoreError::Database { path: path.to_owned(), action: "open", cause })?;
        let store = Self { db, path: path.to_owned() };
        let copy = store.load()?;
        Ok((store, copy))
    }

    fn load(&self) -> Result<InventoryCopy, StoreError> {
        let position = self.db.get_cf(self.family(META), POSITION).map_err(|cause| self.failed("read", cause))?;
        let Some(position) = position else { return Ok(InventoryCopy::default()) };
        let position: Position = codec::decode(&position).map_err(|cause| self.corrupt(POSITION, cause))?;
        let mut stocks = BTreeMap::new();
        for entry in self.db.iterator_cf(self.family(STOCKS), IteratorMode::Start) {
            let (key, record) = entry.map_err(|cause| self.failed("read", cause))?;
            let stock = Stock::from_record(&record).map_err(|cause| self.corrupt(&key, cause))?;
            stocks.insert(stock.name, stock);
        }
        Ok(InventoryCopy { cluster_id: Some(position.cluster_id), applied: position.applied, stocks })
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("opening the database creates both column families")
    }

    fn put(&self, batch: &mut WriteBatch, stock: &Stock) {
        batch.put_cf(self.family(STOCKS), stock.name.as_str(), stock.to_record(version::NEWEST));
    }

    fn failed(&self, action: &'static str, cause: rocksdb::Error) -> StoreError {
        StoreError::Database { path: self.path.clone(), action, cause }
    }

    fn corrupt(&self, key: &[u8], cause: DecodeError) -> StoreError {
        StoreError::Record { path: self.path.clone(), key: String::from_utf8_lossy(key).into_owned(), cause }
    }
}

impl Store for RocksStore {
    fn write(&self, change: &Change) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        match &change.update {
            StockUpdate::Changed(stocks) => stocks.iter().for_each(|stock| self.put(&mut batch, stock)),
            StockUpdate::All(stocks) => {
                batch.delete_range_cf(self.family(STOCKS), &[][..], AFTER_ALL_NAMES);
                stocks.values().for_each(|stock| self.put(&mut batch, stock));
            }
        }
        let position = Position { cluster_id: change.cluster_id.clone(), applied: change.through };
        batch.put_cf(self.family(META), POSITION, codec::encode(&position));
        let mut options = WriteOptions::default();
        options.set_sync(false);
        self.db.write_opt(batch, &options).map_err(|cause| self.failed("write", cause))
    }
}

fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_max_open_files(open_files::percent(12).min(OPEN_FILES_MAX) as i32);
    // By default RocksDB starts 15 threads to open files, and aborts the process if the system cannot create them.
    options.set_max_file_opening_threads(1);
    options.set_keep_log_file_num(INFO_LOGS_MAX);
    options.set_max_total_wal_size(2 * WRITE_BUFFER_BYTES as u64);
    options
}

fn family_options() -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(2);
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    options.set_block_based_table_factory(&blocks);
    options
}

#[cfg(test)]
mod tests {
    use bazaar_domain::{Cents, StockName};

    use super::*;

    fn stock(name: &str, quantity: u64) -> Stock {
        let name = StockName::new(name).unwrap();
        Stock {
            name,
            price: Cents::new(1_599).unwrap(),
            quantity,
            trade_volume: 3,
            version: 4,
            max_quantity: Some(9),
            is_removed: false,
            held: 0,
            sellers: bazaar_domain::Sellers::Anyone,
            max_per_account: None,
        }
    }

    fn change(through: u64, update: StockUpdate) -> Change {
        Change { cluster_id: "c1".into(), through, update }
    }

    #[test]
    fn a_new_copy_is_empty_and_belongs_to_no_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let (_store, copy) = RocksStore::open(folder.path()).unwrap();
        assert_eq!(copy, InventoryCopy::default());
    }

    #[test]
    fn changes_are_read_back_at_the_next_start() {
        let folder = tempfile::tempdir().unwrap();
        let (store, _) = RocksStore::open(folder.path()).unwrap();
        store.write(&change(5, StockUpdate::Changed(vec![stock("A", 1), stock("B", 2)]))).unwrap();
        store.write(&change(9, StockUpdate::Changed(vec![stock("B", 7)]))).unwrap();
        drop(store);
        let (_store, copy) = RocksStore::open(folder.path()).unwrap();
        assert_eq!((copy.cluster_id.as_deref(), copy.applied), (Some("c1"), 9));
        let expected = [stock("A", 1), stock("B", 7)].map(|stock| (stock.name, stock));
        assert_eq!(copy.stocks, BTreeMap::from(expected));
    }

    #[test]
    fn a_new_inventory_replaces_every_stock() {
        let folder = tempfile::tempdir().unwrap();
        let (store, _) = RocksStore::open(folder.path()).unwrap();
        store.write(&change(5, StockUpdate::Changed(vec![stock("A", 1), stock("zz", 2)]))).unwrap();
        let whole = BTreeMap::from([stock("B", 3), stock("zz", 8)].map(|stock| (stock.name, stock)));
        store.write(&change(6, StockUpdate::All(whole.clone()))).unwrap();
        drop(store);
        let (_store, copy) = RocksStore::open(folder.path()).unwrap();
        assert_eq!((copy.applied, copy.stocks), (6, whole));
    }

    #[test]
    fn a_corrupt_record_is_an_error_with_advice() {
        let folder = tempfile::tempdir().unwrap();
        let (store, _) = RocksStore::open(folder.path()).unwrap();
        store.write(&change(5, StockUpdate::Changed(vec![stock("A", 1)]))).unwrap();
        let record = stock("A", 1).to_record(version::NEWEST);
        store.db.put_cf(store.family(STOCKS), "A", &record[..record.len() - 1]).unwrap();
        drop(store);
        let message = RocksStore::open(folder.path()).err().expect("a corrupt record").to_string();
        assert!(message.contains("'A'") && message.contains("remove the catalog's data directory"), "{message}");
        assert!(message.contains(&folder.path().display().to_string()), "{message}");
    }
}
