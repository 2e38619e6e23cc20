//! Versions and order numbers from before a restore.

use serde_json::json;

use crate::fakes::{Answer, Bazaar, bazaar, bazaar_with, send};

const TRADE: &str = r#"{"name":"GameStart","type":"buy","quantity":1}"#;

async fn buy(bazaar: &Bazaar, key: &str, tag: &str) -> Answer {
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
        let answer = buy(&bazaar, key, tag).await;
        assert_eq!((answer.status, answer.header("idempotency-replayed")), (412, replayed), "{tag}");
        assert!(answer.text.contains("restored") && answer.text.contains("not_applied"), "{}", answer.text);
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
    let answer = buy(&bazaar, "k", &tag).await;
    assert_eq!((answer.status, answer.header("x-cluster-id")), (200, "restored-1"));
}

#[tokio::test]
async fn a_waiting_trade_does_not_take_its_version_into_the_next_cluster() {
    for tag in ["\"1@bazaar-1\"", "\"1\""] {
        let bazaar = bazaar().await;
        let stocks = bazaar.shared.world().stocks.clone();
        bazaar.shared.world().lost_answers = usize::MAX;
        let replace = async {
            bazaar.until("the first attempt", |world| !world.requests.is_empty()).await;
            let mut world = bazaar.shared.world();
            world.restore(0);
            world.stocks = stocks;
            world.lost_answers = 0;
        };
        // The real process ends, and with it the request.
        tokio::select! {
            answer = buy(&bazaar, "k", tag) => panic!("{}", answer.text),
            () = replace => {}
        }
        let bazaar = bazaar.restart().await;
        let answer = buy(&bazaar, "k", tag).await;
        assert_eq!((answer.status, bazaar.shared.world().orders.len()), (412, 0), "{tag}");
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
        let answer = send(request).await.json();
        assert_eq!(answer["data"][0]["error"]["kind"].as_str(), error, "{answer}");
        assert!(answer["data"][1]["transaction_number"].is_u64(), "{answer}");
    }
}

#[tokio::test]
async fn answers_name_their_cluster_and_order_numbers_of_another_are_refused() {
    let bazaar = bazaar().await;
    bazaar.post_keyed("k", TRADE).await;
    let bazaar = bazaar.restore(1).await;
    for (path, status) in [
        ("/orders/1", 421),
        ("/orders?after=1", 421),
        ("/orders?order_no=1", 421),
        ("/order?order_number=1", 421),
        ("/orders/by-key/k", 200),
        ("/stocks", 200),
        ("/stocks/GameStart", 200),
    ] {
        let url = format!("http://{}{path}", bazaar.public);
        let get = |cluster| send(bazaar.client.get(&url).header("x-cluster-id", cluster));
        assert_eq!(get("bazaar-1").await.status, status, "{path}");
        let own = get("restored-1").await;
        assert_eq!((own.status, own.header("x-cluster-id")), (200, "restored-1"), "{path}");
    }
}
