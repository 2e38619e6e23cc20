//! An experiment refuses bad arguments before it trades, and does not succeed if something went wrong.

use std::{
    collections::BTreeSet,
    process::{Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use axum::{
    Json, Router,
    extract::Path,
    http::HeaderMap,
    routing::{get, post},
};
use bazaar_protocol::ErrorKind;
use bazaar_shop::{Side, StockName};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::{
    fake::{Fake, error},
    support::{bazaar, cluster_of_one, command, ended, in_time, text, until},
};

const WORKLOAD: &str = "workload --stock BoarCo --requests 3 --clients 1 --prob 1 --retry-s 0";
/// The number of stocks that `--own-stocks` adds.
const OWN_STOCKS: usize = 10;

/// Runs a command whose arguments contain no spaces, and returns its output with the JSON report.
async fn run(fake: &Fake, line: &str) -> (Output, Value) {
    let output = bazaar(fake, &Vec::from_iter(line.split(' ').chain(["--output", "json"]))).await;
    let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output, report)
}

/// The numbers of failed lookups, trades and order reads in the report of a workload.
fn failures(report: &Value) -> [&Value; 3] {
    ["lookup", "trade", "order_read"].map(|request| &report[request]["failed"])
}

#[tokio::test]
async fn an_experiment_with_a_bad_argument_trades_nothing() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    for (line, code, reason) in [
        ("workload --prob 1.5", 2, "expected a number from 0 to 1"),
        ("workload --prob NaN", 2, "expected a number from 0 to 1"),
        ("workload --stock BoarCo,Nobody", 5, "stock Nobody not found"),
        ("workload --records cluster.toml/records", 1, "cluster.toml/records"),
        ("sweep --out cluster.toml/results", 1, "cluster.toml/results"),
        ("failover --rounds 0", 2, "--rounds"),
        ("failover --how transfer --victim follower", 2, "only a leader can transfer leadership"),
        ("failover --how transfer --victim random", 2, "only a leader can transfer leadership"),
        ("failover --out cluster.toml/results", 1, "cluster.toml/results"),
    ] {
        let mut command = command(&fake, &Vec::from_iter(line.split(' ').chain(["--config", &config])));
        ended(&in_time(command.current_dir(directory.path()).output()).await.unwrap(), code, reason);
        assert!(fake.state().keys.is_empty(), "{line}");
    }
}

#[tokio::test]
async fn a_workload_fails_if_it_cannot_look_up_a_stock_or_read_an_order_back() {
    for (path, orders, summary, problem, failed) in [
        (
            "/stocks/{name}",
            0,
            "found 3 failed requests",
            "cannot look up BoarCo: not permitted: forbidden; check",
            [3, 0, 0],
        ),
        (
            "/orders/{number}",
            3,
            "found 3 unreadable orders",
            "cannot read order 1: not permitted: forbidden",
            [0, 0, 3],
        ),
    ] {
        let routes = Router::new().route(path, get(async || error(ErrorKind::Forbidden)));
        let fake = Fake::start().await.overriding(routes).await;
        let (output, report) = run(&fake, WORKLOAD).await;
        ended(&output, 1, summary);
        assert!(report["problems"][0].as_str().unwrap().starts_with(problem), "{report}");
        assert_eq!((fake.state().orders.len(), &report["mismatches"]), (orders, &0.into()));
        assert_eq!(failures(&report), failed);
    }
}

#[tokio::test]
async fn a_workload_accepts_only_the_rejections_that_random_trades_cause() {
    for (kind, code, rejected) in
        [(ErrorKind::InsufficientQuantity, 0, 3), (ErrorKind::QuantityLimit, 0, 3), (ErrorKind::StockClosed, 1, 0)]
    {
        let routes = Router::new().route("/orders", post(async move || error(kind)));
        let (output, report) = run(&Fake::start().await.overriding(routes).await, WORKLOAD).await;
        ended(&output, code, "");
        assert_eq!([&report["rejected"], &report["trade"]["failed"]], [rejected, 3 - rejected], "{report}");
    }
}

