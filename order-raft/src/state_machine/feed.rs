//! Reads the feed, by merging the orders with the rows of all other events (ADR 0025). All functions block.

use std::iter;

use bazaar_protocol::query::{FindEvents, FoundEvents};
use bazaar_shop::{
    Timestamp,
    apply::{
        Store,
        rows::{self, EVENT, TIME_PEAK},
    },
    feed::{Event, OtherEvent, Progress},
    filter::AccountFilter,
    limits::BASKET_LINES_MAX,
};
use rocksdb::{Direction, IteratorMode};

use super::{
    index::{self, Index, Listed, SEARCHED_ORDERS_MAX},
    store::StateDb,
};
use crate::raft::fault::Fault;

type Events<'a> = Box<dyn Iterator<Item = Result<Event, Fault>> + 'a>;

/// Searches the feed up to `end`.
pub(super) fn find(db: &StateDb, index: &Index, query: &FindEvents, end: Progress) -> Result<FoundEvents, Fault> {
    let mut after = query.after.min(end.events);
    if let Some(since) = query.since {
        after = after.max(last_before(db, since, end.events)?);
    }
    let previous_time = if after == 0 { None } else { Some(event(db, after)?.time()) };
    let mut found = FoundEvents { events: Vec::new(), previous_time, next: None, end };
    if after == end.events {
        return Ok(found);
    }
    let is_filtered = query.name.is_some() || query.account != AccountFilter::Any;
    let start = progress_at(db, after)?;
    let (orders, others): (Events<'_>, Events<'_>) = if is_filtered && index.catch_up(db, end)? {
        let listed = |what, range| {
            let prefix = index::prefix_of(what, &query.account, query.name).expect("there is a filter");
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
        if has_name && query.account.matches(event.account()) {
            returned += event.weight();
            found.events.push(event);
        }
    }
    Ok(found)
}

/// Merges by number. A fault comes first.
fn merge<'a>(one: Events<'a>, other: Events<'a>) -> impl Iterator<Item = Result<Event, Fault>> + 'a {
    let mut one = one.peekable();
    let mut other = other.peekable();
    iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some(Ok(first)), Some(Ok(second))) if first.number() <= second.number() => one.next(),
        (Some(Ok(_)), Some(Ok(_))) => other.next(),
        (Some(Err(_)), _) | (_, None) => one.next(),
        (_, Some(Err(_))) | (None, _) => other.next(),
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

fn event(db: &StateDb, number: u64) -> Result<Event, Fault> {
    match db.row(&rows::numbered(EVENT, number))? {
        Some(event) => Ok(Event::Other(event)),
        None => order(db, progress_at(db, number)?.orders),
    }
}

/// The number before that of the first event with this time or a later one; `end` if there is no such event.
fn last_before(db: &StateDb, time: Timestamp, end: u64) -> Result<u64, Fault> {
    // Times can fall, for example at a failover. But from the wanted event they rise until the next peak, and all events
    // before it are too old. So a binary search is right up to that peak.
    let from = rows::numbered(TIME_PEAK, time.millis());
    let peak = db.rows::<u64>(&[TIME_PEAK], IteratorMode::From(&from, Direction::Forward)).next().transpose()?;
    let mut low = 0;
    let mut high = peak.map_or(end, |(_, event)| event.min(end));
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if event(db, middle)?.time() < time { low = middle } else { high = middle - 1 }
    }
    Ok(low)
}
