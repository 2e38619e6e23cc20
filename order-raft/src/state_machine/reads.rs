//! Executes queries on the applied state.

use std::{ops::Bound, sync::Arc};

use bazaar_protocol::query::{FoundOrders, Page, PositionsOf, Query, QueryResult, ReadOrder, TypedQuery};
use bazaar_shop::{
    Listing, Operation, Order, Outcome, Side, Stock, StockName,
    apply::{Store, prefetch::outcome_keys, rows},
    basket::Basket,
    feed::Progress,
    filter::OpenHolds,
    inventory::AccountPosition,
    limits::BASKET_LINES_MAX,
};
use rocksdb::{Direction, IteratorMode};

use super::{ReplicatedState, families::ROWS, feed, index_of, recent::RecentRange};
use crate::raft::fault::Fault;

/// A page of changed stocks ends with the log entry that brings it to this many changes.
pub(super) const QUERY_CHANGES_MAX: usize = 16_384;

impl ReplicatedState {
    /// Executes queries as [`Self::read`] does, but without blocking the runtime thread. Those that need the disk run in
    /// parallel.
    pub async fn read_all(self: &Arc<Self>, queries: Vec<Query>) -> Result<Vec<(QueryResult, u64)>, Fault> {
        let state = Arc::clone(self);
        self.query_readers.run(queries.len(), move |number| state.read(&queries[number])).await
    }

    /// Executes a query on the applied state. Also returns the highest log index whose effects the result shows. The
    /// caller must hold back the result until that index is released, which means that no cache has older quantities.
    /// Blocks.
    pub fn read(&self, query: &Query) -> Result<(QueryResult, u64), Fault> {
        // Read the applied log index and the end of the feed first. The database is flushed afterwards, so it contains
        // every order up to both.
        let (log_index, end) = self.progress();
        // In each branch, `shown` is the highest log index whose effects the result shows; it is 0 if there is none.
        match query {
            Query::Order(query) => {
                let (orders, shown) = self.with_returns(self.flush_db()?.order(query.0)?)?;
                Ok((query.encode_output(&orders.into_iter().next()), shown))
            }
            Query::Newest(query) => {
                let (orders, shown) = self.with_returns(self.flush_db()?.order(end.orders)?)?;
                Ok((query.encode_output(&orders.into_iter().next()), shown))
            }
            Query::Outcome(query) => {
                let db = self.flush_db()?;
                let Some(stored) = db.outcome(&query.0.normalized())? else {
                    return Ok((query.encode_output(&None), 0));
                };
                let order = match stored.outcome {
                    Outcome::Accepted { number, .. } | Outcome::Returned { first: number, .. } => db.order(number)?,
                    _ => None,
                };
                let (orders, shown) = self.with_returns(order)?;
                let shown = shown.max(stored.log_index);
                Ok((query.encode_output(&Some((stored, orders.into_iter().next()))), shown))
            }
            Query::Orders(query) => {
                let mut orders = self.flush_db()?.orders_after(query.after, query.limit.saturating_add(1))?;
                // More entries may have been applied during this read. Drop their orders, because the page claims to
                // show the state at `log_index`.
                orders.retain(|order| order.log_index <= log_index);
                let (orders, shown) = self.with_returns(orders)?;
                Ok((query.encode_output(&Page::new(orders, query.limit, log_index)), shown.max(log_index)))
            }
            Query::Events(query) => {
                let found = feed::find(&*self.flush_db()?, &self.index, query, end)?;
                Ok((query.encode_output(&found), log_index))
            }
            Query::Changed(query) => {
                let page =
                    self.recent_after(query.0, QUERY_CHANGES_MAX).map(|RecentRange { through, changes, .. }| {
                        let items = changes.into_iter().map(|change| change.stock).collect();
                        Page { items, more: through < log_index, log_index: through }
                    });
                Ok((query.encode_output(&page), page.map_or(0, |page| page.log_index)))
            }
            Query::Stocks(query) => {
                let inner = self.inner();
                let stocks = inner.state.stocks.range((query.from, Bound::Unbounded)).copied();
                let page =
                    Page::new(stocks.filter(Stock::is_listed), query.limit, index_of(inner.position.last_applied));
                Ok((query.encode_output(&page), page.log_index))
            }
            Query::Find(query) => {
                let Some((orders, next)) = self.index.find(&*self.flush_db()?, query, end)? else {
                    return Ok((query.encode_output(&None), log_index));
                };
                let (orders, shown) = self.with_returns(orders)?;
                Ok((query.encode_output(&Some(FoundOrders { orders, next, log_index })), shown.max(log_index)))
            }
            Query::Basket(query) => {
                let basket = self.flush_db()?.row(&rows::numbered(rows::BASKET, query.0))?;
                // A basket can change during the read. So read the applied log index again afterwards; only that index
                // is guaranteed to cover the change.
                Ok((query.encode_output(&basket), self.index_after_apply()))
            }
            Query::Rejected(query) => {
                let lines = self.flush_db()?.row(&rows::rejected(&query.0.normalized()))?;
                Ok((query.encode_output(&lines), self.index_after_apply()))
            }
            Query::Holds(query) => self.holds(query).map(|page| (query.encode_output(&page), page.log_index)),
            Query::Positions(query) => self.positions(query).map(|page| (query.encode_output(&page), page.log_index)),
        }
    }

