//! In every request form, a rejected trade reports `not_applied` only if the request cannot be a retry.

use bazaar_protocol::{ApiError, query::Query};
use bazaar_test_support::wait_until;
use futures::future::join_all;
use reqwest::RequestBuilder;

use crate::{
    fakes::{Bazaar, CROSS_SITE, NO_LEADER, UNKNOWN_TOKEN, World, bazaar_with, send},
    tokens::guarded,
};

const JSON: &str = "application/json";
const TRADE: &str = r#"{"name":"GameStart","type":"buy","quantity":1}"#;
const BATCH: &str = r#"{"orders":[{"key":"k","name":"GameStart","type":"buy","quantity":1}]}"#;
const BASKET: &str = r#"{"lines":[{"name":"GameStart","type":"buy","quantity":1}]}"#;
const FORM: &str = "application/x-www-form-urlencoded";
const FIELDS: &str = "name=GameStart&order_type=buy&quantity=1";

/// Sends each form with and without a key, requesting both error formats. Each must fail with `status` and mention
/// `reason`.
async fn check_outcomes(
    bazaar: &Bazaar,
    (status, reason): (u16, &str),
    query: &str,
    spoil: impl Fn(RequestBuilder) -> RequestBuilder,
) {
    let mut checks = Vec::new();
    for (path, media_type, body, key, expected) in [
        ("/orders", JSON, TRADE, None, "not_applied"),
        ("/orders", JSON, TRADE, Some("k"), "unknown"),
        ("/orders/batch", JSON, BATCH, None, "unknown"),
        ("/baskets", JSON, BASKET, None, "not_applied"),
        ("/baskets", JSON, BASKET, Some("k"), "unknown"),
        ("/orders/1/returns", JSON, "{}", None, "not_applied"),
        ("/orders/1/returns", JSON, "{}", Some("k"), "unknown"),
        ("/order", FORM, FIELDS, None, "not_applied"),
        ("/order", FORM, FIELDS, Some("k"), "unknown"),
    ] {
        // The legacy form ignores unknown parameters.
        if path == "/order" && !query.is_empty() {
            continue;
        }
        for (accept, field) in [(JSON, "/error/outcome"), ("application/problem+json", "/outcome")] {
            let mut request = bazaar.post_to(&format!("{path}{query}")).header("content-type", media_type);
            if let Some(key) = key {
                request = request.header("idempotency-key", key);
            }
            let request = spoil(request.header("accept", accept).body(body));
            checks.push(async move {
                let response = send(request).await;
                let found = (response.status, response.json().pointer(field).cloned());
                assert_eq!(found, (status, Some(expected.into())), "{path} with key {key:?}: {}", response.text);
                assert!(response.text.contains(reason), "{path} with key {key:?}: {}", response.text);
            });
        }
    }
    join_all(checks).await;
}

