//! Tests of the ring buffer, and of how the poller and the subscriptions share it.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::{Clock, http::fair::Client, link::replicas::Replicas, security::tls::Connector};
use bazaar_shop::{
    AccountId, Cents, IdempotencyKey, KeyScope, Order, Quantity, Side, StockName,
    feed::{Event, EventType, OtherEvent, Progress, UnitChange},
};
use futures::{FutureExt, StreamExt};
use tokio_util::sync::CancellationToken;

use super::{
    STREAMS_MAX, StreamHub, Subscription,
    ring::{CHUNK_ORDERS_MAX, Filter, RING_ORDERS_MAX, Ring, RingRead, View, chunk_of},
};
use crate::gateway::Gateway;

fn order(number: u64) -> Order {
    Order {
        legacy_side: None,
        number,
        key: IdempotencyKey::new(&format!("k{number}")).unwrap(),
        name: StockName::new("GameStart").unwrap(),
        side: Side::Buy,
        quantity: Quantity::new(3).unwrap(),
        price: Cents::new(1_599).unwrap(),
        stock_version: number + 1,
        log_index: number + 10,
        time: Default::default(),
        reference: None,
        account: None,
        basket: None,
        returns: None,
        restock: true,
        other_events: 0,
    }
}

fn starting_after(number: u64) -> Ring {
    Ring::starting_after(Progress { events: number, orders: number }, None)
}

fn orders(numbers: std::ops::RangeInclusive<u64>) -> Vec<Event> {
    numbers.map(order).map(Event::Order).collect()
}

#[test]
fn an_event_has_the_orders_number_and_cluster_as_id() {
    let chunk = chunk_of(7, Some("c".parse().unwrap()), orders(7..=7), &Filter::default());
    let expected = "event: order\nid: 7@c\ndata: {\"number\":7,\"name\":\"GameStart\",\"type\":\"buy\",\"quantity\":3,\"price\":15.99,\"stock_version\":8,\"time\":\"1970-01-01T00:00:00.000Z\",\"key\":\"k7\"}\n\n";
    assert_eq!((std::str::from_utf8(&chunk.bytes).unwrap(), chunk.last, chunk.count), (expected, 7, 1));
}

#[test]
fn the_buffer_returns_the_orders_after_a_number() {
    let mut ring = starting_after(10);
    assert_eq!(
        [9, 10, 11, u64::MAX].map(|after| ring.after(after, &Filter::default())),
        [RingRead::Behind, RingRead::UpToDate, RingRead::UpToDate, RingRead::UpToDate]
    );
    ring.extend(orders(11..=13));
    assert_eq!(
        ring.after(11, &Filter::default()),
        RingRead::Chunk(chunk_of(13, None, orders(12..=13), &Filter::default()))
    );
    assert_eq!(
        [9, 13, 14].map(|after| ring.after(after, &Filter::default())),
        [RingRead::Behind, RingRead::UpToDate, RingRead::UpToDate]
    );
}

/// Reads all chunks after `cursor`, and returns the ids in each.
fn chunks(ring: &Ring, mut cursor: u64, view: View) -> Vec<Vec<u64>> {
    let mut chunks = Vec::new();
    while let RingRead::Chunk(chunk) = ring.after(cursor, &Filter { view, ..Filter::default() }) {
        assert!(chunk.last > cursor, "a chunk moves the cursor");
        let lines = std::str::from_utf8(&chunk.bytes).unwrap().lines();
        let ids: Vec<u64> = lines.filter_map(|line| line.strip_prefix("id: ")?.parse().ok()).collect();
        assert_eq!(chunk.count, ids.len() as u64);
        chunks.push(ids);
        cursor = chunk.last;
    }
    assert_eq!(cursor, ring.last(view));
    chunks
}

#[test]
fn a_full_buffer_drops_its_oldest_orders_and_returns_all_others_in_chunks() {
    let last = RING_ORDERS_MAX as u64 + 5;
    let mut ring = starting_after(0);
    ring.extend(orders(1..=last));
    assert_eq!(ring.after(4, &Filter::default()), RingRead::Behind);
    for cursor in [5, last - CHUNK_ORDERS_MAX as u64 - 1] {
        let rest: Vec<u64> = (cursor + 1..=last).collect();
        assert_eq!(chunks(&ring, cursor, View::Orders), Vec::from_iter(rest.chunks(CHUNK_ORDERS_MAX)));
    }
}

/// A hold event with `weight` stocks.
fn hold(events: u64, orders: u64, weight: usize) -> Event {
    Event::Other(Box::new(OtherEvent {
        progress: Progress { events, orders },
        kind: EventType::HoldMade,
        time: Default::default(),
        token: None,
        reference: None,
        account: None,
        basket: Some(1),
        expires: None,
        stock: None,
        changes: vec![UnitChange { name: StockName::new("A").unwrap(), on_hand: 0, held: 1 }; weight],
    }))
}

