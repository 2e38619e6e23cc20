//! Each flag here makes a difference.

use std::{collections::BTreeSet, fs};

use bazaar_runtime::security::auth::tokens::date_in;
use serde_json::Value;

use crate::{
    fake::Fake,
    support::{bazaar, closed_port, cluster_of_one, ended, text},
};

/// Runs a command that must succeed, and returns its JSON output. `more` are arguments that may contain spaces.
async fn report(fake: &Fake, line: &str, more: &[&str]) -> Value {
    let args: Vec<&str> = line.split(' ').chain(more.iter().copied()).chain(["--output", "json"]).collect();
    let output = bazaar(fake, &args).await;
    ended(&output, 0, "");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test]
async fn ready_keeps_asking_only_with_wait_s() {
    let fake = Fake::start().await;
    fake.state().unready_probes = 6;
    ended(&bazaar(&fake, &["ready"]).await, 3, "is not ready");
    assert_eq!(report(&fake, "ready --wait-s 100", &[]).await["ready"], true);
    assert_eq!(fake.state().unready_probes, 0);
}

#[tokio::test]
async fn a_name_that_a_url_cannot_carry_is_an_unknown_stock() {
    let fake = Fake::start().await;
    for name in [".", ".."] {
        ended(&bazaar(&fake, &["query", name]).await, 5, "stock not found; list all stocks with");
    }
}

#[tokio::test]
async fn a_query_shows_an_old_value_only_with_stale_and_marks_it() {
    let fake = Fake::start().await;
    assert_eq!(report(&fake, "query BoarCo --stale", &[]).await["stale"], false);
    fake.state().is_stale = true;
    ended(&bazaar(&fake, &["query", "BoarCo"]).await, 3, "add --stale");
    assert_eq!(report(&fake, "query BoarCo --stale", &[]).await["stale"], true);
    let shown = text(&bazaar(&fake, &["query", "BoarCo", "--stale"]).await.stdout);
    assert!(shown.contains("15.99") && shown.contains("these values may be stale"), "{shown}");
}

#[tokio::test]
async fn repeat_sets_the_number_of_lookups_and_trades() {
    let fake = Fake::start().await;
    assert_eq!(report(&fake, "query BoarCo", &[]).await["cache"]["hit"], 1);
    assert_eq!(report(&fake, "query BoarCo --repeat 4", &[]).await["cache"]["hit"], 4);
    assert_eq!(report(&fake, "buy BoarCo 1 --repeat 3", &[]).await["accepted"], 3);
    assert_eq!(report(&fake, "sell BoarCo 1 --repeat 2", &[]).await["accepted"], 2);
    assert_eq!(fake.state().orders.len(), 5);
}

#[tokio::test]
async fn a_trade_stores_its_reference() {
    let fake = Fake::start().await;
    report(&fake, "buy BoarCo 1 --reference invoice-7", &[]).await;
    report(&fake, "sell BoarCo 1 --reference invoice-8", &[]).await;
    assert_eq!(report(&fake, "order 1", &[]).await["reference"], "invoice-7");
    assert_eq!(report(&fake, "order 2", &[]).await["reference"], "invoice-8");
}

#[tokio::test]
async fn since_leaves_out_earlier_events() {
    let fake = Fake::start().await;
    fake.make_orders(1);
    let all = text(&bazaar(&fake, &["orders", "--events"]).await.stdout);
    assert!(all.contains("BoarCo"), "{all}");
    let later = bazaar(&fake, &["orders", "--events", "--since", "2026-03-01T09:30:00Z"]).await;
    assert_eq!(text(&later.stdout), "no events\n", "{later:?}");
}

#[tokio::test]
async fn status_asks_each_frontend_that_is_named() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let (_reserved, closed) = closed_port().await;
    let named = format!("http://{},http://{closed}", fake.another().await);
    let without = report(&fake, "status", &["--config", &config]).await;
    assert_eq!(without["silent"], serde_json::json!([]), "{without}");
    let with = report(&fake, "status", &["--config", &config, "--frontend", &named]).await;
    assert_eq!(with["frontends"][2]["url"], format!("http://{closed}"), "{with}");
    assert_eq!(with["silent"], serde_json::json!([with["frontends"][2]["name"]]), "{with}");
}

