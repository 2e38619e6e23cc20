//! `GET /orders/stream` and `GET /events/stream`

use std::time::Duration;

use bazaar_frontend::Options;
use bazaar_protocol::{limits::PAGE_ORDERS_MAX, query::Query};
use bazaar_shop::{AccountId, feed, filter::AccountFilter, limits::BASKET_LINES_MAX};
use bazaar_test_support::{openapi, wait::WAIT_MAX, wait_until};
use serde_json::Value;
use tokio::time::timeout;

use crate::fakes::{Bazaar, NO_LEADER, World, bazaar, bazaar_of, bazaar_with, options, send};

const TRADE: &str = r#"{"name":"BoarCo","type":"sell","quantity":2}"#;
const OPEN: &str = "bazaar_frontend_streams_open";
const SENT: &str = "bazaar_frontend_stream_events_total";

pub(crate) struct Follower {
    response: reqwest::Response,
    text: String,
    /// The number of bytes of `text` already returned.
    read: usize,
}

#[derive(Debug, PartialEq, Eq)]
struct Event {
    id: u64,
    data: Value,
}

impl Follower {
    async fn open(bazaar: &Bazaar, query: &str) -> Self {
        Self::sent(bazaar.client.get(format!("http://{}/orders/stream{query}", bazaar.public))).await
    }

    pub(crate) async fn sent(request: reqwest::RequestBuilder) -> Self {
        let response = timeout(WAIT_MAX, openapi::open(request)).await.expect("a response in time").unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self { response, text: String::new(), read: 0 }
    }

    /// The next order or other event. Skips comments and the `start` event.
    async fn next(&mut self) -> Event {
        // Comments keep arriving if the stream skipped the event, so the test needs an overall timeout.
        let next = async {
            loop {
                let block = self.block().await;
                if !block.starts_with(':') && !block.starts_with("event: start") {
                    return event(&block);
                }
            }
        };
        timeout(WAIT_MAX, next).await.expect("an event in time")
    }

    /// The next event or comment.
    pub(crate) async fn block(&mut self) -> String {
        loop {
            if let Some((block, _)) = self.text[self.read..].split_once("\n\n") {
                self.read += block.len() + 2;
                return block.to_owned();
            }
            let piece = timeout(WAIT_MAX, self.response.chunk()).await.expect("a piece in time").unwrap();
            self.text += std::str::from_utf8(&piece.expect("the stream goes on")).unwrap();
        }
    }

    /// Checks that the stream starts with the `reset` event, for this reason.
    async fn expect_reset(&mut self, reason: &str) {
        let block = self.block().await;
        assert!(block.starts_with("event: reset\nid: 0@restored-1\ndata: ") && block.contains(reason), "{block}");
    }

    pub(crate) async fn numbers(&mut self, count: usize) -> Vec<u64> {
        let mut numbers = Vec::new();
        while numbers.len() < count {
            numbers.push(self.next().await.id);
        }
        numbers
    }

    /// Checks that exactly these numbers come next. Fails on the first mismatch without waiting for the rest.
    async fn expect(&mut self, numbers: Vec<u64>, what: &str) {
        for number in numbers {
            assert_eq!(self.next().await.id, number, "{what}");
        }
    }
}

fn event(block: &str) -> Event {
    let lines: Vec<&str> = block.lines().collect();
    let [event, id, data] = lines[..] else { panic!("{block}") };
    let id = id.strip_prefix("id: ").unwrap().split_once('@').expect("the id names the cluster").0.parse().unwrap();
    let data: Value = serde_json::from_str(data.strip_prefix("data: ").unwrap()).unwrap();
    assert_eq!(data["number"], id);
    // In an order stream, `type` is the side of the trade.
    let kind = data["type"].as_str().filter(|kind| !["buy", "sell"].contains(kind)).unwrap_or("order");
    assert_eq!(event, format!("event: {kind}"));
    Event { id, data }
}

