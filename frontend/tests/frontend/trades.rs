//! `POST /orders` and `POST /orders/batch`

use std::time::{Duration, Instant};

use bazaar_protocol::limits::BATCH_TRADES_MAX;
use serde_json::{Value, json};

use crate::fakes::{BAD_QUANTITY, NO_LEADER, QUEUE_IS_FULL, bazaar, bazaar_with, send};

const BUY_3: &str = r#"{"name":"GameStart","type":"buy","quantity":3}"#;

#[tokio::test]
async fn a_trade_is_acknowledged_with_its_order() {
    let bazaar = bazaar().await;
    let response =
        bazaar.post("/orders", r#"{"name":"GameStart","type":"buy","quantity":3,"reference":"cart 17"}"#).await;
    assert_eq!(response.status, 200);
    let mut order = response.json()["data"].clone();
    assert_eq!(order["key"], response.header("idempotency-key"));
    assert_eq!(order.as_object_mut().unwrap().remove("transaction_number"), Some(json!(1)));
    assert_eq!(bazaar.get("/orders/1").await.json()["data"], order);
    assert_eq!((order["number"].clone(), order["reference"].clone()), (json!(1), json!("cart 17")));
    assert_eq!(order["time"], "2026-03-01T09:30:00.123Z");
    // The generated key is a UUIDv7.
    assert_eq!((response.header("idempotency-key").len(), &response.header("idempotency-key")[14..15]), (36, "7"));
    assert_eq!(response.header("idempotency-replayed"), "");
}

#[tokio::test]
async fn the_same_key_gets_the_same_response_marked_as_a_replay() {
    let bazaar = bazaar().await;
    let first = bazaar.post_keyed("my key/1", BUY_3).await;
    let second = bazaar.post_keyed("my key/1", BUY_3).await;
    assert_eq!((first.text.as_str(), first.header("idempotency-key")), (second.text.as_str(), "my key/1"));
    assert_eq!((first.header("idempotency-replayed"), second.header("idempotency-replayed")), ("", "true"));
    let other = bazaar.post_keyed("my key/1", r#"{"name":"GameStart","type":"buy","quantity":4}"#).await;
    assert_eq!((other.status, other.kind().as_str()), (422, "key_reused"));
    assert_eq!((other.header("idempotency-key"), other.header("idempotency-replayed")), ("my key/1", ""));
    assert_eq!(bazaar.shared.world().orders.len(), 1);
}

#[tokio::test]
async fn a_rejection_is_stored_with_the_key() {
    let bazaar = bazaar().await;
    for replayed in ["", "true"] {
        let response = bazaar.post_keyed("k1", r#"{"name":"MenhirCo","type":"buy","quantity":1}"#).await;
        response.assert_error(409, "insufficient_quantity", "0 available");
        assert_eq!((response.header("idempotency-key"), response.header("idempotency-replayed")), ("k1", replayed));
        assert_eq!(response.json()["error"]["outcome"], "not_applied");
    }
    let unknown = bazaar.post("/orders", r#"{"name":"Nobody","type":"sell","quantity":1}"#).await;
    assert_eq!((unknown.status, unknown.kind().as_str()), (404, "stock_not_found"));
    assert_eq!(unknown.json()["error"]["message"], "stock not found");
    assert!(!unknown.header("idempotency-key").is_empty());
}

#[tokio::test]
async fn a_trade_can_require_a_price_and_a_version() {
    let bazaar = bazaar().await;
    let etag = bazaar.get("/stocks/GameStart").await.header("etag").to_owned();
    let limited = r#"{"name":"GameStart","type":"buy","quantity":1,"limit_price":15.98}"#;
    let response = bazaar.post_keyed("k1", limited).await;
    response.assert_error(409, "price_limit", "the current price is 15.99");
    let trade = |tag: &str| send(bazaar.post_to("/orders").header("if-match", tag).body(BUY_3));
    assert_eq!(trade(&etag).await.status, 200);
    let outdated = trade(&etag).await;
    outdated.assert_error(412, "stock_changed", "its version is 2");
    assert_eq!(outdated.json()["error"]["outcome"], "not_applied");
    // A proxy that compresses responses makes their tags weak.
    trade(&format!("W/{etag}")).await.assert_error(412, "stock_changed", "its version is 2");
    for tag in ["2", "\"x\"", "*", "\"1\", \"2\""] {
        let keyed = bazaar.post_to("/orders").header("if-match", tag).header("idempotency-key", "k2").body(BUY_3);
        let invalid = send(keyed).await;
        invalid.assert_invalid("If-Match: expected the ETag of a stock");
        assert_eq!(invalid.header("idempotency-key"), "k2", "{tag}");
    }
    let batch = r#"{"orders":[{"key":"k3","name":"GameStart","type":"buy","quantity":1}]}"#;
    let refused = send(bazaar.post_to("/orders/batch").header("if-match", &etag).body(batch)).await;
    refused.assert_invalid("a batch cannot have If-Match");
    assert_eq!(bazaar.shared.world().orders.len(), 1);
}

#[tokio::test]
async fn an_operation_is_not_sent_before_the_cluster_has_its_version() {
    let bazaar = bazaar_with("health_check_interval_ms = 10").await;
    bazaar.shared.world().cluster_version = 0;
    bazaar.until_status("/orders", BUY_3, 503).await;
    let calls = bazaar.shared.world().requests.len();
    let refused = bazaar.post("/orders", BUY_3).await;
    assert_eq!((refused.kind().as_str(), refused.header("retry-after")), ("upgrading", "1"));
    assert_eq!(bazaar.shared.world().requests.len(), calls);
    let read = bazaar.client.get(format!("http://{}/orders/1", bazaar.public)).send().await.unwrap();
    let body: serde_json::Value = read.json().await.unwrap();
    assert_eq!((body["error"]["kind"].as_str(), body["error"].get("outcome")), (Some("upgrading"), None));
    bazaar.shared.world().cluster_version = 1;
    bazaar.until_status("/orders", r#"{"name":"GameStart","type":"sell","quantity":1}"#, 200).await;
}

#[tokio::test]
async fn after_a_lost_response_the_frontend_retries_with_the_same_key() {
    let bazaar = bazaar().await;
    bazaar.shared.world().lost_responses = 1;
    let response = bazaar.post("/orders", BUY_3).await;
    assert_eq!((response.status, bazaar.shared.world().orders.len()), (200, 1));
    // The client sent the trade only once.
    assert_eq!(response.header("idempotency-replayed"), "");
    assert_eq!(bazaar.shared.world().requests, [1, 1]);
}

#[tokio::test]
async fn clients_do_not_notice_a_change_of_the_leader() {
    let bazaar = bazaar().await;
    assert_eq!(bazaar.post("/orders", BUY_3).await.status, 200);
    bazaar.shared.world().leader = Some(1);
    assert_eq!(bazaar.post("/orders", BUY_3).await.status, 200);
    let leader = bazaar.get("/leader").await;
    assert_eq!((leader.status, leader.json()["data"]["leader"].clone()), (200, json!(1)));
    assert_eq!(leader.json()["data"]["quorum_ack_age_ms"], 12);
    assert!(leader.json()["data"]["address"].as_str().unwrap().starts_with("127.0.0.1:"));
}

#[tokio::test]
async fn without_a_leader_a_trade_fails_at_its_deadline() {
    let bazaar = bazaar_with("trade_deadline_ms = 300").await;
    bazaar.lose_leader().await;
    let sent = Instant::now();
    let response = bazaar.post_keyed("k1", BUY_3).await;
    response.assert_error(503, "no_leader", NO_LEADER);
    assert!(sent.elapsed() >= Duration::from_millis(250), "the frontend has given up early");
    assert_eq!((response.header("retry-after"), response.header("idempotency-key")), ("1", "k1"));
    assert_eq!(response.json()["error"]["outcome"], "unknown");
    let not_ready = || async { Some(bazaar.get("/readyz?trading=true").await).filter(|ready| ready.status == 503) };
    let probe = bazaar_test_support::wait_until("the frontend is not ready", not_ready).await.unwrap();
    assert_eq!((probe.kind().as_str(), &probe.json()["error"]["cluster_id"]), ("no_leader", &json!("bazaar-1")));
}

#[tokio::test]
async fn a_trade_that_may_have_been_executed_fails_with_an_unknown_outcome() {
    let bazaar = bazaar().await;
    bazaar.shared.world().lost_responses = usize::MAX;
    let response = bazaar.impatient_frontend().await.post_keyed("k1", BUY_3).await;
    response.assert_error(504, "outcome_unknown", "outcome unknown: ");
    assert_eq!(response.json()["error"]["outcome"], "unknown");
    bazaar.until("the trade", |world| !world.orders.is_empty()).await;
    bazaar.shared.world().lost_responses = 0;
    let again = bazaar.post_keyed("k1", BUY_3).await;
    assert_eq!((again.status, again.header("idempotency-replayed")), (200, "true"));
    assert_eq!(bazaar.shared.world().orders.len(), 1);
}

#[tokio::test]
async fn too_many_waiting_trades_are_rejected_as_overloaded() {
    let bazaar = bazaar_with("queued_trades_max = 2").await;
    let batch = r#"{"orders":[{"key":"a","name":"BoarCo","type":"buy","quantity":1},
        {"key":"b","name":"BoarCo","type":"buy","quantity":1},{"key":"c","name":"BoarCo","type":"buy","quantity":1}]}"#;
    let response = bazaar.post("/orders/batch", batch).await;
    response.assert_error(503, "overloaded", QUEUE_IS_FULL);
    assert_eq!(response.header("retry-after"), "1");
    assert_eq!(response.json()["error"]["outcome"], "unknown");
    assert_eq!(bazaar.post("/orders", BUY_3).await.status, 200);
}

#[tokio::test]
async fn a_trade_is_executed_after_its_client_has_disconnected() {
    let bazaar = bazaar().await;
    bazaar.shared.world().is_overloaded = true;
    tokio::select! {
        response = bazaar.post("/orders", BUY_3) => panic!("{}", response.text),
        () = bazaar.until("the first attempt", |world| !world.refused_keys.is_empty()) => {}
    }
    // Dropping the request closed its connection. The frontend sees that before it sees this new connection.
    bazaar.get("/livez").await;
    bazaar.shared.world().is_overloaded = false;
    bazaar.until("the trade", |world| world.orders.len() == 1).await;
}

#[tokio::test]
async fn a_batch_has_one_response_per_trade_in_order() {
    let bazaar = bazaar().await;
    let batch = r#"{"orders":[
        {"key":"a","name":"GameStart","type":"buy","quantity":3},
        {"key":"b","name":"MenhirCo","type":"buy","quantity":1},
        {"key":"a","name":"GameStart","type":"buy","quantity":3},
        {"key":"a","name":"GameStart","type":"sell","quantity":3},
        {"key":"c","name":"BoarCo","type":"sell","quantity":1}]}"#;
    let response = bazaar.post("/orders/batch", batch).await;
    assert_eq!(response.status, 200);
    let data = response.json()["data"].clone();
    assert_eq!(data[0], json!({"transaction_number": 1, "stock_version": 2}));
    assert_eq!(data[1]["error"]["kind"], "insufficient_quantity");
    assert_eq!(data[2], data[0]);
    assert_eq!(data[3]["error"]["kind"], "key_reused");
    assert_eq!(data[4], json!({"transaction_number": 2, "stock_version": 2}));
    assert_eq!(bazaar.shared.world().requests, [5]);
}

#[tokio::test]
async fn every_trade_of_the_largest_batch_is_executed_and_acknowledged_in_order() {
    let bazaar = bazaar().await;
    let numbers = 1..=BATCH_TRADES_MAX;
    let sell = |number| json!({"key": format!("k{number}"), "name": "BoarCo", "type": "sell", "quantity": number});
    let request = bazaar.post_to("/orders/batch").json(&json!({"orders": Vec::from_iter(numbers.clone().map(sell))}));
    let response: Value = request.send().await.unwrap().json().await.unwrap();
    let receipt = |number| json!({"transaction_number": number, "stock_version": number + 1});
    assert_eq!(response, json!({"data": Vec::from_iter(numbers.clone().map(receipt))}));
    assert!(bazaar.shared.world().orders.iter().map(|order| order.quantity.get() as usize).eq(numbers));
}

#[tokio::test]
async fn a_batch_with_a_malformed_trade_is_rejected() {
    let bazaar = bazaar().await;
    let good = r#"{"key":"a","name":"BoarCo","type":"buy","quantity":1}"#;
    let too_many = vec![good; BATCH_TRADES_MAX + 1].join(",");
    let count_error = |count| format!("orders: expected 1 to {BATCH_TRADES_MAX} trades, got {count}");
    for (orders, reason) in [
        (String::new(), count_error(0)),
        (format!(r#"{good},{{"key":"b","name":"BoarCo","type":"buy","quantity":0}}"#), BAD_QUANTITY.to_owned()),
        (too_many, count_error(BATCH_TRADES_MAX + 1)),
    ] {
        bazaar.post("/orders/batch", format!(r#"{{"orders":[{orders}]}}"#)).await.assert_invalid(&reason);
    }
    assert!(bazaar.shared.world().orders.is_empty());
}

#[tokio::test]
async fn errors_are_problem_details_on_request() {
    let bazaar = bazaar().await;
    let request = bazaar.post_to("/orders").header("accept", "application/problem+json").header("idempotency-key", "k");
    let response = send(request.body(r#"{"name":"MenhirCo","type":"buy","quantity":1}"#)).await;
    assert_eq!((response.status, response.header("content-type")), (409, "application/problem+json"));
    assert_eq!((response.json()["status"].clone(), response.header("idempotency-key")), (json!(409), "k"));
    assert_eq!(response.json()["kind"], "insufficient_quantity");
}
