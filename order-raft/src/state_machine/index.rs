//! Finds orders and other events by stock or by account (ADR 0021).
//!
//! The index is built from the stored orders, after apply. So trades do not wait for it, and it can be rebuilt at any
//! time. Each row lists the numbers of many orders of one stock or one account. The row's key is the name of that stock
//! or account, followed by the last number in the list.

use std::{collections::HashMap, ops::Range};

use bazaar_protocol::query::FindOrders;
use bazaar_shop::{
    AccountId, Order, StockName,
    apply::{
        Store,
        rows::{self, EVENT, INDEX},
        sorted,
    },
    codec,
    feed::{Event, OtherEvent, Progress},
    filter::AccountFilter,
};
use foldhash::fast::RandomState;
use parking_lot::Mutex;
use rocksdb::{Direction, IteratorMode};

use super::{readers, store::StateDb};
use crate::raft::fault::Fault;

/// The key of the row that says how far the feed has been indexed.
const PROGRESS_KEY: &[u8] = &[INDEX];
const BY_STOCK: u8 = b's';
const BY_ACCOUNT: u8 = b'a';
/// The maximum number of orders that one step indexes. An event that is not an order counts once for each stock that it
/// changes.
pub(super) const STEP_ORDERS_MAX: usize = 32_768;
/// The maximum number of order or event numbers that one index row lists.
pub(super) const ROW_ORDERS_MAX: usize = 1_024;
/// A query first brings the index up to date. If the index is more than this many events behind, the query bypasses it
/// or fails.
pub(super) const LAG_ORDERS_MAX: u64 = 262_144;
/// The maximum number of orders that one query examines. A query for an account and a stock reads the account's orders
/// and skips those of other stocks, so without a limit it could run for a long time.
pub(super) const SEARCHED_ORDERS_MAX: usize = 10_000;

type Numbers<'a> = Box<dyn Iterator<Item = Result<u64, Fault>> + 'a>;

/// What a row lists: order numbers, or event numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listed {
    Orders,
    OtherEvents,
}

/// Maintains and searches the index by stock and by account. Its rows are in the state database. All methods block.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Held during a step, because concurrent steps would list the same orders twice.
    stepping: Mutex<()>,
}

/// A page of orders, and the cursor of the next page if there is one.
type OrderPage = (Vec<Order>, Option<u64>);

impl Index {
    /// Adds the next orders and other events to the index, in one atomic write. Returns whether more may be waiting.
    pub(super) fn step(&self, db: &StateDb) -> Result<bool, Fault> {
        readers::may_block()?;
        let _guard = self.stepping.lock();
        let mut done = progress(db)?;
        // An iterator sees the database as it was at its creation. Create the iterator over the orders first, so that
        // the second iterator sees every other event that lies between those orders.
        let mut orders = db.orders_from(done.orders).peekable();
        let mut others = others(db, done.events + 1, Direction::Forward).peekable();
        let mut lists: HashMap<Vec<u8>, Vec<u64>, RandomState> = HashMap::default();
        let mut prefix = Vec::new();
        let mut weight = 0;
        while weight < STEP_ORDERS_MAX {
            let next = done.events + 1;
            let is_next = |order: &Order| order.number + order.other_events == next;
            // Take the event with the number `next` from whichever iterator has it. `map_or(true, ..)` also takes a
            // read error, so that `?` returns it.
            let event = if let Some(order) = orders.next_if(|order| order.as_ref().map_or(true, is_next)) {
                Event::Order(order?)
            } else if let Some(other) =
                others.next_if(|other| other.as_ref().map_or(true, |other| other.progress.events == next))
            {
                Event::Other(other?)
            } else {
                break;
            };
            weight += event.weight();
            done = event.progress();
            let (what, number) = match &event {
                Event::Order(order) => (Listed::Orders, order.number),
                Event::Other(other) => (Listed::OtherEvents, other.progress.events),
            };
            let mut add = |by, name| {
                write_prefix(&mut prefix, what, by, name);
                if let Some(numbers) = lists.get_mut(&prefix) {
                    numbers.push(number);
                } else {
                    lists.insert(prefix.clone(), vec![number]);
                }
            };
            match &event {
                Event::Order(order) => add(BY_STOCK, order.name.as_bytes()),
                Event::Other(other) => other.changes.iter().for_each(|change| add(BY_STOCK, change.name.as_bytes())),
            }
            add(BY_ACCOUNT, account_name(event.account()));
        }
        if weight == 0 {
            return Ok(false);
        }
        // The progress is part of the same write, so a crash or a snapshot has both or neither.
        let mut rows = vec![(PROGRESS_KEY.to_vec(), codec::encode(&done))];
        for (prefix, numbers) in sorted(&lists) {
            for numbers in numbers.chunks(ROW_ORDERS_MAX) {
                rows.push((key(prefix, numbers[numbers.len() - 1]), codec::encode(&numbers)));
            }
        }
        db.write_rows(&rows)?;
        Ok(weight >= STEP_ORDERS_MAX)
    }

    /// Brings the index up to `end`, and returns true. Returns false if the index is so far behind that a query should
    /// not wait for it.
    pub(super) fn catch_up(&self, db: &StateDb, end: Progress) -> Result<bool, Fault> {
        // The limits are named after orders, because nearly all events are orders. They count the other events too.
        for _ in 0..=LAG_ORDERS_MAX / STEP_ORDERS_MAX as u64 {
            match end.events.saturating_sub(progress(db)?.events) {
                0 => return Ok(true),
                1..=LAG_ORDERS_MAX => {
                    self.step(db)?;
                }
                _ => break,
            }
        }
        Ok(false)
    }

