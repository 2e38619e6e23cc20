//! Stores the copy of the inventory on disk.
//!
//! Changes are buffered until a flush, and writes are not fsynced, so a crash can lose the newest changes. That is
//! safe: the log position is written together with the stocks, so the leader publishes the lost changes again.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Display,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Result, anyhow};
use bazaar_protocol::ClusterId;
use bazaar_runtime::{
    Shown,
    process::open_files,
    storage::disk::{INFO_LOG_BYTES_MAX, INFO_LOGS_KEPT, TABLE_FORMAT},
};
use bazaar_shop::{Stock, StockName, codec};
use parking_lot::Mutex;
use rocksdb::{BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, IteratorMode, Options, WriteBatch};
use serde::{Deserialize, Serialize};

use crate::mirror::{Change, InventoryCopy, StockUpdate};

/// The column family with the stocks, by name.
const STOCKS: &str = "stocks";
/// The column family with the log position.
const META: &str = "meta";
/// The only key in [`META`].
const ORIGIN_KEY: &[u8] = b"position";
/// The end of the key range that holds all stocks. It sorts after every name, because names are ASCII.
const AFTER_ALL_NAMES: &[u8] = &[0xff];
/// The size of RocksDB's write buffer for each column family.
const WRITE_BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// The size of RocksDB's read cache. It is small, because the catalog reads the files only at startup.
const BLOCK_CACHE_BYTES: usize = 2 * 1024 * 1024;
const OPEN_FILES_MAX: usize = 64;

const HINT: &str = "upgrade the catalog if a newer release has used it; otherwise check the disk, or remove the \
                    catalog's data directory and start it again; it then gets its data from the leader";

/// The error for a failed access to the database in `path`. `action` is the verb for the message, such as "read".
pub(crate) fn failed(action: &str, path: &Path, cause: impl Display) -> anyhow::Error {
    anyhow!("cannot {action} the catalog's data in {}: {cause}; {HINT}", path.shown())
}

/// Where the catalog keeps its copy of the stocks across restarts.
pub trait Store: Send + Sync {
    /// Records a change to the copy of `cluster`. A full inventory is written immediately, which blocks; other changes
    /// stay in memory until the next flush. The catalog must stop after an error.
    fn write(&self, cluster: &ClusterId, change: &Change) -> Result<()>;

    /// Atomically writes all buffered changes. This blocks the thread. The catalog must stop after an error.
    fn flush(&self) -> Result<()>;
}

/// The cluster and the log index of the copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyOrigin {
    pub cluster_id: ClusterId,
    pub applied: u64,
}

/// The [`Store`] that keeps the copy in RocksDB.
pub struct RocksStore {
    db: DB,
    path: PathBuf,
    /// The stocks that have changed since the last flush, and the position after those changes.
    unwritten: Mutex<Option<(HashMap<StockName, Stock>, CopyOrigin)>>,
    /// The first write error, after which nothing more is written.
    ///
    /// Every write holds this lock, and acquires it before `unwritten`. Otherwise a slow flush could overwrite a newer
    /// inventory with older stocks.
    failure: Mutex<Option<rocksdb::Error>>,
}

impl RocksStore {
    /// Opens or creates the database. Also returns the stored copy and the id of its cluster, if there is a copy. Fails
    /// if any record cannot be read.
    pub fn open(path: &Path) -> Result<(Self, Option<(ClusterId, InventoryCopy)>)> {
        let families = [STOCKS, META].map(|name| ColumnFamilyDescriptor::new(name, family_options()));
        let db = DB::open_cf_descriptors(&database_options(), path, families)
            .map_err(|cause| failed("open", path, cause))?;
        let store = Self { db, path: path.to_owned(), unwritten: Mutex::default(), failure: Mutex::default() };
        let copy = store.load()?;
        Ok((store, copy))
    }