#[tokio::test]
async fn a_trade_or_a_lookup_that_misses_the_other_is_stale() {
    for (version, summary, problem) in [
        (100, "found 3 stale reads", "stale trade: number 1: "),
        (1, "found 2 stale reads", "stale lookup: BoarCo had version 1"),
    ] {
        let fake = Fake::start().await;
        fake.state().shown_version = Some(version);
        let (output, report) = run(&fake, WORKLOAD).await;
        ended(&output, 1, summary);
        assert!(report["problems"][0].as_str().unwrap().starts_with(problem), "{report}");
    }
}

#[tokio::test]
async fn a_workload_buys_and_sells_up_to_ten_units_unless_a_stock_is_sold_out() {
    let fake = Fake::start().await;
    fake.state().stocks.get_mut(&StockName::new("GameStart").unwrap()).unwrap().quantity = 0;
    let line = "workload --stock BoarCo,GameStart --requests 120 --prob 1 --verbose";
    let (output, report) = run(&fake, line).await;
    ended(&output, 0, "GameStart costs 15.99, 0 left");
    let orders = fake.state().orders.clone();
    for order in &orders {
        let verb = if order.side == Side::Buy { "bought" } else { "sold" };
        ended(&output, 0, &format!("  order {}: {verb} {} BoarCo (", order.number, order.quantity));
    }
    assert!(orders.iter().any(|order| order.side != orders[0].side));
    assert_eq!(BTreeSet::from_iter(orders.iter().map(|order| order.quantity.get())), (1..=10).collect());
    assert_eq!([&report["trade"]["count"], &report["rejected"]], [orders.len(), 0]);
}

#[tokio::test]
async fn a_trade_that_is_denied_at_its_first_attempt_is_not_undecided() {
    let routes = Router::new().route("/orders", post(async || error(ErrorKind::Forbidden)));
    let (output, report) = run(&Fake::start().await.overriding(routes).await, WORKLOAD).await;
    ended(&output, 1, "found 3 failed requests");
    let problem = "cannot trade BoarCo: not permitted: forbidden; check --token and --certificate";
    assert_eq!(report["problems"], json!([problem, problem, problem]));
    assert_eq!(report["undecided"], json!([]));
}

#[tokio::test]
async fn a_duration_overrides_the_number_of_requests() {
    let (output, report) = run(&Fake::start().await, &format!("{WORKLOAD} --duration-s 1 --pause-ms 500")).await;
    assert!(output.status.success() && report["requests"].is_null() && report["iterations"].is_u64(), "{output:?}");
}

#[tokio::test]
async fn a_workload_says_that_its_clients_are_waiting() {
    let fake = Fake::start().await;
    let gate = Arc::clone(&fake.state().lookup_gate);
    let closed = gate.lock().await;
    let mut workload = command(&fake, &["workload", "--requests", "4", "--clients", "4", "--prob", "0"]);
    let mut workload = workload.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(workload.stderr.take().unwrap()).lines();
    let note = format!("waiting for {} to serve lookups", fake.url());
    while in_time(notes.next_line()).await.unwrap().expect("there was no note") != note {}
    drop(closed);
    assert!(in_time(workload.wait()).await.unwrap().success());
}

#[tokio::test]
async fn more_clients_than_open_files_are_refused_before_the_first_trade() {
    let fake = Fake::start().await;
    for line in ["workload --clients 1000", "bench --connections 1000"] {
        let line = format!("ulimit -n 200 && exec \"$0\" {line} --stock BoarCo --url {}", fake.url());
        let mut shell = tokio::process::Command::new("sh");
        let output = shell.args(["-c", &line, env!("CARGO_BIN_EXE_bazaar")]).kill_on_drop(true).output();
        ended(&in_time(output).await.unwrap(), 1, "the open file limit is 200");
    }
    assert!(fake.state().keys.is_empty());
}

