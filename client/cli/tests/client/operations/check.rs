//! What `bazaar check` compares, and that it passes nothing that it could not read.

use std::fs;

use axum::{Router, routing::get};
use bazaar_protocol::ErrorKind;
use futures::future::join_all;
use serde_json::{Value, json};

use super::scripted::{CLUSTER, OTHER_CLUSTER, Scripted, unpadded, with};
use crate::support::{closed_port, ended};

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
    // A catalog without a lease would refuse a current read.
    assert_eq!(cluster.catalog.requests("GET /stocks"), ["GET /stocks?consistency=stale"; 3]);
}

#[tokio::test]
async fn records_of_another_cluster_count_as_lost_orders_only_after_a_restore() {
    let cluster = Scripted::start().await;
    let output = cluster.run("check --records records").await;
    let missing = "cannot read records records: the file does not exist; create it with: bazaar workload --records ";
    cluster.ended(&output, 1, missing);
    ended(&output, 1, &format!("--records {}\n", cluster.word("records")));
    let record = json!({
        "number": 1, "name": "BoarCo", "type": "buy", "quantity": 1, "stock_version": 2, "key": "k",
        "cluster_id": OTHER_CLUSTER,
    });
    fs::write(cluster.path("records"), format!("{record}\n")).unwrap();
    let failed = failures(&cluster, "check --records records").await;
    let foreign = format!(
        "records belong to this cluster: they belong to cluster {OTHER_CLUSTER}, but this is cluster {CLUSTER};"
    );
    assert!(matches!(&failed[..], [only] if only.starts_with(&foreign)), "{failed:?}");

    for id in [OTHER_CLUSTER, "restored-0190000000000abc"] {
        cluster.frontend.amend("GET /leader", json!({"cluster_id": id}));
        let failed = failures(&cluster, "check --records records").await;
        assert!(
            matches!(&failed[..], [only] if only.starts_with("no acknowledged order is lost: missing")),
            "{failed:?}"
        );
    }
}

/// Runs a check, and returns all rows, one on each line.
async fn rows(cluster: &Scripted, line: &str) -> String {
    let output = cluster.run(&format!("{line} --output json")).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let text = |row: &Value| {
        let verdict = if row["passed"] == true { "PASS" } else { "FAIL" };
        let unchecked = row["unchecked"].as_str().map(|what| format!(" [not {what}]")).unwrap_or_default();
        format!("{verdict} {}: {}{unchecked}\n", row["name"].as_str().unwrap(), row["details"].as_str().unwrap())
    };
    cluster.plain(String::from_iter(report["checks"].as_array().unwrap().iter().map(text)).as_bytes())
}

fn set_orders(cluster: &Scripted, counts: [u64; 3]) {
    cluster.fake.make_orders(3);
    cluster.replicas.iter().zip(counts).for_each(|(it, orders)| it.amend("GET /health", json!({"orders": orders})));
}

#[tokio::test]
async fn every_rule_gets_a_row_once_the_replicas_have_caught_up() {
    let cluster = Scripted::start().await;
    set_orders(&cluster, [3, 2, 3]);
    // The check looks three times before it compares the counts.
    cluster.replica(2).amend_after("GET /health", 5, json!({"orders": 3}));
    for (id, checked, problems) in [(1, 9, json!([])), (2, 8, json!(["basket 4 is short"])), (3, 7, json!([]))] {
        let finding = |invariant, problems| json!({"invariant": invariant, "checked": checked, "problems": problems});
        let audit = json!([finding("baskets add up", problems), finding("holds add up", json!([]))]);
        cluster.replica(id).reply("GET /admin/audit", [Ok(audit)]);
    }
    fs::write(cluster.path("records"), "").unwrap();
    let expected = "
        PASS replicas are reachable: 3 of 3
        PASS records can be read: 0 can be checked [not acknowledged orders, because the file has none]
        PASS digests are equal: abababab at order 3
        PASS replicas have the same number of orders: 3
        PASS order numbers have no gaps: 1..3
        PASS keys are unique: 3 keys
        PASS versions increase with every order: 1 traded stock
        PASS the events add up to on_hand and held: 3 listed stocks
        PASS replicas, catalog, frontend agree on stocks: 5 copies
        FAIL baskets add up: replica 2: basket 4 is short
        PASS holds add up: 9 checked";
    assert_eq!(rows(&cluster, "check --records records").await, unpadded(expected));
    assert!(cluster.replica(2).is_settled());
}

#[tokio::test]
async fn without_a_majority_the_check_compares_what_the_replicas_have_and_does_not_wait() {
    let cluster = Scripted::start().await;
    set_orders(&cluster, [3, 2, 3]);
    let voters = [1, 2, 3, 4].map(|id| json!({"id": id, "service": ""}));
    cluster.replicas.iter().for_each(|it| it.amend("GET /health", json!({"voters": voters})));
    let (_reserved, closed) = closed_port().await;
    let fourth =
        format!("[[replica]]\nid = 4\nservice = '{closed}'\npeers = 'localhost:0'\nadmin = 'localhost:0'\n[catalog]");
    cluster.edit_config("[catalog]", &fourth);
    cluster.replica(3).set_down(true);
    cluster.frontend.reply("GET /orders", [Err(ErrorKind::NoQuorum)]);
    let found = rows(&cluster, "check --allow-unreachable").await;
    let end = "[not 2 of 4 replicas]
        PASS digests are equal: abababab at order 2
        FAIL replicas have the same number of orders: replica 1: 3, replica 2: 2; see 'bazaar status'
        FAIL orders can be read: cannot read the orders after 0 from http://<frontend>: no_quorum; see 'bazaar status'";
    assert!(found.contains(&unpadded(end)), "{found}");
    assert_eq!(cluster.frontend.requests("GET /orders").len(), 1);
}

