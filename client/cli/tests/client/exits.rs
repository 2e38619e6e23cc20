//! Exit codes, errors, colours and environment variables.

use std::{fs::File, process::Stdio};

use bazaar_protocol::ErrorKind;
use serde_json::{Value, json};

use crate::{
    canned::{Canned, order},
    fake::Fake,
    support::{bazaar, closed_port, cluster_of_one, command, ended, in_time, text, write_config},
};

#[tokio::test]
async fn the_help_explains_every_exit_code() {
    let help = text(&bazaar(&Fake::start().await, &["--help"]).await.stdout);
    let (_, codes) = help.split_once("Exit codes:").unwrap();
    for start in [
        "0  success",
        "1  a check failed",
        "2  invalid arguments",
        "3  the cluster or a process is unavailable",
        "4  the outcome of a trade is unknown",
        "5  rejected by the cluster",
        "130  interrupted",
    ] {
        assert!(codes.lines().any(|line| line.trim_start().starts_with(start)), "'{start}' is missing: {codes}");
    }
}

#[tokio::test]
async fn every_exit_code_comes_with_the_next_step() {
    let fake = Fake::start().await;
    let buy = |quantity: &'static str| ["trade", "buy", "BoarCo", quantity, "--key", "k"];
    ended(&bazaar(&fake, &["query", "BoarCo"]).await, 0, "");
    ended(&bazaar(&fake, &["query", "BoarCo", "--no-such-flag"]).await, 2, "--no-such-flag");
    ended(&bazaar(&fake, &["tour"]).await, 2, "--yes");
    ended(&bazaar(&fake, &["query", "Nobody"]).await, 5, "bazaar stocks");
    ended(&bazaar(&fake, &["stocks"]).await, 0, "");
    ended(&bazaar(&fake, &["order", "77"]).await, 5, "bazaar orders");
    ended(&bazaar(&fake, &buy("999999999")).await, 5, "use a new --key");
    fake.state().refused_trades = 1;
    ended(&bazaar(&fake, &buy("1")[..4]).await, 4, "--key");
    fake.state().refused_trades = 1;
    ended(&bazaar(&fake, &buy("1")).await, 4, "--key k");
    fake.state().unknown_trades = 1;
    ended(&bazaar(&fake, &buy("1")).await, 4, "--key k");
    ended(&bazaar(&fake, &buy("1")).await, 0, "");
    ended(&bazaar(&fake, &["log", "--data", "no/such/directory"]).await, 1, "--data");
}

#[tokio::test]
async fn an_unknown_path_is_blamed_on_the_address() {
    let server = Canned::start().await;
    server.refuse("GET /stocks/lamp", ErrorKind::NotFound);
    let message = format!("{} does not know this request; check the port and path in --url", server.fake.url());
    ended(&server.run("query lamp").await, 5, &message);

    // The catalog's address comes from the configuration instead.
    server.refuse("POST /admin/stocks", ErrorKind::NotFound);
    let others = [server.fake.another().await, server.fake.another().await, server.fake.another().await];
    let config = write_config(server.directory.path(), [server.fake.address, others[0], others[1], others[2]]);
    let mut close = command(&server.fake, &["stocks", "close", "lamp", "--config", &config]);
    ended(&in_time(close.output()).await.unwrap(), 5, "does not know this request; check --config");
}

#[tokio::test]
async fn a_key_that_no_server_accepts_is_not_sent() {
    let fake = Fake::start().await;
    for line in ["buy BoarCo 1", "return 1", "basket new buy BoarCo 1", "basket cancel 1", "stocks restock BoarCo 1"] {
        for (key, reason) in [(" ", "must be 1 to 255"), ("k, k", "is a list"), ("\"k\";v=1", "has parameters")] {
            ended(&bazaar(&fake, &Vec::from_iter(line.split(' ').chain(["--key", key]))).await, 2, reason);
        }
    }
    assert!(fake.state().keys.is_empty(), "a change was sent");
    for key in [" cart 7 ", "a, b"] {
        ended(&bazaar(&fake, &["buy", "BoarCo", "1", "--key", key]).await, 0, "");
    }
}

#[tokio::test]
async fn a_value_of_the_user_is_not_taken_for_a_hint() {
    let fake = Fake::start().await;
    let output = bazaar(&fake, &["account", "bazaar x"]).await;
    ended(&output, 2, "'bazaar x'");
    assert!(!text(&output.stderr).contains(env!("CARGO_BIN_EXE_bazaar")), "{output:?}");
}