    /// Reads the cluster id and the stocks from the database. Returns `None` if nothing has been stored yet.
    fn load(&self) -> Result<Option<(ClusterId, InventoryCopy)>> {
        let undecodable =
            |key: &[u8], cause| failed(&format!("read the key '{}' of", key.escape_ascii()), &self.path, cause);
        let position =
            self.db.get_cf(self.family(META), ORIGIN_KEY).map_err(|cause| failed("read", &self.path, cause))?;
        let Some(position) = position else { return Ok(None) };
        let position: CopyOrigin = codec::decode(&position).map_err(|cause| undecodable(ORIGIN_KEY, cause))?;
        let mut stocks = BTreeMap::new();
        for entry in self.db.iterator_cf(self.family(STOCKS), IteratorMode::Start) {
            let (key, record) = entry.map_err(|cause| failed("read", &self.path, cause))?;
            let stock = codec::decode::<Stock>(&record).map_err(|cause| undecodable(&key, cause))?;
            stocks.insert(stock.name, stock);
        }
        Ok(Some((position.cluster_id, InventoryCopy { applied: position.applied, stocks })))
    }

    /// Returns the RocksDB column family `name`, which is `STOCKS` or `META`.
    fn family(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("opening the database creates both column families")
    }

    /// Adds the stocks and their log position to `batch`, and writes it atomically. If `failure` holds the error of an
    /// earlier write, this writes nothing and returns that error.
    fn commit<'a>(
        &self,
        failure: &mut Option<rocksdb::Error>,
        mut batch: WriteBatch,
        stocks: impl Iterator<Item = &'a Stock>,
        position: &CopyOrigin,
    ) -> Result<()> {
        let family = self.family(STOCKS);
        let started = Instant::now();
        stocks.for_each(|stock| batch.put_cf(family, stock.name.as_bytes(), codec::encode(stock)));
        batch.put_cf(self.family(META), ORIGIN_KEY, codec::encode(position));
        // Write nothing after a failure. The failed write lost its changes, and a later write would store a log
        // position that claims to include them.
        if failure.is_none() {
            *failure = self.db.write(batch).err();
        }
        crate::metrics::WRITE_SECONDS.histogram().record(started.elapsed());
        failure.clone().map_or(Ok(()), |cause| Err(failed("write", &self.path, cause)))
    }
}

impl Store for RocksStore {
    fn write(&self, cluster: &ClusterId, change: &Change) -> Result<()> {
        let position = CopyOrigin { cluster_id: cluster.to_owned(), applied: change.through };
        match &change.update {
            // Buffer the stocks in memory for the next flush. A newer value of a stock replaces an older one.
            StockUpdate::Changed(stocks) => {
                let mut unwritten = self.unwritten.lock();
                let mut changed = unwritten.take().map(|(stocks, _)| stocks).unwrap_or_default();
                changed.extend(stocks.iter().map(|stock| (stock.name, *stock)));
                *unwritten = Some((changed, position));
                Ok(())
            }
            // A full inventory replaces everything: drop the unwritten changes, and delete all stored stocks (from the
            // empty key onwards) in the same atomic write that stores the new ones.
            StockUpdate::All(stocks) => {
                let mut failure = self.failure.lock();
                *self.unwritten.lock() = None;
                let mut batch = WriteBatch::default();
                batch.delete_range_cf(self.family(STOCKS), &[][..], AFTER_ALL_NAMES);
                self.commit(&mut failure, batch, stocks.values(), &position)
            }
        }
    }

    fn flush(&self) -> Result<()> {
        let mut failure = self.failure.lock();
        let Some((changed, position)) = self.unwritten.lock().take() else { return Ok(()) };
        // RocksDB inserts sorted keys faster.
        let mut stocks: Vec<&Stock> = changed.values().collect();
        stocks.sort_unstable_by_key(|stock| &stock.name);
        self.commit(&mut failure, WriteBatch::default(), stocks.into_iter(), &position)
    }
}