#[tokio::test]
async fn status_shows_the_digests_only_with_wide() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    for flags in [&[][..], &["--wide"]] {
        let shown = text(&bazaar(&fake, &[&["status", "--config", &config], flags].concat()).await.stdout);
        assert_eq!(shown.contains("DIGEST"), !flags.is_empty(), "{shown}");
    }
}

#[tokio::test]
async fn an_address_without_a_scheme_is_a_usage_error_of_its_flag() {
    let fake = Fake::start().await;
    for (line, name) in
        [("status --frontend", "--frontend"), ("sweep --url-uncached", "--url-uncached"), ("ready", "URL")]
    {
        let output = bazaar(&fake, &Vec::from_iter(line.split(' ').chain(["localhost:8080"]))).await;
        ended(&output, 2, "expected http://host:port");
        ended(&output, 2, name);
    }
}

#[tokio::test]
async fn a_verbose_workload_prints_each_response() {
    let fake = Fake::start().await;
    let workload = ["workload", "--requests", "3", "--clients", "1", "--prob", "1"];
    for (flags, lines) in [(&[][..], 0), (&["--verbose"][..], 3)] {
        let shown = text(&bazaar(&fake, &[&workload[..], flags].concat()).await.stdout);
        let counts = [" costs 15.99, ", "client 1  order "].map(|part| shown.matches(part).count());
        assert_eq!(counts, [lines; 2], "{shown}");
        for line in shown.lines().filter(|line| line.ends_with(" ms)")) {
            let (at_s, _) = line.trim_start().split_once(" s  client 1  ").unwrap();
            let (_, took_ms) = line.trim_end_matches(" ms)").rsplit_once('(').unwrap();
            assert!(at_s.parse::<f64>().is_ok() && took_ms.parse::<f64>().is_ok(), "{line}");
        }
    }
}

#[tokio::test]
async fn a_workload_whose_pause_outlasts_its_deadline_stops_after_one_lookup() {
    let fake = Fake::start().await;
    let line = "workload --requests 5 --clients 1 --prob 0 --deadline-s 1 --pause-ms 1001 --output json";
    let output = bazaar(&fake, &Vec::from_iter(line.split(' '))).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    // A busy machine may not get to the first one.
    assert!(report["iterations"].as_u64().unwrap() <= 1, "{report}");
}

#[tokio::test]
async fn the_seed_decides_the_trades_of_a_workload_or_sweep() {
    for line in ["workload --prob 1", "sweep --repeats 1 --probs 100 --all-stocks"] {
        let trades = async |seed: &str| {
            let fake = Fake::start().await;
            report(&fake, line, &["--requests", "20", "--clients", "1", "--seed", seed]).await;
            let state = fake.state();
            Vec::from_iter(state.orders.iter().rev().take(20).map(|order| (order.name, order.side, order.quantity)))
        };
        let first = trades("5").await;
        assert_eq!(trades("5").await, first, "{line}");
        assert_ne!(trades("6").await, first, "{line}");
    }
}

#[tokio::test]
async fn a_measurement_trades_the_stocks_that_its_flags_select() {
    let sweep = "sweep --requests 20 --clients 1 --repeats 1 --probs 100";
    for (line, flag, uses_existing) in [
        (sweep, "--stock=BoarCo", true),
        (sweep, "--all-stocks", true),
        (sweep, "--own-stocks", false),
        ("bench --connections 1 --duration-s 1 --warm-up-s 0", "--all-stocks", true),
    ] {
        let fake = Fake::start().await;
        let directory = tempfile::tempdir().unwrap();
        let config = cluster_of_one(&fake, directory.path()).await;
        report(&fake, line, &[flag, "--config", &config]).await;
        let names = BTreeSet::from_iter(fake.state().orders.iter().map(|order| order.name.to_string()));
        assert!(!names.is_empty(), "{line} {flag}");
        assert!(names.iter().all(|name| name.starts_with("demo-") != uses_existing), "{line} {flag}: {names:?}");
        assert!(flag != "--stock=BoarCo" || names.iter().eq(["BoarCo"]), "{names:?}");
    }
}

