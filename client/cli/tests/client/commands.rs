//! The commands and their output.

use std::{
    collections::BTreeSet,
    fs,
    process::{Output, Stdio},
    sync::Arc,
};

use bazaar_cli::{commands::experiments::sweep::report::SweepReport, load::report::Request};
use serde_json::Value;
use tokio::io::AsyncReadExt;

use crate::{
    fake::Fake,
    support::{bazaar, closed_port, cluster_of_one, command, ended, in_time, text, write_config},
};

/// Runs a workload, asserts its exit code and returns its report.
async fn workload(fake: &Fake, flags: &str, code: i32) -> Value {
    let args: Vec<&str> = ["workload", "--output", "json"].into_iter().chain(flags.split(' ')).collect();
    let output = bazaar(fake, &args).await;
    assert_eq!(output.status.code(), Some(code), "{}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test]
async fn a_workload_finds_every_order_again() {
    let fake = Fake::start().await;
    let report = workload(&fake, "--requests 201 --clients 4 --prob 0.8 --seed 7", 0).await;
    assert_eq!([&report["mismatches"], &report["stale_reads"], &report["iterations"]], [0, 0, 201]);
    assert!(report["accepted"].as_u64() > Some(100) && report["trade"]["p99_ms"].is_f64(), "{report}");
    assert_eq!(report["order_read"]["count"], report["accepted"]);
    assert_eq!(report["cache"]["hit"], 201);
    assert_eq!(report["requests"], 201);
}

#[tokio::test]
async fn a_lost_order_is_one_mismatch_and_a_non_zero_exit() {
    let fake = Fake::start().await;
    fake.state().lost = Some(3);
    let output =
        bazaar(&fake, &["workload", "--requests", "40", "--clients", "2", "--prob", "1", "--output", "json"]).await;
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["mismatches"], 1);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("1 lost or changed order"), "{}", text(&output.stderr));
}

#[tokio::test]
async fn a_trade_is_retried_with_its_key_after_a_refusal_an_unknown_outcome_or_a_proxy_error() {
    for (refused, unknown, foreign) in [(2, 0, 0), (0, 1, 0), (0, 0, 1)] {
        let fake = Fake::start().await;
        fake.state().refused_trades = refused;
        fake.state().unknown_trades = unknown;
        fake.state().foreign_trades = foreign;
        let report = workload(&fake, "--requests 1 --prob 1", 0).await;
        let replayed = unknown + foreign;
        let retries = refused + unknown + foreign;
        assert_eq!([&report["accepted"], &report["replayed"], &report["trade"]["retries"]], [1, replayed, retries]);
        let state = fake.state();
        assert_eq!((state.orders.len(), &state.keys), (1, &vec![state.keys[0].clone(); retries as usize + 1]));
    }
}

#[tokio::test]
async fn a_trade_stays_undecided_if_its_retry_is_denied() {
    let fake = Fake::start().await;
    fake.state().unknown_trades = 1;
    fake.state().denies_retries = true;
    let report = workload(&fake, "--requests 1 --prob 1", 1).await;
    assert_eq!(report["undecided"], serde_json::json!([fake.state().orders[0].key]));
}

#[tokio::test]
async fn a_trade_fails_when_its_retries_are_used_up() {
    let fake = Fake::start().await;
    fake.state().refused_trades = u32::MAX;
    let report = workload(&fake, "--requests 1 --prob 1 --retry-s 0", 1).await;
    assert_eq!([&report["trade"]["failed"], &report["accepted"]], [1, 0]);
}

#[tokio::test]
async fn check_waits_for_an_election_only_if_a_majority_is_reachable() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    fake.state().failed_lists = 2;
    let output = bazaar(&fake, &["check", "--config", &config]).await;
    assert!(output.status.success(), "{output:?}");

    let ports = [closed_port().await, closed_port().await, closed_port().await, closed_port().await];
    let config = write_config(directory.path(), ports.each_ref().map(|(_, address)| *address));
    fake.state().failed_lists = u32::MAX;
    let output = bazaar(&fake, &["check", "--config", &config]).await;
    ended(&output, 1, "some checks failed");
    assert_eq!(u32::MAX - fake.state().failed_lists, 1, "the read was retried");
}

#[tokio::test]
async fn lookups_that_miss_an_earlier_trade_are_stale() {
    let fake = Fake::start().await;
    fake.state().shown_version = Some(1);
    assert!(workload(&fake, "--requests 30 --clients 1 --prob 1", 1).await["stale_reads"].as_u64() > Some(0));
}