/// Database-wide RocksDB options, which limit open files, threads and logs.
fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // Use at most 12% of the process's open file limit.
    options.set_max_open_files(open_files::percent(12).min(OPEN_FILES_MAX) as i32);
    // By default RocksDB starts 15 threads to open files, and aborts the process if the system cannot create them.
    options.set_max_file_opening_threads(1);
    options.set_keep_log_file_num(INFO_LOGS_KEPT);
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    options.set_max_total_wal_size(2 * WRITE_BUFFER_BYTES as u64);
    options
}

/// The RocksDB settings for one column family. They limit the memory for write buffers and the read cache.
fn family_options() -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(2);
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    let mut blocks = BlockBasedOptions::default();
    blocks.set_format_version(TABLE_FORMAT);
    blocks.set_checksum_type(rocksdb::ChecksumType::XXH3);
    blocks.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    options.set_block_based_table_factory(&blocks);
    options
}

#[cfg(test)]
mod tests {
    use bazaar_shop::{Cents, StockName};

    use super::*;

    fn stock(name: &str, quantity: u64) -> Stock {
        let name = StockName::new(name).unwrap();
        Stock {
            name,
            price: Cents::new(1_599).unwrap(),
            on_hand: quantity,
            trade_volume: 3,
            version: 4,
            max_quantity: Some(9),
            is_removed: false,
            is_open: true,
            counted_version: 1,
            held: 0,
            sellers: bazaar_shop::Sellers::Anyone,
            max_per_account: None,
        }
    }

    fn change(through: u64, update: StockUpdate) -> Change {
        Change { through, update }
    }

    impl RocksStore {
        /// A store whose writes fail.
        pub(crate) fn read_only(path: &Path) -> Self {
            let (mut store, _) = Self::open(path).unwrap();
            store.db = DB::open_cf_for_read_only(&Options::default(), path, [STOCKS, META], false).unwrap();
            store
        }
    }

