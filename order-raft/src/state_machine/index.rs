//! Finds orders by stock or by account (ADR 0021).
//!
//! The index is derived from the orders, outside of apply. So trades do not wait for it, many orders share a row, and
//! orders from before it existed are indexed in the same way as new ones. A row lists order numbers, and its key is
//! the stock or the account, followed by the last of these numbers.

use std::{collections::HashMap, ops::Range};

use bazaar_domain::{
    codec,
    query::{FindOrders, FoundOrders},
};
use parking_lot::Mutex;
use rocksdb::{Direction, IteratorMode};

use super::{
    apply::{Store, sorted},
    rows::INDEX,
    store::StateDb,
};
use crate::raft::fault::Fault;

/// The row with the number of the last indexed order.
const PROGRESS_KEY: &[u8] = &[INDEX];
const BY_STOCK: u8 = b's';
const BY_ACCOUNT: u8 = b'a';
/// Orders that are indexed in one write.
const STEP_ORDERS_MAX: usize = 32_768;
const ROW_ORDERS_MAX: usize = 1_024;
/// A query first indexes the orders that are missing, unless there are more than this.
const LAG_ORDERS_MAX: u64 = 262_144;
/// How many orders of an account one query searches for those of a stock.
const SEARCHED_ORDERS_MAX: usize = 10_000;

type Numbers<'a> = Box<dyn Iterator<Item = Result<u64, Fault>> + 'a>;

/// All methods block.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Two steps at the same time would list the same orders twice.
    stepping: Mutex<()>,
}

impl Index {
    /// Indexes the next orders. Returns whether there may be more.
    pub(super) fn step(&self, db: &StateDb) -> Result<bool, Fault> {
        let _guard = self.stepping.lock();
        let orders = db.orders_after(progress(db)?, STEP_ORDERS_MAX)?;
        let Some(last) = orders.last() else { return Ok(false) };
        let mut lists: HashMap<(u8, &[u8]), Vec<u64>> = HashMap::new();
        for order in &orders {
            lists.entry((BY_STOCK, order.name.as_bytes())).or_default().push(order.number);
            if let Some(account) = &order.account {
                lists.entry((BY_ACCOUNT, account.as_str().as_bytes())).or_default().push(order.number);
            }
        }
        // The progress is part of the same write, so a crash or a snapshot has both or neither.
        let mut rows = vec![(PROGRESS_KEY.to_vec(), codec::encode(&last.number))];
        for (&(by, name), numbers) in sorted(&lists) {
            for numbers in numbers.chunks(ROW_ORDERS_MAX) {
                rows.push((key(&prefix(by, name), numbers[numbers.len() - 1]), codec::encode(&numbers)));
            }
        }
        db.write_rows(&rows)?;
        Ok(orders.len() == STEP_ORDERS_MAX)
    }

    /// Searches the orders up to `newest`, which is the last one at `log_index`. `None` if the index is far behind.
    pub(super) fn find(
        &self,
        db: &StateDb,
        query: &FindOrders,
        newest: u64,
        log_index: u64,
    ) -> Result<Option<FoundOrders>, Fault> {
        let range = query.after.saturating_add(1)..query.before.min(newest + 1);
        // An account usually has fewer orders than a stock.
        let prefix = match (&query.account, &query.name) {
            (Some(account), _) => Some(prefix(BY_ACCOUNT, account.as_str().as_bytes())),
            (None, name) => name.map(|name| prefix(BY_STOCK, name.as_bytes())),
        };
        let mut numbers: Numbers<'_> = match prefix {
            None if query.newest_first => Box::new(range.rev().map(Ok)),
            None => Box::new(range.map(Ok)),
            Some(_) if newest.saturating_sub(progress(db)?) > LAG_ORDERS_MAX => return Ok(None),
            Some(prefix) => {
                while progress(db)? < newest && self.step(db)? {}
                listed(db, &prefix, range, query.newest_first)
            }
        };
        let mut orders = Vec::new();
        let mut last = None;
        for number in numbers.by_ref().take(SEARCHED_ORDERS_MAX) {
            let number = number?;
            let order = db.order(number)?.ok_or_else(|| Fault::damaged(format!("order {number} is missing")))?;
            last = Some(number);
            if query.name.is_none_or(|name| name == order.name) {
                orders.push(order);
            }
            if orders.len() >= query.limit {
                break;
            }
        }
        let next = numbers.next().transpose()?.and(last);
        Ok(Some(FoundOrders { orders, next, log_index }))
    }
}

fn progress(db: &StateDb) -> Result<u64, Fault> {
    Ok(db.row(PROGRESS_KEY)?.unwrap_or(0))
}

fn prefix(by: u8, name: &[u8]) -> Vec<u8> {
    [&[INDEX, by], name, &[0]].concat()
}

fn key(prefix: &[u8], last_number: u64) -> Vec<u8> {
    [prefix, &last_number.to_be_bytes()].concat()
}

/// The numbers in a range that the rows with this prefix list.
fn listed<'a>(db: &'a StateDb, prefix: &[u8], range: Range<u64>, newest_first: bool) -> Numbers<'a> {
    let rows = |number, direction| db.rows::<Vec<u64>>(prefix, IteratorMode::From(&key(prefix, number), direction));
    let unpack = |row: Result<(_, Vec<u64>), Fault>| match row {
        Ok((_, numbers)) => numbers.into_iter().map(Ok).collect(),
        Err(fault) => vec![Err(fault)],
    };
    let Range { start, end } = range;
    let is_below = move |number: &Result<u64, Fault>| matches!(number, Ok(number) if *number < start);
    let is_above = move |number: &Result<u64, Fault>| matches!(number, Ok(number) if *number >= end);
    if newest_first {
        // The first row that ends above the range can begin inside it.
        let rows = rows(end, Direction::Forward).take(1).chain(rows(end.saturating_sub(1), Direction::Reverse));
        let numbers = rows.flat_map(move |row| unpack(row).into_iter().rev());
        Box::new(numbers.skip_while(is_above).take_while(move |number| !is_below(number)))
    } else {
        let numbers = rows(start, Direction::Forward).flat_map(unpack);
        Box::new(numbers.skip_while(is_below).take_while(move |number| !is_above(number)))
    }
}