#[tokio::test]
async fn two_runs_with_one_seed_use_different_keys() {
    let fake = Fake::start().await;
    for _ in 0..2 {
        assert_eq!(workload(&fake, "--requests 20 --clients 1 --prob 1 --seed 5", 0).await["replayed"], 0);
    }
    assert_eq!(fake.state().orders.len(), 40);
}

#[tokio::test]
async fn experiments_trade_only_their_own_stocks_and_remove_them() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let before = fake.state().stocks.clone();
    for line in ["workload --own-stocks", "bench --duration-s 2 --warm-up-s 0", "sweep --requests 5 --clients 1"] {
        let orders = fake.state().orders.len();
        let output = bazaar(&fake, &line.split(' ').chain(["--config", &config]).collect::<Vec<_>>()).await;
        assert!(output.status.success() && fake.state().orders.len() > orders, "{line}: {output:?}");
        assert_eq!(fake.state().stocks, before, "{line}");
    }
    // Now the configuration and the URL refer to different clusters.
    fake.state().cluster_id = Some("other".into());
    let output = bazaar(&fake, &["bench", "--own-stocks", "--config", &config]).await;
    ended(&output, 1, "no replica in --config");
}

/// `script` gives the commands a terminal. They have no configuration, so they cannot add stocks.
#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs script of util-linux")]
async fn on_a_terminal_existing_stocks_are_traded_only_after_a_yes() {
    let fake = Fake::start().await;
    for (command, reply, code) in [("bench", "n", 2), ("sweep", "", 2), ("workload", "no", 2), ("workload", "y", 0)] {
        let program = env!("CARGO_BIN_EXE_bazaar");
        let line = format!("echo {reply} | script -qec \"'{program}' {command} --url {}\" /dev/null", fake.url());
        let output = in_time(tokio::process::Command::new("sh").args(["-c", &line]).output()).await.unwrap();
        assert_eq!((output.status.code(), fake.state().keys.is_empty()), (Some(code), code != 0), "{output:?}");
        assert_eq!(text(&output.stdout).contains("nothing was traded"), code != 0, "{output:?}");
        let question = format!("buys and sells the 3 stocks at {}, and orders are permanent. Continue?", fake.url());
        assert!(text(&output.stdout).contains(&question), "{output:?}");
    }
}

#[tokio::test]
async fn check_finds_recorded_orders_and_fails_if_one_is_missing() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let records = directory.path().join("records");
    let records_flag = records.to_str().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    workload(&fake, &format!("--requests 50 --clients 3 --prob 1 --records {records_flag}"), 0).await;

    let check = ["check", "--config", &config, "--records", records_flag];
    let output = bazaar(&fake, &check).await;
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    assert!(text(&output.stdout).lines().all(|line| line.len() <= 80), "{}", text(&output.stdout));
    assert!(text(&output.stdout).ends_with("\nok\n"), "{}", text(&output.stdout));

    let mut lines = fs::read_to_string(&records).unwrap();
    let last = lines.lines().last().unwrap().to_owned();
    let mut record: Value = serde_json::from_str(&last).unwrap();
    record["number"] = 999.into();
    lines += &format!("{record}\n");
    fs::write(&records, lines).unwrap();
    let output = bazaar(&fake, &check).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stdout).lines().all(|line| line.len() <= 80), "{}", text(&output.stdout));
    assert!(text(&output.stdout).ends_with("\nFAILED\n"), "{}", text(&output.stdout));
    assert!(text(&output.stdout).contains("missing: number 999"), "{}", text(&output.stdout));
}

#[tokio::test]
async fn trade_query_order_status_and_log_show_the_data() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let bought = bazaar(&fake, &["trade", "buy", "BoarCo", "3", "-n", "2", "--key", "k", "--output", "json"]).await;
    let bought: Value = serde_json::from_slice(&bought.stdout).unwrap();
    assert_eq!((&bought["accepted"], &bought["replayed"], &bought["key"]), (&1.into(), &1.into(), &"k".into()));

    let assert_shows = |output: &Output, expected: &str| {
        let out = text(&output.stdout);
        let err = text(&output.stderr);
        assert!(output.status.success() && out.contains(expected), "'{expected}' is missing: {out}{err}");
    };
    let lookups = bazaar(&fake, &["lookup", "BoarCo", "-n", "2"]).await;
    assert_shows(&lookups, "997");
    assert_shows(&lookups, "2 of 2 responses came from the cache");
    assert_shows(&bazaar(&fake, &["order", "1"]).await, "BoarCo");
    assert_shows(&bazaar(&fake, &["status", "--config", &config]).await, "Healthy: ");
    assert_shows(&bazaar(&fake, &["log", "--config", &config]).await, "buy 3 BoarCo");
}

