//! Baskets, holds, returns and accounts over HTTP.

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::LISTED_QUANTITY,
    openapi,
    refusal::{expect_error, read_error},
    wait_until,
};
use bazaar_protocol::{
    ErrorKind,
    api::{Data, KeyOutcome},
    limits::BATCH_TRADES_MAX,
};
use bazaar_shop::limits::BASKET_LINES_MAX;
use reqwest::{RequestBuilder, header::HeaderMap};
use serde_json::{Value, json};

pub(crate) fn get(cluster: &Cluster, path: &str) -> RequestBuilder {
    cluster.client().get(format!("{}{path}", cluster.url()))
}

pub(crate) fn post(cluster: &Cluster, path: &str) -> RequestBuilder {
    cluster.client().post(format!("{}{path}", cluster.url()))
}

pub(crate) fn keyed(cluster: &Cluster, path: &str, key: &str) -> RequestBuilder {
    post(cluster, path).header("idempotency-key", key)
}

pub(crate) fn buy(name: &str, quantity: u64) -> Value {
    json!({"name": name, "type": "buy", "quantity": quantity})
}

/// The headers and the body of a response that has this status and matches the API description.
async fn exchange(status: u16, request: RequestBuilder) -> Result<(HeaderMap, Value)> {
    let sent = format!("{request:?}");
    let response = openapi::send(request).await?;
    ensure!(response.status() == status, "{sent}: expected {status}, got {}", response.text().await?);
    Ok((response.headers().clone(), response.json().await?))
}

pub(crate) async fn data(request: RequestBuilder) -> Result<Value> {
    Ok(exchange(200, request).await?.1["data"].take())
}

/// One field of each item in a list.
pub(crate) fn column(list: &Value, field: &str) -> Value {
    list.as_array().into_iter().flatten().map(|item| item[field].clone()).collect()
}

#[tokio::test]
async fn a_hold_ends_once_and_every_retry_shows_it_as_it_is_now() -> Result<()> {
    let cluster = &Cluster::start().await?;
    let hold = |key, seconds: u32| {
        keyed(cluster, "/baskets", key).json(&json!({"lines": [buy("S1", 2), buy("S2", 1)], "hold_seconds": seconds}))
    };
    let (headers, held) = exchange(200, hold("first", 600)).await?;
    assert!(headers.contains_key("x-cluster-id") && !headers.contains_key("idempotency-replayed"));
    data(hold("second", 600)).await?;
    let page = exchange(200, get(cluster, "/baskets?limit=1")).await?.1;
    assert_eq!(page, json!({"data": [held["data"]], "next_after": 1}));
    assert_eq!(column(&data(get(cluster, "/baskets?after=1")).await?, "id"), json!([2]));

    let confirm = || post(cluster, "/baskets/1/confirm");
    expect_error(confirm().header("idempotency-key", "first"), ErrorKind::KeyReused, "already used this").await?;
    let partly = confirm().json(&json!({"quantity": 1}));
    assert_eq!(expect_error(partly, ErrorKind::InvalidRequest, "field `quantity`").await?["outcome"], "not_applied");
    let confirmed = data(confirm().header("idempotency-key", "pay")).await?;
    assert_eq!(confirmed["orders"], json!([1, 2]));
    for request in [
        confirm(),
        confirm().header("idempotency-key", "pay"),
        confirm().body("{}"),
        confirm().header("content-type", "application/x-www-form-urlencoded"),
        get(cluster, "/baskets/1"),
    ] {
        assert_eq!(data(request).await?, confirmed);
    }
    let (headers, again) = exchange(200, hold("first", 600)).await?;
    assert_eq!((again, headers["idempotency-replayed"].to_str()?), (json!({"data": confirmed}), "true"));
    assert_eq!(data(get(cluster, "/orders/by-key/first")).await?["basket"], confirmed);
    let typed: Data<KeyOutcome> = get(cluster, "/orders/by-key/pay").send().await?.json().await?;
    assert!(matches!(typed.data, KeyOutcome::Basket { basket } if basket.orders == [1, 2]));

    assert_eq!(data(post(cluster, "/baskets/2/cancel")).await?["state"], "cancelled");
    let early =
        || expect_error(keyed(cluster, "/baskets/3/confirm", "early"), ErrorKind::BasketNotFound, "basket not found");
    assert_eq!(early().await?["outcome"], "not_applied");
    data(hold("third", 1)).await?;
    early().await?;
    wait_until("the hold expires", || async {
        data(get(cluster, "/baskets/3")).await.ok().filter(|basket| basket["state"] == "expired")
    })
    .await?;
    for (path, kind, reason) in [
        ("1/cancel", ErrorKind::BasketConfirmed, "is already confirmed"),
        ("2/confirm", ErrorKind::BasketCancelled, "was cancelled"),
        ("3/confirm", ErrorKind::HoldExpired, "has expired"),
    ] {
        expect_error(post(cluster, &format!("/baskets/{path}")), kind, reason).await?;
    }
    assert_eq!(cluster.stock("S1").await?["quantity"], LISTED_QUANTITY - 2);
    Ok(())
}