    /// Finds one page of the orders that match `query`, and ignores orders after `end`.
    ///
    /// Returns `None` if the query needs the index and the index is far behind.
    pub(super) fn find(&self, db: &StateDb, query: &FindOrders, end: Progress) -> Result<Option<OrderPage>, Fault> {
        let range = query.after.saturating_add(1)..query.before.min(end.orders + 1);
        let prefix = prefix_of(Listed::Orders, &query.account, query.name);
        let mut numbers: Numbers<'_> = match prefix {
            None if query.newest_first => Box::new(range.rev().map(Ok)),
            None => Box::new(range.map(Ok)),
            Some(prefix) if self.catch_up(db, end)? => {
                listed(db, &prefix, range, if query.newest_first { Direction::Reverse } else { Direction::Forward })
            }
            Some(_) => return Ok(None),
        };
        let mut orders = Vec::new();
        let mut last = None;
        for number in numbers.by_ref().take(SEARCHED_ORDERS_MAX) {
            let number = number?;
            let order = db.order(number)?.ok_or_else(|| Fault::corrupt(format!("order {number} is missing")))?;
            last = Some(number);
            if query.name.is_none_or(|name| name == order.name) {
                orders.push(order);
            }
            if orders.len() >= query.limit {
                break;
            }
        }
        // If more numbers follow, the last examined one is the cursor for the next page.
        let next = numbers.next().transpose()?.and(last);
        Ok(Some((orders, next)))
    }
}

/// How far the feed has been indexed.
pub(super) fn progress(db: &StateDb) -> Result<Progress, Fault> {
    Ok(db.row(PROGRESS_KEY)?.unwrap_or_default())
}

/// The key prefix of the index rows for a query; `None` if the query specifies neither an account nor a stock. If it
/// specifies both, the account is used, because it usually has fewer orders.
pub(super) fn prefix_of(what: Listed, account: &AccountFilter, name: Option<StockName>) -> Option<Vec<u8>> {
    match account {
        AccountFilter::Account(_) | AccountFilter::NoAccount => {
            Some(prefix(what, BY_ACCOUNT, account_name(account.named())))
        }
        AccountFilter::Any => name.map(|name| prefix(what, BY_STOCK, name.as_bytes())),
    }
}

/// The name under which an account is indexed. Orders and events without an account are listed under the empty name.
fn account_name(account: Option<&AccountId>) -> &[u8] {
    account.map_or("", AccountId::as_str).as_bytes()
}

/// The key prefix of all index rows for one stock or account. `by` is `BY_STOCK` or `BY_ACCOUNT`, and `name` is the
/// name of that stock or account.
fn prefix(what: Listed, by: u8, name: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    write_prefix(&mut prefix, what, by, name);
    prefix
}

/// Writes the key prefix for one stock or account into the buffer `prefix`, replacing its content. `by` is [`BY_STOCK`]
/// or [`BY_ACCOUNT`].
fn write_prefix(prefix: &mut Vec<u8>, what: Listed, by: u8, name: &[u8]) {
    prefix.clear();
    prefix.extend_from_slice(&[INDEX, what as u8, by]);
    prefix.extend_from_slice(name);
    // The zero byte terminates the name, so that the prefix of "Mug" does not also match the rows of "Mugs".
    prefix.push(0);
}

/// Builds the database key of an index row. Such a row lists order or event numbers of the one stock or account that
/// `prefix` identifies, and `last_number` is the highest of them. The number is big-endian, so that RocksDB sorts the
/// rows by it. A seek to any number then finds the first row that can list that number.
fn key(prefix: &[u8], last_number: u64) -> Vec<u8> {
    [prefix, &last_number.to_be_bytes()].concat()
}

/// Iterates over the order or event numbers within `range` that the index lists under `prefix`.
pub(super) fn listed<'a>(db: &'a StateDb, prefix: &[u8], range: Range<u64>, direction: Direction) -> Numbers<'a> {
    let rows = |number, direction| db.rows::<Vec<u64>>(prefix, IteratorMode::From(&key(prefix, number), direction));
    let unpack = |row: Result<(_, Vec<u64>), Fault>| match row {
        Ok((_, numbers)) => numbers.into_iter().map(Ok).collect(),
        Err(fault) => vec![Err(fault)],
    };
    let Range { start, end } = range;
    let is_below = move |number: &Result<u64, Fault>| matches!(number, Ok(number) if *number < start);
    let is_above = move |number: &Result<u64, Fault>| matches!(number, Ok(number) if *number >= end);
    if matches!(direction, Direction::Reverse) {
        // A row's key has the last number of its list. So the first row whose key is at or above `end` can still list
        // numbers inside the range. Read that row first, and then go backwards through the earlier rows.
        let rows = rows(end, Direction::Forward).take(1).chain(rows(end.saturating_sub(1), Direction::Reverse));
        let numbers = rows.flat_map(move |row| unpack(row).into_iter().rev());
        Box::new(numbers.skip_while(is_above).take_while(move |number| !is_below(number)))
    } else {
        let numbers = rows(start, Direction::Forward).flat_map(unpack);
        Box::new(numbers.skip_while(is_below).take_while(move |number| !is_above(number)))
    }
}

/// Iterates over the events that are not orders, starting at the event number `from`, in the given direction.
pub(super) fn others(
    db: &StateDb,
    from: u64,
    direction: Direction,
) -> impl Iterator<Item = Result<Box<OtherEvent>, Fault>> {
    db.rows(&[EVENT], IteratorMode::From(&rows::numbered(EVENT, from), direction))
        .map(|row| row.map(|(_key, event)| event))
}
