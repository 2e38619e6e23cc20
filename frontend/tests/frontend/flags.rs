//! The flags of the `bazaar-frontend` binary. All servers share those for TLS.

use std::{
    fs,
    net::TcpListener,
    process::{Child, Command, Stdio},
};

use bazaar_runtime::{Caller, security::auth::tokens::hash};
use bazaar_test_support::{certificates, wait_until};
use tempfile::TempDir;

use crate::{fakes::process, ui::TOKEN};

/// A directory with a configuration, and the listener that stands for all other processes. It never responds.
fn configured() -> (TempDir, TcpListener) {
    let directory = TempDir::new().unwrap();
    let others = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = others.local_addr().unwrap().port();
    let text = format!(
        "[catalog]\nservice = 'localhost:{port}'\n\
         [[replica]]\nid = 1\nservice = '127.0.0.1:{port}'\npeers = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n"
    );
    fs::write(directory.path().join("cluster.toml"), text).unwrap();
    (directory, others)
}

fn frontend(directory: &TempDir, flags: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bazaar-frontend"));
    command.current_dir(directory).args(["--config", "cluster.toml"]).args(flags.split_whitespace());
    command
}

/// Checks that `--check` ends with this exit code and prints `text`.
#[track_caller]
fn assert_check(directory: &TempDir, flags: &str, code: i32, text: &str) {
    let output = frontend(directory, flags).arg("--check").output().unwrap();
    let printed = String::from_utf8_lossy(if code == 0 { &output.stdout } else { &output.stderr });
    assert!(output.status.code() == Some(code) && printed.contains(text), "{flags}: {output:?}");
}

#[test]
fn flags_replace_their_settings_and_are_checked_like_them() {
    let (directory, _others) = configured();
    for (flags, code, text) in [
        ("", 0, "public 127.0.0.1:8080\n"),
        ("--instance 3", 0, "public 127.0.0.1:8280\n"),
        ("--health-check-interval-ms 9", 1, "frontend.health_check_interval_ms: expected 10 to 1000, got 9"),
        ("--idle-timeout-ms 999", 1, "frontend.idle_timeout_ms: expected 1000 to 86400000, got 999"),
        ("--trade-deadline-ms 99", 1, "frontend.trade_deadline_ms: expected 100 to 600000, got 99"),
        ("--read-consistency weak", 2, "expected 'strong' or 'stale-ok'"),
    ] {
        assert_check(&directory, flags, code, text);
    }
}

#[test]
fn a_variable_allows_a_public_address_without_tls_only_if_it_is_true() {
    let (directory, _others) = configured();
    for (value, is_allowed) in [("true", true), ("1", true), ("false", false), ("0", false), ("", false)] {
        let mut command = frontend(&directory, "--check --public 0.0.0.0:8080");
        let output = command.env("BAZAAR_INSECURE", value).output().unwrap();
        let is_refused = String::from_utf8_lossy(&output.stderr).contains("cannot listen on 0.0.0.0:8080 without TLS");
        assert_eq!((output.status.success(), is_refused), (is_allowed, !is_allowed), "{value:?}: {output:?}");
    }
}

#[test]
fn each_tls_flag_names_its_own_file() {
    let (directory, _others) = configured();
    certificates::write(directory.path(), ["frontend", "shop"]).unwrap();
    let flags = "--public 0.0.0.0:8080 --tls-ca ca.pem --tls-certificate frontend.pem --tls-key frontend.key \
                 --tls-public-certificate shop.pem --tls-public-key shop.key";
    assert_check(&directory, flags, 0, "public 0.0.0.0:8080\n");
    for file in ["ca.pem", "frontend.pem", "frontend.key", "shop.pem", "shop.key"] {
        assert_check(&directory, &flags.replace(file, "missing"), 1, "missing: No such file");
    }
    let swapped = flags.replace("shop.key", "frontend.key");
    assert_check(&directory, &swapped, 1, "does not match the certificate");
}

