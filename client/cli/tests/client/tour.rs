//! The chapters of the tour that kill nothing, on a cluster that can break its guarantees.

use std::{
    fs,
    process::{Output, Stdio},
    time::Instant,
};

use axum::{
    Json, Router,
    http::Uri,
    routing::{get, post},
};
use bazaar_protocol::{ErrorKind, api::StockView};
use bazaar_runtime::security::tls::http_client;
use bazaar_shop::{IdempotencyKey, StockName};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    fake::{Fake, error},
    support::{command, ended, in_time, text},
};

const TOUR: [&str; 5] = ["tour", "--config", "config/cluster.toml", "--data", "data"];

/// A directory with the configuration of a cluster that replica 1 leads. Each follower has some routes of its own.
async fn cluster(catalog: &Fake, followers: impl IntoIterator<Item = Router>) -> TempDir {
    cluster_led_by(1, 0, catalog, [Router::new()].into_iter().chain(followers)).await
}

/// Like [`cluster`], with routes for all replicas. The log of the `leader` has `ahead` more entries than the others.
async fn cluster_led_by(
    leader: u64,
    ahead: usize,
    catalog: &Fake,
    replicas: impl IntoIterator<Item = Router>,
) -> TempDir {
    let mut config = format!("[catalog]\nservice = '{}'\n", catalog.address);
    for (id, routes) in (1..).zip(replicas) {
        let state = catalog.clone();
        let health = get(async move || {
            let orders = state.state().orders.len();
            let (role, log_end) = if id == leader { ("leader", orders + ahead) } else { ("follower", orders) };
            Json(json!({"data": {
                "id": id, "role": role, "leader": leader, "term": 5, "ready": true,
                "quorum_ack_age_ms": 3, "last_log_index": log_end, "committed": orders, "applied": orders,
                "orders": orders, "cluster_version": 1, "binary_version": 1, "corrupt_copies": 0, "uptime_ms": 9000,
            }}))
        });
        let routes = routes.route("/health", health);
        config += &format!("[[replica]]\nid = {id}\n");
        for listener in ["service", "peers", "admin"] {
            config += &format!("{listener} = '{}'\n", catalog.overriding(routes.clone()).await.address);
        }
    }
    let directory = TempDir::new().unwrap();
    fs::create_dir(directory.path().join("config")).unwrap();
    fs::write(directory.path().join("config/cluster.toml"), config).unwrap();
    directory
}

async fn tour(frontend: &Fake, directory: &TempDir, flags: &[&str]) -> Output {
    in_time(command(frontend, &TOUR).arg("--yes").args(flags).current_dir(directory).output()).await.unwrap()
}

/// A frontend on which another client trades first, so that the tour's trade is order 2. It acknowledges every attempt
/// as order `number`.
async fn acknowledging(fake: &Fake, number: u64, is_replay: bool) -> Fake {
    let state = fake.clone();
    let trade = post(async move || {
        if state.state().orders.is_empty() {
            state.make_orders(2);
            state.state().orders[1].key = IdempotencyKey::new("tour-0").unwrap();
        }
        let mut receipt = state.state().orders[1].clone();
        (receipt.number, receipt.transaction_number) = (number, Some(number));
        let headers = is_replay.then_some([("idempotency-replayed", "true")]);
        (headers, Json(json!({"data": receipt})))
    });
    // The new route also hides the list of orders, which `check` reads.
    let address = fake.address;
    let list = get(async move |uri: Uri| {
        let client = http_client().build().unwrap();
        client.get(format!("http://{address}{uri}")).send().await.unwrap().bytes().await.unwrap()
    });
    fake.overriding(Router::new().route("/orders", trade.merge(list))).await
}

/// A follower that has this entry in place of order 2.
fn logging(index: u64, term: u64, text: &str) -> Router {
    let items = [json!({"text": text, "key": "tour-0"})];
    let entry = json!({"index": index, "term": term, "committed": true, "kind": "trades", "items": items});
    Router::new().route("/admin/log", get(async move || Json(json!({"data": [entry]}))))
}