#[tokio::test]
async fn rejections_have_their_fields_in_every_form() -> Result<()> {
    let cluster = &Cluster::start().await?;
    let cheap = json!({"name": "S1", "type": "buy", "quantity": 1, "limit_price": 0.01});
    let basket = json!({"lines": [buy("S1", LISTED_QUANTITY - 1), buy("S1", 2), buy("Nobody", 1), cheap]});
    for (path, mut body, field, kind, reason) in [
        ("/orders", buy("S1", LISTED_QUANTITY + 1), "available", ErrorKind::InsufficientQuantity, "1000000 available"),
        ("/orders", cheap, "price", ErrorKind::PriceLimit, "the current price is 15.99"),
        ("/baskets", basket, "lines", ErrorKind::BasketRejected, "3 lines failed"),
    ] {
        let request = || keyed(cluster, path, field).json(&body);
        let value = expect_error(request(), kind, reason).await?.get(field).cloned().context(field)?;
        assert_eq!(exchange(409, request().header("accept", "application/problem+json")).await?.1[field], value);
        assert_eq!(data(get(cluster, &format!("/orders/by-key/{field}"))).await?["rejection"][field], value);
        if field == "lines" {
            assert_eq!(
                [column(&value, "index"), column(&value, "available")],
                [json!([1, 2, 3]), json!([1, null, null])]
            );
        } else {
            body["key"] = json!(field);
            let batch = data(post(cluster, "/orders/batch").json(&json!({"orders": [body]}))).await?;
            assert_eq!(batch[0]["error"][field], value);
        }
    }
    let one = json!({"lines": [buy("S1", 1)]});
    let basket = |body: Value| keyed(cluster, "/baskets", "k").json(&body);
    for (request, reason) in [
        (basket(json!({"lines": []})), "lines, got 0"),
        (basket(json!({"lines": vec![buy("S1", 1); BASKET_LINES_MAX + 1]})), "expected 1 to 2048 lines, got 2049"),
        (basket(json!({"lines": one["lines"], "hold_seconds": 0})), "hold_seconds: expected 1 to"),
        (basket(one.clone()).header("if-match", "\"1\""), "only a single trade can have If-Match"),
        (keyed(cluster, "/baskets/1/cancel", "k").header("if-match", "\"1\""), "only a single trade can have If-Match"),
        (keyed(cluster, "/baskets/x/confirm", "k"), "invalid basket id 'x'"),
        (keyed(cluster, "/orders/1/returns", "k").json(&json!({"quantity": 0})), "quantity must be a whole number"),
    ] {
        assert_eq!(expect_error(request, ErrorKind::InvalidRequest, reason).await?["outcome"], "unknown");
    }

    // The largest requests fit within the body size limits.
    let long = "x".repeat(64);
    let mut line = json!({"name": long, "type": "sell", "quantity": 1_000_000_000, "limit_price": 999_999_999.99});
    let basket = serde_json::to_string_pretty(&json!({"lines": vec![&line; BASKET_LINES_MAX]}))?;
    let response = post(cluster, "/baskets").body(basket).send().await?;
    read_error(response, ErrorKind::BasketRejected, &format!("{BASKET_LINES_MAX} lines failed")).await?;
    (line["key"], line["account"]) = (json!("k".repeat(255)), json!(long));
    // With one trade too many, the frontend reads the whole batch, but the cluster need not execute it.
    let batch = json!({"orders": vec![&line; BATCH_TRADES_MAX + 1]});
    let response = post(cluster, "/orders/batch").json(&batch).send().await?;
    read_error(response, ErrorKind::InvalidRequest, &format!("expected 1 to {BATCH_TRADES_MAX} trades")).await?;
    Ok(())
}