async fn trade(bazaar: &Bazaar, count: usize) {
    for _ in 0..count {
        assert_eq!(bazaar.post("/orders", TRADE).await.status, 200);
    }
}

#[tokio::test]
async fn a_stream_starts_with_the_next_order() {
    let bazaar = bazaar().await;
    trade(&bazaar, 2).await;
    let mut follower = Follower::open(&bazaar, "").await;
    trade(&bazaar, 3).await;
    let first = follower.next().await;
    assert_eq!((first.id, first.data), (3, bazaar.get("/orders/3").await.json()["data"].clone()));
    assert_eq!(follower.numbers(2).await, [4, 5]);
}

#[tokio::test]
async fn a_stream_continues_after_the_given_order() {
    let bazaar = bazaar().await;
    trade(&bazaar, 4).await;
    let mut by_query = Follower::open(&bazaar, "?after=0").await;
    assert_eq!(by_query.numbers(4).await, [1, 2, 3, 4]);
    let request = bazaar.client.get(format!("http://{}/orders/stream?after=0", bazaar.public));
    let mut by_header = Follower::sent(request.header("last-event-id", "2")).await;
    trade(&bazaar, 1).await;
    assert_eq!(by_header.numbers(3).await, [3, 4, 5]);
    assert_eq!(by_query.numbers(1).await, [5]);
}

/// Opens a stream with `Last-Event-ID`.
async fn reopen(bazaar: &Bazaar, id: &str) -> Follower {
    let request = bazaar.client.get(format!("http://{}/orders/stream", bazaar.public));
    Follower::sent(request.header("last-event-id", id)).await
}

#[tokio::test]
async fn a_client_that_reconnects_before_the_first_order_misses_nothing() {
    let bazaar = bazaar().await;
    trade(&bazaar, 2).await;
    let mut first = Follower::open(&bazaar, "").await;
    let start = first.block().await;
    drop(first);
    trade(&bazaar, 2).await;
    assert_eq!(start, "event: start\nid: 2@bazaar-1\ndata:{\"cluster_id\":\"bazaar-1\"}");
    let mut second = reopen(&bazaar, "2@bazaar-1").await;
    assert_eq!(second.block().await, start);
    assert_eq!(second.numbers(2).await, [3, 4]);
}

#[tokio::test]
async fn after_a_restore_every_stream_sends_a_reset_and_all_orders() {
    let bazaar = bazaar().await;
    trade(&bazaar, 5).await;
    let mut open = Follower::open(&bazaar, "?after=0").await;
    assert_eq!(open.numbers(5).await, [1, 2, 3, 4, 5]);
    let bazaar = bazaar.restore(2).await;
    trade(&bazaar, 4).await;
    // The new cluster has an order with this number, too.
    let mut again = reopen(&bazaar, "5@bazaar-1").await;
    again.expect_reset("restored from a backup or replaced").await;
    assert_eq!(again.numbers(6).await, [1, 2, 3, 4, 5, 6]);
    assert_eq!(reopen(&bazaar, "5@restored-1").await.numbers(1).await, [6]);
    assert_eq!(Follower::open(&bazaar, "?after=5@restored-1").await.numbers(1).await, [6]);
    assert_eq!(reopen(&bazaar, "0").await.numbers(1).await, [1]);
    // A number without a cluster may predate the restore.
    reopen(&bazaar, "5").await.expect_reset("cursor 5 has no cluster id").await;
    Follower::open(&bazaar, "?after=5").await.expect_reset("cursor 5 has no cluster id").await;
    Follower::open(&bazaar, "?after=5@bazaar-1").await.expect_reset("restored from a backup or replaced").await;
    // The header names the cluster of a number that has none.
    let url = format!("http://{}/orders/stream?after=5", bazaar.public);
    let of = |cluster| Follower::sent(bazaar.client.get(&url).header("x-cluster-id", cluster));
    of("bazaar-1").await.expect_reset("restored from a backup or replaced").await;
    assert_eq!(of("restored-1").await.numbers(1).await, [6]);
}