#[tokio::test]
async fn a_sweep_compares_a_frontend_that_has_a_cache_with_one_that_has_none() {
    let fake = Fake::start().await;
    let state = fake.clone();
    let lookup = get(async move |Path(name): Path<StockName>| {
        ([("x-cache", "bypass")], Json(json!({"data": state.state().stocks[&name]})))
    });
    let uncached = fake.overriding(Router::new().route("/stocks/{name}", lookup)).await;
    let sweep = "sweep --stock BoarCo --clients 1 --requests 2 --repeats 1 --probs 0";
    let (output, report) = run(&fake, &format!("{sweep} --url-uncached {}", uncached.url())).await;
    ended(&output, 0, "");
    let points = report["points"].as_array().unwrap().iter();
    let hits = Value::from_iter(points.map(|point| json!([point["cache"], point["hits_percent"]["median"]])));
    assert_eq!(hits, json!([["on", 100.0], ["off", 0.0]]));
    ended(&run(&uncached, sweep).await.0, 1, "the frontend of --url has no cache");
}

#[tokio::test]
async fn a_sweep_that_cannot_write_a_chart_fails_but_still_prints_its_results() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("lookup.svg")).unwrap();
    let sweep = "sweep --stock BoarCo --clients 1 --requests 1 --repeats 1 --probs 0 --output json --out";
    let args = Vec::from_iter(sweep.split(' ').chain(directory.path().to_str()));
    let output = bazaar(&Fake::start().await, &args).await;
    ended(&output, 1, "lookup.svg: Is a directory");
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["requests"], 1);
}

#[tokio::test]
async fn a_sweep_that_fails_prints_the_keys_of_its_undecided_trades() {
    let routes = Router::new().route("/orders", post(async || error(ErrorKind::Internal)));
    let (output, _) = run(&Fake::start().await.overriding(routes).await, "sweep --stock BoarCo --clients 1").await;
    ended(&output, 1, "! trade outcome unknown; look it up with: ");
}

#[tokio::test]
async fn a_workload_appends_no_records_to_another_kind_of_file() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    for contents in [&b"name,price,quantity\nlamp,1,5\n"[..], b"{\"orders\":[]}", b"\xff\xfe{\0\"\0n\0", b"x"] {
        std::fs::write(&path, contents).unwrap();
        let (output, _) = run(&fake, &format!("{WORKLOAD} --records {}", path.display())).await;
        ended(&output, 1, "it does not begin as ");
        assert_eq!(std::fs::read(&path).unwrap(), contents);
    }
    assert!(fake.state().keys.is_empty(), "a trade was sent");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /dev/full")]
async fn a_workload_fails_if_its_records_are_incomplete() {
    let (output, report) = run(&Fake::start().await, &format!("{WORKLOAD} --records /dev/full")).await;
    ended(&output, 1, "failed request");
    assert!(report["problems"][0].as_str().unwrap().starts_with("cannot write to the --records file"), "{report}");
    assert_eq!(failures(&report), [0, 3, 0]);
}

#[tokio::test]
async fn a_workload_blames_a_restore_first_for_its_lost_orders() {
    let fake = Fake::start().await;
    fake.state().lost = Some(1);
    let state = Arc::clone(&fake.state);
    let leader = get(async move || {
        let id = if state.lock().orders.is_empty() { "old" } else { "new" };
        Json(json!({"data": {"leader": 1, "address": "", "term": 1, "ready": true, "cluster_id": id}}))
    });
    let frontend = fake.overriding(Router::new().route("/leader", leader)).await;
    let (output, report) = run(&frontend, WORKLOAD).await;
    ended(&output, 1, "1 lost or changed order");
    assert!(report["problems"][0].as_str().unwrap().starts_with("cluster old was replaced by new"), "{report}");
    assert!(
        report["problems"][1].as_str().unwrap().starts_with("an acknowledged order is missing: number 1: "),
        "{report}"
    );
    let (output, report) = run(&frontend, WORKLOAD).await;
    assert!(output.status.success() && report["problems"] == json!([]), "the cluster is the same: {report}");
}