#[tokio::test]
async fn errors_are_json_if_the_output_is() {
    let fake = Fake::start().await;
    for (args, code, hint) in [
        (&["query", "Nobody"][..], 5, "bazaar stocks"),
        (&["query", "BoarCo", "--no-such-flag"], 2, "--no-such-flag"),
        (&["order", "abc"], 2, "expected a whole number"),
        (&["tour"], 2, "--yes"),
    ] {
        let output = bazaar(&fake, &[args, &["--output", "json"]].concat()).await;
        let report: Value = serde_json::from_slice(&output.stderr).unwrap();
        let message = report["error"]["message"].as_str().unwrap();
        assert_eq!((output.status.code(), &report["error"]["exit_code"]), (Some(code), &code.into()), "{report}");
        assert!(message.contains(hint) && !message.starts_with("error"), "{report}");
        let kind = (code == 5).then_some("stock_not_found");
        assert_eq!(report["error"]["kind"].as_str(), kind, "{report}");
    }
}

#[tokio::test]
async fn every_command_has_the_same_exit_code_if_the_cluster_is_down() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let ports = [closed_port().await, closed_port().await, closed_port().await, closed_port().await];
    let addresses = ports.each_ref().map(|(_, address)| *address);
    let config = write_config(directory.path(), addresses);
    let url = format!("http://{}", addresses[0]);
    ended(&bazaar(&fake, &["orders", "--url", &url]).await, 3, "bazaar cluster start");
    ended(&bazaar(&fake, &["trade", "buy", "BoarCo", "1", "--url", &url]).await, 3, "bazaar cluster start");
    ended(&bazaar(&fake, &["ready", &url]).await, 3, "is not ready");
    ended(&bazaar(&fake, &["ready", "--live", &url]).await, 3, "is not live");
    ended(&bazaar(&fake, &["init", "--config", &config, "--wait-s", "0"]).await, 3, "run this command again");
    ended(&bazaar(&fake, &["members", "list", "--config", &config]).await, 3, "bazaar status");
    let backup = directory.path().join("backup");
    ended(&bazaar(&fake, &["backup", backup.to_str().unwrap(), "--config", &config]).await, 3, "bazaar status");
}

#[tokio::test]
async fn a_process_can_be_live_without_being_ready() {
    let fake = Fake::start().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let routes = axum::Router::new()
        .route("/livez", axum::routing::get(async || "ok"))
        .fallback(async || axum::http::StatusCode::SERVICE_UNAVAILABLE);
    tokio::spawn(axum::serve(listener, routes).into_future());
    ended(&bazaar(&fake, &["ready", &url]).await, 3, "is not ready");
    ended(&bazaar(&fake, &["ready", "--live", &url]).await, 0, "");
}

#[tokio::test]
async fn status_fails_if_no_replica_lets_it_in_although_the_frontend_trades() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let service = listener.local_addr().unwrap();
    let routes = axum::Router::new().fallback(async || {
        let error = json!({"error": {"code": 403, "message": "not an operator", "kind": "forbidden"}});
        (axum::http::StatusCode::FORBIDDEN, axum::Json(error))
    });
    tokio::spawn(axum::serve(listener, routes).into_future());
    let addresses = [fake.another().await, service, fake.another().await, fake.another().await];
    let config = write_config(directory.path(), addresses);
    ended(&bazaar(&fake, &["status", "--config", &config]).await, 1, "not permitted to read the status");
}

#[tokio::test]
async fn invalid_arguments_have_exit_code_2() {
    let fake = Fake::start().await;
    ended(&bazaar(&fake, &["stocks", "--url", "nonsense"]).await, 2, "--url");
    ended(&bazaar(&fake, &["sweep", "--url-uncached", "ftp://host"]).await, 2, "ftp://host");
    ended(&bazaar(&fake, &["ready", "127.0.0.1:16006"]).await, 2, "http://host:port");
    ended(&bazaar(&fake, &["stocks", "--certificate", "a.pem"]).await, 2, "--certificate-key");
    ended(&bazaar(&fake, &["stocks", "--certificate", "a", "--certificate-key", "b"]).await, 2, "--ca");
    let endless = u64::MAX.to_string();
    for command in
        [["ready", "--wait-s"], ["init", "--wait-s"], ["workload", "--deadline-s"], ["workload", "--retry-s"]]
    {
        ended(&bazaar(&fake, &[&command[..], &[&endless]].concat()).await, 2, command[1]);
    }
}

