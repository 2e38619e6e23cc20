//! Rolling upgrades work in any order, while clients trade. `scripts/check/upgrade` builds an
//! earlier version and runs those tests.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::wait_success, wait_until};
use serde_json::{Value, json};

/// The directory containing the earlier version's binaries.
const PREVIOUS: &str = "BAZAAR_PREVIOUS_BIN_DIR";
/// More requests than a test can send. SIGTERM ends the workload, which then still checks its orders.
const ENDLESS: &str = "100000000";
const TRADES: usize = 100;

/// Sends a trade without validating against the API description, which changes with the upgrade.
async fn trade(cluster: &Cluster, trade: Value) -> Result<(u16, Value)> {
    let response = cluster.client().post(format!("{}/orders", cluster.url())).json(&trade).send().await?;
    Ok((response.status().as_u16(), response.json().await?))
}

/// The number of acknowledged orders in a workload's file. The file is created with the first order.
fn acknowledged(records: &Path) -> usize {
    std::fs::read_to_string(records).unwrap_or_default().lines().count()
}

/// Starts a cluster running the earlier version.
async fn start_previous() -> Result<Cluster> {
    let previous =
        std::env::var_os(PREVIOUS).with_context(|| format!("{PREVIOUS} is not set; run scripts/check/upgrade"))?;
    let mut cluster = Cluster::prepare("")?.with_product_timeouts()?;
    cluster.bin_dir = Some(PathBuf::from(previous));
    cluster.launch_all().await?;
    Ok(cluster)
}

async fn upgrade(order: [Name; 5]) -> Result<()> {
    let mut cluster = start_previous().await?;
    let records = cluster.directory().join("acknowledged");
    let arguments = ["workload", "--requests", ENDLESS, "--retry-s=60", "--clients", "4", "--prob", "0.5", "--records"];
    let clients = cluster.start_bazaar("workload", &[&arguments[..], &[&records.to_string_lossy()]].concat())?;
    cluster.bin_dir = None;
    let limited = json!({"name": "S1", "type": "buy", "quantity": 1, "limit_price": 15.99, "reference": "cart 17"});
    for name in order {
        cluster.stop(name).await?;
        cluster.launch(name, false)?;
        cluster.wait_ready(name).await?;
        let before = acknowledged(&records);
        wait_until(format!("clients trade after the upgrade of {name}"), || async {
            (acknowledged(&records) >= before + TRADES).then_some(())
        })
        .await?;
        let (status, response) = trade(&cluster, limited.clone()).await?;
        ensure!(status == 200, "{name} is upgraded, and a limited trade fails: {status} {response}");
    }
    wait_until("the cluster has the newest version", || async {
        cluster.health(1).await.ok().filter(|health| health.cluster_version == bazaar_shop::version::NEWEST)
    })
    .await?;
    let with_account = json!({"name": "S1", "type": "buy", "quantity": 1, "account": "ann"});
    let accepted = || async { trade(&cluster, with_account.clone()).await.ok().filter(|(status, _)| *status == 200) };
    wait_until("requests of the newest version work", accepted).await?;
    clients.signal("TERM")?;
    let report = wait_success(clients).await?;
    ensure!(report.contains("mismatches: 0"), "{report}");
    cluster.check(Some(&records)).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "upgrade"), ignore = "needs scripts/check/upgrade")]
async fn replicas_first() -> Result<()> {
    upgrade([Name::Replica(1), Name::Replica(2), Name::Replica(3), Name::Catalog, Name::Frontend(1)]).await
}

#[tokio::test]
#[cfg_attr(not(feature = "upgrade"), ignore = "needs scripts/check/upgrade")]
async fn replicas_last() -> Result<()> {
    upgrade([Name::Frontend(1), Name::Catalog, Name::Replica(3), Name::Replica(2), Name::Replica(1)]).await
}