    /// The indexes of the counts and confirmations that need a version and have none. The retry of an operation that
    /// was decided without one is not among them, because it must get its stored outcome. Blocks.
    pub fn lacking_versions(&self, operations: &[Operation]) -> Result<Vec<usize>, Fault> {
        let _watch = self.waits.watch();
        let db = self.flush_db()?;
        let mut lacking = Vec::new();
        for (index, (operation, stored)) in operations.iter().zip(db.outcomes(&outcome_keys(operations))?).enumerate() {
            let needs_version = match operation {
                _ if stored.is_some_and(|stored| stored.repeated_by(operation).is_replay()) => false,
                Operation::Listing(Listing { name, change, .. }) => {
                    self.inner().state.stocks.get(name).is_some_and(|stock| stock.needs_version_for(change))
                }
                Operation::OnBasket(request) => {
                    let basket: Option<Basket> = db.row(&rows::numbered(rows::BASKET, request.id))?;
                    basket.is_some_and(|basket| basket.needs_version_for(&request.action))
                }
                _ => false,
            };
            lacking.extend(needs_version.then_some(index));
        }
        Ok(lacking)
    }

    /// The applied log index, and the end of the feed at that index.
    fn progress(&self) -> (u64, Progress) {
        let inner = self.inner();
        (index_of(inner.position.last_applied), inner.state.progress())
    }

    /// The applied log index, after waiting for a running apply, whose writes a read may have seen.
    fn index_after_apply(&self) -> u64 {
        index_of(self.inner().position.last_applied)
    }

    /// Looks up for each order in `records` how many of its units the buyer has returned since; that is 0 for a sale.
    /// Returns the orders with these counts, and a log index that covers every entry whose effects they show (0 without
    /// orders). The response must wait for the release of that index, so that no cache still has older quantities. The
    /// caller must have called `flush_db`, or the newest returns could be missing.
    fn with_returns(&self, records: impl IntoIterator<Item = Order>) -> Result<(Vec<ReadOrder>, u64), Fault> {
        let db = self.current_db();
        let mut orders: Vec<_> = records.into_iter().map(|record| ReadOrder { record, returned: 0 }).collect();
        // The orders are sorted by number, in either direction.
        let ends = orders.first().zip(orders.last()).map(|(first, last)| (first.number, last.number));
        match ends {
            // Few orders have returns, so one scan costs far less than a lookup for each of many consecutive orders.
            Some((first, last)) if orders.len() > 1 && first.abs_diff(last) == orders.len() as u64 - 1 => {
                let start = rows::numbered(rows::RETURNED, first.min(last));
                for row in db.rows(&[rows::RETURNED], IteratorMode::From(&start, Direction::Forward)) {
                    let (key, returned) = row?;
                    let number = key.last_chunk().map_or(u64::MAX, |number| u64::from_be_bytes(*number));
                    if number > first.max(last) {
                        break;
                    }
                    orders[number.abs_diff(first) as usize].returned = returned;
                }
            }
            _ => {
                for order in orders.iter_mut().filter(|order| order.side == Side::Buy) {
                    order.returned = db.row(&rows::numbered(rows::RETURNED, order.number))?.unwrap_or(0);
                }
            }
        }
        // The count of returned units does not say which log entry changed it last. So an order with returns needs the
        // newest applied log index. Any other order needs only the index of its own entry.
        let shown =
            orders.iter().map(|order| if order.returned > 0 { self.index_after_apply() } else { order.log_index });
        let shown = shown.max().unwrap_or(0);
        Ok((orders, shown))
    }

    /// Reads one page of the baskets that are held. The page ends early once its baskets have many lines.
    fn holds(&self, query: &OpenHolds) -> Result<Page<Basket>, Fault> {
        // Holds change and end during the read. So take the ids and a snapshot of the database under one lock, which
        // makes them describe the same moment.
        let (inner, db) = self.lock_flushed()?;
        let snapshot = db.db().snapshot();
        let ids = inner.state.holds.ids(query);
        let log_index = index_of(inner.position.last_applied);
        drop(inner);
        let mut items = Vec::new();
        let mut lines = 0;
        for id in ids.iter().take(query.limit) {
            let basket: Option<Basket> = db.read_in(&snapshot, ROWS, &rows::numbered(rows::BASKET, *id))?;
            let basket = basket.ok_or_else(|| Fault::corrupt(format!("the hold {id} has no basket")))?;
            lines += basket.lines.len();
            items.push(basket);
            if lines >= BASKET_LINES_MAX {
                break;
            }
        }
        Ok(Page { more: items.len() < ids.len(), items, log_index })
    }

    /// Reads one page of an account's positions: what it owns and holds of each stock, sorted by the stock's name.
    fn positions(&self, query: &PositionsOf) -> Result<Page<(StockName, AccountPosition)>, Fault> {
        let db = self.flush_db()?;
        let prefix = rows::positions_of(&query.account);
        let mut start = prefix.clone();
        if let Some(after) = &query.after {
            start.extend(after.as_bytes());
        }
        // Appending a zero byte to a key gives the first possible key after it.
        start.push(0);
        let mut positions = Vec::new();
        for row in db.rows(&prefix, IteratorMode::From(&start, Direction::Forward)).take(query.limit.saturating_add(1))
        {
            let (key, position) = row?;
            let name = StockName::new(&String::from_utf8_lossy(&key[prefix.len()..])).map_err(Fault::corrupt)?;
            positions.push((name, position));
        }
        Ok(Page::new(positions, query.limit, self.index_after_apply()))
    }
}