#[tokio::test]
async fn the_tour_prints_commands_that_work_when_pasted() {
    let fake = Fake::start().await;
    let name = StockName::new("-x").unwrap();
    let stock = StockView { name, ..fake.state().stocks.values().next().unwrap().clone() };
    fake.state().stocks.insert(name, stock);
    let directory = cluster(&fake, [Router::new(), Router::new()]).await;
    let output = tour(&fake, &directory, &["--stock=-x", "--color", "always"]).await;
    let shown = text(&output.stdout);
    assert!(output.status.success(), "{shown}{}", text(&output.stderr));
    let prompt = format!("\x1b[1m$ bazaar --url {} ", fake.url());
    let commands = Vec::from_iter(shown.lines().filter_map(|line| line.strip_prefix(&prompt)?.strip_suffix("\x1b[0m")));
    let buy = "buy --key tour-0 -- -x 3";
    let logs = ["log --replica 1 --after 0 --limit 1", "log --replica 2 --after 0 --limit 1"];
    assert_eq!(commands[..4], [buy, buy, logs[0], logs[1]], "{shown}");
    let records = commands[4].strip_prefix("check --records ").unwrap();
    assert!(!fs::exists(records).unwrap(), "{records} was left behind");
    for part in [
        "\nThis tour shows how",
        "\n  order 1: bought 3 -x at 15.99, key tour-0\n",
        "(duplicate key; original order\n    shown)\n\nBoth requests returned order 1.",
        "\n   INDEX  TERM  STATE      KIND    CONTENT\n",
        "\n== 2 of 7: Find the trade in the log\n",
        "\nEntry 1 created order 1, and 3 of 3 replicas have it.",
        "\n== 3 to 6 of 7: skipped\n\nThese chapters kill replicas.",
        "\n== 7 of 7: Check all data\n",
        "\n  ...\n  ok\n\nAll 1 acknowledged orders exist exactly once.\n",
    ] {
        assert!(shown.contains(part), "'{part}' is missing: {shown}");
    }
    let prose = shown.replace('\n', " ");
    for part in ["We buy 3 units of -x,", "currently replica 1.", "of at least 2 replicas", "is from term 5."] {
        assert!(prose.contains(part), "'{part}' is missing: {shown}");
    }
    let results = "\
PASS  a retry does not trade twice
PASS  lookups include all acknowledged trades
PASS  a majority stores every acknowledged trade
PASS  no order is lost or duplicated
";
    assert_eq!(shown.split_once("\n== Results\n").unwrap().1, results);
}

#[tokio::test]
async fn a_violated_guarantee_does_not_end_the_tour_but_fails_it() {
    let fake = Fake::start().await;
    fake.state().shown_version = Some(2);
    let digest = get(async || Json(json!({"data": {"number": 2, "digest": "cd".repeat(32), "orders": 2}})));
    let followers = [logging(3, 5, "sell 1 BoarCo"), logging(2, 4, "sell 1 BoarCo").route("/admin/digest", digest)];
    let directory = cluster(&fake, followers).await;
    let output = tour(&acknowledging(&fake, 2, false).await, &directory, &["--stock", "BoarCo"]).await;
    ended(&output, 1, "some guarantees were violated");
    let shown = text(&output.stdout);
    let (story, results) = shown.split_once("\n== Results\n").unwrap();
    assert!(story.contains("\n$ bazaar --url ") && story.contains(" buy BoarCo 3 --key tour-0\n"), "{shown}");
    assert!(story.contains("FAIL    digests are equal") && story.ends_with("\nSome checks failed.\n"), "{shown}");
    assert!(story.contains("\n   PASS    replicas are reachable    "), "the table has lost its columns: {shown}");
    let expected = "\
FAIL  a retry does not trade twice: the trade is order 2, its retry is order 2
FAIL  lookups include all acknowledged trades: the trade created version 3, a lookup returned version 2
FAIL  a majority stores every acknowledged trade: 1 of 3 replicas have log entry 2
FAIL  no order is lost or duplicated: checked 1 acknowledged orders
";
    assert_eq!(results, expected);
}

