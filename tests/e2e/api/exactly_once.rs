//! Exactly-once retries: a key trades once, however often and whenever it is sent.

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::LISTED_QUANTITY, refusal::read_error};
use bazaar_protocol::ErrorKind;
use futures::future::try_join_all;
use serde_json::{Value, json};

const SENT_AT_ONCE: usize = 100;

#[tokio::test]
async fn a_key_sent_a_hundred_times_at_once_trades_once() -> Result<()> {
    let cluster = Cluster::start().await?;
    let responses = try_join_all((0..SENT_AT_ONCE).map(|_| cluster.trade("one-key", "S1", "buy", 3))).await?;
    same_responses(&responses)?;
    let stock = cluster.stock("S1").await?;
    ensure!(stock["quantity"] == LISTED_QUANTITY - 3 && stock["version"] == 2, "{stock}");
    Ok(())
}

#[tokio::test]
async fn a_hundred_keys_in_flight_when_the_leader_is_killed_trade_once_each() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let leader = Name::Replica(cluster.leader().await?);
    cluster.signal(leader, "STOP")?;
    let keys: Vec<String> = (0..SENT_AT_ONCE).map(|number| format!("key-{number}")).collect();
    let trades = try_join_all(keys.iter().map(|key| cluster.trade(key, "S2", "buy", 1)));
    let killed = async {
        // Kill the leader only once trades are in flight.
        cluster.wait_metric_above(Name::Frontend(1), "bazaar_frontend_gateway_sent_trades_total", 0.0).await?;
        cluster.signal(leader, "KILL")
    };
    let (responses, killed) = futures::join!(trades, killed);
    killed?;
    for (status, body) in responses? {
        ensure!(status == 200, "{status} {body}");
    }
    let stock = cluster.stock("S2").await?;
    ensure!(stock["quantity"] == LISTED_QUANTITY - SENT_AT_ONCE as u64, "{stock}");
    cluster.kill(leader);
    cluster.restart(leader).await?;
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn a_key_cannot_be_reused_for_another_trade_and_rejections_are_final() -> Result<()> {
    let cluster = Cluster::start().await?;
    ensure!(cluster.trade("k", "S1", "buy", 1).await?.0 == 200);
    let (status, body) = cluster.trade("k", "S1", "buy", 2).await?;
    ensure!(status == 422 && body["error"]["kind"] == "key_reused", "{status} {body}");
    let (status, body) = cluster.trade("too-much", "S1", "buy", LISTED_QUANTITY + 1).await?;
    ensure!(status == 409 && body["error"]["kind"] == "insufficient_quantity", "{status} {body}");
    ensure!(cluster.trade("more", "S1", "sell", 10).await?.0 == 200);
    let again = cluster.trade("too-much", "S1", "buy", LISTED_QUANTITY + 1).await?;
    ensure!(again == (status, body), "{again:?}");
    Ok(())
}

async fn post(cluster: &Cluster, url: &str, key: Option<&str>, body: &Value) -> Result<Value> {
    let mut request = cluster.client().post(url).json(body);
    if let Some(key) = key {
        request = request.header("Idempotency-Key", key);
    }
    Ok(bazaar_harness::openapi::send(request).await?.json().await?)
}

fn batch_of(key: &str) -> Value {
    json!({"orders": [{"key": key, "name": "S1", "type": "buy", "quantity": 1}]})
}