#[tokio::test]
async fn a_number_after_the_last_order_resets_the_stream() {
    let bazaar = bazaar().await;
    let bazaar = bazaar.restore(0).await;
    trade(&bazaar, 2).await;
    for id in ["3", "18446744073709551615"] {
        for mut follower in [reopen(&bazaar, id).await, Follower::open(&bazaar, &format!("?after={id}")).await] {
            let reason = format!("order {id} does not exist in this cluster, whose last order is 2");
            follower.expect_reset(&format!("{reason}; all of its orders follow")).await;
            assert_eq!(follower.numbers(2).await, [1, 2]);
        }
    }
}

#[tokio::test]
async fn orders_from_other_frontends_are_streamed() {
    let bazaar = bazaar_with("cache_size = 0").await;
    let mut follower = Follower::open(&bazaar, "").await;
    let trade = bazaar_shop::Trade::new(
        bazaar_shop::IdempotencyKey::new("elsewhere").unwrap(),
        bazaar_shop::StockName::new("BoarCo").unwrap(),
        bazaar_shop::Side::Sell,
        bazaar_shop::Quantity::new(1).unwrap(),
    );
    bazaar.shared.world().execute(&[trade]);
    assert_eq!(follower.next().await.data["key"], "elsewhere");
}

/// The ways a stream can catch up: its path, whether it follows one account, and whether the leader's order index is
/// usable.
const WAYS: [(&str, bool, bool); 5] = [
    ("/orders/stream", false, true),
    ("/orders/stream", true, true),
    ("/orders/stream", true, false),
    ("/events/stream", false, true),
    ("/events/stream", true, true),
];

