//! What metrics and logs say about requests. Each frontend has its own process here, so its metrics are exact.

use std::fs;

use bazaar_protocol::internal::{CatalogToFrontend, InvalidatedStocks};
use bazaar_test_support::wait_until;
use serde_json::json;
use tempfile::TempDir;

use crate::{
    fakes::{Bazaar, bind, process, send},
    stream::Follower,
};

const TRADE: &str = r#"{"name":"BoarCo","type":"sell","quantity":1}"#;

/// The values of these metrics, whose names lack the common prefix.
async fn metrics<const N: usize>(bazaar: &Bazaar, names: [&str; N]) -> [usize; N] {
    let text =
        bazaar.client.get(format!("http://{}/metrics", bazaar.admin)).send().await.unwrap().text().await.unwrap();
    names.map(|name| {
        let prefix = format!("bazaar_frontend_{name} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
        value.unwrap_or_else(|| panic!("{name} is missing in\n{text}")).parse().unwrap()
    })
}

async fn until_metric(bazaar: &Bazaar, name: &str, value: usize) {
    let poll = async || (metrics(bazaar, [name]).await == [value]).then_some(());
    wait_until(format!("{name} is {value}"), poll).await.unwrap();
}

fn log_lines(directory: &TempDir, text: &str) -> Vec<String> {
    let log = fs::read_to_string(directory.path().join("log")).unwrap();
    log.lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
}

fn batch(trades: usize) -> String {
    let trade = |number| json!({"key": format!("k{number}"), "name": "BoarCo", "type": "sell", "quantity": 1});
    json!({"orders": Vec::from_iter((0..trades).map(trade))}).to_string()
}

#[tokio::test]
async fn each_request_counts_once_under_its_type_and_its_status() {
    let (bazaar, _directory) = process("", "").await;
    for (kind, path, body, class) in [
        ("lookup", "/stocks/GameStart", None, "2xx"),
        ("list", "/stocks", None, "2xx"),
        ("trade", "/orders", Some(TRADE), "2xx"),
        ("batch", "/orders/batch", Some(&*batch(1)), "2xx"),
        ("order", "/orders/9", None, "4xx"),
        ("order_page", "/orders", None, "2xx"),
        ("order_by_key", "/orders/by-key/k0", None, "2xx"),
        ("order_return", "/orders/1/returns", Some("{}"), "4xx"),
        ("basket", "/baskets", Some("{}"), "4xx"),
        ("settle", "/baskets/1/cancel", Some("{}"), "4xx"),
        ("basket_read", "/baskets/1", None, "4xx"),
        ("basket_read", "/baskets", None, "2xx"),
        ("account", "/accounts/alice", None, "2xx"),
    ] {
        let names =
            [format!("request_seconds_count{{type=\"{kind}\"}}"), format!("responses_total{{class=\"{class}\"}}")];
        let before = metrics(&bazaar, names.each_ref().map(String::as_str)).await;
        let url = format!("http://{}{path}", bazaar.public);
        let request = body.map_or(bazaar.client.get(&url), |body| bazaar.client.post(&url).body(body.to_owned()));
        request.send().await.unwrap();
        assert_eq!(
            metrics(&bazaar, names.each_ref().map(String::as_str)).await,
            before.map(|count| count + 1),
            "{path}"
        );
    }
    assert_eq!(metrics(&bazaar, ["failures_total{kind=\"order_not_found\"}"]).await, [1]);
    bazaar.post("/orders/batch", batch(3).replace("BoarCo", "Nobody").replace("k0", "k3")).await;
    assert_eq!(metrics(&bazaar, ["failures_total{kind=\"stock_not_found\"}"]).await, [3]);
}

#[tokio::test]
async fn the_metrics_of_streams_count_each_client_and_only_the_orders_that_it_gets() {
    let (bazaar, _directory) = process("", "").await;
    bazaar.post("/orders/batch", batch(3)).await;
    let mut followers = Vec::new();
    for (after, first, numbers) in [("1", "event: start", &[2, 3][..]), ("1@other-1", "event: reset", &[1, 2, 3])] {
        let url = format!("http://{}/orders/stream?after={after}", bazaar.public);
        let mut follower = Follower::sent(bazaar.client.get(url)).await;
        assert!(follower.block().await.starts_with(first));
        assert_eq!(follower.numbers(numbers.len()).await, numbers);
        followers.push(follower);
    }
    assert_eq!(metrics(&bazaar, ["streams_open", "stream_events_total"]).await, [2, 5]);
    followers.pop();
    // The frontend notices a disconnected client when it sends something.
    let after_the_end = async || {
        bazaar.post("/orders", TRADE).await;
        Some(metrics(&bazaar, ["streams_open"]).await).filter(|open| *open != [2])
    };
    assert_eq!(wait_until("a stream has ended", after_the_end).await.unwrap(), [1]);
}

#[tokio::test]
async fn the_metrics_of_the_cache_follow_its_lookups_its_invalidations_and_its_lease() {
    let (bazaar, _directory) = process("cache_size = 5", "").await;
    let mut statuses = vec![bazaar.get("/stocks/GameStart?consistency=stale").await.header("x-cache").to_owned()];
    assert_eq!(statuses, ["bypass"]);
    // A busy machine can send a lookup to the leader, or let the lease lapse.
    while statuses.iter().filter(|status| *status == "hit").count() < 2 {
        statuses.push(bazaar.get("/stocks/GameStart").await.header("x-cache").to_owned());
        assert!(statuses.len() < 10_000, "the cache is never used");
    }
    let counted = metrics(&bazaar, ["cache_hits_total", "cache_misses_total", "cache_bypasses_total"]).await;
    assert_eq!(counted, ["hit", "miss", "bypass"].map(|wanted| statuses.iter().filter(|it| *it == wanted).count()));
    assert_eq!(metrics(&bazaar, ["cache_entries", "cache_capacity", "cache_refused_fills_total"]).await, [1, 5, 0]);

    let fetches = bazaar.shared.fetches();
    send(bazaar.client.post(format!("http://{}/invalidation/GameStart", bazaar.internal))).await;
    let invalidation = CatalogToFrontend::Invalidate(InvalidatedStocks::Named(Vec::new()));
    bazaar.shared.world().link.as_ref().unwrap().0.send(&invalidation, None);
    until_metric(&bazaar, "cache_invalidations_total", 2).await;

    bazaar.shared.world().cacheable = false;
    let refusals = async || {
        bazaar.get("/stocks/GameStart").await;
        Some(metrics(&bazaar, ["cache_refused_fills_total"]).await[0]).filter(|count| *count != 0)
    };
    let refused = wait_until("a refused fill is counted", refusals).await.unwrap();
    assert!(refused <= bazaar.shared.fetches() - fetches, "{refused} refusals");

    until_metric(&bazaar, "cache_leased", 1).await;
    bazaar.shared.world().lease_millis = 0;
    until_metric(&bazaar, "cache_leased", 0).await;
    let [lapses] = metrics(&bazaar, ["cache_lease_lapses_total"]).await;
    assert!((1..=bazaar.shared.world().renewals).contains(&lapses), "{lapses} lapses");
}

#[tokio::test]
async fn the_metrics_of_the_gateway_follow_its_queue_its_calls_and_its_leader() {
    const CALLS: [&str; 4] = [
        "gateway_sent_trades_total",
        "gateway_sent_trade_requests_total",
        "gateway_queue_seconds_count",
        "gateway_call_seconds_count",
    ];
    let (bazaar, directory) = process("queued_trades_max = 3\ntrade_deadline_ms = 60000", "").await;
    bazaar.get("/orders").await;
    assert_eq!(metrics(&bazaar, CALLS).await, [0; 4], "reads are not trades");
    assert_eq!(bazaar.post("/orders/batch", batch(4)).await.status, 503);
    assert_eq!(metrics(&bazaar, ["gateway_overloaded_total", "gateway_queued_max", "gateway_queued"]).await, [1, 3, 0]);

    bazaar.shared.world().is_overloaded = true;
    let recover = async {
        bazaar.until("a call", |world| !world.refused_keys.is_empty()).await;
        assert_ne!(metrics(&bazaar, ["gateway_queued"]).await, [0]);
        bazaar.shared.world().is_overloaded = false;
    };
    let (response, ()) = tokio::join!(bazaar.post("/orders/batch", batch(3)), recover);
    assert_eq!(response.status, 200);
    let [trades, calls, queued, succeeded] = metrics(&bazaar, CALLS).await;
    assert_eq!((trades, queued, succeeded), (3 * calls, calls, 1));
    assert!(calls > 1 && metrics(&bazaar, ["gateway_failed_calls_total"]).await >= [calls - 1]);

    until_metric(&bazaar, "gateway_leader_id", 2).await;
    bazaar.shared.world().leader = None;
    until_metric(&bazaar, "gateway_leader_id", 0).await;
    let [found] = metrics(&bazaar, ["gateway_new_leaders_total"]).await;
    let is_logged = async || (log_lines(&directory, "found the leader").len() >= found).then_some(());
    assert_ne!(found, 0);
    wait_until("each leader that was counted is in the log", is_logged).await.unwrap();
}

const SLOW_OR_FAILED: &str = "a request to the leader was slow or failed";

/// Sends trades with the request ID `logged`, until the gateway logs one of them with `text`.
async fn until_logged(bazaar: &Bazaar, directory: &TempDir, lost_responses: usize, text: &str) -> String {
    let attempt = async || {
        bazaar.shared.world().lost_responses = lost_responses;
        send(bazaar.post_to("/orders").header("x-request-id", "logged").body(TRADE)).await;
        log_lines(directory, SLOW_OR_FAILED).into_iter().find(|line| line.contains("logged") && line.contains(text))
    };
    wait_until("the gateway logs the request", attempt).await.unwrap()
}

#[tokio::test]
async fn the_gateway_logs_a_request_that_has_failed_at_the_leader_and_no_other() {
    let (bazaar, directory) = process("trade_deadline_ms = 100", "--slow-request-ms 0").await;
    bazaar.until_status("/orders", TRADE, 200).await;
    bazaar.shared.world().leader = None;
    until_metric(&bazaar, "gateway_leader_id", 0).await;
    assert_eq!(send(bazaar.post_to("/orders").header("x-request-id", "unsent").body(TRADE)).await.status, 503);
    bazaar.shared.world().leader = Some(2);
    let line = until_logged(&bazaar, &directory, usize::MAX, "outcome_unknown").await;
    assert!(line.contains("sent_as=") && line.contains("attempts="), "{line}");
    assert!(
        log_lines(&directory, SLOW_OR_FAILED).iter().all(|line| line.contains("kind=") && !line.contains("unsent"))
    );
    let is_retry_logged = async || {
        bazaar.post("/orders", TRADE).await;
        log_lines(&directory, "a call to the leader failed; retrying").pop()
    };
    assert!(wait_until("a failed call is logged", is_retry_logged).await.unwrap().contains("leader=2"));
}

#[tokio::test]
async fn the_gateway_logs_a_slow_request_with_its_attempts() {
    // The pause before a retry is longer than this.
    let (bazaar, directory) = process("", "--slow-request-ms 10").await;
    until_logged(&bazaar, &directory, 1, "attempts=2 took_ms=").await;
}

#[tokio::test]
async fn the_request_for_a_list_takes_its_id_and_its_trace_to_the_catalog() {
    const TRACE: &str = "00-11111111111111111111111111111111";
    const SPAN: &str = "2222222222222222";
    let collector = bind().await;
    let (bazaar, _directory) =
        process("", &format!("--otlp-endpoint http://{}", collector.local_addr().unwrap())).await;
    // Only the catalog can list the removed stocks.
    let request = bazaar.client.get(format!("http://{}/stocks?removed=true", bazaar.public));
    let request = request.header("traceparent", format!("{TRACE}-{SPAN}-01")).header("tracestate", "a=1");
    assert_eq!(send(request.header("x-request-id", "listing")).await.status, 200);
    let headers = bazaar.shared.world().list_headers.clone();
    assert_eq!([&headers["x-request-id"], &headers["tracestate"]], ["listing", "a=1"]);
    let parent = headers["traceparent"].to_str().unwrap();
    assert!(parent.starts_with(TRACE) && parent.ends_with("-01") && !parent.contains(SPAN), "{parent}");
}
