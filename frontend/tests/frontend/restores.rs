//! Versions and order numbers from before a restore.

use bazaar_protocol::{api::cluster_number::NO_VERSION, limits::BATCH_TRADES_MAX};
use bazaar_shop::{ListingChange, Operation};
use serde_json::{Value, json};

use crate::{
    fakes::{Bazaar, TestResponse, bazaar, bazaar_with, send},
    permissions::with_tokens,
};

const TRADE: &str = r#"{"name":"GameStart","type":"buy","quantity":1}"#;
const RESTORED: &str = "the cluster was restored or replaced";

async fn buy(bazaar: &Bazaar, key: &str, tag: &str) -> TestResponse {
    send(bazaar.post_to("/orders").header("idempotency-key", key).header("if-match", tag).body(TRADE)).await
}

async fn etag(bazaar: &Bazaar) -> String {
    bazaar.get("/stocks/GameStart").await.header("etag").to_owned()
}

#[tokio::test]
async fn an_old_etag_makes_no_new_trade_but_repeats_one_from_the_backup() {
    let bazaar = bazaar_with("cache_size = 0").await;
    let first_tag = etag(&bazaar).await;
    let first = buy(&bazaar, "kept", &first_tag).await;
    let old = etag(&bazaar).await;
    let bazaar = bazaar.restore(1).await;
    for (key, tag, replayed) in [("a", old.as_str(), ""), ("a", &old, "true"), ("b", "\"2\"", "")] {
        let response = buy(&bazaar, key, tag).await;
        response.assert_error(412, "stock_changed", RESTORED);
        assert_eq!(response.header("idempotency-replayed"), replayed, "{tag}");
        assert_eq!(response.json()["error"]["outcome"], "not_applied");
    }
    let again = buy(&bazaar, "kept", &first_tag).await;
    assert_eq!((again.status, again.text), (200, first.text));
}

#[tokio::test]
async fn a_new_etag_works_after_the_restore() {
    let bazaar = bazaar_with("cache_size = 0").await;
    let bazaar = bazaar.restore(0).await;
    let tag = etag(&bazaar).await;
    let lookup = bazaar.client.get(format!("http://{}/stocks/GameStart", bazaar.public));
    assert_eq!(send(lookup.header("if-none-match", &tag)).await.status, 304);
    let response = buy(&bazaar, "k", &tag).await;
    assert_eq!((response.status, response.header("x-cluster-id")), (200, "restored-1"));
}

#[tokio::test]
async fn a_version_belongs_to_the_cluster_in_its_etag_or_else_to_that_in_the_header() {
    let bazaar = bazaar().await.restore(0).await;
    let buy = |tag, cluster| {
        send(bazaar.post_to("/orders").header("if-match", tag).header("x-cluster-id", cluster).body(TRADE))
    };
    for (tag, cluster) in [("\"1@bazaar-1\"", "restored-1"), ("\"1\"", "bazaar-1")] {
        buy(tag, cluster).await.assert_error(412, "stock_changed", RESTORED);
    }
    for (tag, cluster) in [("\"1\"", "restored-1"), ("\"2@restored-1\"", "bazaar-1")] {
        assert_eq!(buy(tag, cluster).await.status, 200, "{tag} {cluster}");
    }
}

#[tokio::test]
async fn a_stock_change_keeps_its_reference_but_its_version_only_in_its_own_cluster() {
    let (bazaar, _directory) = with_tokens("").await;
    let change = json!({"action": "set", "name": "BoarCo", "quantity": 5, "version": 7, "reference": "count 12"});
    for (path, body) in [("/admin/stocks", change.clone()), ("/admin/stocks/batch", json!({"changes": [change]}))] {
        for (cluster, version) in [("bazaar-1", 7), ("other-1", NO_VERSION)] {
            send(bazaar.post_to(path).bearer_auth("manager").header("x-cluster-id", cluster).json(&body)).await;
            let operations = std::mem::take(&mut bazaar.shared.world().operations);
            let Some(Operation::Listing(listing)) = operations.first() else { panic!("{operations:?}") };
            let ListingChange::Update(update) = listing.change else { panic!("{listing:?}") };
            assert_eq!((update.version, json!(listing.reference)), (Some(version), json!("count 12")), "{path}");
        }
    }
}

/// With `key_reused` instead of its receipt, the client would buy again.
#[tokio::test]
async fn a_batch_with_a_token_and_an_old_version_repeats_its_trade_from_the_backup() {
    let post = async |bazaar: &Bazaar| {
        let trade = json!({"key": "kept", "name": "GameStart", "type": "buy", "quantity": 1, "stock_version": 1});
        send(bazaar.post_to("/orders/batch").bearer_auth("trader").json(&json!({"orders": [trade]}))).await.json()
    };
    let (bazaar, _directory) = with_tokens("").await;
    let first = post(&bazaar).await;
    assert_eq!(first["data"][0]["transaction_number"], 1, "{first}");
    assert_eq!(post(&bazaar.restore(1).await).await, first);
}

