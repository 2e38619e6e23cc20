//! The answers on which the deploy and install scripts rely.

use std::{
    fs,
    os::unix::{fs::symlink, process::ExitStatusExt as _},
    process::ExitStatus,
};

use bazaar_protocol::ErrorKind;
use bazaar_runtime::security::auth::tokens::hash;
use serde_json::json;

use super::scripted::{Scripted, printed};
use crate::support::{closed_port, ended, text};

#[tokio::test]
async fn a_replica_that_is_down_is_named_and_restarts_first() {
    let cluster = Scripted::start().await;
    assert_eq!(text(&cluster.run("deploy silent").await.stderr), "");
    cluster.replica(3).set_down(true);
    printed(&cluster.run("deploy order").await, 0, "replica-3\nreplica-1\nreplica-2\ncatalog\nfrontend\n");
    let warning = format!("warning: replica-3 at {} does not respond (status 502", cluster.replica(3).address());
    ended(&cluster.run("deploy silent").await, 0, &warning);
}

#[tokio::test]
async fn a_step_runs_its_command_if_the_quorum_can_spare_the_replica() {
    let cluster = Scripted::start().await;
    ended(&cluster.run("deploy step replica-2").await, 0, "");
    printed(&cluster.run("deploy step replica-2 -- echo restarted").await, 0, "restarted");
    cluster.replica(2).amend("GET /health", json!({"ready": false}));
    let failed = format!("false failed for replica-2 ({})", ExitStatus::from_raw(1 << 8));
    ended(&cluster.run("deploy step replica-2 -- false").await, 1, &failed);
}

#[tokio::test]
async fn a_step_waits_for_the_quorum_before_it_stops_a_replica_and_for_the_process_afterwards() {
    let cluster = Scripted::start().await;
    let [_, second, third] = &cluster.replicas;
    second.amend("GET /health", json!({"ready": false}));
    second.amend_after("GET /health", 2, json!({"ready": true}));
    ended(&cluster.run("deploy step replica-3").await, 0, "");
    assert_eq!(second.requests("GET /health").len(), 3);

    // Without a command, nothing is expected to come back.
    third.amend("GET /health", json!({"ready": false}));
    ended(&cluster.run("deploy step replica-3").await, 0, "");
    printed(&cluster.run("deploy step replica-2 --stops-nothing -- echo reloaded").await, 0, "reloaded");

    // Another frontend that works does not stand in for this machine's own.
    let link = json!({"address": cluster.fake.address, "state": "up", "known_ms": 9_000});
    cluster.replicas.iter().for_each(|it| it.amend("GET /health", json!({"frontends": [link]})));
    let unready = || Err(ErrorKind::NoLeader);
    for (name, process) in [("catalog", &cluster.catalog), ("frontend", &cluster.frontend)] {
        process.reply("GET /readyz", [Ok(json!({})), unready(), unready(), Ok(json!({}))]);
        ended(&cluster.run(&format!("deploy step {name} -- true")).await, 0, "");
        assert!(process.is_settled(), "{name}");
    }
    let (_reserved, closed) = closed_port().await;
    cluster.edit_config(&cluster.frontend.address(), &closed.to_string());
    let warning = format!("warning: frontend at {closed} does not respond (refused)");
    ended(&cluster.run(&format!("deploy silent --url http://{closed}")).await, 0, &warning);
}