#[tokio::test]
async fn a_key_is_the_same_however_it_is_spelled_and_sent() -> Result<()> {
    let cluster = Cluster::start().await?;
    let batches = format!("{}/orders/batch", cluster.url());
    let leader = format!("{}/orders", cluster.url_of(Name::Replica(cluster.leader().await?)));
    let listings = format!("{}/admin/stocks", cluster.url_of(Name::Catalog));
    for spelling in ["\"#\"", "#", "#  ", " #", " \" #\" "] {
        let key = spelling.replace('#', "cart 7/a");
        let (_, response) = cluster.trade(&key, "S1", "buy", 1).await?;
        ensure!(response["data"]["number"] == 1 && response["data"]["key"] == "cart 7/a", "{key:?}: {response}");
        for url in [&batches, &leader] {
            let response = post(&cluster, url, None, &batch_of(&key)).await?;
            ensure!(response["data"][0]["transaction_number"] == 1, "{key:?} at {url}: {response}");
        }
        cluster.run_bazaar("order", &["order", "--key", &key]).await?;
        let restock = json!({"key": spelling, "name": "S2", "action": "restock", "quantity": 1});
        for header in [None, Some("\"#\"")] {
            let response = post(&cluster, &listings, header, &restock).await?;
            ensure!(response["data"]["stock_version"] == 2, "{spelling:?}: {response}");
        }
    }
    for key in ["..", &"k".repeat(255)] {
        let quoted = cluster.trade(&format!("\"{key}\""), "S1", "buy", 1).await?;
        same_responses(&[quoted, cluster.trade(key, "S1", "buy", 1).await?])?;
        cluster.run_bazaar("order", &["order", "--key", key]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_follower_does_not_deny_a_trade_that_has_happened() -> Result<()> {
    let cluster = Cluster::start().await?;
    ensure!(cluster.trade("k", "S1", "buy", 1).await?.0 == 200);
    let url = format!("{}/orders", cluster.url_of(Name::Replica(cluster.follower().await?)));
    for (key, body) in [(Some("k"), json!({"name": "S1", "type": "buy", "quantity": 1})), (None, batch_of("k"))] {
        let response = post(&cluster, &url, key, &body).await?;
        ensure!(response["error"]["kind"] == "not_leader" && response["error"]["outcome"] == "unknown", "{response}");
    }
    Ok(())
}

fn same_responses(responses: &[(reqwest::StatusCode, Value)]) -> Result<()> {
    let (status, body) = &responses[0];
    ensure!(*status == 200, "{status} {body}");
    for response in responses {
        ensure!(response == &responses[0], "one key got two responses: {response:?} and {:?}", responses[0]);
    }
    Ok(())
}

#[tokio::test]
async fn a_key_is_honoured_or_refused_however_it_is_spelled_and_null_selects_no_default() -> Result<()> {
    let cluster = Cluster::start().await?;
    let line = serde_json::json!({"name": "S0", "type": "buy", "quantity": 1});
    let post = |path: &str| cluster.client().post(format!("{}{path}", cluster.url()));
    let send = |header, key| post("/orders").header(header, key).json(&line).send();
    for (header, key) in [("Idempotency-Key", "k"), ("X-Idempotency-Key", "k"), ("Idempotency-Key", "\"k\"")] {
        assert_eq!(send(header, key).await?.status(), 200, "{header}: {key}");
    }
    for (header, key, reason) in [
        ("Idempotency-Key", "\"k\";v=1", "has parameters or is a list"),
        ("Idempotency-Key", "\"k\", \"k\"", "has parameters or is a list"),
        ("Idempotency-Key", "k, k", "has parameters or is a list"),
        ("Idempotence-Key", "k", "unknown header idempotence-key"),
        ("Idempotency_Key", "k", "unknown header idempotency_key"),
    ] {
        read_error(send(header, key).await?, ErrorKind::InvalidRequest, reason).await?;
    }
    let with = |field: &str| format!(r#"{{"name": "S0", "type": "buy", "quantity": 1, {field}: null}}"#);
    for (path, body) in [
        ("/orders", with(r#""limit_price""#)),
        ("/orders/batch", format!(r#"{{"orders": [{}]}}"#, with(r#""key": "a", "limit_price""#))),
        ("/orders/batch", format!(r#"{{"orders": [{}]}}"#, with(r#""key": "a", "stock_version""#))),
        ("/baskets", format!(r#"{{"lines": [{}]}}"#, with(r#""limit_price""#))),
        ("/baskets", format!(r#"{{"lines": [{line}], "hold_seconds": null}}"#)),
        ("/orders/1/returns", r#"{"quantity": null}"#.to_owned()),
    ] {
        let response = post(path).body(body.clone()).send().await?.text().await?;
        assert!(response.contains("null is not allowed"), "{body}: {response}");
    }
    assert_eq!(cluster.stock("S0").await?["trade_volume"], 1);
    Ok(())
}
