//! Commands that run until they are interrupted.

use std::{
    os::unix::process::ExitStatusExt,
    process::{Output, Stdio},
    sync::Arc,
};

use axum::{Router, http::HeaderMap, routing::post};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout},
};

use crate::{
    fake::{Fake, LOG_ENTRIES_MAX},
    support::{bazaar, cluster_of_one, command, in_time, text, until},
};

/// A running command and its output.
struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(fake: &Fake, args: &[&str]) -> Self {
        let mut command = command(fake, args);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    /// A number in the next line.
    async fn number(&mut self, field: &str) -> u64 {
        let line = in_time(self.lines.next_line()).await.unwrap().expect("the command exited");
        serde_json::from_str::<Value>(&line).unwrap()[field].as_u64().unwrap()
    }

    /// Sends SIGINT, like Ctrl-C.
    async fn interrupt(self) -> Output {
        self.signal(Signal::INT).await
    }

    fn send(&self, signal: Signal) {
        let id = self.child.id().unwrap().cast_signed();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    async fn signal(self, signal: Signal) -> Output {
        self.send(signal);
        let Self { mut child, lines } = self;
        child.stdout = Some(lines.into_inner().into_inner());
        in_time(child.wait_with_output()).await.unwrap()
    }
}

#[tokio::test]
async fn followed_orders_are_complete_and_in_order_after_disconnects() {
    let fake = Fake::start().await;
    fake.make_orders(7);
    fake.state().stream_breaks_after = Some(3);
    let mut running = Running::start(&fake, &["orders", "--follow", "--after", "2", "--output", "json"]);
    for expected in 3..=7 {
        assert_eq!(running.number("number").await, expected);
    }
    fake.make_orders(1);
    assert_eq!(running.number("number").await, 8);
    let output = running.interrupt().await;
    assert_eq!(output.status.code(), Some(0));
    assert!(text(&output.stderr).contains("disconnected after order 5"), "{}", text(&output.stderr));
    assert_eq!(fake.state().streams[1..3], [2, 5], "it resumes after the last order");
}

#[tokio::test]
async fn follow_shows_only_new_orders_and_ends_at_the_limit() {
    let fake = Fake::start().await;
    fake.make_orders(5);
    let mut running = Running::start(&fake, &["orders", "--follow", "--limit", "2", "--output", "json"]);
    until(|| !fake.state().streams.is_empty()).await;
    fake.make_orders(3);
    assert_eq!((running.number("number").await, running.number("number").await), (6, 7));
    let output = in_time(running.child.wait_with_output()).await.unwrap();
    assert_eq!(output.status.code(), Some(0));
}

#[tokio::test]
async fn followed_orders_start_again_with_another_cluster() {
    let fake = Fake::start().await;
    fake.make_orders(5);
    let mut running = Running::start(&fake, &["orders", "--follow", "--after", "4", "--output", "json"]);
    assert_eq!(running.number("number").await, 5);
    fake.state().orders.truncate(2);
    assert_eq!((running.number("number").await, running.number("number").await), (1, 2));
    let output = running.interrupt().await;
    let stderr = text(&output.stderr);
    assert!(stderr.contains("starting again from order 1: this is another cluster"), "{stderr}");
}

#[tokio::test]
async fn a_followed_log_starts_again_with_another_cluster() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    fake.make_orders(5);
    fake.state().cluster_id = Some("bazaar-1".into());
    let args = ["log", "--follow", "--limit", "2", "--config", &config, "--output", "json"];
    let mut running = Running::start(&fake, &args);
    assert_eq!((running.number("index").await, running.number("index").await), (4, 5));
    {
        let mut state = fake.state();
        state.orders.truncate(3);
        state.cluster_id = Some("restored-1".into());
    }
    assert_eq!((running.number("index").await, running.number("index").await), (2, 3));
    let output = running.interrupt().await;
    let stderr = text(&output.stderr);
    assert!(stderr.contains("bazaar-1 was replaced by cluster restored-1"), "{stderr}");
}

#[tokio::test]
async fn a_skipped_order_is_an_error() {
    let fake = Fake::start().await;
    fake.make_orders(5);
    fake.state().stream_skips = Some(3);
    let output = bazaar(&fake, &["orders", "--follow", "--after", "0"]).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("skipped from order 2 to order 4"), "{}", text(&output.stderr));
    assert!(text(&output.stderr).ends_with(&format!("bazaar check --url {}\n", fake.url())), "{output:?}");
    assert_eq!(text(&output.stdout).lines().count(), 2);
}

#[tokio::test]
async fn a_followed_log_shows_every_new_entry_until_ctrl_c() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    fake.make_orders(5);
    let args = ["log", "--follow", "--limit", "2", "--config", &config, "--output", "json"];
    let mut running = Running::start(&fake, &args);
    assert_eq!((running.number("index").await, running.number("index").await), (4, 5));
    fake.state().page_items_max = Some(LOG_ENTRIES_MAX - 1);
    // The second time, the command needs three requests to catch up, and gets short pages.
    for new in [6..=7, 8..=8 + 2 * LOG_ENTRIES_MAX] {
        fake.make_orders(new.clone().count());
        for index in new {
            assert_eq!(running.number("index").await, index as u64);
        }
    }
    assert_eq!(running.interrupt().await.status.code(), Some(0));
}

