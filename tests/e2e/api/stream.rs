//! Following the order stream across a failover.

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, openapi, wait::WAIT_MAX};
use serde_json::Value;
use tokio::{task::JoinSet, time::timeout};

const CLIENTS: u64 = 8;
/// Trades per client before and after the failover.
const TRADES: u64 = 100;

/// Sends trades from concurrent clients. All must succeed.
async fn trade(cluster: &Cluster, part: &str) -> Result<()> {
    let url = format!("{}/orders", cluster.url());
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let http = cluster.client().clone();
        let url = url.clone();
        let part = part.to_owned();
        clients.spawn(async move {
            for number in 0..TRADES {
                let body = serde_json::json!({"name": format!("S{client}"), "type": "sell", "quantity": 1});
                let key = format!("{part}/{client}/{number}");
                let response = http.post(&url).header("Idempotency-Key", key).json(&body).send().await?;
                ensure!(response.status() == 200, "{}", response.text().await?);
            }
            Ok(())
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    Ok(())
}

/// An order stream that is read incrementally.
pub(crate) struct Followed {
    response: reqwest::Response,
    text: String,
}

impl Followed {
    pub(crate) async fn of(request: reqwest::RequestBuilder) -> Result<Self> {
        Ok(Self { response: request.send().await?.error_for_status()?, text: String::new() })
    }

    /// Reads up to the order with this key and returns all keys read. A `reset` event is returned as "reset".
    pub(crate) async fn until(&mut self, key: &str) -> Result<Vec<String>> {
        let mut keys = Vec::new();
        while keys.last().is_none_or(|last| last != key) {
            let Some((block, rest)) = self.text.split_once("\n\n") else {
                let piece = timeout(WAIT_MAX, self.response.chunk()).await.context("the stream sent nothing")??;
                self.text += std::str::from_utf8(&piece.context("the stream ended")?)?;
                continue;
            };
            if let Some(data) = block.lines().find_map(|line| line.strip_prefix("data: ")) {
                let data: Value = serde_json::from_str(data)?;
                keys.push(data["key"].as_str().unwrap_or("reset").to_owned());
            }
            self.text = rest.to_owned();
        }
        Ok(keys)
    }
}

/// Reads a number of orders from a stream.
async fn follow(mut response: reqwest::Response, orders: u64) -> Result<Vec<Value>> {
    let mut text = String::new();
    let mut seen = Vec::new();
    while (seen.len() as u64) < orders {
        let piece = timeout(WAIT_MAX, response.chunk()).await.context("the stream sent nothing")??;
        text += std::str::from_utf8(&piece.context("the stream ended")?)?;
        while let Some((block, rest)) = text.split_once("\n\n") {
            if let Some(data) = block.lines().find_map(|line| line.strip_prefix("data: ")) {
                seen.push(serde_json::from_str(data)?);
            }
            text = rest.to_owned();
        }
    }
    Ok(seen)
}

#[tokio::test]
async fn the_stream_contains_every_order_once_across_a_failover() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    // Unlike the cluster's client, this one has no timeout.
    let client = bazaar_runtime::security::tls::http_client().build()?;
    let stream = openapi::open(client.get(format!("{}/orders/stream", cluster.url()))).await?;
    let follower = tokio::spawn(follow(stream, 2 * CLIENTS * TRADES));
    trade(&cluster, "before").await?;
    let leader = cluster.leader().await?;
    cluster.kill(Name::Replica(leader));
    trade(&cluster, "after").await?;
    let seen = follower.await??;
    ensure!(seen == cluster.all_orders().await?, "the stream and the orders differ");
    let numbers = seen.iter().map(|order| order["number"].as_u64().unwrap_or_default());
    ensure!(numbers.eq(1..=2 * CLIENTS * TRADES), "an order is missing or repeated");
    // A second stream from the start returns the same orders.
    let stream =
        openapi::open(client.get(format!("{}/orders/stream", cluster.url())).header("Last-Event-ID", "0")).await?;
    ensure!(follow(stream, 2 * CLIENTS * TRADES).await? == seen, "the second stream differs from the first one");
    cluster.restart(Name::Replica(leader)).await?;
    cluster.check(None).await.map(drop)
}