#[tokio::test]
async fn a_bundle_replaces_only_an_earlier_one_of_the_same_host() {
    let cluster = Scripted::start().await;
    for dir in ["ours", "theirs"] {
        let output = cluster.run(&format!("setup 192.0.2.1 192.0.2.2 --dir {dir}")).await;
        printed(&output, 0, "2 hosts tolerate no more failures than 1.\n\nWrote the bundles. Put your own stocks into");
        printed(&output, 0, &format!(" into {dir}/operator/stocks.toml now, "));
        let commands = format!(
            "\n  {dir}/deploy install stock-bazaar_*.deb\n  bazaar --config {dir}/operator/cluster.toml init\n"
        );
        printed(&output, 0, &commands);
        printed(&output, 0, &format!("Renewals need {dir}/ca.key, "));
    }
    let output = cluster.run("setup --dir theirs --rotate trust").await;
    printed(&output, 0, "failures than 1.\n\nWrote the bundles. Install them with:\n\n  theirs/deploy install\n");
    ended(&output, 0, "continue with the 'sign' step");
    // As if the host's files came from another copy of the bundles, with a later change.
    fs::create_dir_all(cluster.path("later/certs")).unwrap();
    for file in ["certs/ca.pem", "certs/replica-1.pem"] {
        fs::copy(cluster.path("ours/host-1").join(file), cluster.path("later").join(file)).unwrap();
    }
    let revisions = fs::read_to_string(cluster.path("ours/host-1/revisions")).unwrap();
    fs::write(cluster.path("later/revisions"), format!("{revisions}later\n")).unwrap();
    fs::create_dir(cluster.path("other")).unwrap();
    symlink("../later/certs", cluster.path("other/certs")).unwrap();
    fs::write(cluster.path("other/revisions"), revisions + "other\n").unwrap();
    for (bundle, installed, code, reason) in [
        ("ours/host-1", "missing", 0, ""),
        ("later", "ours/host-1", 0, ""),
        ("ours/host-1", "later", 1, "this copy could revive revoked tokens"),
        ("other", "later", 1, "this copy could revive revoked tokens"),
        ("ours/host-1", "ours/host-2", 1, "belong to a different host or cluster"),
        ("ours/host-1", "theirs/host-1", 1, "belong to a different host or cluster"),
        ("ours/host-1", "ours/hosts", 1, "cannot read ours/hosts/certs"),
    ] {
        ended(&cluster.run(&format!("deploy check {bundle} {installed}")).await, code, reason);
    }
}

#[tokio::test]
async fn the_firewall_closes_the_internal_ports_of_its_host_and_warns_of_an_open_family() {
    let cluster = Scripted::start().await;
    let config = "
        frontend = { public = '0.0.0.0:80', internal = '0.0.0.0:81', admin = '0.0.0.0:82' }
        catalog = { service = '192.0.2.1:87' }
        replica = [
            { id = 1, service = '192.0.2.1:11', peers = '192.0.2.1:12', admin = '192.0.2.1:13' },
            { id = 2, service = '192.0.2.2:21', peers = '192.0.2.2:22', admin = '192.0.2.2:23' },
        ]";
    fs::write(cluster.path("cluster.toml"), config).unwrap();
    let output = cluster.run("deploy firewall 2 203.0.113.0/24").await;
    let rules = r#"iifname "lo" accept
    ip saddr 203.0.113.0/24 accept
    ip saddr 192.0.2.1 accept
    ip saddr 192.0.2.2 accept
    tcp dport { 21, 22, 23, 81, 82, 87 } drop"#;
    printed(&output, 0, rules);
    assert_eq!(text(&output.stderr), "");

    fs::write(cluster.path("cluster.toml"), config.replace("192.0.2.2", "[2001:db8::2]")).unwrap();
    let output = cluster.run("deploy firewall 2").await;
    printed(&output, 0, "meta nfproto ipv6 accept");
    ended(&output, 0, "only some hosts have a known ipv6 address");
}

#[tokio::test]
async fn a_check_of_the_configuration_includes_the_operator_s_file() {
    let cluster = Scripted::start().await;
    fs::write(cluster.path("operator.toml"), "tokens = 'secret'").unwrap();
    ended(&cluster.run("config check").await, 1, "operator.toml: ");
}

#[tokio::test]
async fn only_a_command_that_sends_requests_needs_the_operator_s_credentials() {
    let cluster = Scripted::start().await;
    fs::write(cluster.path("operator.toml"), "tokens = 'secret'").unwrap();
    for line in ["deploy silent", "deploy order", "deploy step catalog"] {
        ended(&cluster.run(line).await, 1, "operator.toml: ");
    }
    ended(&cluster.run("deploy check bundle installed").await, 0, "");
    printed(&cluster.run("deploy firewall 2").await, 0, "tcp dport");
    printed(&cluster.run("completions fish --output json").await, 0, r#""name": "fish""#);
}

#[tokio::test]
async fn a_new_token_is_shown_once_and_followed_by_the_entry_with_its_hash() {
    let cluster = Scripted::start().await;
    let shown = text(&cluster.run("tokens new till-1 --scope trade").await.stdout);
    let token = shown.lines().next().unwrap();
    let digits = token.strip_prefix("bazaar_").unwrap();
    assert!(digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()), "{token}");
    let entry = format!(":\n\n[[token]]\nname = \"till-1\"\nhash = \"{}\"\nscopes = [\"trade\"]\n", hash(token));
    assert!(shown.ends_with(&entry) && shown.matches(token).count() == 1, "{shown}");
}