#[tokio::test]
async fn a_return_has_the_price_and_the_account_of_its_order() -> Result<()> {
    const ACCOUNT: &str = "a%2Fb%3F%25%2B";
    let cluster = &Cluster::start().await?;
    let basket = json!({"lines": [buy("S1", 5), buy("S2", 1), buy("S3", 1)], "account": "a/b?%+"});
    let price = data(post(cluster, "/baskets").json(&basket)).await?["lines"][0]["price"].take();
    let admin = cluster.client().post(format!("{}/admin/stocks", cluster.url_of(Name::Catalog)));
    data(admin.json(&json!({"action": "reprice", "name": "S1", "price": 77.0}))).await?;

    let part = |key, quantity: u64| keyed(cluster, "/orders/1/returns", key).json(&json!({"quantity": quantity}));
    let foreign = part("part", 2).header("x-cluster-id", "another");
    expect_error(foreign, ErrorKind::WrongCluster, "the order number belongs to another cluster").await?;
    let order = data(part("part", 2).header("x-cluster-id", cluster.created_id())).await?;
    let fields = ["type", "price", "returns", "account"].map(|field| &order[field]);
    assert_eq!(json!(fields), json!(["sell", price, 1, basket["account"]]));
    // This is what a retry looks like after a restore.
    assert_eq!(data(part("part", 2).header("x-cluster-id", "another")).await?, order);
    assert_eq!(expect_error(part("more", 4), ErrorKind::ReturnLimit, "3 of this order").await?["available"], 3);
    assert_eq!(data(post(cluster, "/orders/1/returns")).await?["quantity"], 3);
    expect_error(post(cluster, "/orders/99999999999999999999999/returns"), ErrorKind::OrderNotFound, "order not found")
        .await?;

    for (query, name, next) in [("limit=1", "S2", Some("S2")), ("after=S2", "S3", None)] {
        let page = exchange(200, get(cluster, &format!("/accounts/{ACCOUNT}?{query}"))).await?.1;
        let positions = json!([{"name": name, "quantity": 1, "held": 0}]);
        assert_eq!(page, json!({"data": {"id": basket["account"], "positions": positions}, "next_after": next}));
    }
    cluster.trade("other", "S1", "buy", 1).await?;
    for (query, expected) in [
        ("order=desc&limit=2", json!([[6, 5], null, 5])),
        ("order=desc&name=S1&before=5", json!([[4, 1], null, null])),
        (&format!("account={ACCOUNT}&after=1&limit=2"), json!([[2, 3], 3, null])),
        (&format!("account={ACCOUNT}&name=S1&order=desc"), json!([[5, 4, 1], null, null])),
        ("order=desc&before=0", json!([[], null, null])),
        ("name=S1&after=18446744073709551615&before=2", json!([[], null, null])),
    ] {
        let page = exchange(200, get(cluster, &format!("/orders?{query}"))).await?.1;
        assert_eq!(
            json!([column(&page["data"], "number"), page["next_after"], page["next_before"]]),
            expected,
            "{query}"
        );
    }
    Ok(())
}