#[tokio::test]
async fn a_trade_has_an_unknown_outcome_after_a_proxy_error_but_not_after_a_tls_error() {
    let fake = Fake::start().await;
    let buy = ["trade", "buy", "BoarCo", "1", "--key", "k"];
    fake.state().foreign_trades = 1;
    let unknown = bazaar(&fake, &buy).await;
    ended(&unknown, 4, "--key k");
    let stderr = text(&unknown.stderr);
    assert!(stderr.contains("error: outcome unknown: ") && stderr.contains("Bad Gateway"), "{stderr}");
    let again = bazaar(&fake, &[&buy[..], &["--output", "json"]].concat()).await;
    assert_eq!(serde_json::from_slice::<Value>(&again.stdout).unwrap()["replayed"], 1);
    let url = fake.url().replace("http:", "https:");
    ended(&bazaar(&fake, &[&buy[..4], &["--url", &url]].concat()).await, 1, "does not use TLS");
    assert_eq!(fake.state().keys.len(), 2);
}

#[tokio::test]
async fn errors_explain_invalid_arguments() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    ended(&bazaar(&fake, &["trade", "buy", "BoarCo", "-1"]).await, 2, "whole number from 1");
    ended(&bazaar(&fake, &["order", "abc"]).await, 2, "expected a whole number");
    ended(&bazaar(&fake, &["basket", "show", "x"]).await, 2, "error: invalid value 'x' for '<ID>': expected a whole");
    ended(&bazaar(&fake, &["orders", "--after", "x"]).await, 2, "expected a whole number");
    ended(&bazaar(&fake, &["log", "--replica", "9", "--config", &config]).await, 2, "unknown replica 9");
    let file = directory.path().join("backup").display().to_string();
    ended(&bazaar(&fake, &["backup", &file, "--replica", "9", "--config", &config]).await, 2, "unknown replica 9");
}

#[tokio::test]
async fn an_explicit_configuration_must_be_readable() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    ended(&bazaar(&fake, &["query", "BoarCo", "--config", "no/such/file"]).await, 1, "--config");
    let mut named = command(&fake, &["query", "BoarCo"]);
    ended(&named.env("BAZAAR_CONFIG", "no/such/file").output().await.unwrap(), 1, "no/such/file");
    let path = directory.path().join("cluster.toml");
    std::fs::write(&path, "[frontend]\npublic = 8080\n").unwrap();
    ended(&bazaar(&fake, &["query", "BoarCo", "--config", path.to_str().unwrap()]).await, 1, "line 2: ");
    // Without an explicit one, the default address is used.
    let mut elsewhere = command(&fake, &["query", "BoarCo", "--stale"]);
    ended(&elsewhere.current_dir(directory.path()).output().await.unwrap(), 0, "");
}

#[tokio::test]
async fn colours_depend_on_the_flag_the_environment_and_the_terminal() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let is_coloured = async |args: &[&str], variables: &[(&str, &str)]| {
        let arguments = [&["status", "--config", config.as_str()], args].concat();
        let output = in_time(command(&fake, &arguments).envs(variables.iter().copied()).output()).await.unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout).contains('\x1b')
    };
    assert!(!is_coloured(&[], &[]).await, "a file is not a terminal");
    assert!(is_coloured(&["--color", "always"], &[("NO_COLOR", "1")]).await);
    assert!(is_coloured(&[], &[("CLICOLOR_FORCE", "1")]).await);
    assert!(is_coloured(&[], &[("BAZAAR_COLOR", "always")]).await);
    assert!(!is_coloured(&[], &[("CLICOLOR_FORCE", "1"), ("NO_COLOR", "1")]).await);
    assert!(!is_coloured(&["--color", "never"], &[("CLICOLOR_FORCE", "1")]).await);
}