#[tokio::test]
async fn bench_sends_batches_of_the_given_size() {
    let fake = Fake::start().await;
    let line = "bench --kind batch --batch-size 7 --connections 1 --duration-s 1 --warm-up-s 0";
    let report = report(&fake, line, &[]).await;
    let state = fake.state();
    assert!(state.orders.is_empty() && state.batches.iter().all(|size| *size == 7), "{:?}", state.batches);
    assert_eq!(report["operations"], 7 * state.batches.len());
}

#[tokio::test]
async fn a_step_that_stops_nothing_runs_its_command_without_asking_the_quorum() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    // The status never says that the quorum can spare a replica that it does not list.
    let step = ["--config", &config, "deploy", "step", "replica-2", "--stops-nothing", "--", "false"];
    ended(&bazaar(&fake, &step).await, 1, "false failed for replica-2");
}

#[tokio::test]
async fn a_token_expires_only_with_days() {
    let fake = Fake::start().await;
    let line = "tokens new till --scope trade";
    let lasting = report(&fake, line, &[]).await;
    assert!(!lasting["entry"].as_str().unwrap().contains("expires"), "{lasting}");
    let bound_admin = bazaar(&fake, &["tokens", "new", "till", "--scope", "admin", "--account", "bob"]).await;
    ended(&bound_admin, 2, "account");
    let before = date_in(90);
    let expiring = report(&fake, line, &["--days", "90"]).await;
    let entry = expiring["entry"].as_str().unwrap();
    // Midnight may pass meanwhile.
    assert!([before, date_in(90)].iter().any(|date| entry.contains(&format!("expires = {date}\n"))), "{entry}");
}

#[tokio::test]
async fn days_sets_when_certificates_expire() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let certs = directory.path().join("certs");
    let place = ["--config", &config, "--dir", certs.to_str().unwrap()];
    for (line, days) in [("certs init --days 30", 30), ("certs renew --days 90", 90), ("certs renew", 365)] {
        report(&fake, line, &place).await;
        let shown = report(&fake, "certs show", &place).await;
        let row = shown["certificates"].as_array().unwrap().iter().find(|row| row["file"] == "replica-1.pem");
        assert!((days - 1..=days).contains(&row.unwrap()["days_left"].as_i64().unwrap()), "{line}: {shown}");
    }
}

#[tokio::test]
async fn setup_passes_the_allowed_networks_on_and_rotates_the_ca_in_three_steps() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let bundles = directory.path().join("bundles");
    let place = ["--dir", bundles.to_str().unwrap()];
    let read = |file: &str| fs::read_to_string(bundles.join(file)).unwrap();
    report(&fake, "setup localhost --allow 192.0.2.9,203.0.113.0/24", &place).await;
    assert!(read("host-1/install").contains("192.0.2.9 203.0.113.0/24"), "{}", read("host-1/install"));

    let first_ca = read("host-1/certs/ca.pem");
    let first_key = read("host-1/certs/replica-1.key");
    for (step, authorities, has_first_key) in [("trust", 2, true), ("sign", 2, false), ("retire", 1, false)] {
        report(&fake, &format!("setup --rotate {step}"), &place).await;
        assert_eq!(read("host-1/certs/ca.pem").matches("BEGIN CERTIFICATE").count(), authorities, "{step}");
        assert_eq!(read("host-1/certs/replica-1.key") == first_key, has_first_key, "{step}");
    }
    assert_ne!(read("host-1/certs/ca.pem").trim(), first_ca.trim());
}