/// Its commands kill processes.
#[test]
fn a_playground_needs_a_long_token_and_is_off_if_other_machines_can_reach_it() {
    let (directory, _others) = configured();
    let flags = "--playground . --playground-script bazaar";
    let file = directory.path().join("playground-token");
    fs::write(&file, TOKEN).unwrap();
    assert_check(&directory, flags, 0, "public 127.0.0.1:8080\n");
    fs::write(&file, &TOKEN[1..]).unwrap();
    assert_check(&directory, flags, 1, "/playground-token is shorter than 32 characters");
    // A playground that is off does not read its token.
    assert_check(&directory, &format!("{flags} --public 0.0.0.0:8080 --insecure"), 0, "public 0.0.0.0:8080\n");
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn flags_turn_the_dashboard_off_and_the_cache_log_on() {
    for (flags, status, has_log) in [("", 200, false), ("--ui false --cache-log cache.log", 404, true)] {
        let (directory, _others) = configured();
        let public = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let flags = format!("--public {public} --internal 127.0.0.1:0 --admin 127.0.0.1:0 {flags}");
        let _running = Running(frontend(&directory, &flags).stderr(Stdio::null()).spawn().unwrap());
        let script = || async { Caller::new().http().get(format!("http://{public}/ui/page.js")).send().await.ok() };
        let response = wait_until("the frontend responds", script).await.unwrap();
        assert_eq!((response.status().as_u16(), directory.path().join("cache.log").exists()), (status, has_log));
    }
}

#[tokio::test]
async fn flags_set_the_threads_and_the_size_of_the_cache() {
    let (directory, _others) = configured();
    let log = directory.path().join("log");
    let flags = "--public 127.0.0.1:0 --internal 127.0.0.1:0 --admin 127.0.0.1:0 --threads 3 --cache-size 77";
    let _running = Running(frontend(&directory, flags).stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
    let started = || async { fs::read_to_string(&log).ok().filter(|text| text.contains("cache_size=")) };
    let text = wait_until("the frontend accepts requests", started).await.unwrap();
    assert!(text.contains("threads=3 cache_size=77"), "{text}");
}

#[tokio::test]
async fn a_flag_allows_stale_lookups() {
    let (bazaar, _directory) = process("", "--read-consistency stale-ok").await;
    bazaar.shared.world().catalog_is_current = false;
    let is_stale = async || (bazaar.get("/stocks").await.header("x-consistency") == "stale").then_some(());
    wait_until("a list is stale", is_stale).await.unwrap();
}

/// Returns what a frontend logs until `text` appears. It may open 1,000 files, and has these further `settings`.
async fn log_of_start(settings: &str, flags: &str, text: &str) -> String {
    let (directory, _others) = configured();
    let [config, tokens, log] = ["cluster.toml", "tokens.toml", "log"].map(|name| directory.path().join(name));
    fs::write(&config, fs::read_to_string(&config).unwrap() + settings).unwrap();
    certificates::write(directory.path(), ["frontend"]).unwrap();
    fs::write(tokens, format!("[[token]]\nname = 'a'\nhash = '{}'\nscopes = ['read']", hash("a"))).unwrap();
    let frontend = frontend(&directory, &format!("--internal 127.0.0.1:0 --admin 127.0.0.1:0 {flags}"));
    let mut command = Command::new("sh");
    command.env_remove("RUST_LOG");
    command.args(["-c", r#"ulimit -n 1000 && exec "$0" "$@""#]).arg(frontend.get_program()).args(frontend.get_args());
    let mut running = Running(command.current_dir(&directory).stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
    let poll = || {
        let has_ended = running.0.try_wait().unwrap().is_some();
        std::future::ready(fs::read_to_string(&log).ok().filter(|logged| has_ended || logged.contains(text)))
    };
    let logged = wait_until(format!("the frontend logs '{text}'"), poll).await.unwrap();
    assert!(logged.contains(text), "{logged}");
    logged
}

#[tokio::test]
async fn a_frontend_warns_if_other_machines_could_trade_without_a_token() {
    let secured =
        "[auth]\ntokens = 'tokens.toml'\n[tls]\nca = 'ca.pem'\ncertificate = 'frontend.pem'\nkey = 'frontend.key'";
    // Without TLS, the frontend then refuses to serve other machines at all.
    for (settings, flags, end, warns) in [
        ("", "--public 127.0.0.1:0", "accepting requests", false),
        ("", "--public 0.0.0.0:0", "without TLS", true),
        (secured, "--public 0.0.0.0:0", "accepting requests", false),
    ] {
        let log = log_of_start(settings, flags, end).await;
        assert_eq!(log.contains("tokens are off, so anyone"), warns, "{log}");
    }
}

#[tokio::test]
async fn a_frontend_warns_if_the_open_file_limit_is_too_low_for_its_connections() {
    let warning = "is 402, but the open file limit allows only 400 connections; raise the limit to 1005";
    log_of_start("[frontend]\nconnections_max = 402", "--public 127.0.0.1:0", warning).await;
}