#[test]
fn events_that_are_larger_than_a_chunk_are_sent_whole_and_take_their_room_in_the_buffer() {
    let later_order = |number| Event::Order(Order { other_events: 2, ..order(number) });
    let mut ring = starting_after(0);
    ring.extend(orders(1..=1));
    ring.extend(vec![hold(2, 1, CHUNK_ORDERS_MAX + 1), hold(3, 1, CHUNK_ORDERS_MAX), later_order(2), later_order(3)]);
    assert_eq!(chunks(&ring, 0, View::Events), [vec![1, 2], vec![3], vec![4, 5]]);
    assert_eq!(chunks(&ring, 0, View::Orders), [vec![1], vec![2, 3]]);
    // This hold leaves space only for the last order, which is event 5.
    ring.extend(vec![hold(6, 3, RING_ORDERS_MAX - 1)]);
    for (view, oldest, rest) in [(View::Events, 5, vec![5, 6]), (View::Orders, 3, vec![3])] {
        assert_eq!(ring.after(oldest - 2, &Filter { view, ..Filter::default() }), RingRead::Behind);
        assert_eq!(chunks(&ring, oldest - 1, view), [rest]);
    }
}

#[test]
#[should_panic(expected = "no gaps")]
fn the_buffer_rejects_gaps() {
    starting_after(0).extend(orders(2..=2));
}

#[test]
fn the_first_reader_of_an_event_does_not_decide_what_the_others_see_of_its_key_and_its_token() {
    let scope = |name| Some(KeyScope::new(name).unwrap());
    let key = IdempotencyKey::new("secret").unwrap().scoped(scope("till").as_ref());
    let event = Event::Order(Order { key, ..order(1) });
    // For each reader: its token, whether it is restricted, and whether it sees the name of the order's token.
    let mut readers = [("till", true, true), ("shop", true, false), ("shop", false, true)];
    for _ in 0..readers.len() {
        let mut ring = starting_after(0);
        ring.extend(vec![event.clone()]);
        for (token, is_restricted, sees_name) in readers {
            let sees = |view, text| {
                let filter = Filter { view, scope: scope(token), is_restricted, ..Filter::default() };
                let RingRead::Chunk(chunk) = ring.after(0, &filter) else { panic!("the buffer has the order") };
                std::str::from_utf8(&chunk.bytes).unwrap().contains::<&str>(text)
            };
            let seen = (sees(View::Orders, "secret"), sees(View::Events, "till"));
            assert_eq!(seen, (token == "till", sees_name), "{token} among {readers:?}");
        }
        readers.rotate_left(1);
    }
}

/// The hub of a frontend that never finds a leader.
fn hub() -> Arc<StreamHub> {
    let replica = "[[replica]]\nid = 1\nservice = '127.0.0.1:1'\npeers = '127.0.0.1:2'\nadmin = '127.0.0.1:3'";
    let config = ClusterConfig::parse(replica).unwrap();
    let (gateway, _task) =
        Gateway::start(&config, Replicas::new(&config, Connector::default(), None, None), Clock::start());
    Arc::new(StreamHub::new(gateway, STREAMS_MAX, Duration::from_millis(1), CancellationToken::new()))
}

/// A subscription to the orders of alice. It loses its permission after the first chunk and two intervals.
fn subscribe(hub: &Arc<StreamHub>, after: u64) -> Subscription {
    let checks = AtomicUsize::new(0);
    let may_read = Box::new(move || checks.fetch_add(1, Ordering::Relaxed) < 3);
    let filter = Filter { account: AccountId::new("alice").ok().into(), ..Filter::default() };
    let slot = hub.slots.try_take_one(&Client::current()).unwrap();
    let first = chunk_of(after, None, [], &Filter::default());
    Subscription::new(Arc::clone(hub), first, filter, may_read, slot)
}

#[tokio::test]
async fn a_trade_wakes_the_poller_only_for_a_subscription_and_the_buffer_ends_with_the_last_one() {
    let hub = hub();
    let is_woken = || hub.wakeup.notified().now_or_never().is_some();
    hub.wake();
    assert!(!is_woken());
    let subscription = subscribe(&hub, 0);
    assert!(is_woken() && !is_woken());
    hub.wake();
    assert!(is_woken());

    let mut poller = pin!(hub.run_poller());
    hub.wake();
    assert!(poller.as_mut().now_or_never().is_none());
    hub.ring.send_replace(Some(starting_after(0)));
    drop(subscription);
    assert!(poller.now_or_never().is_none());
    assert!(hub.ring.borrow().is_none());
}

#[tokio::test]
async fn a_keep_alive_needs_a_newer_confirmation_from_the_leader_and_nothing_left_to_send() {
    let hub = hub();
    let began = Instant::now();
    let later = Some(began + Duration::from_millis(1));
    for (current_at, after, expected) in
        [(later, 5, true), (later, 4, false), (Some(began), 5, false), (None, 5, false)]
    {
        let mut ring = Ring::starting_after(Progress { events: 9, orders: 5 }, None);
        ring.current_at = current_at;
        hub.ring.send_replace(Some(ring));
        assert_eq!(subscribe(&hub, after).was_current_after(began), expected, "{current_at:?}, {after}");
    }
}

#[tokio::test]
async fn without_a_confirmation_only_the_orders_of_other_accounts_cause_a_keep_alive() {
    let hub = hub();
    let mut ring = starting_after(5);
    ring.extend(orders(6..=6));
    hub.ring.send_replace(Some(ring));
    for (after, expected) in [(5, &[": keep-alive\n\n"][..]), (6, &[])] {
        let chunks: Vec<_> = subscribe(&hub, after).into_chunks().skip(1).map(Result::unwrap).collect().await;
        assert_eq!(chunks, expected);
    }
}