#[tokio::test]
async fn a_waiting_trade_does_not_take_its_version_into_the_next_cluster() {
    for tag in ["\"1@bazaar-1\"", "\"1\""] {
        let bazaar = bazaar().await;
        let stocks = bazaar.shared.world().stocks.clone();
        bazaar.shared.world().lost_responses = usize::MAX;
        let replace = async {
            bazaar.until("the first attempt", |world| !world.requests.is_empty()).await;
            let mut world = bazaar.shared.world();
            world.restore(0);
            world.stocks = stocks;
            world.lost_responses = 0;
        };
        // The real process exits, which aborts the request.
        tokio::select! {
            response = buy(&bazaar, "k", tag) => panic!("{}", response.text),
            () = replace => {}
        }
        let bazaar = bazaar.restart().await;
        let response = buy(&bazaar, "k", tag).await;
        response.assert_error(412, "stock_changed", RESTORED);
        assert_eq!(bazaar.shared.world().orders, [], "{tag}");
    }
}

#[tokio::test]
async fn versions_in_a_batch_must_name_the_restored_cluster() {
    let bazaar = bazaar().await;
    let bazaar = bazaar.restore(0).await;
    for (cluster, error) in
        [(None, Some("stock_changed")), (Some("bazaar-1"), Some("stock_changed")), (Some("restored-1"), None)]
    {
        let mut request = bazaar.post_to("/orders/batch").json(&json!({"orders": [
            {"key": format!("a {cluster:?}"), "name": "GameStart", "type": "buy", "quantity": 1, "stock_version": 1},
            {"key": format!("b {cluster:?}"), "name": "BoarCo", "type": "buy", "quantity": 1},
        ]}));
        if let Some(cluster) = cluster {
            request = request.header("x-cluster-id", cluster);
        }
        let response = send(request).await.json();
        assert_eq!(response["data"][0]["error"]["kind"].as_str(), error, "{response}");
        assert!(response["data"][1]["transaction_number"].is_u64(), "{response}");
    }
}

/// The frontend looks up the keys of such a batch in many rounds.
#[tokio::test]
async fn every_old_version_in_the_largest_batch_is_rejected_unless_the_backup_has_its_trade() {
    const KEPT_EVERY: usize = 101;
    // The lost trades' versions also match in the restored cluster, so only the frontend can stop them.
    let trade = |index: usize| {
        let (name, version) =
            if index.is_multiple_of(KEPT_EVERY) { ("BoarCo", index / KEPT_EVERY + 1) } else { ("GameStart", 1) };
        json!({"key": format!("k{index}"), "name": name, "type": "sell", "quantity": 1, "stock_version": version})
    };
    let post = async |bazaar: &Bazaar, step: usize| {
        let orders: Vec<Value> = (0..BATCH_TRADES_MAX).step_by(step).map(trade).collect();
        let response = bazaar.post_to("/orders/batch").json(&json!({ "orders": orders })).send().await.unwrap();
        response.json::<Value>().await.unwrap()["data"].as_array().unwrap().clone()
    };
    let bazaar = bazaar().await;
    let kept = post(&bazaar, KEPT_EVERY).await;
    let bazaar = bazaar.restore(kept.len()).await;
    let results = post(&bazaar, 1).await;
    assert_eq!(results.len(), BATCH_TRADES_MAX);
    for (index, result) in results.iter().enumerate() {
        if index.is_multiple_of(KEPT_EVERY) {
            assert_eq!(result, &kept[index / KEPT_EVERY], "trade {index}");
        } else {
            let message = result["error"]["message"].as_str().unwrap_or_default();
            assert!(message.contains(RESTORED), "trade {index}: {result}");
        }
    }
    assert_eq!(bazaar.shared.world().orders.len(), kept.len());
}

#[tokio::test]
async fn responses_name_their_cluster_and_order_numbers_of_another_are_refused() {
    let bazaar = bazaar().await;
    bazaar.post_keyed("k", TRADE).await;
    let bazaar = bazaar.restore(1).await;
    for (path, status) in [
        ("/orders/1", 421),
        ("/orders?after=1", 421),
        ("/events?after=1", 421),
        ("/orders?order_no=1", 421),
        ("/order?order_number=1", 421),
        ("/orders/by-key/k", 200),
        ("/stocks", 200),
        ("/stocks/GameStart", 200),
    ] {
        let url = format!("http://{}{path}", bazaar.public);
        let get = |cluster| send(bazaar.client.get(&url).header("x-cluster-id", cluster));
        let old = get("bazaar-1").await;
        assert_eq!(old.status, status, "{path}");
        if status != 200 {
            old.assert_error(status, "wrong_cluster", "belongs to cluster bazaar-1, but this is cluster restored-1");
        }
        let own = get("restored-1").await;
        assert_eq!((own.status, own.header("x-cluster-id")), (200, "restored-1"), "{path}");
    }
}

