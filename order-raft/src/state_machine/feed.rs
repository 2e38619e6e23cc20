//! Reads the *feed*: the numbered list of everything that has changed a stock (ADR 0025). Orders are stored in one
//! place and all other events in another, so reading the feed merges the two. All functions block.

use std::iter;

use bazaar_protocol::query::{FindEvents, FoundEvents};
use bazaar_shop::{
    Timestamp,
    apply::{
        Store,
        rows::{self, EVENT, TIME_PEAK},
    },
    feed::{Event, Progress},
    filter::AccountFilter,
    limits::BASKET_LINES_MAX,
};
use rocksdb::{Direction, IteratorMode};

use super::{
    index::{self, Index, Listed, SEARCHED_ORDERS_MAX, others},
    store::StateDb,
};
use crate::raft::fault::Fault;

type Events<'a> = Box<dyn Iterator<Item = Result<Event, Fault>> + 'a>;

/// Returns one page of the events that match `query`. `end` is the end of the feed when the read started; later events
/// are ignored.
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
    // With a filter, read only the events that the index lists. Without a filter, or if the index is far behind, read
    // all events; the loop below filters them.
    let (orders, others): (Events<'_>, Events<'_>) = if is_filtered && index.catch_up(db, end)? {
        let listed = |what, range| {
            let prefix = index::prefix_of(what, &query.account, query.name).expect("there is a filter");
            index::listed(db, &prefix, range, Direction::Forward)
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

/// Merges two streams that are sorted by event number into one. An error in either stream is propagated immediately.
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

/// Reads the order with this order number as an event. It must exist, so a missing one counts as corruption.
fn order(db: &StateDb, number: u64) -> Result<Event, Fault> {
    db.order(number)?.map(Event::Order).ok_or_else(|| Fault::corrupt(format!("order {number} is missing")))
}

/// Reads the event with this event number, which is not an order. It must exist, so a missing one counts as corruption.
fn other(db: &StateDb, number: u64) -> Result<Event, Fault> {
    let event = db.row(&rows::numbered(EVENT, number))?;
    event.map(Event::Other).ok_or_else(|| Fault::corrupt(format!("event {number} is missing")))
}

/// Counts how many of the events up to `number` are orders. Each event that is not an order stores this count, and all
/// events after the last such event are orders.
fn progress_at(db: &StateDb, number: u64) -> Result<Progress, Fault> {
    let last =
        others(db, number, Direction::Reverse).next().transpose()?.map(|event| event.progress).unwrap_or_default();
    Ok(Progress { events: number, orders: last.orders + (number - last.events) })
}

/// Reads the event with this event number, whether it is an order or not.
fn event(db: &StateDb, number: u64) -> Result<Event, Fault> {
    match db.row(&rows::numbered(EVENT, number))? {
        Some(event) => Ok(Event::Other(event)),
        None => order(db, progress_at(db, number)?.orders),
    }
}

/// Finds where a search for events since `time` starts. Returns the number of the event just before the first one that
/// is at least that recent, or `end` if all events are older.
fn last_before(db: &StateDb, time: Timestamp, end: u64) -> Result<u64, Fault> {
    // Event times usually increase, but they can go backwards, for example at a failover. An event with the latest time
    // so far that is followed by an older one is stored as a peak. Up to the first peak at or after `time`, all events
    // that are too old come before all others, so a binary search works there.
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