/// A stream and its expected output.
struct Checked {
    follower: Follower,
    way: (&'static str, bool, bool),
    /// The number of the last event that was checked, whether the stream had to send it or not.
    checked: u64,
}

impl Checked {
    /// Opens a stream from the beginning.
    async fn open(bazaar: &Bazaar, way: (&'static str, bool, bool)) -> Self {
        let (path, is_filtered, has_index) = way;
        bazaar.shared.world().has_index = has_index;
        let filter = if is_filtered { "&account=alice" } else { "" };
        let request = bazaar.client.get(format!("http://{}{path}?after=0{filter}", bazaar.public));
        Self { follower: Follower::sent(request).await, way, checked: 0 }
    }

    /// Calls `add`, and checks that the stream sends everything so far.
    async fn gets_all_after(&mut self, bazaar: &Bazaar, add: impl FnOnce(&mut World)) {
        let what = format!("{:?}", self.way);
        let mut rest = self.expected_after(bazaar, add);
        self.follower.expect(vec![rest.remove(0)], &what).await;
        // Add one more order while the stream is busy. A stream that skips or duplicates its last items then sends the
        // wrong number, so the test fails immediately instead of timing out.
        rest.extend(self.expected_after(bazaar, |world| world.add_order("BoarCo", "alice")));
        self.follower.expect(rest, &what).await;
    }

    /// Calls `add` and returns the expected numbers that were not returned before.
    fn expected_after(&mut self, bazaar: &Bazaar, add: impl FnOnce(&mut World)) -> Vec<u64> {
        let (path, is_filtered, _) = self.way;
        let filter = AccountFilter::from(is_filtered.then(|| AccountId::new("alice").unwrap()));
        let number = |event: feed::Event| match &event {
            _ if !filter.matches(event.account()) => None,
            _ if path == "/events/stream" => Some(event.number()),
            feed::Event::Order(order) => Some(order.number),
            feed::Event::Other(_) => None,
        };
        let mut world = bazaar.shared.world();
        add(&mut world);
        let first = std::mem::replace(&mut self.checked, world.end().events) + 1;
        (first..=self.checked).map(|event| world.event(event)).filter_map(number).collect()
    }
}

/// How many pages streams have read to catch up. The poller reads larger pages, or empty ones.
fn catch_up_pages(bazaar: &Bazaar) -> usize {
    let is_page = |query: &&Query| match query {
        Query::Events(query) => (1..PAGE_ORDERS_MAX).contains(&query.limit),
        Query::Orders(_) => true,
        Query::Find(_) => bazaar.shared.world().has_index,
        _ => false,
    };
    let queries = bazaar.shared.world().queries.clone();
    queries.iter().filter(is_page).count()
}

#[tokio::test]
async fn a_stream_waits_for_an_order_that_the_leader_leaves_out_instead_of_skipping_it() {
    let bazaar = bazaar().await;
    trade(&bazaar, 3).await;
    let second = bazaar.shared.world().orders.remove(1);
    // The fake finds its end by counting its orders.
    bazaar.shared.world().orders.push(bazaar_shop::Order { number: 4, ..second.clone() });
    let mut follower = Follower::open(&bazaar, "?after=0").await;
    let is_page = |query: &&Query| matches!(query, Query::Orders(_));
    bazaar.until("a second attempt", |world| world.queries.iter().filter(is_page).count() >= 2).await;
    {
        let mut world = bazaar.shared.world();
        world.orders.pop();
        world.orders.insert(1, second);
    }
    assert_eq!(follower.numbers(3).await, [1, 2, 3]);
}

#[tokio::test]
async fn an_event_stream_starts_after_the_last_event_and_not_after_the_last_order() {
    let bazaar = bazaar().await;
    bazaar.shared.world().add_history(3);
    for query in ["", "?after=4"] {
        let request = bazaar.client.get(format!("http://{}/events/stream{query}", bazaar.public));
        let first = Follower::sent(request).await.block().await;
        assert!(first.starts_with("event: start\nid: 4@bazaar-1\n"), "{first}");
    }
}

#[tokio::test]
async fn an_event_that_a_stream_reads_before_the_shared_buffer_has_it_is_sent_once() {
    let bazaar = bazaar().await;
    bazaar.shared.world().add_history(3);
    bazaar.shared.world().before_read = |world, query| {
        if matches!(query, Query::Events(query) if query.after == 0) && world.orders.len() == 3 {
            world.add_order("BoarCo", "alice");
        }
    };
    let mut follower = Checked::open(&bazaar, ("/events/stream", false, true)).await.follower;
    assert_eq!(follower.numbers(5).await, [1, 2, 3, 4, 5]);
    bazaar.shared.world().add_order("BoarCo", "alice");
    assert_eq!(follower.numbers(1).await, [6]);
}

#[tokio::test]
async fn the_stream_of_an_account_gets_its_old_orders_even_if_the_search_for_them_fails() {
    let bazaar = bazaar().await;
    bazaar.shared.world().add_history(7);
    bazaar.shared.world().before_read = |world, query| {
        world.garbled_read = matches!(query, Query::Find(_)).then_some(world.queries.len());
    };
    Checked::open(&bazaar, ("/orders/stream", true, true)).await.gets_all_after(&bazaar, |_| {}).await;
}

#[tokio::test]
async fn the_stream_of_an_account_gets_an_order_that_arrives_during_its_last_search() {
    /// Two pages of a stream. The first one is often read in the same call as the poller's.
    const OLD: u64 = 300;
    let bazaar = bazaar().await;
    let add_order = || bazaar.shared.world().add_order("BoarCo", "alice");
    (0..OLD).for_each(|_| add_order());
    bazaar.shared.world().delays_reply = Some(|queries| matches!(queries, [Query::Find(query)] if query.after > 0));
    let mut up_to_date = Follower::open(&bazaar, "").await;
    let mut behind = Checked::open(&bazaar, ("/orders/stream", true, true)).await.follower;
    let is_last = |query: &Query| matches!(query, Query::Find(query) if query.after > 0);
    bazaar.until("the last search", |world| world.queries.iter().any(is_last)).await;
    add_order();
    assert_eq!(up_to_date.numbers(1).await, [OLD + 1]);
    bazaar.shared.world().send_delayed_reply();
    behind.expect((1..=OLD).collect(), "the old orders").await;
    add_order();
    assert_eq!(behind.numbers(2).await, [OLD + 1, OLD + 2]);
}

#[tokio::test]
async fn a_client_that_is_many_pages_behind_gets_everything_in_order() {
    for way in WAYS {
        let bazaar = bazaar().await;
        // All this happens before the first stream opens, so none of it is in the frontend's buffer. In the middle,
        // whole pages have nothing for alice.
        {
            let mut world = bazaar.shared.world();
            world.add_history(PAGE_ORDERS_MAX);
            (0..2 * PAGE_ORDERS_MAX).for_each(|_| world.add_order("BoarCo", "bob"));
            world.add_history(PAGE_ORDERS_MAX);
        }
        let mut stream = Checked::open(&bazaar, way).await;
        stream.gets_all_after(&bazaar, |_| {}).await;
        assert!(catch_up_pages(&bazaar) >= 3, "{way:?}");
        let has_searched = bazaar.shared.world().queries.iter().any(|query| matches!(query, Query::Find(_)));
        assert_eq!(has_searched, way.0 == "/orders/stream" && way.1, "only the orders of one account use the index");
        stream.gets_all_after(&bazaar, |world| world.add_history(3)).await;
    }
}

#[tokio::test]
async fn a_client_that_is_up_to_date_gets_all_of_a_burst_even_if_that_overflows_the_buffer() {
    for way in WAYS {
        let bazaar = bazaar().await;
        let mut stream = Checked::open(&bazaar, way).await;
        stream.gets_all_after(&bazaar, |world| world.add_history(3)).await;
        // The poller needs several pages for this burst, and the stream several chunks for each page.
        stream.gets_all_after(&bazaar, |world| world.add_history(2 * PAGE_ORDERS_MAX + 1)).await;
        // This burst is one page for the poller. Its large holds immediately evict its orders from the buffer.
        let pages_before = catch_up_pages(&bazaar);
        let overflow = |world: &mut World| {
            world.add_history(PAGE_ORDERS_MAX * 4 / 5);
            (0..5).for_each(|_| world.add_hold_event("alice", BASKET_LINES_MAX));
        };
        stream.gets_all_after(&bazaar, overflow).await;
        assert!(catch_up_pages(&bazaar) >= pages_before + 3, "{way:?}");
        stream.gets_all_after(&bazaar, |world| world.add_history(3)).await;
    }
}

#[tokio::test]
async fn a_client_that_does_not_read_delays_no_other_and_misses_nothing() {
    // Do not disconnect the slow client, even if the machine is busy.
    let write_stall_max = Duration::from_secs(3_600);
    let bazaar = bazaar_of(Options { write_stall_max, ..options() }, "").await;
    let mut slow = Follower::open(&bazaar, "").await;
    let mut fast = Follower::open(&bazaar, "").await;
    for part in 0..20 {
        let order =
            |key| format!(r#"{{"key":"{}-{part}-{key}","name":"BoarCo","type":"sell","quantity":1}}"#, "k".repeat(200));
        let orders: Vec<String> = (0..1_000).map(order).collect();
        let batch = format!(r#"{{"orders":[{}]}}"#, orders.join(","));
        assert_eq!(bazaar.post("/orders/batch", batch).await.status, 200);
        fast.expect((part * 1_000 + 1..=(part + 1) * 1_000).collect(), "the fast client").await;
    }
    slow.expect((1..=20_000).collect(), "the slow client").await;
}

#[tokio::test]
async fn a_stream_continues_during_a_failover() {
    let bazaar = bazaar().await;
    trade(&bazaar, 1).await;
    let mut follower = Follower::open(&bazaar, "?after=0").await;
    assert_eq!(follower.numbers(1).await, [1]);
    bazaar.lose_leader().await;
    bazaar.shared.world().leader = Some(3);
    trade(&bazaar, 1).await;
    assert_eq!(follower.numbers(1).await, [2]);
}

#[tokio::test]
async fn malformed_positions_are_400() {
    let bazaar = bazaar().await;
    for query in ["after=x", "after=-1", "after=", "after=1&after=2", "after=18446744073709551616"] {
        let response = bazaar.get(&format!("/orders/stream?{query}")).await;
        response.assert_invalid(if query.contains('&') {
            "duplicate field `after`"
        } else {
            "invalid after: expected"
        });
    }
    for id in ["x", "-1", "+1", "1.0", "", "18446744073709551616", "@bazaar-1"] {
        let request = bazaar.client.get(format!("http://{}/orders/stream?after=1", bazaar.public));
        let response = send(request.header("last-event-id", id)).await;
        response.assert_invalid("invalid Last-Event-ID: expected");
    }
}

#[tokio::test]
async fn without_streams_no_orders_are_read() {
    let bazaar = bazaar_of(frequent_keep_alive(), "").await;
    trade(&bazaar, 3).await;
    assert_eq!(bazaar.shared.world().queries.len(), 0);
    drop(Follower::open(&bazaar, "").await);
    assert_ne!(bazaar.shared.world().queries.len(), 0);
    // Under `cargo test`, this also waits for other tests' streams.
    let is_gone = || async { (metric(&bazaar, OPEN).await == 0).then_some(()) };
    wait_until("the stream has ended", is_gone).await.unwrap();
    // Earlier reads are served before this one.
    assert_eq!(bazaar.get("/orders/1").await.status, 200);
    let before = bazaar.shared.world().queries.len();
    // With no stream open, a new order does not trigger a read.
    trade(&bazaar, 1).await;
    assert_eq!(bazaar.get("/orders/4").await.status, 200);
    assert_eq!(bazaar.shared.world().queries.len(), before + 1, "only the order that was asked for");
}

/// The frontend notices a disconnected client when it sends something.
fn frequent_keep_alive() -> Options {
    Options { keep_alive_every: Duration::from_millis(20), ..options() }
}

/// All frontends in this process share the metrics. The value is exact if each test runs in its own process.
async fn metric(bazaar: &Bazaar, name: &str) -> u64 {
    let metrics = send(bazaar.client.get(format!("http://{}/metrics", bazaar.admin))).await.text;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("{name} is missing in\n{metrics}")).parse().unwrap()
}

#[tokio::test]
async fn the_number_of_open_streams_is_limited() {
    let bazaar = bazaar_of(Options { streams_max: 1, ..frequent_keep_alive() }, "").await;
    let first = Follower::open(&bazaar, "").await;
    let refused = bazaar.get("/orders/stream").await;
    refused.assert_error(503, "overloaded", "too many open order streams");
    drop(first);
    let again = async {
        let url = format!("http://{}/orders/stream", bazaar.public);
        while bazaar.client.get(&url).send().await.unwrap().status() != 200 {}
    };
    timeout(WAIT_MAX, again).await.expect("a new stream can be opened");
}

#[tokio::test]
async fn open_streams_and_sent_orders_are_counted() {
    let bazaar = bazaar().await;
    let before = metric(&bazaar, SENT).await;
    let mut follower = Follower::open(&bazaar, "").await;
    trade(&bazaar, 2).await;
    follower.numbers(2).await;
    assert!(metric(&bazaar, OPEN).await >= 1);
    assert!(metric(&bazaar, SENT).await >= before + 2);
}

#[tokio::test]
async fn streams_end_when_the_frontend_stops() {
    let bazaar = bazaar().await;
    let mut reading = Follower::open(&bazaar, "").await;
    let stopping = tokio::spawn(bazaar.stop());
    // The stream must end cleanly.
    let ending = async { while reading.response.chunk().await.unwrap().is_some() {} };
    timeout(WAIT_MAX, ending).await.expect("the end in time");
    stopping.await.unwrap();
}

#[tokio::test]
async fn a_frontend_without_a_leader_ends_its_streams_and_opens_none() {
    let bazaar = bazaar().await;
    let follower = Follower::open(&bazaar, "").await;
    bazaar.lose_leader().await;
    let (old, new) = tokio::join!(timeout(WAIT_MAX, follower.response.text()), bazaar.get("/orders/stream?after=0"));
    old.expect("the stream ends").unwrap();
    new.assert_error(503, "no_leader", NO_LEADER);
}

#[tokio::test]
async fn the_first_stream_gets_its_orders_even_if_the_read_that_starts_the_shared_buffer_fails() {
    let bazaar = bazaar().await;
    // The read before it opens the stream.
    let failing = bazaar.shared.world().queries.len() + 1;
    bazaar.shared.world().garbled_read = Some(failing);
    let mut follower = Follower::open(&bazaar, "").await;
    bazaar.until("the read", |world| world.queries.len() > failing).await;
    assert!(matches!(&bazaar.shared.world().queries[failing], Query::Events(query) if query.after == u64::MAX));
    bazaar.shared.world().add_order("BoarCo", "alice");
    assert_eq!(follower.numbers(1).await, [1]);
}

#[tokio::test]
async fn a_stream_starts_again_if_the_leader_has_other_orders_under_the_same_numbers() {
    let bazaar = bazaar().await;
    let mut follower = Follower::open(&bazaar, "").await;
    trade(&bazaar, 2).await;
    assert_eq!(follower.numbers(2).await, [1, 2]);
    for (millis, after_an_outage) in [(12_345, false), (23_456, true)] {
        {
            let mut world = bazaar.shared.world();
            world.garbled_read = after_an_outage.then_some(world.queries.len());
            world.orders[1].time = bazaar_shop::Timestamp::from_millis(millis);
        }
        let reset = async { while !follower.block().await.starts_with("event: reset") {} };
        timeout(WAIT_MAX, reset).await.expect("the stream starts again");
        assert_eq!(follower.numbers(2).await, [1, 2]);
    }
    let mut later = Follower::open(&bazaar, "").await;
    trade(&bazaar, 1).await;
    assert_eq!(later.numbers(1).await, [3], "a stream that opens after the rollback gets no reset");
}

#[tokio::test]
async fn a_stream_starts_again_if_the_leader_has_lost_its_last_event() {
    let bazaar = bazaar().await;
    let mut follower = Follower::sent(bazaar.client.get(format!("http://{}/events/stream", bazaar.public))).await;
    trade(&bazaar, 2).await;
    assert_eq!(follower.numbers(2).await, [1, 2]);
    // All orders of the fake have the same time, so only their count shows the loss.
    bazaar.shared.world().orders.pop();
    let reset =
        async { while !follower.block().await.contains("rolled back to an earlier state; all of its events") {} };
    timeout(WAIT_MAX, reset).await.expect("the stream starts again");
    assert_eq!(follower.numbers(1).await, [1]);
}

#[tokio::test]
async fn a_stream_that_is_up_to_date_waits_until_the_leaders_new_events_have_no_gap() {
    let bazaar = bazaar_of(frequent_keep_alive(), "").await;
    let mut follower = Follower::open(&bazaar, "").await;
    // This comment shows that the poller has found its start.
    let confirmed = async { while follower.block().await != ": keep-alive" {} };
    timeout(WAIT_MAX, confirmed).await.expect("a keep-alive comment");
    {
        let mut world = bazaar.shared.world();
        world.add_order("BoarCo", "alice");
        world.orders[0].number = 2;
        world.queries.clear();
    }
    bazaar.until("a second attempt", |world| world.queries.len() >= 2).await;
    bazaar.shared.world().orders[0].number = 1;
    assert_eq!(follower.numbers(1).await, [1]);
    bazaar.shared.world().add_order("BoarCo", "alice");
    assert_eq!(follower.numbers(1).await, [2]);
}
