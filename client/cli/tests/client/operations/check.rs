//! `bazaar check` must not pass what it could not read.

use std::fs;

use bazaar_protocol::ErrorKind;
use futures::future::join_all;
use serde_json::{Value, json};

use super::scripted::{OTHER_CLUSTER, Scripted};
use crate::support::ended;

/// Runs a check, and returns each failed row as `name: details`. The exit code must agree.
async fn failures(cluster: &Scripted, line: &str) -> Vec<String> {
    let output = cluster.run(&format!("{line} --output json")).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let failed = report["checks"].as_array().unwrap().iter().filter(|row| row["passed"] == false);
    let text = |row: &Value| format!("{}: {}", row["name"].as_str().unwrap(), row["details"].as_str().unwrap());
    let failed: Vec<_> = failed.map(text).collect();
    assert_eq!(output.status.code(), Some(i32::from(!failed.is_empty())), "{output:?}");
    failed
}

fn corrupt(cluster: &Scripted) {
    cluster.wipe(3);
    cluster.replica(3).amend("GET /health", json!({"problems": [{"id": 3, "problem": "its log is corrupt"}]}));
}

#[tokio::test]
async fn a_copy_that_cannot_be_read_fails_the_check() {
    type Case = (fn(&Scripted), &'static str);
    let cases: [Case; 5] = [
        (corrupt, "replicas are reachable: 2 of 3; replica 3 is down (corrupt;"),
        (
            |it| it.replica(2).reply("GET /admin/audit", [Err(ErrorKind::Internal)]),
            "replicas can be audited: replica 2: internal",
        ),
        (
            |it| it.frontend.reply("GET /events", [Err(ErrorKind::InvalidRequest)]),
            "orders can be read: cannot read the orders after 0",
        ),
        (|it| it.replica(2).reply("GET /admin/inventory", [Err(ErrorKind::Internal)]), "replica 2"),
        (|it| it.frontend.reply("GET /stocks", [Err(ErrorKind::Internal)]), "cannot read the stocks of the frontend"),
    ];
    join_all(cases.map(async |(arrange, reason)| {
        let cluster = Scripted::start().await;
        arrange(&cluster);
        let failed = failures(&cluster, "check").await;
        assert!(!failed.is_empty() && failed.iter().all(|row| row.contains(reason)), "{reason}: {failed:?}");
        // The id would differ in each round, so the check would wait for the copies to settle until its deadline.
        assert!(failed.iter().all(|row| !row.contains("(request ")), "{failed:?}");
    }))
    .await;
}

#[tokio::test]
async fn allow_unreachable_skips_a_corrupt_replica() {
    let cluster = Scripted::start().await;
    corrupt(&cluster);
    assert_eq!(failures(&cluster, "check --allow-unreachable").await, [""; 0]);
}

#[tokio::test]
async fn a_catalog_that_catches_up_passes() {
    let cluster = Scripted::start().await;
    let stocks = json!(Vec::from_iter(cluster.fake.state().stocks.values()));
    cluster.catalog.reply("GET /stocks", [Ok(json!([])), Ok(json!([])), Ok(stocks)]);
    assert_eq!(failures(&cluster, "check").await, [""; 0]);
}

#[tokio::test]
async fn records_of_another_cluster_count_as_lost_orders_only_after_a_restore() {
    let cluster = Scripted::start().await;
    ended(&cluster.run("check --records records").await, 1, "the file does not exist; create it with: ");
    let record = json!({
        "number": 1, "name": "BoarCo", "type": "buy", "quantity": 1, "stock_version": 2, "key": "k",
        "cluster_id": OTHER_CLUSTER,
    });
    fs::write(cluster.path("records"), format!("{record}\n")).unwrap();
    let failed = failures(&cluster, "check --records records").await;
    let foreign = format!("records belong to this cluster: they belong to cluster {OTHER_CLUSTER}");
    assert!(matches!(&failed[..], [only] if only.starts_with(&foreign)), "{failed:?}");

    cluster.frontend.amend("GET /leader", json!({"cluster_id": "restored-0190000000000abc"}));
    let failed = failures(&cluster, "check --records records").await;
    assert!(matches!(&failed[..], [only] if only.starts_with("no acknowledged order is lost: missing")), "{failed:?}");
}