#[tokio::test]
async fn each_frontend_of_a_setup_is_checked() {
    let cluster = Scripted::start().await;
    let (_reserved, closed) = closed_port().await;
    fs::write(cluster.path("listen.environment"), "").unwrap();
    cluster.edit_config(&cluster.frontend.address(), &closed.to_string());
    cluster.frontend.reply("GET /livez", [Ok(json!({}))]);
    let failed = failures(&cluster, "check").await;
    let down = format!("frontends are reachable: 1 of 4; frontend http://{closed} is down (");
    assert!(matches!(&failed[..], [only] if only.starts_with(&down)), "{failed:?}");
    assert_eq!(cluster.frontend.requests("GET /stocks").len(), 1);
    assert_eq!(failures(&cluster, "check --allow-unreachable").await, [""; 0]);
}

#[tokio::test]
async fn a_wrong_stock_is_found_on_a_frontend_that_is_not_the_first() {
    let cluster = Scripted::start().await;
    let first = cluster.fake.overriding(Router::new().route("/livez", get(async || "ok"))).await;
    fs::write(cluster.path("listen.environment"), "").unwrap();
    cluster.edit_config(&cluster.frontend.address(), &first.address.to_string());
    cluster.frontend.reply("GET /livez", [Ok(json!({}))]);
    let mut stocks = json!(Vec::from_iter(cluster.fake.state().stocks.values()));
    stocks[0]["quantity"] = 7.into();
    cluster.frontend.reply("GET /stocks", [Ok(stocks)]);
    let failed = failures(&cluster, "check").await;
    let wrong = format!("the frontend http://{} has 7 at version 1", cluster.frontend.address());
    assert!(matches!(&failed[..], [only] if only.ends_with(&wrong)), "{failed:?}");
}

#[tokio::test]
async fn the_check_reads_all_orders_that_existed_at_its_start_but_does_not_chase_later_events() {
    let cluster = Scripted::start().await;
    let stocks =
        Vec::from_iter(cluster.fake.state().stocks.values().map(|it| with(json!(it), json!({"removed": false}))));
    set_orders(&cluster, [3; 3]);
    for replica in &cluster.replicas {
        let first = json!({"log_index": 0, "events": 1, "stocks": stocks});
        let later = stocks
            .iter()
            .zip(cluster.fake.state().stocks.values())
            .map(|(old, new)| with(old.clone(), json!(new)))
            .collect::<Vec<_>>();
        replica.reply("GET /admin/inventory", [Ok(first), Ok(json!({"log_index": 3, "events": 4, "stocks": later}))]);
    }
    cluster.fake.state().late_events = 100;
    cluster.fake.state().page_items_max = Some(3);
    assert_eq!(failures(&cluster, "check").await, [""; 0]);
    let pages = cluster.frontend.requests("GET /events");
    assert!(pages.len() < 10, "{pages:?}");
}

#[tokio::test]
async fn a_missing_permission_or_an_isolated_replica_is_not_reported_as_a_fault_in_the_data() {
    let cluster = Scripted::start().await;
    cluster.frontend.reply("GET /token", [Ok(json!({"name": "ann", "scopes": ["read"], "account": "ann"}))]);
    ended(&cluster.run("check").await, 0, "");
    cluster.frontend.reply("GET /events", [Err(ErrorKind::InvalidRequest)]);
    ended(&cluster.run("check").await, 5, "not permitted to read the orders of all accounts");
    cluster.frontend.reply("GET /orders", [Err(ErrorKind::Forbidden)]);
    ended(&cluster.run("check").await, 5, "not permitted");
    cluster.replica(3).amend("GET /health", json!({"isolated": true}));
    ended(&cluster.run("check").await, 3, "replica 3 is isolated; reconnect it with: ");
}

#[tokio::test]
async fn the_check_reads_the_events_after_the_last_order_that_the_replicas_have_applied() {
    let cluster = Scripted::start().await;
    cluster.fake.state().late_events = 9;
    cluster.fake.state().page_items_max = Some(3);
    assert_eq!(failures(&cluster, "check").await, [""; 0]);
    assert_eq!(cluster.frontend.requests("GET /events").len(), 4);
}

#[tokio::test]
async fn the_last_order_of_the_replicas_must_be_among_the_events() {
    let cluster = Scripted::start().await;
    set_orders(&cluster, [4; 3]);
    let failed = failures(&cluster, "check").await;
    assert!(failed.iter().any(|row| row.starts_with("order numbers have no gaps: ")), "{failed:?}");
}
