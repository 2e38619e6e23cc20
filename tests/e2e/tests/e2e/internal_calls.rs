//! On the fast path and from the HTTP server, calls between processes get the same answers.

use anyhow::{Context, Result, ensure};
use bazaar_domain::{
    Trade, codec,
    codec::RECORD_MEDIA_TYPE,
    internal::{InvalidatedStocks, InvalidationBatch, PublishBatch, QUERIES_PATH},
    query::{NewestOrder, OrderByNumber, Query},
};
use bazaar_tests::{Cluster, Name};
use reqwest::Method;

/// The path, a header and the body of a `POST` request; without a body, it is a `GET` request.
type Call = (&'static str, (&'static str, &'static str), Vec<u8>);

const RECORD: (&str, &str) = ("content-type", RECORD_MEDIA_TYPE);
const JSON: (&str, &str) = ("accept", "application/json");
const TRADE: &str = r#"{"name":"S1","type":"buy","quantity":1}"#;

const REPEATS: usize = 20;

/// Sends calls on a new connection. The HTTP server answers requests with an unknown header.
async fn answers(address: &str, calls: &[Call], header: Option<&str>) -> Result<Vec<String>> {
    let client = bazaar_service::security::tls::http_client().build()?;
    let mut answers = Vec::new();
    for (path, (name, value), body) in calls {
        let method = if body.is_empty() { Method::GET } else { Method::POST };
        let mut request = client.request(method, format!("http://{address}{path}")).header("x-request-id", "same");
        if let Some(unknown) = header {
            request = request.header(unknown, "");
        }
        let mut answer = request.header(*name, *value).body(body.clone()).send().await?;
        answer.headers_mut().remove("date");
        let mut headers: Vec<String> = answer.headers().iter().map(|header| format!("{header:?}")).collect();
        headers.sort();
        answers.push(format!("{path} {} {headers:?} {:?}", answer.status(), answer.bytes().await?));
    }
    Ok(answers)
}

/// The number of requests that a process has answered on the fast path.
async fn fast_answers(cluster: &Cluster, name: Name) -> Result<u64> {
    let text = cluster.client().get(cluster.metrics_url(name)).send().await?.text().await?;
    let count = text.lines().find_map(|line| line.strip_prefix("bazaar_express_requests_total "));
    Ok(count.context("the metric is missing")?.parse()?)
}

#[tokio::test]
async fn calls_get_the_same_answers_on_the_fast_path_and_from_the_http_server() -> Result<()> {
    let cluster = Cluster::start().await?;
    let leader = Name::Replica(cluster.leader().await?);
    let orders: Vec<String> =
        (0..1_000).map(|key| format!(r#"{{"key":"key-{key}","name":"S1","type":"buy","quantity":1}}"#)).collect();
    let batch = format!(r#"{{"orders":[{}]}}"#, orders.join(",")).into_bytes();
    let publish = PublishBatch { cluster_id: "another".into(), previous: 1, through: 1, changes: vec![] };
    let invalidation =
        InvalidationBatch { incarnation: 1, session: 1, batch: 1, index: 1, stocks: InvalidatedStocks::All };
    let calls_of = [
        (
            leader,
            vec![
                // The frontend also checks the replica's health on the connections that carry trades.
                ("/ping", JSON, vec![]),
                ("/orders?limit=2", JSON, vec![]),
                ("/lead", JSON, vec![]),
                ("/unknown", JSON, vec![]),
                ("/unknown", JSON, TRADE.into()),
                ("/orders", ("idempotency-key", "key-0"), TRADE.into()),
                ("/orders", RECORD, codec::encode(&Vec::<Trade>::new())),
                ("/orders", RECORD, b"\x01\xff".to_vec()),
                ("/orders", ("x-cluster-id", "another"), TRADE.into()),
                ("/orders", ("content-type", "text/plain"), TRADE.into()),
                ("/orders", ("content-type", "application/json"), batch),
                (
                    QUERIES_PATH,
                    RECORD,
                    codec::encode(&vec![Query::Order(OrderByNumber(1)), Query::Newest(NewestOrder)]),
                ),
                ("/reads", ("x-cluster-id", "another"), codec::encode(&Vec::<Query>::new())),
            ],
        ),
        (Name::Catalog, vec![("/orders", RECORD, codec::encode(&publish)), ("/orders", RECORD, b"\x02".to_vec())]),
        (Name::Frontend(1), vec![("/invalidation", RECORD, codec::encode(&invalidation))]),
    ];
    for (name, calls) in calls_of {
        let address = cluster.reached_at(name, false)?.to_string();
        // Afterwards the keys are known, so that the answers do not change.
        answers(&address, &calls, None).await?;
        let before = fast_answers(&cluster, name).await?;
        // Other processes call too, but far less often.
        let repeated = vec![calls.clone(); REPEATS].concat();
        let fast = answers(&address, &repeated, None).await?;
        let (counted, sent) = (fast_answers(&cluster, name).await? - before, repeated.len());
        ensure!(counted >= sent as u64, "{name}: only {counted} of {sent} calls used the fast path");
        let routed = answers(&address, &calls, Some("x-unknown")).await?;
        for (fast, routed) in fast.iter().zip(&routed) {
            ensure!(fast == routed, "{name}: the fast path answered\n{fast}\nbut the HTTP server\n{routed}");
        }
    }
    Ok(())
}
