//! Finds orders and other events by stock or by account (ADR 0021).
//!
//! The index is derived from the orders, outside of apply. So trades do not wait for it, many orders share a row, and
//! orders from before it existed are indexed in the same way as new ones. A row lists their numbers, and its key is
//! the stock or the account, followed by the last of these numbers.

use std::{collections::HashMap, ops::Range};

use bazaar_protocol::query::FindOrders;
use bazaar_shop::{
    AccountId, Order, StockName,
    apply::{Store, rows::INDEX, sorted},
    codec,
    feed::{Event, Progress},
    filter::AccountFilter,
};
use foldhash::fast::RandomState;
use parking_lot::Mutex;
use rocksdb::{Direction, IteratorMode};

use super::{feed, store::StateDb};
use crate::raft::fault::Fault;

/// The row that says how far the feed is indexed.
const PROGRESS_KEY: &[u8] = &[INDEX];
const BY_STOCK: u8 = b's';
const BY_ACCOUNT: u8 = b'a';
/// Orders that are indexed in one write. Other events count once for each of their stocks.
const STEP_ORDERS_MAX: usize = 32_768;
const ROW_ORDERS_MAX: usize = 1_024;
/// A query first indexes the orders that are missing, unless there are more than this.
const LAG_ORDERS_MAX: u64 = 262_144;
/// How many orders of an account one query searches for those of a stock.
pub(super) const SEARCHED_ORDERS_MAX: usize = 10_000;

type Numbers<'a> = Box<dyn Iterator<Item = Result<u64, Fault>> + 'a>;

/// What a row lists: order numbers, or event numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listed {
    Orders,
    OtherEvents,
}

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
        let mut done = progress(db)?;
        // An iterator sees the database as it was at its creation. This one comes first, so that the other events among
        // its orders are in the database.
        let mut orders = db.orders_from(done.orders).peekable();
        let mut others = feed::others(db, done.events + 1, Direction::Forward).peekable();
        let mut lists: HashMap<Vec<u8>, Vec<u64>, RandomState> = HashMap::default();
        let mut prefix = Vec::new();
        let mut weight = 0;
        while weight < STEP_ORDERS_MAX {
            let next = done.events + 1;
            let is_next = |order: &Order| order.number + order.other_events == next;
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

    /// Indexes the feed up to `end`. Returns false if that would take long.
    pub(super) fn catch_up(&self, db: &StateDb, end: Progress) -> Result<bool, Fault> {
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

    /// Searches the orders up to `end`, which is the end of the feed at `log_index`. `None` if the index is far behind.
    ///
    /// Returns the orders, and the cursor of the next page if there is one.
    pub(super) fn find(
        &self,
        db: &StateDb,
        query: &FindOrders,
        end: Progress,
    ) -> Result<Option<(Vec<Order>, Option<u64>)>, Fault> {
        let range = query.after.saturating_add(1)..query.before.min(end.orders + 1);
        let prefix = prefix_of(Listed::Orders, &query.account, query.name);
        let mut numbers: Numbers<'_> = match prefix {
            None if query.newest_first => Box::new(range.rev().map(Ok)),
            None => Box::new(range.map(Ok)),
            Some(prefix) if self.catch_up(db, end)? => listed(db, &prefix, range, query.newest_first),
            Some(_) => return Ok(None),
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
        Ok(Some((orders, next)))
    }
}

fn progress(db: &StateDb) -> Result<Progress, Fault> {
    Ok(db.row(PROGRESS_KEY)?.unwrap_or_default())
}

/// The rows in which to search. An account usually has fewer orders than a stock.
pub(super) fn prefix_of(what: Listed, account: &AccountFilter, name: Option<StockName>) -> Option<Vec<u8>> {
    match account {
        AccountFilter::Account(_) | AccountFilter::NoAccount => {
            Some(prefix(what, BY_ACCOUNT, account_name(account.named())))
        }
        AccountFilter::Any => name.map(|name| prefix(what, BY_STOCK, name.as_bytes())),
    }
}

/// What has no account is listed under the empty name.
fn account_name(account: Option<&AccountId>) -> &[u8] {
    account.map_or("", AccountId::as_str).as_bytes()
}

fn prefix(what: Listed, by: u8, name: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    write_prefix(&mut prefix, what, by, name);
    prefix
}

/// Replaces the content of `prefix`.
fn write_prefix(prefix: &mut Vec<u8>, what: Listed, by: u8, name: &[u8]) {
    prefix.clear();
    prefix.extend_from_slice(&[INDEX, what as u8, by]);
    prefix.extend_from_slice(name);
    prefix.push(0);
}

fn key(prefix: &[u8], last_number: u64) -> Vec<u8> {
    [prefix, &last_number.to_be_bytes()].concat()
}

/// The numbers in a range that the rows with this prefix list.
pub(super) fn listed<'a>(db: &'a StateDb, prefix: &[u8], range: Range<u64>, newest_first: bool) -> Numbers<'a> {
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