#[tokio::test]
async fn every_trade_is_one_line_with_its_price_and_key() {
    let fake = Fake::start().await;
    let buy = ["trade", "buy", "GameStart", "3", "--key", "k"];
    let printed = async |args: &[&str]| text(&bazaar(&fake, args).await.stdout);
    assert_eq!(printed(&buy).await, "order 1: bought 3 GameStart at 15.99, key k\n");
    let replayed = "order 1: bought 3 GameStart at 15.99, key k (duplicate key; original order shown)\n";
    assert_eq!(printed(&buy[1..]).await, replayed);
    let several = printed(&["sell", "GameStart", "1", "-n", "3"]).await;
    let lines: Vec<&str> = several.lines().take_while(|line| !line.is_empty()).collect();
    assert_eq!(lines.len(), 3, "{several}");
    for (line, number) in lines.iter().zip(2..) {
        let key = line.strip_prefix(&format!("order {number}: sold 1 GameStart at 15.99, key ")).unwrap();
        assert_eq!(uuid::Uuid::parse_str(&key[..36]).unwrap().get_version_num(), 7, "{line}");
    }
}

#[tokio::test]
async fn an_empty_list_of_orders_says_so() {
    let fake = Fake::start().await;
    let printed = async |args: &[&str]| text(&bazaar(&fake, args).await.stdout);
    assert_eq!(printed(&["orders"]).await, "no orders\n");
    assert_eq!(printed(&["orders", "--stock", "Nope", "--after", "7"]).await, "no orders of Nope after order 7\n");
}

#[tokio::test]
async fn a_new_key_is_suggested_only_to_those_who_gave_one() {
    let fake = Fake::start().await;
    let error = async |args: &[&str]| {
        let output = bazaar(&fake, &[&["trade", "buy", "BoarCo", "999999"], args].concat()).await;
        ended(&output, 5, "insufficient_quantity");
        text(&output.stderr)
    };
    assert!(!error(&[]).await.contains("key"));
    assert!(error(&["--key", "k"]).await.contains("use a new --key"));
}

