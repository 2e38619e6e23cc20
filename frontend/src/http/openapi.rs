//! API descriptions of the frontend's listeners.

use bazaar_domain::{
    ErrorKind, IdempotencyKey, StockName,
    api::{BatchAnswer, LeaderView, OrderPage, OrderView, RejectionView, StockView, TradeBatchBody, TradeBody},
    limits::{PAGE_ORDERS_DEFAULT, PAGE_ORDERS_MAX},
};
use bazaar_service::openapi::{
    About, Body, Operation,
    schemas::{closed, object, one_word_of, text, text_like, whole, whole_to, word, yes_or_no},
};
use serde_json::{Value, json};

/// Errors of a request to the leader.
const LEADER_FAILS: [ErrorKind; 3] = [ErrorKind::NoLeader, ErrorKind::NoQuorum, ErrorKind::Overloaded];
/// Errors of a lookup.
const LOOKUP_FAILS: [ErrorKind; 3] = [ErrorKind::NoLeader, ErrorKind::CatalogUnavailable, ErrorKind::Overloaded];
/// Errors of a trade.
const TRADE_FAILS: [ErrorKind; 11] = [
    ErrorKind::PriceLimit,
    ErrorKind::StockChanged,
    ErrorKind::Upgrading,
    ErrorKind::StockNotFound,
    ErrorKind::InsufficientQuantity,
    ErrorKind::QuantityLimit,
    ErrorKind::KeyReused,
    ErrorKind::NoLeader,
    ErrorKind::NoQuorum,
    ErrorKind::Overloaded,
    ErrorKind::OutcomeUnknown,
];

/// An order number, optionally with its cluster.
const POSITION: &str = "^[0-9]{1,19}(@[!-~]+)?$";

pub(super) const PUBLIC: About = About {
    title: "Stock bazaar",
    text: "Look up stocks, trade them, and read orders. Unknown paths return 404 with the kind `not_found`. If \
           `Accept` contains `application/problem+json`, errors have the format of RFC 9457.",
};

pub(crate) const INTERNAL: About = About {
    title: "Stock bazaar: frontend, internal",
    text: "The catalog and operators remove stocks from the cache. The catalog sends binary records: a version byte \
           followed by postcard. Their types are in `common/domain/src/internal.rs`.",
};
pub(super) const ADMIN: About =
    About { title: "Stock bazaar: frontend, admin", text: "Metrics and probes of this frontend." };

fn stock_example() -> Value {
    json!({"name": "GameStart", "price": 15.99, "quantity": 100, "trade_volume": 0, "version": 1})
}

fn order_example() -> Value {
    json!({
        "number": 7, "name": "GameStart", "type": "buy", "quantity": 3, "price": 15.99, "stock_version": 12,
        "time": "2026-03-01T09:30:00.123Z", "key": "k1",
    })
}

fn order() -> Body {
    Body::data::<OrderView>().example("an order", json!({ "data": order_example() }))
}

/// Adds the header `X-Cluster-Id` to the request.
fn with_cluster(operation: Operation) -> Operation {
    let about = "The cluster that issued the order numbers or versions in this request, as named in its answer.";
    operation.header("X-Cluster-Id", about, text_like("^[!-~]+$"))
}

fn lookup(id: &str, summary: &str) -> Operation {
    let stale =
        "`stale` accepts a possibly old value, marked by the header `X-Consistency`, if no current one is available.";
    Operation::new(id, "stocks", summary).query("consistency", stale, one_word_of(["stale"])).fails(&LOOKUP_FAILS)
}

pub(super) fn stock() -> Operation {
    lookup("stock", "Look up a stock")
        .about("The answer includes every trade that was answered before the request.")
        .path("name", "The stock.", word::<StockName>())
        .header("If-None-Match", "The `ETag`s that the client already has.", text())
        .answers("The stock.", Body::data::<StockView>().example("a stock", json!({ "data": stock_example() })))
        .answers_with(304, "The client already has this version.", [])
        .fails(&[ErrorKind::StockNotFound])
        .with_headers(&["ETag", "X-Cache", "X-Consistency", "X-Cluster-Id"])
}

pub(super) fn stocks() -> Operation {
    lookup("stocks", "List all stocks")
        .about("Sorted by name, as of one log index.")
        .answers("The stocks.", Body::list::<StockView>().example("stocks", json!({"data": [stock_example()]})))
        .with_headers(&["X-Consistency", "X-Log-Index", "X-Cluster-Id"])
}

pub(super) fn trade() -> Operation {
    let mut placed = order_example();
    placed["transaction_number"] = json!(7);
    with_cluster(Operation::new("trade", "trades", "Buy or sell"))
        .about("A successful trade is durable. During a failover the service retries the trade until its deadline.")
        .key_header(
            "Identifies the trade. A trade that is repeated with the same key is executed at most once. If the header \
             is missing, the frontend generates a key and returns it.",
        )
        .header(
            "If-Match",
            "The `ETag` of the stock. The trade is rejected if the stock has changed since.",
            text_like("^\"[0-9]{1,19}(@[!-~]+)?\"$"),
        )
        .takes([
            Body::json::<TradeBody>().example("a trade", json!({"name": "GameStart", "type": "buy", "quantity": 3}))
        ])
        .answers("The trade was executed.", Body::data::<OrderView>().example("accepted", json!({ "data": placed })))
        .fails(&TRADE_FAILS)
        .with_headers(&["Idempotency-Key", "Idempotency-Replayed", "X-Cluster-Id"])
}

