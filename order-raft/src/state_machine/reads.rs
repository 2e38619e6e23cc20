//! Executes queries on the applied state.

use std::ops::Bound;

use bazaar_domain::{
    Order, Outcome, Side, Stock, StockName,
    basket::Basket,
    feed::Progress,
    inventory::AccountPosition,
    limits::BASKET_LINES_MAX,
    query::{OpenHolds, Page, PositionsOf, Query, QueryResult, TypedQuery},
};
use rocksdb::{Direction, IteratorMode};

use super::{ReplicatedState, apply::Store, feed, index_of, recent::RecentRange, rows, store::ROWS};
use crate::raft::fault::Fault;

/// A query for changed stocks ends with the entry that reaches this number of changes.
const QUERY_CHANGES_MAX: usize = 16_384;

impl ReplicatedState {
    /// Executes a query on the applied state. Also returns the highest log index whose effects the result shows, which
    /// must be released before a client sees it.
    pub fn read(&self, query: &Query) -> Result<(QueryResult, u64), Fault> {
        // Before the database is opened, so that it contains every order up to them.
        let (log_index, end) = self.progress();
        match query {
            Query::Order(query) => {
                let mut order = self.flush_db()?.order(query.0)?;
                let shown = self.add_returns(order.as_mut_slice())?;
                Ok((query.encode_output(&order), shown))
            }
            Query::Newest(query) => {
                let mut order = self.flush_db()?.order(end.orders)?;
                let shown = self.add_returns(order.as_mut_slice())?;
                Ok((query.encode_output(&order), shown))
            }
            Query::Outcome(query) => {
                let db = self.flush_db()?;
                let Some(stored) = db.outcome(&query.0.normalized())? else {
                    return Ok((query.encode_output(&None), 0));
                };
                let mut order = match stored.outcome {
                    Outcome::Accepted { number, .. } | Outcome::Returned { first: number, .. } => db.order(number)?,
                    _ => None,
                };
                let shown = self.add_returns(order.as_mut_slice())?.max(stored.log_index);
                Ok((query.encode_output(&Some((stored, order))), shown))
            }
            Query::Orders(query) => {
                let mut orders = self.flush_db()?.orders_after(query.after, query.limit.saturating_add(1))?;
                // Apply goes on during this read. The page must not have more orders than its log index says.
                orders.retain(|order| order.log_index <= log_index);
                let shown = self.add_returns(&mut orders)?.max(log_index);
                Ok((query.encode_output(&Page::new(orders, query.limit, log_index)), shown))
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
                let mut found = self.index.find(&*self.flush_db()?, query, end, log_index)?;
                let shown = self.add_returns(found.as_mut().map_or(&mut [], |found| &mut found.orders))?.max(log_index);
                Ok((query.encode_output(&found), shown))
            }
            Query::Basket(query) => {
                let basket = self.flush_db()?.row(&rows::numbered(rows::BASKET, query.0))?;
                // A basket can change during the read, so only the index from afterwards is sure to cover it.
                Ok((query.encode_output(&basket), self.progress().0))
            }
            Query::Rejected(query) => {
                let lines = self.flush_db()?.row(&rows::rejected(&query.0.normalized()))?;
                Ok((query.encode_output(&lines), self.progress().0))
            }
            Query::Holds(query) => self.holds(query).map(|page| (query.encode_output(&page), page.log_index)),
            Query::Positions(query) => self.positions(query).map(|page| (query.encode_output(&page), page.log_index)),
        }
    }

    /// The applied log index, and the end of the feed at that index.
    fn progress(&self) -> (u64, Progress) {
        let inner = self.inner();
        (index_of(inner.position.last_applied), inner.state.progress())
    }

    /// Fills in [`Order::returned`]. Returns a log index that covers the orders as they are then.
    fn add_returns(&self, orders: &mut [Order]) -> Result<u64, Fault> {
        let db = self.current_db();
        for order in orders.iter_mut().filter(|order| order.side == Side::Buy) {
            order.returned = db.row(&rows::numbered(rows::RETURNED, order.number))?.unwrap_or(0);
        }
        let shown = orders.iter().map(|order| if order.returned > 0 { self.progress().0 } else { order.log_index });
        Ok(shown.max().unwrap_or(0))
    }

    fn holds(&self, query: &OpenHolds) -> Result<Page<Basket>, Fault> {
        self.flush_db()?;
        // Holds change and end during the read, so the ids and the baskets must be from one moment.
        let mut inner = self.inner.write();
        let db = self.current_db();
        inner.write_changes(&db)?;
        let snapshot = db.db().snapshot();
        let ids = inner.state.holds.ids(query);
        let log_index = index_of(inner.position.last_applied);
        drop(inner);
        let mut items = Vec::new();
        let mut lines = 0;
        for id in ids.iter().take(query.limit) {
            let basket: Option<Basket> = db.read_in(&snapshot, ROWS, &rows::numbered(rows::BASKET, *id))?;
            let basket = basket.ok_or_else(|| Fault::damaged(format!("the hold {id} has no basket")))?;
            lines += basket.lines.len();
            items.push(basket);
            if lines >= BASKET_LINES_MAX {
                break;
            }
        }
        Ok(Page { more: items.len() < ids.len(), items, log_index })
    }

    fn positions(&self, query: &PositionsOf) -> Result<Page<(StockName, AccountPosition)>, Fault> {
        let db = self.flush_db()?;
        let prefix = rows::positions_of(&query.account);
        // With a zero byte at its end, this is the first key after that of the name.
        let start = [&prefix[..], query.after.as_ref().map_or(&[][..], StockName::as_bytes), &[0]].concat();
        let mut positions = Vec::new();
        for row in db.rows(&prefix, IteratorMode::From(&start, Direction::Forward)).take(query.limit.saturating_add(1))
        {
            let (key, position) = row?;
            let name = StockName::new(&String::from_utf8_lossy(&key[prefix.len()..])).map_err(Fault::damaged)?;
            positions.push((name, position));
        }
        Ok(Page::new(positions, query.limit, self.progress().0))
    }
}
