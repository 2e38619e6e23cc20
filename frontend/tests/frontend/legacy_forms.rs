//! Legacy request forms. Their responses are compared verbatim.

use bazaar_shop::StockName;

use crate::fakes::{BAD_QUANTITY, Bazaar, NO_LEADER, NOT_A_NUMBER, TestResponse, bazaar, send};

fn plain(response: &TestResponse) -> (u16, &str) {
    (response.status, response.text.as_str())
}

/// Checks that a trade failed with a legacy error whose message contains `reason`.
#[track_caller]
fn assert_failed(response: &TestResponse, status: u16, reason: &str) {
    assert_eq!((response.status, response.json()["order_no"].as_i64()), (status, Some(-1)), "{}", response.text);
    assert!(response.json()["message"].as_str().unwrap().contains(reason), "{}", response.text);
}

#[tokio::test]
async fn a_flat_stock() {
    let bazaar = bazaar().await;
    let found = bazaar.get("/stocks?stock_name=GameStart").await;
    let expected = r#"{"stock_name":"GameStart","price":15.99,"trade_volume":0,"quantity":100}"#;
    assert_eq!(plain(&found), (200, expected));
    for name in ["Nobody", "", "no%23name"] {
        let missing = bazaar.get(&format!("/stocks?stock_name={name}")).await;
        assert_eq!(plain(&missing), (404, r#"{"error":{"code":404,"message":"Stock not found"}}"#));
        assert_eq!(missing.header("x-consistency"), "");
    }
    assert_eq!((found.header("x-cache"), found.header("etag")), ("miss", "\"1@bazaar-1\""), "the headers of a lookup");
    let stale = bazaar.get("/stocks?stock_name=GameStart&consistency=stale").await;
    assert_eq!((plain(&stale), stale.header("x-consistency")), ((200, expected), "stale"));
    bazaar.get("/stocks?stock_name=GameStart&consistency=any").await.assert_invalid("expected 'stale', got 'any'");
    let missing = bazaar.get("/stocks?stock_name=Nobody&consistency=stale").await;
    assert_eq!(plain(&missing), (404, r#"{"error":{"code":404,"message":"Stock not found"}}"#));
    assert_eq!(missing.header("x-consistency"), "stale");
}

#[tokio::test]
async fn the_quantity_of_a_flat_stock_excludes_held_units() {
    let bazaar = bazaar().await;
    bazaar.shared.world().stocks.get_mut(&"GameStart".parse::<StockName>().unwrap()).unwrap().held = 30;
    assert_eq!(bazaar.get("/stocks?stock_name=GameStart").await.json()["quantity"], 70);
}

#[tokio::test]
async fn a_legacy_lookup_returns_the_same_as_the_current_one() {
    let bazaar = bazaar().await;
    let legacy = bazaar.get("/lookup?stock=GameStart").await;
    let current = bazaar.get("/stocks/GameStart").await;
    assert_eq!((plain(&legacy), legacy.header("etag")), (plain(&current), current.header("etag")));
    let missing = bazaar.get("/lookup?stock=Nobody").await;
    assert_eq!((missing.status, missing.json()["error"]["message"].as_str()), (404, Some("stock not found")));
    bazaar.get("/lookup").await.assert_invalid("missing field `stock`");
    let stale = bazaar.get("/lookup?stock=GameStart&consistency=stale").await;
    assert_eq!(stale.header("x-consistency"), "stale");
}

#[tokio::test]
async fn a_trade_with_the_legacy_fields() {
    let bazaar = bazaar().await;
    let body = r#"{"stock_name":"GameStart","trade_type":"buy","quantity":3}"#;
    let first = bazaar.post_keyed("k", body).await;
    assert_eq!((plain(&first), first.header("idempotency-key")), ((200, r#"{"order_no":1}"#), "k"));
    let again = bazaar.post_keyed("k", body).await;
    assert_eq!((plain(&again), again.header("idempotency-replayed")), ((200, r#"{"order_no":1}"#), "true"));
    let with_tag = |tag| send(bazaar.post_to("/orders").header("if-match", tag).body(body));
    assert_failed(&with_tag("\"1@bazaar-1\"").await, 412, "its version is 2");
    assert_eq!(plain(&with_tag("\"2@bazaar-1\"").await), (200, r#"{"order_no":2}"#));
}

#[tokio::test]
async fn the_legacy_forms_take_the_side_in_any_case_and_read_it_back_as_it_was_sent() {
    let bazaar = bazaar().await;
    for side in ["Buy", "SELL", "bUy", "buy"] {
        let json = format!(r#"{{"stock_name":"GameStart","trade_type":"{side}","quantity":1}}"#);
        let form = format!("name=GameStart&quantity=1&order_type={side}");
        for (path, body) in [("/orders", json), ("/order", form)] {
            let response = send(bazaar.post_to(path).body(body)).await;
            assert_eq!(response.status, 200, "{path}, {side}: {}", response.text);
            let number = bazaar.shared.world().orders.len();
            assert_eq!(bazaar.shared.world().orders[number - 1].legacy_side.is_some(), side != "buy");
            assert_eq!(bazaar.get(&format!("/orders?order_no={number}")).await.json()["data"]["trade_type"], side);
            assert_eq!(bazaar.get(&format!("/orders/{number}")).await.json()["data"]["type"], side.to_lowercase());
        }
    }
    let current = bazaar.post("/orders", r#"{"name":"GameStart","type":"Buy","quantity":1}"#).await;
    // Outside the legacy forms, only one spelling is accepted.
    current.assert_invalid("expected `buy` or `sell`, got Buy");
}

#[tokio::test]
async fn a_failed_trade_with_the_legacy_fields() {
    let bazaar = bazaar().await;
    let trade =
        |name: &str, quantity: &str| format!(r#"{{"stock_name":"{name}","trade_type":"buy","quantity":{quantity}}}"#);
    let missing = bazaar.post("/orders", trade("Nobody", "1")).await;
    let text: serde_json::Value = missing.json();
    assert_eq!((missing.status, text), (404, serde_json::json!({"order_no": -1, "message": "Stock not found!"})));
    let poor = bazaar.post("/orders", trade("MenhirCo", "1")).await;
    assert_eq!((poor.status, poor.json()), (409, serde_json::json!({"order_no": -1, "message": "Trade failed!"})));
    let malformed = bazaar.post("/orders", trade("GameStart", "0")).await;
    assert_failed(&malformed, 400, BAD_QUANTITY);
    // Either field marks a request as a legacy one.
    for (body, missing) in [(r#"{"trade_type":"buy"}"#, "`stock_name`"), (r#"{"stock_name":"A"}"#, "`trade_type`")] {
        assert_failed(&bazaar.post("/orders", body.replace('}', r#","quantity":1}"#)).await, 400, missing);
    }
    let impatient = bazaar.impatient_frontend().await;
    impatient.lose_leader().await;
    let late = impatient.post("/orders", trade("GameStart", "1")).await;
    assert_failed(&late, 503, NO_LEADER);
    assert_eq!(late.header("retry-after"), "1");
}

#[tokio::test]
async fn only_the_legacy_form_takes_a_quantity_in_quotes() {
    let bazaar = bazaar().await;
    let legacy = |quantity| format!(r#"{{"stock_name":"GameStart","trade_type":"buy","quantity":"{quantity}"}}"#);
    assert_eq!(plain(&bazaar.post("/orders", legacy("3")).await), (200, r#"{"order_no":1}"#));
    assert_eq!(bazaar.get("/orders?order_no=1").await.json()["data"]["quantity"], 3);
    for (quantities, reason) in [(&["", "-1", "1.5", "three"][..], NOT_A_NUMBER), (&["0", "1000000001"], BAD_QUANTITY)]
    {
        for &quantity in quantities {
            assert_failed(&bazaar.post("/orders", legacy(quantity)).await, 400, reason);
        }
    }
    let current = bazaar.post("/orders", r#"{"name":"GameStart","type":"buy","quantity":"3"}"#).await;
    current.assert_invalid(NOT_A_NUMBER);
}

#[tokio::test]
async fn a_slash_at_the_end_of_a_path_is_ignored_unless_it_belongs_to_a_key() {
    let bazaar = bazaar().await;
    let request = bazaar.post_to("/orders/").header("Idempotency-Key", "k/");
    let response = send(request.body(r#"{"stock_name":"GameStart","trade_type":"buy","quantity":3}"#)).await;
    assert_eq!(plain(&response), (200, r#"{"order_no":1}"#));
    for path in ["/orders/1/", "/orders/?order_no=1", "/stocks/GameStart/", "/orders/by-key/k/", "/docs/"] {
        assert_eq!(bazaar.get(path).await.status, 200, "{path}");
    }
}

async fn form(bazaar: &Bazaar, body: &'static str) -> TestResponse {
    send(bazaar.post_to("/order").header("content-type", "application/x-www-form-urlencoded").body(body)).await
}

#[tokio::test]
async fn a_trade_as_a_form() {
    let bazaar = bazaar().await;
    let response = form(&bazaar, "name=GameStart&quantity=3&order_type=sell").await;
    let order = response.json()["data"].clone();
    assert_eq!(
        (response.status, order["transaction_number"].as_u64(), order["stock_version"].as_u64()),
        (200, Some(1), Some(2))
    );
    assert_eq!((order["name"].as_str(), order["quantity"].as_u64()), (Some("GameStart"), Some(3)));
    assert!(!response.header("idempotency-key").is_empty());
    for (body, reason) in [
        ("", "missing field `name`"),
        ("name=GameStart", "missing field `quantity`"),
        ("name=GameStart&quantity=0&order_type=buy", BAD_QUANTITY),
        ("name=a&quantity=1&order_type=take", "trade type must be 'buy' or 'sell', got \"take\""),
    ] {
        form(&bazaar, body).await.assert_invalid(reason);
    }
    let outdated = bazaar.post_to("/order").header("if-match", "\"1@bazaar-1\"");
    let outdated = send(outdated.body("name=GameStart&quantity=3&order_type=sell")).await;
    outdated.assert_error(412, "stock_changed", "its version is 2");
    bazaar.post("/order", "{}").await.assert_error(415, "unsupported_media_type", "x-www-form-urlencoded");
}

#[tokio::test]
async fn an_order_by_the_legacy_parameters() {
    let bazaar = bazaar().await;
    bazaar.post_keyed("k", r#"{"name":"GameStart","type":"buy","quantity":3}"#).await;
    let legacy = bazaar.get("/orders?order_no=1").await;
    let expected = r#"{"data":{"order_no":1,"stock_name":"GameStart","trade_type":"buy","quantity":3}}"#;
    assert_eq!(plain(&legacy), (200, expected));
    let missing = bazaar.get("/orders?order_no=2").await;
    assert_eq!(plain(&missing), (404, r#"{"error":{"code":404,"message":"order not found"}}"#));
    let other = bazaar.get("/order?order_number=1").await;
    assert_eq!(plain(&other), plain(&bazaar.get("/orders/1").await));
    bazaar.get("/order?order_number=x").await.assert_invalid("invalid order number 'x'");
}

#[tokio::test]
async fn a_removal_from_the_cache() {
    let bazaar = bazaar().await;
    assert_eq!(bazaar.get("/stocks/GameStart").await.header("x-cache"), "miss");
    let remove = || send(bazaar.client.get(format!("http://{}/rm?stock_name=GameStart", bazaar.internal)));
    let removed = remove().await;
    let expected = serde_json::json!({"stock_name": "GameStart", "message": "removed successfully"});
    assert_eq!((removed.status, removed.json()), (200, expected));
    let again = remove().await;
    assert_eq!(again.json(), serde_json::json!({"message": "this stock isn't exist in cache"}));
    assert_eq!(bazaar.get("/stocks/GameStart").await.header("x-cache"), "miss");
}
