//! Reads the feed, by merging the orders with the rows of all other events (ADR 0025). All functions block.

use std::iter;

use bazaar_domain::{
    Timestamp,
    feed::{Event, OtherEvent, Progress},
    limits::BASKET_LINES_MAX,
    query::{FindEvents, FoundEvents},
};
use rocksdb::{Direction, IteratorMode};

use super::{
    apply::Store,
    index::{self, Index, Listed, SEARCHED_ORDERS_MAX},
    rows::{self, EVENT},
    store::StateDb,
};
use crate::raft::fault::Fault;

type Events<'a> = Box<dyn Iterator<Item = Result<Event, Fault>> + 'a>;

/// Searches the feed up to `end`.
pub(super) fn find(db: &StateDb, index: &Index, query: &FindEvents, end: Progress) -> Result<FoundEvents, Fault> {
    let mut after = query.after.min(end.events);
    if let Some(since) = query.since {
        after = last_before(db, since, after, end.events)?;
    }
    let mut found = FoundEvents { events: Vec::new(), next: None, end };
    if after == end.events {
        return Ok(found);
    }
    let is_filtered = query.name.is_some() || query.account.is_some();
    let start = progress_at(db, after)?;
    let (orders, others): (Events<'_>, Events<'_>) = if is_filtered && index.catch_up(db, end)? {
        let listed = |what, range| {
            let prefix = index::prefix_of(what, query.account.as_ref(), query.name).expect("there is a filter");
            index::listed(db, &prefix, range, false)
        };
        (
            Box::new(listed(Listed::Orders, start.orders + 1..end.orders + 1).map(|number| order(db, number?))),
            Box::new(listed(Listed::OtherEvents, after + 1..end.events + 1).map(|number| other(db, number?))),
        )
    } else {
        let orders = db.orders_from(start.orders).map(|order| order.map(Event::Order));
        (Box::new(orders), Box::new(others(db, after + 1, Direction::Forward).map(|event| Ok(Event::Other(event?)))))
    };
    let mut searched = 0;
    let mut returned = 0;
    for event in merge(orders, others) {
        let event = event?;
        if event.number() > end.events {
            break;
        }
        if found.events.len() >= query.limit || returned >= BASKET_LINES_MAX || searched >= SEARCHED_ORDERS_MAX {
            found.next = Some(after);
            break;
        }
        after = event.number();
        searched += event.weight();
        let has_name = query.name.is_none_or(|name| event.changes().iter().any(|change| change.name == name));
        if has_name && (query.account.is_none() || event.account() == query.account.as_ref()) {
            returned += event.weight();
            found.events.push(event);
        }
    }
    Ok(found)
}

/// Merges by number. A fault comes first.
fn merge<'a>(one: Events<'a>, other: Events<'a>) -> impl Iterator<Item = Result<Event, Fault>> + 'a {
    let mut both = [one.peekable(), other.peekable()];
    iter::from_fn(move || {
        let next =
            both.each_mut().map(|events| events.peek().map_or(u64::MAX, |it| it.as_ref().map_or(0, Event::number)));
        both[usize::from(next[1] < next[0])].next()
    })
}

/// The events that are not orders, from this number on.
pub(super) fn others(
    db: &StateDb,
    from: u64,
    direction: Direction,
) -> impl Iterator<Item = Result<Box<OtherEvent>, Fault>> {
    db.rows(&[EVENT], IteratorMode::From(&rows::numbered(EVENT, from), direction)).map(|row| Ok(row?.1))
}

fn order(db: &StateDb, number: u64) -> Result<Event, Fault> {
    db.order(number)?.map(Event::Order).ok_or_else(|| Fault::damaged(format!("order {number} is missing")))
}

fn other(db: &StateDb, number: u64) -> Result<Event, Fault> {
    let event = db.row(&rows::numbered(EVENT, number))?;
    event.map(Event::Other).ok_or_else(|| Fault::damaged(format!("event {number} is missing")))
}

/// All events after the last other one are orders.
fn progress_at(db: &StateDb, number: u64) -> Result<Progress, Fault> {
    let last =
        others(db, number, Direction::Reverse).next().transpose()?.map(|event| event.progress).unwrap_or_default();
    Ok(Progress { events: number, orders: last.orders + (number - last.events) })
}

/// The last number from `low` to `high` whose event is older than `time`, or `low`. Times rise with the numbers, unless
/// the clocks of a majority were set back.
fn last_before(db: &StateDb, time: Timestamp, mut low: u64, mut high: u64) -> Result<u64, Fault> {
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        let event = match db.row(&rows::numbered(EVENT, middle))? {
            Some(event) => Event::Other(event),
            None => order(db, progress_at(db, middle)?.orders)?,
        };
        if event.time() < time { low = middle } else { high = middle - 1 }
    }
    Ok(low)
}
