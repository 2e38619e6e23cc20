//! How orders are packed into the rows of the state database (ADR 0031).
//!
//! RocksDB's cost is mostly per row, so orders share rows where they can. Order numbers form *groups* of
//! [`GROUP_ORDERS`]: 1 to 16, 17 to 32, and so on. If a single log entry creates all orders of a group, and they are
//! not too large, they share a row. Every other order has its own row. A row is a list of encoded orders, and its key
//! is the number of the last one.
//!
//! For example, an entry that creates orders 15 to 33 writes rows 15, 16, 32 (with the orders 17 to 32) and 33.
//!
//! Other code relies on three consequences:
//!
//! - Rows depend on the log alone, and not on when a replica writes them. So all replicas have the same rows.
//! - A row never changes, and never spans two entries. So a recovery can take it from any newer replica.
//! - An order is under one of two keys. Two point lookups are cheaper than a seek, which reads from every level of the
//!   LSM tree, and would fail on corruption in any of them.

use bazaar_shop::{apply::NewOrder, codec};
use bytes::Bytes;
use serde::{Serialize, Serializer};

/// The number of orders in a shared row. It is part of the data format.
pub const GROUP_ORDERS: u64 = 16;
/// The maximum size of the orders in a shared row, which is also part of the data format. RocksDB reads a block of this
/// size for any row. Without the limit, a client could use long keys to make every read of its orders more expensive.
const SHARED_BYTES_MAX: usize = 4_096;

/// A decoded row: the records of consecutive orders. They stay encoded, because the digest covers these bytes.
pub type OrderRow = Vec<Bytes>;

/// Packs the orders of whole log entries into rows. Yields the key and the value of each row.
pub fn pack(orders: &[NewOrder]) -> impl Iterator<Item = ([u8; 8], Vec<u8>)> {
    orders
        .chunk_by(|order, next| order.log_index == next.log_index && !order.number.is_multiple_of(GROUP_ORDERS))
        .flat_map(|run| run.chunks(if can_share(run) { run.len() } else { 1 }))
        .map(|orders| {
            let records: Vec<_> = orders.iter().map(|order| Record(&order.record)).collect();
            (orders[orders.len() - 1].number.to_be_bytes(), codec::encode(&records))
        })
}

/// Whether these orders, which belong to one entry and one group, get a single row.
fn can_share(orders: &[NewOrder]) -> bool {
    orders.len() as u64 == GROUP_ORDERS
        && orders.iter().map(|order| order.record.len()).sum::<usize>() <= SHARED_BYTES_MAX
}

/// Finds the record of the order `number`; `None` if there is no such order. `read_row` looks up a row by its key.
pub fn find<E>(number: u64, read_row: impl Fn(&[u8]) -> Result<Option<OrderRow>, E>) -> Result<Option<Bytes>, E> {
    for last in [Some(number), number.checked_next_multiple_of(GROUP_ORDERS)].into_iter().flatten() {
        if let Some(row) = read_row(&last.to_be_bytes())? {
            return Ok(row.into_iter().nth_back((last - number) as usize));
        }
    }
    Ok(None)
}

/// Serializes like [`Bytes`], in one copy. serde would write a plain slice byte by byte.
struct Record<'a>(&'a [u8]);

impl Serialize for Record<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}
