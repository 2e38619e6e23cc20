//! Order reads

use bazaar_protocol::query::Query;
use bazaar_shop::{IdempotencyKey, Outcome, order::StoredOutcome};
use serde_json::json;

use crate::fakes::{BAD_KEY, BAD_NAME, Bazaar, bazaar};

async fn with_orders(count: usize) -> Bazaar {
    let bazaar = bazaar().await;
    for number in 1..=count {
        let key = format!("key/{number} ?");
        let response = bazaar.post_keyed(&key, r#"{"name":"BoarCo","type":"sell","quantity":2}"#).await;
        assert_eq!(response.status, 200);
    }
    bazaar
}

#[tokio::test]
async fn an_order_can_be_read() {
    let response = with_orders(2).await.get("/orders/2").await;
    assert_eq!(response.status, 200);
    let expected = r#"{"data":{"number":2,"name":"BoarCo","type":"sell","quantity":2,"price":23.75,"stock_version":3,"time":"2026-03-01T09:30:00.123Z","key":"key/2 ?"}}"#;
    assert_eq!(response.text, format!("{expected}\n"));
}

#[tokio::test]
async fn unknown_numbers_are_404_and_other_texts_are_400() {
    let bazaar = with_orders(1).await;
    for number in ["0", "2", "00", "18446744073709551616", "99999999999999999999999999"] {
        let response = bazaar.get(&format!("/orders/{number}")).await;
        assert_eq!((response.status, response.kind().as_str()), (404, "order_not_found"), "{number}");
        assert_eq!(response.json()["error"]["message"], "order not found");
    }
    for text in ["abc", "-1", "1.5", "1e3", "%00", "%20", "%FF", "by-key"] {
        let response = bazaar.get(&format!("/orders/{text}")).await;
        response.assert_invalid(if text == "%FF" { "invalid path" } else { "invalid order number" });
    }
}

#[tokio::test]
async fn the_last_page_has_no_next_after() {
    let bazaar = with_orders(3).await;
    let first = bazaar.get("/orders?limit=2").await;
    let numbers = |response: &crate::fakes::TestResponse| {
        let data = response.json()["data"].as_array().unwrap().clone();
        data.iter().map(|order| order["number"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!((numbers(&first), first.json()["next_after"].clone()), (vec![1, 2], json!(2)));
    assert_eq!(first.header("x-log-index"), bazaar.shared.world().log_index.to_string());
    let second = bazaar.get("/orders?after=2&limit=2").await;
    assert_eq!((numbers(&second), second.json()["next_after"].clone()), (vec![3], json!(null)));
    for (query, reason) in [
        ("limit=x", "limit: expected a whole number"),
        ("after=-1", "after: expected a whole number"),
        ("after=18446744073709551616", "after: number too large"),
    ] {
        bazaar.get(&format!("/orders?{query}")).await.assert_invalid(reason);
    }
}

#[tokio::test]
async fn an_invalid_or_misspelt_filter_is_400() {
    let bazaar = bazaar().await;
    for (query, reason) in [
        ("name=no%23name", BAD_NAME),
        ("nmae=BoarCo", "unknown query parameter 'nmae'"),
        ("stock_name=BoarCo", "unknown query parameter 'stock_name'"),
    ] {
        bazaar.get(&format!("/orders?{query}")).await.assert_invalid(reason);
    }
}

#[tokio::test]
async fn a_key_returns_the_result_of_its_trade() {
    let bazaar = with_orders(1).await;
    bazaar.post_keyed("poor", r#"{"name":"MenhirCo","type":"buy","quantity":1}"#).await;
    let order = bazaar.get("/orders/by-key/key/1%20%3F").await;
    assert_eq!((order.status, order.json()["data"]["number"].clone()), (200, json!(1)));
    let rejected = bazaar.get("/orders/by-key/poor").await;
    assert_eq!(rejected.status, 200);
    assert_eq!(
        rejected.json()["data"],
        json!({"type": "rejection", "rejection": {"kind": "insufficient_quantity", "message": "insufficient quantity: 0 available", "available": 0}})
    );
    let outcome = Outcome::Listed { stock_version: 4, shortfall: 2 };
    let stored = StoredOutcome { fingerprint: 0, log_index: 1, outcome };
    bazaar.shared.world().outcomes.insert(IdempotencyKey::new("delivery").unwrap(), stored);
    let listed = bazaar.get("/orders/by-key/delivery").await;
    assert_eq!(listed.json()["data"], json!({"type": "stock_change", "stock_version": 4}));
    let unknown = bazaar.get("/orders/by-key/nobody%2Fever").await;
    assert_eq!((unknown.status, unknown.kind().as_str()), (404, "key_not_found"));
    bazaar.get("/orders/by-key/%00").await.assert_invalid(BAD_KEY);
}

/// A client that got `key_not_found` would trade again.
#[tokio::test]
async fn a_key_whose_order_the_leader_has_lost_is_not_reported_as_unused() {
    let bazaar = with_orders(2).await;
    bazaar.shared.world().orders.pop();
    let response = bazaar.get("/orders/by-key/key/2%20%3F").await;
    response.assert_error(500, "internal", "the leader is missing order 2; run: bazaar check");
}

#[tokio::test]
async fn pages_have_the_right_orders_in_both_directions() {
    const ORDERS: u64 = 2_100;
    let bazaar = bazaar().await;
    let name = |number: u64| if number % 1_000 < 2 { "BoarCo" } else { "GameStart" };
    let sell = |number| json!({"key": format!("k{number}"), "name": name(number), "type": "sell", "quantity": 1});
    bazaar.post("/orders/batch", json!({"orders": Vec::from_iter((1..=ORDERS).map(sell))}).to_string()).await;
    for (query, cursor, first, expected) in [
        ("name=BoarCo", "after", 0, &[1, 1_000, 1_001, 2_000, 2_001][..]),
        ("name=BoarCo&limit=1&before=2001", "after", 1, &[1_000, 1_001, 2_000]),
        ("name=BoarCo&order=desc", "before", u64::MAX, &[2_001, 2_000, 1_001, 1_000, 1]),
        ("name=BoarCo&order=desc&limit=1&after=1", "before", 2_001, &[2_000, 1_001, 1_000]),
        ("order=desc&limit=2&after=2097", "before", u64::MAX, &[2_100, 2_099, 2_098]),
        ("limit=2&before=4", "after", 0, &[1, 2, 3]),
        ("order=desc", "before", 0, &[]),
        ("order=desc&after=18446744073709551615", "before", 9, &[]),
    ] {
        let mut next = Some(first);
        let mut numbers = Vec::new();
        while let Some(position) = next {
            let page = bazaar.get(&format!("/orders?{query}&{cursor}={position}")).await.json();
            numbers.extend(page["data"].as_array().unwrap().iter().map(|order| order["number"].as_u64().unwrap()));
            next = page[format!("next_{cursor}")].as_u64();
        }
        assert_eq!(numbers, expected, "{query}");
    }
}

#[tokio::test]
async fn a_scanned_page_keeps_its_limit_and_has_a_cursor_only_if_orders_may_follow() {
    let bazaar = bazaar().await;
    let empty = bazaar.get("/orders?order=desc&limit=1").await.json();
    assert_eq!((&empty["data"], &empty["next_before"]), (&json!([]), &json!(null)));
    for name in ["BoarCo", "GameStart", "BoarCo", "GameStart", "BoarCo"] {
        bazaar.shared.world().add_order(name, "alice");
    }
    for (query, numbers, next) in [
        ("limit=2&before=3", &[1, 2][..], None),
        ("limit=2&before=4", &[1, 2], Some(2)),
        ("limit=2&name=BoarCo", &[1, 3], Some(3)),
        ("limit=2&name=GameStart", &[2, 4], None),
    ] {
        let page = bazaar.get(&format!("/orders?{query}")).await.json();
        let found = Vec::from_iter(page["data"].as_array().unwrap().iter().map(|it| it["number"].as_u64().unwrap()));
        assert_eq!((&found[..], page["next_after"].as_u64()), (numbers, next), "{query}");
    }
    let newest = bazaar.get("/orders?order=desc&limit=2").await.json();
    let found = Vec::from_iter(newest["data"].as_array().unwrap().iter().map(|it| it["number"].as_u64().unwrap()));
    assert_eq!((found, newest["next_before"].as_u64()), (vec![5, 4], Some(4)));
}

#[tokio::test]
async fn a_plain_page_reads_only_its_own_orders_and_any_other_uses_the_leaders_index() {
    let bazaar = bazaar().await;
    bazaar.shared.world().has_index = true;
    for query in ["", "name=BoarCo", "account=alice", "order=desc"] {
        bazaar.get(&format!("/orders?limit=2&{query}")).await;
        let read = match bazaar.shared.world().queries.pop() {
            Some(Query::Orders(scan)) => (false, scan.limit),
            Some(Query::Find(search)) => (true, search.limit),
            other => panic!("{query}: {other:?}"),
        };
        assert_eq!(read, (!query.is_empty(), 2), "{query}");
    }
}