#[tokio::test]
async fn an_old_version_is_noticed_behind_a_trade_without_one() {
    let bazaar = bazaar().await.restore(0).await;
    let orders = json!({"orders": [
        {"key": "plain", "name": "BoarCo", "type": "buy", "quantity": 1},
        {"key": "versioned", "name": "GameStart", "type": "buy", "quantity": 1, "stock_version": 1},
    ]});
    let response = send(bazaar.post_to("/orders/batch").json(&orders)).await.json();
    assert_eq!(response["data"][0]["transaction_number"], 1, "{response}");
    assert!(response["data"][1]["error"]["message"].as_str().is_some_and(|text| text.contains(RESTORED)), "{response}");
}

/// The same number may now belong to another customer's order.
#[tokio::test]
async fn an_order_number_of_another_cluster_is_returned_only_if_that_repeats_a_result_from_the_backup() {
    let bazaar = bazaar().await;
    // The fake leader replays a key's stored result for any operation.
    bazaar.post_keyed("kept", TRADE).await;
    let bazaar = bazaar.restore(1).await;
    let give_back = async |key: &str, cluster: &str| {
        bazaar.shared.world().operations.clear();
        let request = bazaar.post_to("/orders/1/returns").header("idempotency-key", key);
        let response = send(request.header("x-cluster-id", cluster)).await;
        (response, !bazaar.shared.world().operations.is_empty())
    };
    let (refused, is_sent) = give_back("new", "bazaar-1").await;
    refused.assert_error(421, "wrong_cluster", "the order number belongs to another cluster");
    assert!(!is_sent);
    let bare = |key| send(bazaar.post_to("/orders/1/returns").header("idempotency-key", key));
    bare("new").await.assert_error(421, "wrong_cluster", "may now belong to another order");
    assert!(bazaar.shared.world().operations.is_empty());
    assert_eq!(bare("kept").await.header("idempotency-replayed"), "true");
    let (repeated, _) = give_back("kept", "bazaar-1").await;
    assert_eq!((repeated.status, repeated.header("idempotency-replayed")), (200, "true"), "{}", repeated.text);
    let (response, is_sent) = give_back("new", "restored-1").await;
    assert!(is_sent, "{}", response.text);
}

/// A hold from the backup may have been confirmed with other lines.
#[tokio::test]
async fn a_basket_of_another_cluster_is_not_returned() {
    let bazaar = bazaar().await.restore(0).await;
    let refused = send(bazaar.post_to("/baskets/1/returns").header("x-cluster-id", "bazaar-1")).await;
    refused.assert_error(421, "wrong_cluster", "this state of the basket belongs to another cluster");
    assert!(bazaar.shared.world().operations.is_empty());
    // No other basket can have this id, so a request need not name its cluster.
    send(bazaar.post_to("/baskets/1/returns")).await;
    assert_eq!(bazaar.shared.world().operations.len(), 1);
    send(bazaar.post_to("/baskets/1/returns").header("x-cluster-id", "restored-1")).await;
    assert_eq!(bazaar.shared.world().operations.len(), 2);
}

/// The hold in the backup may have reached the same version with other lines.
#[tokio::test]
async fn a_hold_is_not_confirmed_with_a_version_of_another_cluster() {
    let bazaar = bazaar().await.restore(0).await;
    bazaar.shared.world().add_hold("till", "alice", 1);
    let confirm = |cluster, body| send(bazaar.post_to("/baskets/1/confirm").header("x-cluster-id", cluster).body(body));
    let refused = confirm("bazaar-1", r#"{"version":1}"#).await;
    refused.assert_error(421, "wrong_cluster", "this state of the basket belongs to another cluster");
    assert!(bazaar.shared.world().operations.is_empty());
    for (cluster, body) in [("restored-1", r#"{"version":1}"#), ("bazaar-1", "{}")] {
        assert_eq!(confirm(cluster, body).await.status, 200, "{cluster} {body}");
    }
}

#[tokio::test]
async fn a_trade_with_an_old_etag_that_fails_for_another_reason_says_so() {
    let bazaar = bazaar().await;
    let request = bazaar.post_to("/orders").header("if-match", "\"1@other-1\"");
    let response = send(request.body(r#"{"name":"Nobody","type":"buy","quantity":1}"#)).await;
    response.assert_error(404, "stock_not_found", "stock not found");
}