#[tokio::test]
async fn an_invalid_request_says_nothing_about_its_key() {
    let bazaar = bazaar_with("").await;
    check_outcomes(&bazaar, (400, "unknown query parameter 'typo'"), "?typo=1", |request| request).await;
    check_outcomes(&bazaar, (400, "unknown field"), "", |request| request.body(r#"{"typo":1}"#)).await;
    check_outcomes(&bazaar, (400, "If-Match"), "", |request| request.header("if-match", "x")).await;
    check_outcomes(&bazaar, (400, "invalid Host header"), "", |request| request.header("host", "a b")).await;
    check_outcomes(&bazaar, (403, CROSS_SITE), "", |request| request.header("origin", "null")).await;
    check_outcomes(&bazaar, (415, "unsupported content encoding"), "", |request| {
        request.header("content-encoding", "gzip")
    })
    .await;
    let too_large = bazaar.post_to("/orders").header("idempotency-key", "k").body(" ".repeat(20_000));
    // Only the body could say whether a change has a key.
    let change = bazaar.post_to("/admin/stocks").body(r#"{"action":"remove","name":"GameStart","key":"k"}"#);
    let two_keys = bazaar.post_to("/orders").header("idempotency-key", "k").header("idempotency-key", "k").body(TRADE);
    for (request, status, kind, reason) in [
        (too_large, 413, "payload_too_large", "request body is larger than"),
        (change, 403, "forbidden", "this cluster has no tokens"),
        (two_keys, 400, "invalid_request", "more than one Idempotency-Key header"),
    ] {
        let response = send(request).await;
        response.assert_error(status, kind, reason);
        assert_eq!(response.json()["error"]["outcome"], "unknown");
    }
}

#[tokio::test]
async fn a_refused_token_says_nothing_about_the_key() {
    let (bazaar, _directory) = guarded("").await;
    check_outcomes(&bazaar, (401, UNKNOWN_TOKEN), "", |request| request.bearer_auth("revoked")).await;
    check_outcomes(&bazaar, (403, "lacks the scope 'trade'"), "", |request| request.bearer_auth("page")).await;
}

#[tokio::test]
async fn a_key_counts_wherever_the_client_may_have_put_it() {
    let (bazaar, _directory) = guarded("").await;
    let restock = r#"{"action":"adjust","name":"GameStart","quantity":1}"#;
    for request in [
        bazaar.post_to("/orders").header("x-idempotency-key", "k").body(TRADE),
        bazaar.post_to("/admin/stocks").header("x-idempotency-key", "k").body(restock),
        bazaar.post_to("/admin/stocks/batch").body(format!(r#"{{"changes":[{restock}]}}"#)),
        bazaar.post_to("/admin/stocks").body(restock.replace('}', r#","key":"k"}"#)),
    ] {
        let response = send(request.bearer_auth("revoked")).await;
        response.assert_error(401, "unauthenticated", UNKNOWN_TOKEN);
        assert_eq!(response.json()["error"]["outcome"], "unknown");
    }
}

#[tokio::test]
async fn without_a_leader_nothing_is_known_about_a_key() {
    let bazaar = bazaar_with("trade_deadline_ms = 300").await;
    bazaar.lose_leader().await;
    check_outcomes(&bazaar, (503, NO_LEADER), "", |request| request).await;
    let legacy = bazaar.post_keyed("k", r#"{"stock_name":"GameStart","trade_type":"buy","quantity":1}"#).await;
    assert!(
        legacy.text.contains(NO_LEADER) && legacy.text.contains("with the same idempotency key"),
        "{}",
        legacy.text
    );
}

#[tokio::test]
async fn the_message_about_an_unknown_outcome_has_the_generated_key() {
    let bazaar = bazaar_with("trade_deadline_ms = 300").await;
    bazaar.shared.world().lost_responses = usize::MAX;
    let response = bazaar.post("/orders", TRADE).await;
    response.assert_error(
        504,
        "outcome_unknown",
        &format!("(Idempotency-Key: {})", response.header("idempotency-key")),
    );
}

#[tokio::test]
async fn a_refusal_is_not_certain_if_the_link_broke_during_an_earlier_attempt() {
    let bazaar = bazaar_with("").await;
    bazaar.shared.world().is_full = true;
    for (hangs_up, outcome) in [(false, "not_applied"), (true, "unknown")] {
        bazaar.shared.world().hangs_up = hangs_up;
        let response = bazaar.post("/orders", TRADE).await;
        let refusal = ApiError::no_space();
        response.assert_error(refusal.code, "no_space", &refusal.message);
        assert_eq!(response.json()["error"]["outcome"], outcome);
    }
}

/// The frontend generated the key, so only its own retry can show that the trade was executed.
#[tokio::test]
async fn an_accepted_trade_whose_order_cannot_be_read_has_an_unknown_outcome() {
    let bazaar = bazaar_with("").await;
    let damages: [fn(&mut World, &Query); 2] = [|world, _| world.orders.clear(), |world, _| world.orders[0].number = 7];
    for damage in damages {
        bazaar.shared.world().lost_responses = 1;
        bazaar.shared.world().before_read = damage;
        let response = bazaar.post("/orders", TRADE).await;
        response.assert_error(500, "internal", "the leader did not return an accepted order");
        assert_eq!(response.json()["error"]["outcome"], "unknown");
    }
}

/// On a 503, a client assumes that its write had no effect.
#[tokio::test]
async fn an_accepted_write_does_not_fail_with_the_503_of_the_read_after_it() {
    let bazaar = bazaar_with("").await;
    assert_eq!(bazaar.post_keyed("k", TRADE).await.status, 200);
    let impatient = bazaar.impatient_frontend().await;
    // The fake leader now rejects reads, but still replays a key's stored result for a return.
    bazaar.shared.world().is_overloaded = true;
    // On a busy machine, the write itself can miss the deadline.
    let attempt = async || {
        bazaar.shared.world().operations.clear();
        let response = send(impatient.post_to("/orders/1/returns").header("idempotency-key", "k")).await;
        let is_late = bazaar.shared.world().operations.is_empty() || response.text.contains("outcome unknown");
        (!is_late).then_some(response)
    };
    let response = wait_until("the leader acknowledges the write in time", attempt).await.unwrap();
    response.assert_error(504, "outcome_unknown", "order 1 was accepted, but cannot be read");
}