#[tokio::test]
async fn environment_variables_set_flags_and_the_command_line_wins() {
    let fake = Fake::start().await;
    for _ in 0..3 {
        ended(&bazaar(&fake, &["trade", "buy", "BoarCo", "1"]).await, 0, "");
    }
    let numbers = async |args: &[&str]| {
        let mut command = command(&fake, &[&["orders"], args].concat());
        command.env("BAZAAR_ORDERS_LIMIT", "2").env("BAZAAR_OUTPUT", "json");
        let output = in_time(command.output()).await.unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let orders = report["orders"].as_array().unwrap();
        orders.iter().map(|order| order["number"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(numbers(&[]).await, [2, 3]);
    assert_eq!(numbers(&["--after", "0"]).await, [1, 2]);
    assert_eq!(numbers(&["--limit", "1"]).await, [3]);
    assert_eq!(numbers(&["--stock", "BoarCo", "--limit", "1"]).await, [3]);
    assert_eq!(numbers(&["--stock", "GameStart"]).await, [0_u64; 0]);
    // A variable that conflicts with the command line, or turns its flag off, counts as unset.
    let with = async |variable: &str, line: &str| {
        let (name, value) = variable.split_once('=').unwrap();
        let mut command = command(&fake, &Vec::from_iter(line.split(' ')));
        in_time(command.env(name, value).output()).await.unwrap()
    };
    for (variable, line, rows) in [
        ("BAZAAR_ORDERS_LIMIT=1", "orders --all --output csv", 3),
        ("BAZAAR_ORDERS_ALL=1", "orders --limit 1 --output csv", 1),
        ("BAZAAR_ORDERS_ALL=0", "orders --limit 2 --output csv", 2),
    ] {
        let output = with(variable, line).await;
        assert_eq!(text(&output.stdout).matches("BoarCo").count(), rows, "{variable}: {output:?}");
    }
    ended(&with("BAZAAR_WORKLOAD_ALL_STOCKS=1", "workload --stock Nobody").await, 5, "Nobody not found");
    ended(&with("BAZAAR_STATUS_WIDE=0", "status --history --config no/such/file").await, 1, "no/such/file");
    ended(&with("BAZAAR_BASKET_HOLDS_CANCEL=0", "basket holds --config no/such/file").await, 1, "no/such/file");
    ended(&with("BAZAAR_BASKET_HOLDS_CANCEL=1", "basket holds").await, 2, "--made-by");
    ended(&with("BAZAAR_STATUS_WIDE=0", "status --history --wide").await, 2, "cannot be used with");
    let check = ["check", "--config", "no/such/file"];
    for value in ["0", "false", "1", "true"] {
        let mut command = command(&fake, &check);
        let output = in_time(command.env("BAZAAR_CHECK_ALLOW_UNREACHABLE", value).output()).await.unwrap();
        // The value is valid, so the command gets as far as its configuration.
        ended(&output, 1, "no/such/file");
    }
}

#[tokio::test]
async fn completions_and_manual_pages_are_available_as_text_and_json() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let pages = directory.path().join("man");
    let json = async |args: &[&str]| {
        let output = bazaar(&fake, &[args, &["--output", "json"]].concat()).await;
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_else(|error| panic!("{args:?}: {error}"))
    };
    assert!(json(&["completions", "bash"]).await["text"].as_str().unwrap().contains("_bazaar"));
    let page = json(&["man"]).await;
    assert_eq!(page["name"], "bazaar.1");
    assert!(page["text"].as_str().unwrap().contains("\n.TH BAZAAR 1 "), "{page}");
    let written = json(&["man", "--dir", pages.to_str().unwrap()]).await;
    assert_eq!(written["pages"].as_array().unwrap().len(), std::fs::read_dir(&pages).unwrap().count());
    let summary = format!("wrote {} pages to {}\n", written["pages"].as_array().unwrap().len(), pages.display());
    assert_eq!(text(&bazaar(&fake, &["man", "--dir", pages.to_str().unwrap()]).await.stdout), summary);
    let printed = bazaar(&fake, &["completions", "zsh"]).await;
    assert!(text(&printed.stdout).starts_with("#compdef bazaar"), "{}", text(&printed.stdout));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /dev/full")]
async fn a_full_disk_is_an_error_but_a_closed_pipe_is_not() {
    let fake = Fake::start().await;
    ended(&bazaar(&fake, &["trade", "buy", "BoarCo", "1"]).await, 0, "");
    for words in [
        "stocks",
        "orders --output json",
        "orders --follow --after 0",
        "tokens new till-1 --scope trade",
        "completions bash",
        "man",
        "--help",
    ] {
        let words: Vec<&str> = words.split(' ').collect();
        let into = async |stdout: Stdio| {
            let child = command(&fake, &words).stdout(stdout).stderr(Stdio::piped()).spawn().unwrap();
            in_time(child.wait_with_output()).await.unwrap()
        };
        let full = File::options().write(true).open("/dev/full").unwrap();
        ended(&into(full.into()).await, 1, "cannot write to stdout: No space left on device");
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = into(writer.into()).await;
        ended(&output, 0, "");
        assert!(!text(&output.stderr).contains("error"), "{words:?}: {}", text(&output.stderr));
    }
}

#[tokio::test]
async fn a_retry_that_cannot_connect_names_its_key_for_the_shell() {
    let fake = Fake::start().await;
    let (_socket, address) = closed_port().await;
    let url = format!("http://{address}");
    for line in ["trade buy BoarCo 1", "return 1", "basket new buy BoarCo 1"] {
        let output = bazaar(&fake, &Vec::from_iter(line.split(' ').chain(["--key=-it's", "--url", &url]))).await;
        ended(&output, 4, r#"--key="-it's""#);
        ended(&output, 4, &format!("error: outcome unknown (cannot connect to {url}; "));
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /dev/full")]
async fn a_change_whose_result_cannot_be_written_says_that_it_succeeded_and_names_its_key() {
    let server = Canned::start().await;
    let receipt = json!({"name": "lamp", "stock_version": 6, "shortfall": 0});
    for (line, path, data) in [
        ("buy lamp 3", "/orders", order(7, json!({}))),
        ("return 7", "/orders/7/returns", order(8, json!({"type": "sell", "returns": 7}))),
        ("basket return 5", "/baskets/5/returns", json!({"orders": [8], "total": -7.5})),
        ("stocks restock lamp 4 --token t", "/admin/stocks", receipt),
    ] {
        server.data(&format!("POST {path}"), data);
        let full = File::options().write(true).open("/dev/full").unwrap();
        let child = server.command(line).stdout(full).stderr(Stdio::piped()).spawn().unwrap();
        let output = in_time(child.wait_with_output()).await.unwrap();
        let key = server.change().key.unwrap();
        let message = format!("succeeded, but its result was not written; retry safely with --key {key}");
        assert!(output.status.code() == Some(1) && text(&output.stderr).contains(&message), "{line}: {output:?}");
    }
}

#[tokio::test]
async fn a_token_goes_to_another_machine_without_tls_only_if_the_user_allows_it() {
    let fake = Fake::start().await;
    // This address reaches the fake, although it is not a loopback address.
    let url = fake.url().replace("127.0.0.1", "0.0.0.0");
    let directory = tempfile::tempdir().unwrap();
    let (_reserved, closed) = closed_port().await;
    let service = url.trim_start_matches("http://").parse().unwrap();
    let (_reserved, peers) = closed_port().await;
    let (_reserved, admin) = closed_port().await;
    let config = write_config(directory.path(), [closed, service, peers, admin]);
    for command in [
        &["buy", "BoarCo", "1", "--token", "secret", "--url", &url][..],
        &["ready", &url, "--token", "secret"],
        &["bench", "--token", "secret", "--url", &url],
        &["status", "--token", "secret", "--config", &config],
        &["members", "list", "--token", "secret", "--config", &config],
    ] {
        ended(&bazaar(&fake, command).await, 2, "--token-over-http");
    }
    let buy = ["buy", "BoarCo", "1", "--url", &url];
    ended(&bazaar(&fake, &buy).await, 0, "");
    assert!(fake.state().authorizations.is_empty());
    ended(&bazaar(&fake, &[&buy[..], &["--token", "secret", "--token-over-http"]].concat()).await, 0, "");
    assert_eq!(fake.state().authorizations, ["Bearer secret"]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "counts the open files of glibc's loader")]
async fn a_runtime_that_cannot_start_is_an_error_in_the_selected_format() {
    // One free descriptor is enough for the loader, but not for the runtime.
    let line = "exec 3<&- && ulimit -n 4 && exec \"$0\" completions bash --output json";
    let mut shell = tokio::process::Command::new("sh");
    let output = in_time(shell.args(["-c", line, env!("CARGO_BIN_EXE_bazaar")]).kill_on_drop(true).output()).await;
    ended(&output.unwrap(), 1, r#""message":"cannot start the runtime: Too many open files"#);
}