#[tokio::test]
async fn an_interrupted_workload_still_verifies_its_orders() {
    // Under nohup, the command would inherit that SIGHUP is ignored. A handler is not inherited.
    let _handler = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).unwrap();
    for (signal, code) in [(Signal::TERM, 0), (Signal::INT, 130), (Signal::HUP, 130)] {
        let fake = Fake::start().await;
        let args = ["workload", "--requests", "100000000", "--clients", "1", "--prob", "1", "--output", "json"];
        let running = Running::start(&fake, &args);
        until(|| fake.state().orders.len() > 5).await;
        let output = running.signal(signal).await;
        assert_eq!(output.status.code(), Some(code), "{}", text(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((&report["interrupted"], &report["mismatches"]), (&true.into(), &0.into()));
    }
}

#[tokio::test]
async fn a_command_that_has_nothing_to_clean_up_is_ended_by_the_signal() {
    let fake = Fake::start().await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let running =
        Running::start(&fake, &["ready", &format!("http://{}", silent.local_addr().unwrap()), "--wait-s=600"]);
    let _request = in_time(silent.accept()).await.unwrap();
    assert_eq!(running.signal(Signal::TERM).await.status.signal(), Some(Signal::TERM.as_raw()));
}

#[tokio::test]
async fn an_interrupted_measurement_prints_no_results_and_removes_its_stocks() {
    for [command, flag] in [["sweep", "--requests=10000000"], ["bench", "--warm-up-s=1000"]] {
        let fake = Fake::start().await;
        let directory = tempfile::tempdir().unwrap();
        let config = cluster_of_one(&fake, directory.path()).await;
        let running = Running::start(&fake, &[command, flag, "--config", &config]);
        until(|| fake.state().orders.len() > 5).await;
        let output = running.interrupt().await;
        assert_eq!((output.status.code(), output.stdout.len(), fake.state().stocks.len()), (Some(130), 0, 3));
    }
}

#[tokio::test]
async fn a_change_that_is_interrupted_names_its_key() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    fake.state().is_silent = true;
    let state = Arc::clone(&fake.state);
    let silent = post(async move |headers: HeaderMap| {
        state.lock().keys.push(headers["idempotency-key"].to_str().unwrap().to_owned());
        std::future::pending::<()>().await;
    });
    let fake =
        fake.overriding(Router::new().route("/baskets", silent.clone()).route("/orders/1/returns", silent)).await;
    // Not SIGHUP: the command would ignore it if the tests run under nohup.
    for signal in [Signal::INT, Signal::TERM] {
        for words in [
            "trade buy BoarCo 1",
            "trade buy BoarCo 1 -n 5",
            "stocks add NewCo --price 1 --quantity 1",
            "basket new buy BoarCo 1",
            "return 1",
        ] {
            let args: Vec<&str> = words.split(' ').chain(["--config", &config, "--output", "json"]).collect();
            let running = Running::start(&fake, &args);
            until(|| !fake.state().keys.is_empty()).await;
            let output = running.signal(signal).await;
            let report = serde_json::from_slice::<Value>(&output.stderr).unwrap();
            let key = fake.state().keys.remove(0);
            assert_eq!((output.status.code(), report["error"]["key"].as_str()), (Some(130), Some(key.as_str())));
            assert!(report["error"]["message"].as_str().unwrap().contains(&key), "{report}");
        }
    }
}

#[tokio::test]
async fn a_workload_names_its_undecided_keys_when_it_gives_up_or_is_forced_to_exit() {
    let fake = Fake::start().await;
    let args = ["workload", "--requests", "3", "--clients", "1", "--prob", "1", "--retry-s", "0", "--output", "json"];
    fake.state().unknown_trades = 1;
    let report: Value = serde_json::from_slice(&bazaar(&fake, &args).await.stdout).unwrap();
    assert_eq!(report["undecided"], serde_json::json!([fake.state().keys[0]]));

    fake.state().is_silent = true;
    let running = Running::start(&fake, &args);
    until(|| fake.state().keys.len() > 3).await;
    running.send(Signal::TERM);
    let stderr = text(&running.interrupt().await.stderr);
    assert!(stderr.contains(&fake.state().keys[3]), "{stderr}");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
async fn under_nohup_a_waiting_trade_still_ignores_a_hangup() {
    let fake = Fake::start().await;
    fake.state().is_silent = true;
    let mut nohup = tokio::process::Command::new("nohup");
    nohup.args([env!("CARGO_BIN_EXE_bazaar"), "buy", "BoarCo", "1", "--url", &fake.url()]);
    let child =
        nohup.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    until(|| !fake.state().keys.is_empty()).await;
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id().unwrap())).unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    assert_eq!(u64::from_str_radix(ignored.trim(), 16).unwrap() & 1, 1, "{status}");
}