#[tokio::test]
async fn an_order_is_found_by_its_key() {
    let fake = Fake::start().await;
    bazaar(&fake, &["trade", "buy", "BoarCo", "3", "--key", "my key"]).await;
    let order = |args: &[&'static str]| [&["order", "--output", "json"][..], args].concat();
    let by_number = bazaar(&fake, &order(&["1"])).await;
    let by_key = bazaar(&fake, &order(&["--key", "my key"])).await;
    assert_eq!((by_key.status.code(), text(&by_key.stdout)), (Some(0), text(&by_number.stdout)));
    ended(&bazaar(&fake, &order(&["--key", "other"])).await, 5, "no outcome is recorded for this key");
    ended(&bazaar(&fake, &order(&[])).await, 2, "required arguments were not provided");
}

#[tokio::test]
async fn a_command_that_waits_says_so() {
    let fake = Fake::start().await;
    let gate = Arc::clone(&fake.state().lookup_gate);
    let closed = gate.lock().await;
    let mut child = command(&fake, &["query", "BoarCo"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let expected = format!("waiting for a response from {}\n", fake.url());
    let mut note = vec![0; expected.len()];
    in_time(child.stderr.as_mut().unwrap().read_exact(&mut note)).await.unwrap();
    drop(closed);
    let output = in_time(child.wait_with_output()).await.unwrap();
    assert_eq!((output.status.code(), text(&note) + &text(&output.stderr)), (Some(0), expected));

    fake.state().lookup_pause_ms = 1_500;
    let json = bazaar(&fake, &["query", "BoarCo", "--output", "json"]).await;
    assert_eq!((json.status.code(), text(&json.stderr).as_str()), (Some(0), ""));
}

#[tokio::test]
async fn bench_counts_every_accepted_trade() {
    let fake = Fake::start().await;
    let flags = ["bench", "--connections", "4", "--duration-s", "2", "--warm-up-s", "0", "--output", "json"];
    let output = bazaar(&fake, &flags).await;
    assert!(output.status.success(), "{}", text(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let counted = report["operations"].as_u64().unwrap();
    let taken = fake.state().orders.len() as u64;
    assert!(counted > 0 && counted == taken, "counted {counted}, taken {taken}");
    assert_eq!((&report["kind"], &report["connections"]), (&"trade".into(), &4.into()));
    // The measurement takes at least its two seconds.
    let rate = report["rate_per_s"].as_f64().unwrap();
    assert!(rate > 0.0 && rate <= counted as f64 / 2.0, "{report}");
}

#[tokio::test]
async fn a_sweep_measures_every_probability_and_writes_json_and_charts() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let flags =
        ["sweep", "--clients", "3", "--requests", "100", "--repeats", "2", "--probs", "50,0,50", "--output", "json"];
    let more = ["--seed", "7", "--out", directory.path().to_str().unwrap()];
    let output = bazaar(&fake, &[&flags[..], &more].concat()).await;
    assert!(output.status.success(), "{}", text(&output.stderr));
    let report: SweepReport = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!([report.clients, report.requests, report.repeats, report.seed], [3, 100, 2, 7]);
    assert_eq!(report.processors, std::thread::available_parallelism().unwrap().get());
    // The keys of one client differ only in their last part. The warm-up trades, and so do both repeats at 50 %.
    let traders = BTreeSet::from_iter(fake.state().keys.iter().map(|key| key.rsplit_once('-').unwrap().0.to_owned()));
    assert_eq!(traders.len(), 3 * 3);
    let counts = |at: usize| report.points[at].latencies.iter().map(|(request, figures)| (*request, figures.count));
    assert_eq!(report.points.iter().map(|point| point.probability_percent).collect::<Vec<_>>(), [0, 50]);
    assert_eq!(counts(0).collect::<Vec<_>>(), [(Request::Lookup, 200)]);
    assert_eq!(counts(1).map(|(request, _)| request).collect::<Vec<_>>(), Request::ALL);
    assert_eq!(report.points[1].hits_percent.median, 100.0);
    let json = fs::read_to_string(directory.path().join("sweep.json")).unwrap();
    assert_eq!(serde_json::from_str::<SweepReport>(&json).unwrap(), report);
    for name in ["lookup.svg", "trade.svg", "order-read.svg", "run.svg"] {
        let svg = fs::read_to_string(directory.path().join(name)).unwrap();
        assert!(roxmltree::Document::parse(&svg).unwrap().root_element().has_tag_name("svg"), "{svg}");
    }
}

#[tokio::test]
async fn a_sweep_rejects_an_uncached_frontend_that_has_a_cache() {
    let fake = Fake::start().await;
    let other = Fake::start().await;
    let url = other.url();
    let flags = ["sweep", "--requests", "10", "--repeats", "1", "--token", "a-token", "--url-uncached", &url];
    let output = bazaar(&fake, &flags).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("--cache-size 0"), "{}", text(&output.stderr));
    for asked in [&fake, &other] {
        assert_eq!(asked.state().authorizations.first().unwrap(), "Bearer a-token", "both frontends get the token");
    }
}

#[tokio::test]
async fn a_sweep_fails_without_results_if_an_order_is_lost() {
    let fake = Fake::start().await;
    fake.state().lost = Some(1);
    let output = bazaar(&fake, &["sweep", "--requests", "50", "--repeats", "1", "--probs", "80"]).await;
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(1), String::new()));
    assert!(text(&output.stderr).contains("1 lost or changed order"), "{}", text(&output.stderr));
}

#[tokio::test]
async fn failover_needs_a_cluster_of_bazaar_cluster() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let data = directory.path().join("elsewhere");
    let output = bazaar(&fake, &["failover", "--config", &config, "--data", data.to_str().unwrap()]).await;
    assert_eq!(output.status.code(), Some(3));
    assert!(text(&output.stderr).contains("no cluster in"), "{}", text(&output.stderr));
    // A cluster exists there, but not the running one.
    fs::create_dir_all(data.join("run")).unwrap();
    fs::write(data.join("run/lock"), "").unwrap();
    let output = bazaar(&fake, &["failover", "--config", &config, "--data", data.to_str().unwrap()]).await;
    assert_eq!(output.status.code(), Some(3));
    assert!(text(&output.stderr).contains("is not running in"), "{}", text(&output.stderr));
    assert!(fake.state().orders.is_empty(), "clients traded although no replica could be killed");
}

#[tokio::test]
async fn errors_are_one_line_with_the_next_step() {
    let fake = Fake::start().await;
    let missing = bazaar(&fake, &["status", "--config", "no/such/file.toml"]).await;
    assert_eq!(missing.status.code(), Some(1));
    assert!(text(&missing.stderr).contains("--config"), "{}", text(&missing.stderr));
    let unknown = bazaar(&fake, &["query", "Nobody"]).await;
    ended(&unknown, 5, "stock_not_found; list all stocks");
    // On a busy machine, the command also reports that it is waiting.
    assert_eq!(text(&unknown.stderr).lines().filter(|line| !line.starts_with("waiting for ")).count(), 1);
    let (_socket, address) = closed_port().await;
    let refused = bazaar(&fake, &["order", "1", "--url", &format!("http://{address}")]).await;
    ended(&refused, 3, &format!("cannot connect to http://{address}"));
}
