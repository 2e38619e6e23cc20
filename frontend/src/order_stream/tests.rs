//! Tests of the ring buffer.

use bazaar_shop::{
    Cents, IdempotencyKey, Order, Quantity, Side, StockName,
    feed::{Event, Progress},
};

use super::ring::{CHUNK_ORDERS_MAX, Filter, RING_ORDERS_MAX, Ring, RingRead, chunk_of};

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
    let chunk = chunk_of(7, Some("c".into()), orders(7..=7), &Filter::default());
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

#[test]
fn the_buffer_and_its_chunks_are_bounded() {
    let ring_max = u64::try_from(RING_ORDERS_MAX).unwrap();
    let chunk_max = u64::try_from(CHUNK_ORDERS_MAX).unwrap();
    let mut ring = starting_after(0);
    ring.extend(orders(1..=ring_max + 5));
    assert_eq!(ring.after(4, &Filter::default()), RingRead::Behind);
    let RingRead::Chunk(chunk) = ring.after(5, &Filter::default()) else { panic!("no newer orders") };
    assert_eq!((chunk.last, chunk.count), (5 + chunk_max, chunk_max));
}

#[test]
#[should_panic(expected = "no gaps")]
fn the_buffer_rejects_gaps() {
    starting_after(0).extend(orders(2..=2));
}
