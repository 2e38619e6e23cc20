//! The column families of the state's database: RocksDB's name for tables that are stored and tuned separately.

/// The column family for the orders: see [`super::order_rows`].
pub const ORDERS: &str = "orders";
/// The column family that maps a [`bazaar_shop::values::StoredKey`] to its outcome.
pub const OUTCOMES: &str = "outcomes";
/// The column family that maps the name of a stock to the [`bazaar_shop::Stock`].
pub const STOCKS: &str = "stocks";
/// The column family for single values such as the applied position, and for the digests at regular order numbers.
pub const META: &str = "meta";
/// The column family for baskets, holds, positions, returns and the index: see [`bazaar_shop::apply::rows`].
pub const ROWS: &str = rocksdb::DEFAULT_COLUMN_FAMILY_NAME;
pub(crate) const FAMILIES: [&str; 5] = [ORDERS, OUTCOMES, STOCKS, META, ROWS];