pub(super) fn trade_batch() -> Operation {
    let orders = json!({"orders": [{"key": "k1", "name": "GameStart", "type": "buy", "quantity": 3}]});
    let answers = json!({"data": [{"transaction_number": 8, "stock_version": 13}]});
    with_cluster(Operation::new("trade_batch", "trades", "Trade in a batch"))
        .about(
            "Executes the trades in order and returns their results in the same order. A batch is not a transaction: \
             each trade can succeed or fail.",
        )
        .takes([Body::json::<TradeBatchBody>().example("one trade", orders)])
        .answers("The result of each trade.", Body::list::<BatchAnswer>().example("one result", answers))
        .fails(&LEADER_FAILS)
        .fails(&[ErrorKind::OutcomeUnknown, ErrorKind::Upgrading])
        .with_headers(&["X-Cluster-Id"])
}

fn order_read(id: &str, summary: &str) -> Operation {
    Operation::new(id, "orders", summary).fails(&LEADER_FAILS)
}

pub(super) fn one_order() -> Operation {
    with_cluster(order_read("order", "Read an order"))
        .path("number", "The order number.", whole(1))
        .answers("The order.", order())
        .fails(&[ErrorKind::OrderNotFound, ErrorKind::WrongCluster])
        .with_headers(&["X-Cluster-Id"])
}

pub(super) fn orders() -> Operation {
    let limit = format!("Maximum number of orders. Default: {PAGE_ORDERS_DEFAULT}.");
    let page = json!({"data": [order_example()], "next_after": null});
    with_cluster(order_read("orders", "List orders"))
        .about("Returns orders sorted by number. For the next page, set `after` to `next_after`.")
        .query("after", "Return orders with a higher number than this. Default: 0.", whole_to(0, u64::MAX))
        .query("limit", &limit, whole_to(1, PAGE_ORDERS_MAX as u64))
        .query(
            "name",
            "Return only orders of this stock. A page can then be short or empty although `next_after` is set.",
            word::<StockName>(),
        )
        .answers("The orders.", Body::json::<OrderPage>().example("the last page", page))
        .fails(&[ErrorKind::WrongCluster])
        .with_headers(&["X-Log-Index", "X-Cluster-Id"])
}

pub(super) fn order_by_key() -> Operation {
    let rejected = Body::data_like(object([("rejection", word::<RejectionView>())])).named("RejectionAnswer");
    let listed = Body::data_like(closed([("stock_version", whole(1).into())])).named("ListingAnswer");
    order_read("order_by_key", "Read the result of a trade by its key")
        .path("key", "The idempotency key, percent-encoded.", word::<IdempotencyKey>())
        .answers(
            "The order, the reason for the rejection, or the result of a listing change.",
            order().or(rejected).or(listed),
        )
        .fails(&[ErrorKind::KeyNotFound])
        .with_headers(&["X-Cluster-Id"])
}

pub(super) fn order_stream() -> Operation {
    let event = format!("event: order\nid: 7@bazaar-1\ndata: {}\n\n", order_example());
    with_cluster(order_read("order_stream", "Stream new orders"))
        .about(
            "Sends each order as a server-sent event, in order and without gaps. The event has the type `order`, the \
             order number and the cluster as `id`, and the same `data` as `GET /orders/{number}`. The stream continues \
             during a failover. It ends when the frontend stops; reconnect with the last `id`. The first event, \
             `start`, only carries an `id`. The event `reset` means that the cluster was restored from a backup or \
             replaced. Discard the earlier orders; all orders of the cluster follow.",
        )
        .query("after", "Send the orders after this `id`, or all for 0. Default: only new ones.", text_like(POSITION))
        .header("Last-Event-ID", "The last received `id`. Overrides `after`.", text_like(POSITION))
        .answers("The orders.", Body::new("text/event-stream", text()).example("an order", event))
        .with_headers(&["X-Accel-Buffering"])
}

pub(super) fn leader() -> Operation {
    let view =
        json!({"data": {"leader": 3, "address": "127.0.0.1:16008", "term": 5, "ready": true, "quorum_ack_age_ms": 12}});
    Operation::new("leader", "probes", "Show the leader")
        .answers("The leader.", Body::data::<LeaderView>().example("a leader", view))
        .fails(&LEADER_FAILS)
}

pub(crate) fn readyz() -> Operation {
    Operation::new("readyz", "probes", "Check whether the service is ready")
        .query("replica", "Check only that this frontend reaches the replica with this id.", whole_to(0, u64::MAX))
        .fails(&[ErrorKind::NotFound])
        .answers("Trades and lookups work.", Body::line("ready"))
        .fails(&LEADER_FAILS)
        .fails(&[ErrorKind::CatalogUnavailable])
}

pub(crate) fn invalidate() -> Operation {
    Operation::new("invalidate", "cache", "Remove stocks that are about to change")
        .takes([Body::record("InvalidationBatch")])
        .answers("The acknowledgement.", Body::record("InvalidationAck"))
}

pub(crate) fn drop_stock() -> Operation {
    let dropped = object([("name", word::<StockName>()), ("dropped", yes_or_no().into())]);
    Operation::new("drop_stock", "cache", "Remove a stock")
        .path("name", "The stock.", word::<StockName>())
        .answers("Whether the stock was in the cache.", Body::data_like(dropped))
}
