//! A request id appears in the logs of all processes that handled the request.

use std::fs;

use anyhow::{Result, ensure};
use bazaar_harness::{
    cluster::{Cluster, Name},
    wait_until,
};
use reqwest::StatusCode;
use serde_json::{Value, json};

/// Log lines with this request id, alone or as the first of several.
fn lines(cluster: &Cluster, name: Name, id: &str) -> Result<Vec<Value>> {
    let log = fs::read_to_string(cluster.data(name).with_extension("log"))?;
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(lines.filter(|line| line["request"].as_str().is_some_and(|own| own.split('+').next() == Some(id))).collect())
}

async fn wait_line(cluster: &Cluster, name: Name, id: &str, message: &str) -> Result<Value> {
    let of_message = || -> Result<Option<Value>> {
        Ok(lines(cluster, name, id)?.into_iter().find(|line| line["message"] == message))
    };
    wait_until(format!("{name} logs '{message}' for the request {id}"), || async { of_message().ok().flatten() }).await
}

async fn trade(cluster: &Cluster, id: &str) -> Result<StatusCode> {
    let body = json!({ "name": "S1", "type": "buy", "quantity": 1 });
    let request = cluster.client().post(format!("{}/orders", cluster.url())).header("X-Request-Id", id).json(&body);
    let response = request.send().await?;
    ensure!(response.headers().get("x-request-id").is_some_and(|own| own == id), "the response has another request id");
    Ok(response.status())
}

#[tokio::test]
async fn a_slow_trade_is_logged_with_its_id_by_every_process() -> Result<()> {
    let variables = ["BAZAAR_LOG_FORMAT=json", "BAZAAR_SLOW_REQUEST_MS=200"];
    let mut cluster = Cluster::prepare("")?;
    cluster.launch_all_with_env(&variables).await?;
    let under: Vec<&str> = ["env"].into_iter().chain(variables).collect();
    cluster.launch_wrapped(&under, Name::Frontend(2))?;
    cluster.wait_ready(Name::Frontend(2)).await?;
    // Only frontends that may have cached the stock get an invalidation.
    let url = format!("{}/stocks/S1", cluster.url_of(Name::Frontend(2)));
    // A suspended frontend delays a trade until its lease expires. On a busy machine, that can happen before the trade
    // arrives, so retry until the catalog actually waits.
    let attempts = std::cell::Cell::new(0);
    let id = &wait_until("a trade has waited for the second frontend", || async {
        let lookup = cluster.client().get(&url).send().await.ok()?;
        (lookup.headers().get("x-cache")? == "hit").then_some(())?;
        let id = format!("slow-trade-{}", attempts.replace(attempts.get() + 1));
        cluster.signal(Name::Frontend(2), "STOP").unwrap();
        assert_eq!(trade(&cluster, &id).await.unwrap(), StatusCode::OK);
        cluster.signal(Name::Frontend(2), "CONT").unwrap();
        // A line can be logged shortly after the response.
        let logged = wait_line(&cluster, Name::Catalog, &id, "trades were delayed by slow cache invalidation");
        tokio::time::timeout(std::time::Duration::from_secs(2), logged).await.is_ok().then_some(id.clone())
    })
    .await?;
    let leader = Name::Replica(cluster.leader().await?);
    for (name, message) in [
        (Name::Frontend(1), "slow request"),
        (leader, "slow response to trades"),
        (leader, "publishing to the catalog was slow or failed"),
        (Name::Catalog, "trades were delayed by slow cache invalidation"),
    ] {
        wait_line(&cluster, name, id, message).await?;
    }
    let work = wait_line(&cluster, Name::Frontend(1), id, "a request to the leader was slow or failed").await?;
    assert_eq!(work["sent_as"], *id, "nobody else traded");
    let index = wait_line(&cluster, leader, id, "slow response to trades").await?["index"].clone();
    let exposed =
        wait_line(&cluster, Name::Catalog, id, "trades were delayed by slow cache invalidation").await?["index"]
            .clone();
    assert!(exposed.as_u64() >= index.as_u64(), "the catalog logged index {exposed}, but the trade has index {index}");
    Ok(())
}

#[tokio::test]
async fn a_failed_trade_is_logged_with_its_id() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.launch_all_with_env(&["BAZAAR_LOG_FORMAT=json", "BAZAAR_FRONTEND_TRADE_DEADLINE_MS=300"]).await?;
    let leader = cluster.leader().await?;
    for id in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        cluster.kill(Name::Replica(id));
    }
    // Until the frontend knows that, a trade could also end with an unknown outcome.
    let readyz = format!("{}/readyz?trading=true", cluster.url());
    wait_until("the frontend has noticed the loss of the quorum", || async {
        cluster.get(&readyz).await.ok().filter(|(_, body)| body["error"]["kind"] == "no_quorum")
    })
    .await?;
    assert_eq!(trade(&cluster, "failed-trade").await?, StatusCode::SERVICE_UNAVAILABLE);
    let failed = wait_line(&cluster, Name::Frontend(1), "failed-trade", "request failed").await?;
    ensure!(failed["status"] == 503 && failed["kind"] == "no_quorum", "{failed}");
    Ok(())
}
