//! A cluster can be upgraded process by process, in any order, while clients trade. `scripts/check-upgrade` builds an
//! earlier version and runs those tests. Data from before cluster version 4 needs a full stop, and is tested always.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};
use bazaar_tests::{Cluster, Name, cluster::wait_success, project, wait_until};
use serde_json::{Value, json};

use crate::commands::local_cluster::Local;

/// The folder with the programs of the earlier version.
const PREVIOUS: &str = "BAZAAR_PREVIOUS_PROGRAMS";
/// More requests than a test can send. SIGTERM ends the workload, which then still checks its orders.
const ENDLESS: &str = "100000000";
const TRADES: usize = 100;

/// Sends a trade without the check against the API description, which changes with the upgrade.
async fn trade(cluster: &Cluster, trade: Value) -> Result<(u16, Value)> {
    let answer = cluster.client().post(format!("{}/orders", cluster.url())).json(&trade).send().await?;
    Ok((answer.status().as_u16(), answer.json().await?))
}

/// The number of acknowledged orders in the file of a workload, which creates it with the first one.
fn acknowledged(records: &Path) -> usize {
    std::fs::read_to_string(records).unwrap_or_default().lines().count()
}

/// Starts a cluster of the earlier version, if there is one.
async fn start_previous() -> Result<Option<Cluster>> {
    let Some(previous) = std::env::var_os(PREVIOUS).map(PathBuf::from) else {
        println!("skipped: {PREVIOUS} is not set; run scripts/check-upgrade");
        return Ok(None);
    };
    let mut cluster = Cluster::prepare("")?;
    cluster.programs = Some(previous);
    cluster.launch_all().await?;
    Ok(Some(cluster))
}

async fn upgrade(order: [Name; 5]) -> Result<()> {
    let Some(mut cluster) = start_previous().await? else { return Ok(()) };
    let records = cluster.folder().join("acknowledged");
    let arguments = ["workload", "--requests", ENDLESS, "--clients", "4", "--prob", "0.5", "--records"];
    let clients = cluster.start_bazaar("workload", &[&arguments[..], &[&records.to_string_lossy()]].concat())?;
    cluster.programs = None;
    let limited = json!({"name": "S1", "type": "buy", "quantity": 1, "limit_price": 15.99, "reference": "cart 17"});
    for name in order {
        cluster.stop(name).await?;
        cluster.launch(name, false)?;
        // A catalog may get no lease from a leader of another version. The leader serves the lookups meanwhile.
        if name != Name::Catalog {
            cluster.wait_ready(name).await?;
        }
        let before = acknowledged(&records);
        wait_until(format!("clients trade after the upgrade of {name}"), || async {
            (acknowledged(&records) >= before + TRADES).then_some(())
        })
        .await?;
        let (status, answer) = trade(&cluster, limited.clone()).await?;
        ensure!(status == 200, "{name} is upgraded, and a limited trade fails: {status} {answer}");
    }
    wait_until("the cluster has the newest version", || async {
        cluster.health(1).await.ok().filter(|health| health.cluster_version == bazaar_domain::version::NEWEST)
    })
    .await?;
    cluster.wait_ready(Name::Catalog).await?;
    let with_account = json!({"name": "S1", "type": "buy", "quantity": 1, "account": "ann"});
    let accepted = || async { trade(&cluster, with_account.clone()).await.ok().filter(|(status, _)| *status == 200) };
    wait_until("requests of the newest version work", accepted).await?;
    clients.signal("TERM")?;
    let report = wait_success(clients).await?;
    ensure!(report.contains("mismatches: 0"), "{report}");
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
async fn replicas_first() -> Result<()> {
    upgrade([Name::Replica(1), Name::Replica(2), Name::Replica(3), Name::Catalog, Name::Frontend(1)]).await
}

#[tokio::test]
async fn replicas_last() -> Result<()> {
    upgrade([Name::Frontend(1), Name::Catalog, Name::Replica(3), Name::Replica(2), Name::Replica(1)]).await
}

/// Whether two responses are equal, except for the fields that cluster version 5 has added.
fn extends(new: &Value, old: &Value) -> bool {
    const ADDED: [&str; 6] = ["held", "sellers", "max_quantity", "available", "price", "next_before"];
    match (new, old) {
        (Value::Object(fields), Value::Object(old)) => {
            old.iter().all(|(name, old)| fields.get(name).is_some_and(|new| extends(new, old)))
                && fields.keys().all(|name| old.contains_key(name) || ADDED.contains(&name.as_str()))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}

/// Sends the requests of `requests.json` again: every kind of operation with its key, then reads of stocks, orders,
/// outcomes and the digest. Each must get the response that the old programs gave, apart from added fields.
async fn repeat_old_requests(cluster: &Cluster) -> Result<()> {
    let requests: Vec<Value> = serde_json::from_slice(&std::fs::read(cluster.folder().join("requests.json"))?)?;
    for old in requests {
        let url = old["url"].as_str().unwrap_or_default();
        let mut request = match &old["body"] {
            Value::Null => cluster.client().get(url),
            body => cluster.client().post(url).json(body),
        };
        if let Some(key) = old["key"].as_str() {
            request = request.header("Idempotency-Key", key);
        }
        let response: Value = request.send().await?.json().await?;
        ensure!(extends(&response, &old["response"]), "{old}\nnow gets {response}");
    }
    Ok(())
}

/// `version-3.tar.gz` has the files of a cluster that was killed at version 3, and a backup of it. Replica 3 had applied its
/// whole log, replica 2 only a part, and replica 1 is so far behind that it needs a snapshot. Their addresses are part of
/// the data, so this test has a loopback address of its own instead of free ports.
#[tokio::test]
async fn data_and_backups_of_version_3_keep_their_orders_keys_and_outcomes() -> Result<()> {
    for way in ["start", "restore", "recover"] {
        let local = Local::prepare()?;
        let cluster = &local.prepared;
        let path = |name: &str| cluster.folder().join(name).to_string_lossy().into_owned();
        let archive = project().join("tests/e2e/version-3.tar.gz");
        ensure!(Command::new("tar").arg("-xf").arg(archive).current_dir(cluster.folder()).status()?.success());
        let bazaar = |arguments: &[&str]| -> Result<String> {
            let mut command = Command::new(bazaar_tests::process::binary("bazaar"));
            command.args(["--config", &path("cluster.toml"), "--url", "http://127.3.3.3:18080"]).args(arguments);
            let done = crate::commands::local_cluster::run(command)?;
            ensure!(done.status.success(), "{way}, {arguments:?}: {done:?}");
            Ok(done.out)
        };
        if way != "start" {
            std::fs::rename(local.data(), path("old"))?;
            let source = if way == "restore" { "orders.backup" } else { "old/replica-2" };
            bazaar(&[way, &path(source), "--data", &path("data")])?;
        }
        local.succeeds(&["start"])?;
        let raised = || async { bazaar(&["log"]).ok().filter(|log| log.contains("upgrade")) };
        wait_until("the leader raises the cluster version", raised).await?;
        repeat_old_requests(cluster).await?;
        // Now orders of both layouts are in one chain of digests.
        bazaar(&["trade", "buy", "C", "1"])?;
        local.succeeds(&["kill", "3"])?;
        local.succeeds(&["restart", "3"])?;
        bazaar(&["order", "1216"])?;
        let orders = bazaar(&["orders", "--stock", "C"])?;
        ensure!(orders.contains("1216") && orders.lines().count() > 2, "the index lacks old orders: {orders}");
        bazaar(&["check"])?;
    }
    Ok(())
}
