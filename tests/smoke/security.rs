//! A cluster with TLS and tokens.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, refusal::check_error, tokens::tokens_file};
use bazaar_protocol::ErrorKind;
use serde_json::json;
use tempfile::TempDir;

#[tokio::test]
async fn trades_need_a_token_in_addition_to_a_certificate() -> Result<()> {
    let directory = TempDir::new()?;
    let cluster = Cluster::start_with_tls(1, &tokens_file(&directory)?).await?;
    check_error(&cluster.trade("k", "S1", "buy", 1).await?, ErrorKind::Unauthenticated, "missing token")?;
    cluster.run_bazaar("buy", &["buy", "S1", "2", "--token", "till"]).await?;
    let shown = cluster.run_json("lookup", &["lookup", "S1", "--token", "till"]).await?;
    ensure!(shown["stock"]["trade_volume"] == 2, "expected only the trade with the token, got {shown}");
    let records = cluster.directory().join("acknowledged");
    let path = records.to_str().context("the path is not UTF-8")?;
    let workload = [
        "workload",
        "--all-stocks",
        "--requests",
        "500",
        "--clients",
        "2",
        "--prob",
        "0.5",
        "--records",
        path,
        "--token",
        "till",
    ];
    cluster.run_bazaar("workload", &workload).await?;
    // Keys are visible only with the token that sent them.
    cluster.run_bazaar("check", &["check", "--records", path, "--token", "till"]).await?;
    cluster.run_bazaar("check", &["check", "--token", "shop"]).await?;

    // A bound token does not see the sales to other accounts, so its preview of a count would be wrong.
    let file = cluster.directory().join("count.csv");
    fs::write(&file, "name,quantity\nS1,5\n")?;
    let file = file.to_string_lossy();
    let counted_at = "--counted-at=2020-01-01T00:00:00Z";
    let count = ["stocks", "import", &file, "--update", "--dry-run", counted_at, "--token", "alice"];
    cluster.run_refused(&count, 1, "must read the orders of all accounts").await?;
    Ok(())
}

/// A request is logged before it can fail. All of these fail, so they change nothing.
#[tokio::test]
async fn restores_and_membership_changes_are_logged_in_one_line_with_their_caller() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    let plan = json!({"cluster_id": "restored-1", "backup": "", "last_basket": 0, "members": [], "old_voters": []});
    let add = json!({"action": "add", "id": 9, "service": "", "peers": "one\ntwo", "admin": ""});
    for (path, body, action) in [
        ("restore/backup", json!({}), "receive a backup for a restore"),
        ("restore", json!({"plan": null, "discard_orders": null}), "set the data aside"),
        ("restore", json!({"plan": plan, "discard_orders": null}), "set the data aside and restore cluster"),
        ("members", add, r#"add replica 9 at "one\ntwo""#),
        ("members", json!({"action": "promote", "id": 9}), "promote replica 9"),
    ] {
        let response =
            cluster.client().post(format!("{}/admin/{path}", cluster.admin_url(1))).json(&body).send().await?;
        ensure!(!response.status().is_success(), "{action} has succeeded");
        let log = cluster.wait_logged(Name::Replica(1), &format!("requested: {action}")).await?;
        let line = log.lines().rfind(|line| line.contains(action)).unwrap_or_default();
        ensure!(["127.0.0.1:", "operator", "test"].iter().all(|part| line.contains(part)), "{line}");
    }
    Ok(())
}