    #[test]
    fn a_new_copy_is_empty_and_belongs_to_no_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let (_store, copy) = RocksStore::open(directory.path()).unwrap();
        assert_eq!(copy, None);
    }

    #[test]
    fn the_database_runs_with_our_limits_and_table_format() {
        let directory = tempfile::tempdir().unwrap();
        drop(RocksStore::open(directory.path()).unwrap());
        let log = std::fs::read_to_string(directory.path().join("LOG")).unwrap();
        let log = log.split_whitespace().collect::<Vec<_>>().join(" ");
        for setting in [
            format!("max_open_files: {}", open_files::percent(12).min(OPEN_FILES_MAX)),
            "max_file_opening_threads: 1".to_owned(),
            format!("keep_log_file_num: {INFO_LOGS_KEPT}"),
            format!("max_log_file_size: {INFO_LOG_BYTES_MAX}"),
            format!("max_total_wal_size: {}", 2 * WRITE_BUFFER_BYTES),
            format!("write_buffer_size: {WRITE_BUFFER_BYTES}"),
            "compression: LZ4".to_owned(),
            format!("format_version: {TABLE_FORMAT}"),
            format!("capacity : {BLOCK_CACHE_BYTES}"),
        ] {
            assert!(log.contains(&format!("{setting} ")), "{setting}");
        }
    }

    #[test]
    fn the_next_start_has_the_stocks_and_the_position_of_the_last_flush() {
        let directory = tempfile::tempdir().unwrap();
        let (store, _) = RocksStore::open(directory.path()).unwrap();
        store
            .write(&"c1".parse().unwrap(), &change(5, StockUpdate::Changed(vec![stock("A", 1), stock("B", 2)])))
            .unwrap();
        store.write(&"c1".parse().unwrap(), &change(9, StockUpdate::Changed(vec![stock("B", 7)]))).unwrap();
        store.flush().unwrap();
        store.write(&"c1".parse().unwrap(), &change(10, StockUpdate::Changed(vec![stock("B", 8)]))).unwrap();
        drop(store);
        let (_store, copy) = RocksStore::open(directory.path()).unwrap();
        let (cluster, copy) = copy.unwrap();
        assert_eq!((&*cluster, copy.applied), ("c1", 9));
        let expected = [stock("A", 1), stock("B", 7)].map(|stock| (stock.name, stock));
        assert_eq!(copy.stocks, BTreeMap::from(expected));
    }

    #[test]
    fn a_new_inventory_replaces_every_stock() {
        let directory = tempfile::tempdir().unwrap();
        let (store, _) = RocksStore::open(directory.path()).unwrap();
        store
            .write(&"c1".parse().unwrap(), &change(5, StockUpdate::Changed(vec![stock("A", 1), stock("zz", 2)])))
            .unwrap();
        store.flush().unwrap();
        store.write(&"c1".parse().unwrap(), &change(6, StockUpdate::Changed(vec![stock("A", 2)]))).unwrap();
        let whole = BTreeMap::from([stock("B", 3), stock("zz", 8)].map(|stock| (stock.name, stock)));
        store.write(&"c1".parse().unwrap(), &change(7, StockUpdate::All(whole.clone()))).unwrap();
        store.flush().unwrap();
        drop(store);
        let (_store, copy) = RocksStore::open(directory.path()).unwrap();
        let (_, copy) = copy.unwrap();
        assert_eq!((copy.applied, copy.stocks), (7, whole));
    }

    #[test]
    fn nothing_is_written_after_a_failed_write() {
        let directory = tempfile::tempdir().unwrap();
        let (mut store, _) = RocksStore::open(directory.path()).unwrap();
        let read_only =
            DB::open_cf_for_read_only(&Options::default(), directory.path(), [STOCKS, META], false).unwrap();
        let writable = std::mem::replace(&mut store.db, read_only);
        store.write(&"c1".parse().unwrap(), &change(5, StockUpdate::Changed(vec![stock("A", 1)]))).unwrap();
        let first = store.flush().unwrap_err().to_string();
        assert!(first.starts_with("cannot write the catalog's data") && first.contains("read only"), "{first}");
        store.db = writable;
        store.write(&"c1".parse().unwrap(), &change(6, StockUpdate::Changed(vec![stock("B", 1)]))).unwrap();
        assert_eq!(store.flush().unwrap_err().to_string(), first);
        assert_eq!(store.load().unwrap(), None);
    }

    #[test]
    fn a_corrupt_record_is_an_error_with_hint() {
        let directory = tempfile::tempdir().unwrap();
        let (store, _) = RocksStore::open(directory.path()).unwrap();
        store.write(&"c1".parse().unwrap(), &change(5, StockUpdate::Changed(vec![stock("A", 1)]))).unwrap();
        store.flush().unwrap();
        let record = bazaar_shop::codec::encode(&stock("A", 1));
        store.db.put_cf(store.family(STOCKS), "A", &record[..record.len() - 1]).unwrap();
        drop(store);
        let message = RocksStore::open(directory.path()).err().expect("a corrupt record").to_string();
        assert!(message.contains("'A'") && message.contains("remove the catalog's data directory"), "{message}");
        assert!(message.contains(&directory.path().display().to_string()), "{message}");
    }

    #[test]
    fn a_corrupt_file_is_an_error_and_not_the_end_of_the_stocks() {
        let directory = tempfile::tempdir().unwrap();
        let (store, _) = RocksStore::open(directory.path()).unwrap();
        store.write(&"c1".parse().unwrap(), &change(5, StockUpdate::Changed(vec![stock("A", 1)]))).unwrap();
        store.flush().unwrap();
        store.db.flush_cf(store.family(STOCKS)).unwrap();
        let table = store.db.live_files().unwrap().into_iter().find(|file| file.column_family_name == STOCKS).unwrap();
        drop(store);
        let file = directory.path().join(table.name.trim_start_matches('/'));
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[0] ^= 1;
        std::fs::write(file, bytes).unwrap();
        let message = RocksStore::open(directory.path()).err().expect("a corrupt file").to_string();
        assert!(message.starts_with("cannot read the catalog's data") && message.contains("checksum"), "{message}");
    }
}
