//! `bazaar cluster start`, and `bazaar cluster restart` for all processes.

use std::{fs, os::unix::fs::PermissionsExt};

use bazaar_protocol::ErrorKind;
use bazaar_runtime::security::tls::http_client;
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use super::{ALL, Local};
use crate::{
    operations::scripted::printed,
    support::{ended, in_time, text, until},
};

/// Gives a frontend ports that refuse connections and pass for free, but that no other test gets.
fn reserve_ports(local: &Local, frontend: &str) -> [TcpSocket; 2] {
    let sockets = [(); 2].map(|()| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    });
    let [public, admin] = sockets.each_ref().map(|socket| socket.local_addr().unwrap());
    local.listens(frontend, &format!("public {public}\nadmin {admin}"));
    sockets
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_start_waits_until_the_cluster_trades_and_says_where_to_find_it() {
    let local = Local::with(&ALL).await;
    let frontend = &local.scripted.frontend;
    frontend.reply("GET /ui/page.css", [Ok(Value::Null)]);
    // The frontend is ready, and then an election interrupts the trades.
    frontend.reply("GET /readyz", [Ok(Value::Null), Err(ErrorKind::NoLeader), Ok(Value::Null)]);
    let output = local.run("cluster start").await;
    let expected = format!(
        "all processes are already running; nothing changed\n\
         the cluster is ready, replica 1 leads\n  \
           frontend:      http://{public}\n  \
           dashboard:     http://{public}/ui#token={token}\n  \
           Raft state:    http://{admin}/admin/raft\n  \
           data and logs: {data}\n",
        public = local.config.frontend.public,
        token = fs::read_to_string(local.data.join("playground-token")).unwrap(),
        admin = local.config.replicas[0].admin,
        data = local.data.display(),
    );
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), expected), "{output:?}");
    assert!(!text(&output.stderr).contains("has changed"), "{output:?}");

    frontend.reply("GET /ui/page.css", [Err(ErrorKind::NotFound)]);
    let stocks = (10..21).map(|number| format!("[[stock]]\nname = 'New{number}'\nprice = 1\nquantity = 1\n"));
    fs::write(local.scripted.path("stocks.toml"), String::from_iter(stocks)).unwrap();
    let output = local.run("cluster start").await;
    printed(&output, 0, "some stocks in the stocks file are not listed");
    let stdout = text(&output.stdout);
    assert!(!stdout.contains("dashboard") && stdout.matches("bazaar stocks add New").count() == 10, "{stdout}");

    // The last stock of the file counts too.
    fs::write(local.scripted.path("stocks.toml"), "[[stock]]\nname = 'Last'\nprice = 1\nquantity = 1\n").unwrap();
    printed(&local.run("cluster start").await, 0, "bazaar stocks add Last");

    // The catalog's variable overrides the configuration.
    fs::write(local.scripted.path("other.toml"), "[[stock]]\nname = 'Other'\nprice = 1\nquantity = 1\n").unwrap();
    let output = in_time(local.command("cluster start").env("BAZAAR_CATALOG_STOCKS", "other.toml").output()).await;
    printed(&output.unwrap(), 0, "bazaar stocks add Other");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_frontend_that_other_machines_can_reach_gets_no_token_in_its_url() {
    let mut local = Local::with(&ALL[..4]).await;
    let port = local.config.frontend.public.port();
    let admin = local.config.frontend.admin;
    local.listens("frontend", &format!("public 0.0.0.0:{port}\nadmin {admin}"));
    local.start(local.label("frontend")).await;
    local.scripted.frontend.reply("GET /ui/page.css", [Ok(Value::Null)]);
    printed(&local.run("cluster start").await, 0, &format!("dashboard:     http://127.0.0.1:{port}/ui\n"));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_start_names_a_paused_process_once_and_fails_without_a_majority() {
    let local = Local::with(&ALL).await;
    // The leader's events show that a pause has caused no election.
    local.scripted.replica(1).reply("GET /admin/events", [Ok(json!([]))]);
    printed(&local.run("cluster pause 2").await, 0, "paused replica-2");
    let output = local.run("cluster start").await;
    printed(&output, 0, "\nreplica-2 is paused; resume it with: ");
    assert!(text(&output.stdout).starts_with("the cluster is ready"), "{output:?}");

    printed(&local.run("cluster pause 3").await, 0, "no majority is left: 1 of 3 replicas, but 2 are needed");
    for line in ["cluster start", "cluster status"] {
        let output = local.run(line).await;
        ended(&output, 3, "the cluster accepts no trades; ");
        assert_eq!(text(&output.stderr).matches("replica-3 is paused").count(), 1, "{output:?}");
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_start_counts_a_running_frontend_that_no_start_has_recorded() {
    let mut local = Local::with(&ALL).await;
    let fake = &local.scripted.fake;
    local.listens("frontend-2", &format!("public {}\nadmin {}", fake.another().await, fake.another().await));
    local.start(local.label("frontend-2")).await;
    printed(&local.run("cluster start").await, 0, "nothing changed");
    assert_eq!(fs::read_to_string(local.data.join("frontends")).unwrap(), "2\n");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_process_that_cannot_be_launched_is_reported_and_the_others_keep_running() {
    let mut local = Local::with(&ALL).await;
    let _reserved = reserve_ports(&local, "frontend-2");
    fs::create_dir(local.data.join("log/frontend-2.log")).unwrap();
    local
        .scripted
        .replica(3)
        .reply("GET /readyz", [Err(ErrorKind::NoLeader), Err(ErrorKind::NoLeader), Ok(Value::Null)]);
    let output = local.run("cluster start --frontends 2").await;
    ended(&output, 0, "cannot write the log");
    let stderr = text(&output.stderr);
    assert!(!stderr.contains("did not start") && !stderr.contains("is not ready"), "{stderr}");
    let probe = http_client().build().unwrap().get(format!("http://{}/readyz", local.scripted.replica(3).address()));
    assert!(probe.send().await.unwrap().status().is_success(), "it has not waited for the others");
    assert_eq!(local.alive(), [true; 5]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_first_start_that_cannot_launch_a_process_creates_no_cluster_and_stops_what_it_has_launched() {
    let mut local = Local::with(&ALL).await;
    fs::remove_file(local.data.join("bootstrapped")).unwrap();
    let _reserved = ["frontend-2", "frontend-3"].map(|name| reserve_ports(&local, name));
    fs::create_dir(local.data.join("log/frontend-3.log")).unwrap();
    ended(&local.run("cluster start --frontends 3").await, 1, "error: cannot write the log");
    assert!(local.data.join("log/frontend-2.log").exists(), "it has not launched frontend-2");
    for file in ["run/frontend-2.pid", "bootstrapped", "frontends"] {
        assert!(!local.data.join(file).exists(), "{file}");
    }
    assert!(local.scripted.replica(1).requests("GET /admin/bootstrap").is_empty());
    assert_eq!(local.alive(), [true; 5]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_start_refuses_to_mix_processes_with_and_without_tls() {
    let mut local = Local::with(&ALL[..4]).await;
    let mut label = local.label("frontend");
    let tls = "[tls]\nca = 'certs/ca.pem'\ncertificate = 'certs/{process}.pem'\nkey = 'certs/{process}.key'\n";
    let with_tls = format!("{}{tls}", label["config_text"].as_str().unwrap());
    label["config_text"] = json!(with_tls);
    local.start(label).await;
    let refused = "[tls] was added or removed; restart all processes with: ";
    let output = local.run("cluster start").await;
    ended(&output, 1, refused);
    ended(&output, 1, "has changed since frontend started; apply the change with: ");
    assert_eq!(text(&output.stderr).matches(" cluster restart --").count(), 2, "{output:?}");

    local.children.pop().unwrap().kill().await.unwrap();
    ended(&local.run("certs init --dir certs").await, 0, "");
    fs::write(local.scripted.path("cluster.toml"), with_tls).unwrap();
    ended(&local.run("cluster start").await, 1, refused);
    assert_eq!(local.alive(), [true; 4]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_start_renews_the_certificates_of_a_secure_cluster_only_if_it_has_something_to_start() {
    let mut local = Local::with(&[]).await;
    // So each start ends after its preparations.
    local.listens("catalog", "");
    let refused = "is from a different release";
    ended(&local.run("cluster start --secure").await, 1, refused);
    let file = local.data.join("cluster-credentials/catalog.pem");
    let mut earlier = fs::read(&file).unwrap();
    for (names, renews) in [(&ALL[..1], true), (&ALL[1..], false)] {
        for name in names {
            local.start(local.label(name)).await;
        }
        ended(&local.run("cluster start --secure").await, 1, refused);
        let now = fs::read(&file).unwrap();
        assert_eq!(now != earlier, renews);
        earlier = now;
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_secure_restart_issues_a_missing_certificate_and_does_not_wait_after_a_failed_handshake() {
    let mut local = Local::with(&[]).await;
    // So this start only creates the certificates.
    local.listens("catalog", "");
    ended(&local.run("cluster start --secure").await, 1, "is from a different release");
    let catalog = local.config.catalog.service.clone();
    local.listens("catalog", &format!("service {catalog}"));
    local.start(local.label("catalog")).await;
    let certificate = local.data.join("cluster-credentials/catalog.pem");
    fs::remove_file(&certificate).unwrap();
    // Its address responds without TLS.
    ended(&local.run("cluster restart catalog").await, 1, &format!("catalog: cannot connect to https://{catalog}: "));
    assert!(certificate.exists());
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn only_the_first_start_takes_a_lone_note_of_corruption_for_a_stray_one() {
    let local = Local::with(&[]).await;
    // So each start ends after its preparations.
    local.listens("catalog", "");
    let note = local.data.join("replica-2/CORRUPT");
    fs::create_dir(local.data.join("replica-2")).unwrap();
    fs::write(&note, "").unwrap();
    ended(&local.run("cluster start").await, 1, "is from a different release");
    assert!(note.exists());
    fs::remove_file(local.data.join("bootstrapped")).unwrap();
    ended(&local.run("cluster start").await, 1, "is from a different release");
    assert!(!note.exists());
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_restart_replaces_every_process_and_appends_to_its_log() {
    let mut local = Local::with(&ALL).await;
    fs::write(local.data.join("log/catalog.log"), "earlier\n").unwrap();
    let output = local.run("cluster restart").await;
    assert!(output.status.success() && text(&output.stdout).starts_with("the cluster is ready"), "{output:?}");
    assert_eq!(local.alive(), [false; 5]);
    let config = local.data.with_file_name("cluster.toml");
    let data = local.data.display();
    let config = config.display();
    for (name, expected) in [
        ("replica-2", format!("--id 2 --config {config} --data {data}/replica-2 --allow-isolation\n")),
        ("catalog", format!("earlier\n--config {config} --data {data}/catalog\n")),
    ] {
        let log = || fs::read_to_string(local.data.join(format!("log/{name}.log"))).unwrap();
        until(|| log().contains("--config")).await;
        assert_eq!(log(), expected);
    }
    assert_eq!(local.data.join("log/replica-2.log").metadata().unwrap().permissions().mode() & 0o077, 0);
    let report: Value = serde_json::from_slice(&local.run("cluster restart --output json").await.stdout).unwrap();
    assert_eq!(report["started"], json!(ALL));
    printed(&local.run("cluster stop").await, 0, "stopped\n");
}
