//! An experiment refuses bad arguments before it trades, and does not succeed if something went wrong.

use std::{
    process::Output,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use axum::{
    Json, Router,
    routing::{get, post},
};
use bazaar_protocol::ErrorKind;
use serde_json::{Value, json};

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
    for (path, orders, summary, problem) in [
        ("/stocks/{name}", 0, "found 3 failed requests", "cannot look up BoarCo"),
        ("/orders/{number}", 3, "found 3 unreadable orders", "cannot read order 1"),
    ] {
        let routes = Router::new().route(path, get(async || error(ErrorKind::Forbidden)));
        let fake = Fake::start().await.overriding(routes).await;
        let (output, report) = run(&fake, WORKLOAD).await;
        ended(&output, 1, summary);
        assert!(report["problems"][0].as_str().unwrap().starts_with(problem), "{report}");
        assert_eq!((fake.state().orders.len(), &report["mismatches"]), (orders, &0.into()));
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
async fn a_trade_that_misses_an_earlier_lookup_is_stale() {
    let fake = Fake::start().await;
    fake.state().shown_version = Some(100);
    let (output, report) = run(&fake, WORKLOAD).await;
    ended(&output, 1, "found 3 stale reads");
    assert!(report["problems"][0].as_str().unwrap().starts_with("stale trade"), "{report}");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /dev/full")]
async fn a_workload_fails_if_its_records_are_incomplete() {
    let (output, report) = run(&Fake::start().await, &format!("{WORKLOAD} --records /dev/full")).await;
    ended(&output, 1, "failed request");
    assert!(report["problems"][0].as_str().unwrap().starts_with("cannot write to the --records file"), "{report}");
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
    let (output, report) = run(&fake.overriding(Router::new().route("/leader", leader)).await, WORKLOAD).await;
    ended(&output, 1, "1 lost or changed order");
    assert!(report["problems"][0].as_str().unwrap().starts_with("cluster old was replaced by new"), "{report}");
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
}

#[tokio::test]
async fn a_bench_gives_up_without_results_when_no_request_succeeds() {
    let fake = Fake::start().await;
    fake.state().refused_trades = u32::MAX;
    let (output, report) = run(&fake, "bench --stock BoarCo --kind trade --connections 1 --duration-s 600").await;
    ended(&output, 3, "no request succeeded for 10 s");
    assert!(report.is_null() && text(&output.stderr).contains("503"), "{output:?}");
}