#[tokio::test]
async fn a_temporary_stock_that_cannot_be_removed_is_named() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    // The stocks are added, and then the workload waits for its lookup.
    let gate = Arc::clone(&fake.state().lookup_gate);
    let closed = gate.lock().await;
    let args = ["workload", "--own-stocks", "--requests", "1", "--prob", "0", "--config", &config];
    let refuse = async {
        until(|| fake.state().stocks.len() == 3 + OWN_STOCKS).await;
        fake.state().refused_trades = u32::MAX;
        drop(closed);
    };
    let (output, ()) = tokio::join!(bazaar(&fake, &args), refuse);
    ended(&output, 0, "cannot remove a temporary stock");
    for name in fake.state().stocks.keys().filter(|name| name.as_str().starts_with("demo-")) {
        assert!(text(&output.stderr).contains(&format!("stocks remove {name}")), "{output:?}");
        assert_eq!(name.as_str().len(), "demo-0a1b2c".len(), "other experiments would take {name} for a user's stock");
    }
}

#[tokio::test]
async fn a_mixed_bench_trades_and_looks_up_and_fails_if_only_one_of_them_works() {
    let refusals = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&refusals);
    let refuse = post(async move || {
        counter.fetch_add(1, Ordering::Relaxed);
        error(ErrorKind::NoLeader)
    });
    let fake = Fake::start().await.overriding(Router::new().route("/orders", refuse)).await;
    // Enough clients that both kinds occur, even if each gets only one turn.
    let (output, report) =
        run(&fake, "bench --stock BoarCo --kind mixed --connections 64 --warm-up-s 0 --duration-s 1").await;
    ended(&output, 1, &format!("found {} errors", refusals.load(Ordering::Relaxed)));
    assert!(report["operations"].as_u64() > Some(0), "{report}");
    // A third are trades, which only a large sample is sure to show.
    let trades = refusals.load(Ordering::Relaxed);
    let turns = trades + report["operations"].as_u64().unwrap();
    assert!(turns < 1_000 || (turns / 5..turns / 2).contains(&trades), "{trades} of {turns}");
}

#[tokio::test]
async fn a_bench_gives_up_without_results_when_no_request_succeeds() {
    let fake = Fake::start().await;
    fake.state().refused_trades = u32::MAX;
    let output = bazaar(&fake, &["bench", "--stock", "BoarCo", "--connections", "1", "--duration-s", "600"]).await;
    ended(&output, 3, "no request succeeded for 10 s: status 503 no_leader");
    let note = format!("waiting for {} to serve requests\n", fake.url());
    assert_eq!((output.stdout.len(), text(&output.stderr).matches(&note).count()), (0, 1), "{output:?}");
}

#[tokio::test]
async fn a_lookup_bench_sends_its_token_to_the_existing_stocks_and_does_not_count_its_warm_up() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let lookups = Arc::clone(&seen);
    let refuse = get(async move |headers: HeaderMap| {
        lookups.lock().push(headers.get("authorization").cloned());
        error(ErrorKind::NoLeader)
    });
    let fake = Fake::start().await.overriding(Router::new().route("/stocks/{name}", refuse)).await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let line = "bench --kind lookup --connections 8 --warm-up-s 1 --duration-s 1 --token secret --output json";
    let output = bazaar(&fake, &Vec::from_iter(line.split(' ').chain(["--config", &config]))).await;
    ended(&output, 1, "no request succeeded; see ");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let seen = seen.lock();
    assert!(report["errors"]["status 503 no_leader"].as_u64().unwrap() < seen.len() as u64, "{report}");
    assert!(seen.iter().all(|token| token.as_ref().is_some_and(|token| token == "Bearer secret")), "{seen:?}");
    assert!(fake.state().keys.is_empty(), "it added stocks or traded");
}
