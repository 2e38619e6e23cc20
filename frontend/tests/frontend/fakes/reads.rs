//! How the fake leader responds to queries. Like the real one, it may end a page before its limit.

use std::ops::Bound;

use bazaar_protocol::query::{FindEvents, FindOrders, FoundEvents, FoundOrders, Page, Query, QueryResult};
use bazaar_protocol::query::{ReadOrder, TypedQuery};
use bazaar_shop::{
    Order, Outcome, Rejection, basket::RejectedLines, feed::Event, feed::Progress, limits::BASKET_LINES_MAX,
};

use super::World;

/// A page ends after scanning this many events, even if none matched the filter.
const SEARCHED_EVENTS_MAX: usize = 1_100;

fn read_order(order: &Order) -> ReadOrder {
    ReadOrder { record: order.clone(), returned: 0 }
}

impl World {
    pub(super) fn read(&self, query: &Query) -> QueryResult {
        let orders = &self.orders;
        match query {
            Query::Find(query) => query.encode_output(&self.has_index.then(|| self.find_orders(query))),
            Query::Basket(query) => query.encode_output(&self.holds.iter().find(|hold| hold.id == query.0).cloned()),
            Query::Rejected(query) => {
                let stored = self.outcomes.get(&query.0).filter(|stored| stored.outcome == Outcome::BasketRejected);
                query.encode_output(&stored.map(|_| RejectedLines(vec![(0, Rejection::StockNotFound)])))
            }
            Query::Holds(query) => {
                let found = self.holds.iter().filter(|hold| match &query.token {
                    Some(token) => hold.key.scope() == Some(token),
                    None => query.account.matches(hold.account.as_ref()),
                });
                let rest: Vec<_> = found.filter(|hold| hold.id > query.after).collect();
                let largest = rest.iter().position(|hold| hold.lines.len() == BASKET_LINES_MAX);
                let limit = largest.map_or(query.limit, |position| query.limit.min(position + 1));
                query.encode_output(&Page::new(rest.into_iter().cloned(), limit, self.log_index))
            }
            Query::Positions(query) => {
                let rest = self.positions.iter().copied().filter(|(name, _)| Some(*name) > query.after);
                query.encode_output(&Page::new(rest, query.limit, self.log_index))
            }
            Query::Events(query) => query.encode_output(&self.find_events(query)),
            // Each page has at most two log entries.
            Query::Changed(query) => query.encode_output(&self.changes.contains_key(&(query.0 + 1)).then(|| {
                let log_index = self.log_index.min(query.0 + 2);
                let items = self.changes.range(query.0 + 1..=log_index).map(|(_, stock)| *stock).collect();
                Page { items, more: log_index < self.log_index, log_index }
            })),
            Query::Order(query) => {
                query.encode_output(&orders.iter().find(|order| order.number == query.0).map(read_order))
            }
            Query::Newest(query) => query.encode_output(&orders.last().map(read_order)),
            Query::Outcome(query) => query.encode_output(&self.outcomes.get(&query.0).map(|stored| {
                let order = orders.iter().find(|order| match stored.outcome {
                    Outcome::Returned { first, .. } => order.number == first,
                    _ => order.key == query.0,
                });
                (stored.clone(), order.map(read_order))
            })),
            Query::Orders(query) => {
                let rest = orders.iter().filter(|order| order.number > query.after).map(read_order);
                query.encode_output(&Page::new(rest, query.limit, self.log_index))
            }
            Query::Stocks(query) => {
                let stocks = self.stocks.range((query.from, Bound::Unbounded)).map(|(_, stock)| *stock);
                query.encode_output(&Page::new(stocks.filter(|stock| stock.is_listed()), query.limit, self.log_index))
            }
        }
    }

    fn find_orders(&self, query: &FindOrders) -> FoundOrders {
        let matches = |order: &&Order| {
            (query.after < order.number && order.number < query.before)
                && query.name.map_or(query.account.matches(order.account.as_ref()), |name| name == order.name)
        };
        let mut found: Vec<&Order> = self.orders.iter().filter(matches).collect();
        if query.newest_first {
            found.reverse();
        }
        let Page { mut items, more, log_index } =
            Page::new(found.into_iter().map(read_order), query.limit, self.log_index);
        let next = items.last().map(|order| order.number).filter(|_| more);
        // Like the leader, this scans a bounded number of orders by one filter, so a second filter shortens the page.
        items.retain(|order| query.account.matches(order.account.as_ref()));
        FoundOrders { next, orders: items, log_index }
    }

    /// The event and order counts.
    pub(crate) fn end(&self) -> Progress {
        Progress { events: (self.orders.len() + self.other_events.len()) as u64, orders: self.orders.len() as u64 }
    }

    /// The event with this 1-based number.
    pub(crate) fn event(&self, number: u64) -> Event {
        match self.other_events.binary_search_by_key(&number, |other| other.progress.events) {
            Ok(position) => Event::Other(Box::new(self.other_events[position].clone())),
            Err(others_before) => Event::Order(self.orders[number as usize - 1 - others_before].clone()),
        }
    }

    fn find_events(&self, query: &FindEvents) -> FoundEvents {
        let end = self.end();
        let mut last = query.after.min(end.events);
        let previous_time = (last > 0).then(|| self.event(last).time());
        let mut events = Vec::new();
        for _ in 0..SEARCHED_EVENTS_MAX {
            if last == end.events || events.len() == query.limit {
                break;
            }
            last += 1;
            let event = self.event(last);
            let has_name = query.name.is_none_or(|name| event.changes().iter().any(|change| change.name == name));
            if has_name && query.account.matches(event.account()) {
                events.push(event);
            }
        }
        FoundEvents { events, previous_time, next: (last < end.events).then_some(last), end }
    }
}