#[tokio::test]
async fn a_retry_must_return_the_same_order_and_a_majority_of_copies_is_enough() {
    let fake = Fake::start().await;
    fake.state().page_items_max = Some(1);
    let directory = cluster(&fake, [logging(2, 5, &"another trade ".repeat(4)), Router::new()]).await;
    let start = Instant::now();
    let output = tour(&acknowledging(&fake, 3, true).await, &directory, &["--stock=BoarCo", "--output=json"]).await;
    // A long row is wrapped within its last column.
    let row = "committed  trades  another trade another trade another trade\n";
    ended(&output, 1, &format!("{row}{}another trade\n", " ".repeat(35)));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let rows = report["guarantees"].as_array().unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| &row["passed"])), [false, true, true, true], "{report}");
    assert_eq!(rows[0]["details"], "the trade is order 2, its retry is order 3");
    assert_eq!(rows[2]["details"], "2 of 3 replicas have log entry 2");
    assert_eq!(report["ok"], false);
    assert!((0.0..start.elapsed().as_secs_f64()).contains(&report["elapsed_s"].as_f64().unwrap()), "{report}");
}

#[tokio::test]
async fn the_tour_needs_three_replicas_and_a_first_trade() {
    let fake = Fake::start().await;
    let two = cluster(&fake, [Router::new()]).await;
    ended(&tour(&fake, &two, &[]).await, 1, "the tour needs 3 replicas, but the cluster has 2");
    assert!(fake.state().keys.is_empty());

    // The trade's key has the end of the leader's log.
    let three = cluster_led_by(2, 7, &fake, [Router::new(), Router::new(), Router::new()]).await;
    let closed = Router::new().route("/orders", post(async || error(ErrorKind::StockClosed)));
    ended(&tour(&fake.overriding(closed).await, &three, &[]).await, 1, " 3 --key tour-7' failed with exit code 4");
    assert_eq!(fake.state().keys.len(), 2, "one stock is added and removed");

    let rejection = json!({"data": {"type": "rejection", "rejection": {"kind": "stock_closed", "message": "closed"}}});
    let rejected = Router::new().route("/orders/by-key/{key}", get(async move || Json(rejection)));
    let other = Fake::start().await;
    let output =
        tour(&other.overriding(rejected).await, &cluster(&other, [Router::new(), Router::new()]).await, &[]).await;
    ended(&output, 1, "the trade with key tour-0 was rejected: ");

    // It never falls back on the existing stocks.
    let denying = Router::new().route("/admin/stocks", post(async || error(ErrorKind::Forbidden)));
    let three = cluster(&fake.overriding(denying).await, [Router::new(), Router::new()]).await;
    ended(&tour(&fake, &three, &[]).await, 5, "a token needs the admin and trade scopes");
    assert!(fake.state().orders.is_empty());
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs script of util-linux")]
async fn on_a_terminal_the_tour_does_not_trade_before_enter_is_pressed() {
    let fake = Fake::start().await;
    let directory = cluster(&fake, [Router::new(), Router::new()]).await;
    let line = format!("'{}' {} --url {}", env!("CARGO_BIN_EXE_bazaar"), TOUR.join(" "), fake.url());
    let mut script = tokio::process::Command::new("script");
    script.args(["-qec", &line, "/dev/null"]).stdin(Stdio::null()).current_dir(&directory);
    let output = in_time(script.kill_on_drop(true).output()).await.unwrap();
    let shown = text(&output.stdout);
    assert_eq!((output.status.code(), shown.matches("Press Enter to continue").count()), (Some(130), 1), "{shown}");
    assert!(shown.contains("== 1 of 7") && fake.state().orders.is_empty(), "{shown}");
}
