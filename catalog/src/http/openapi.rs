//! API description of the catalog's routes.

use bazaar_domain::{ErrorKind, IdempotencyKey, StockName, api::StockView, limits::STOCK_QUANTITY_MAX};
use bazaar_service::openapi::{
    About, Body, Operation,
    schemas::{Described, Fields, closed, object, one_word_of, or_null, price_asked, whole, whole_to, word},
};
use serde_json::{Value, json};

pub(super) const ABOUT: About = About {
    title: "Stock bazaar: catalog",
    text: "Price, quantity and trading volume of every stock. This listener is not public. Internal requests and answers \
           are encoded as a version byte followed by postcard; `common/domain/src/internal.rs` defines their types.",
};

const READ_FAILS: [ErrorKind; 2] = [ErrorKind::NoLeader, ErrorKind::CatalogUnavailable];
const CHANGE_FAILS: [ErrorKind; 10] = [
    ErrorKind::Upgrading,
    ErrorKind::StockNotFound,
    ErrorKind::QuantityLimit,
    ErrorKind::AlreadyListed,
    ErrorKind::TooManyStocks,
    ErrorKind::KeyReused,
    ErrorKind::NoLeader,
    ErrorKind::NoQuorum,
    ErrorKind::Overloaded,
    ErrorKind::OutcomeUnknown,
];

fn stock_example() -> Value {
    json!({"name": "GameStart", "price": 15.99, "quantity": 100, "trade_volume": 0, "version": 1})
}

fn read(id: &str, summary: &str) -> Operation {
    let stale =
        "`stale` accepts a possibly old value, marked by the header `X-Consistency`, if no current one is available.";
    Operation::new(id, "stocks", summary)
        .query("consistency", stale, one_word_of(["stale"]))
        .fails(&READ_FAILS)
        .with_headers(&["X-Log-Index", "X-Cacheable", "X-Consistency", "X-Cluster-Id"])
}

pub(super) fn stock() -> Operation {
    read("stock", "Look up a stock")
        .path("name", "The name of the stock.", word::<StockName>())
        .answers("The stock.", Body::data::<StockView>().example("a stock", json!({ "data": stock_example() })))
        .fails(&[ErrorKind::StockNotFound])
        .with_headers(&["ETag"])
}

pub(super) fn stocks() -> Operation {
    read("stocks", "List all stocks")
        .about("Sorted by name, as of one log index.")
        .answers("The stocks.", Body::list::<StockView>().example("stocks", json!({"data": [stock_example()]})))
}

pub(super) fn readyz() -> Operation {
    Operation::new("readyz", "probes", "Readiness probe")
        .answers(
            "The catalog answers lookups with current values, and the initial stocks are listed.",
            Body::line("ready"),
        )
        .fails(&READ_FAILS)
}

pub(super) fn publish() -> Operation {
    internal("publish", "Publish changed stocks", "PublishBatch", "PublishReply").fails(&[
        ErrorKind::WrongCluster,
        ErrorKind::Overloaded,
        ErrorKind::CatalogUnavailable,
    ])
}

pub(super) fn replace() -> Operation {
    internal("replace", "Replace the inventory", "InventorySnapshot", "PublishReply").fails(&[
        ErrorKind::WrongCluster,
        ErrorKind::Overloaded,
        ErrorKind::CatalogUnavailable,
    ])
}

pub(super) fn subscribe() -> Operation {
    internal("subscribe", "Get or renew the lease of a frontend's cache", "SubscribeRequest", "SubscribeReply")
}

pub(super) fn unsubscribe() -> Operation {
    internal("unsubscribe", "End the lease of a frontend's cache", "UnsubscribeRequest", "nothing")
}

fn internal(id: &str, summary: &str, takes: &str, answers: &str) -> Operation {
    Operation::new(id, "internal", summary).takes([Body::record(takes)]).answers("The answer.", Body::record(answers))
}

pub(super) fn change_listing() -> Operation {
    let receipt = object([("name", word::<StockName>()), ("stock_version", whole(1).into())]);
    let example = json!({"data": {"name": "NewCo", "stock_version": 1}});
    Operation::new("change_listing", "stocks", "List, reprice, restock or remove a stock")
        .about("The change goes through the order log, like a trade. Its key must differ from the keys of all trades.")
        .key_header("Identifies the change. It may also be in the body.")
        .takes([listing().or(repricing()).or(restocking()).or(removal())])
        .answers("The change was applied.", Body::data_like(receipt).example("listed", example))
        .fails(&CHANGE_FAILS)
        .with_headers(&["Idempotency-Key", "Idempotency-Replayed"])
}

fn listing() -> Body {
    let fields = change("list", [("price", price_asked()), ("quantity", whole_to(0, STOCK_QUANTITY_MAX).into())]);
    let max_quantity = or_null(whole_to(1, STOCK_QUANTITY_MAX));
    Body::json_like(fields.property("max_quantity", max_quantity)).example(
        "list",
        json!({"action": "list", "name": "NewCo", "price": 9.99, "quantity": 500, "max_quantity": 1000, "key": "list-newco"}),
    )
}

fn repricing() -> Body {
    Body::json_like(change("reprice", [("price", price_asked())]))
        .example("reprice", json!({"action": "reprice", "name": "NewCo", "price": 10.49}))
}

fn restocking() -> Body {
    Body::json_like(change("restock", [("quantity", whole_to(1, STOCK_QUANTITY_MAX).into())]))
        .example("restock", json!({"action": "restock", "name": "NewCo", "quantity": 100}))
}

fn removal() -> Body {
    Body::json_like(change("remove", [])).example("remove", json!({"action": "remove", "name": "NewCo"}))
}

fn change<const N: usize>(action: &str, fields: [(&str, Described); N]) -> Fields {
    let change = closed([("action", one_word_of([action]).into()), ("name", word::<StockName>())]);
    let change = change.property("key", or_null(word::<IdempotencyKey>()));
    fields.into_iter().fold(change, |change, (name, schema)| change.property(name, schema).required(name))
}
