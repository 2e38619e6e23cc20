//! Clients trade and read continuously while the catalog and frontends are killed, frozen or rolled back to old data.
//! No response may be stale.

use std::{fs, path::Path, sync::Arc, time::Instant};

use anyhow::{Context, Result, ensure};
use bazaar_catalog::{
    mirror::{Change, StockUpdate},
    store::{RocksStore, Store},
};
use bazaar_harness::{
    Cluster, Name,
    cluster::{LISTED_QUANTITY, REPLICAS},
    faults::disk::copy_directory,
    traffic::{AllowedFailures, Endpoint, Traffic},
    wait_until,
};
use reqwest::StatusCode;
use serde_json::{Value, json};

const FIRST: Name = Name::Frontend(1);
const SECOND: Name = Name::Frontend(2);

struct Fixture {
    cluster: Cluster,
    traffic: Traffic,
    first: Arc<Endpoint>,
    second: Arc<Endpoint>,
}

impl Fixture {
    /// `second` sets the failures that clients of the second frontend may see; those of the first one may see none.
    async fn start(second: AllowedFailures) -> Result<Self> {
        let cluster = Cluster::start_with_frontends(2, "").await?;
        let mut traffic = Traffic::new()?;
        let first = traffic.add_frontend("first frontend", cluster.url_of(FIRST), AllowedFailures::None);
        let second = traffic.add_frontend("second frontend", cluster.url_of(SECOND), second);
        traffic.wait_trades_and_lookups().await?;
        Ok(Self { cluster, traffic, first, second })
    }

    /// Restarts the catalog and waits until lookups succeed.
    async fn restart_catalog(&mut self) -> Result<()> {
        // The leader suspends a catalog that crashes repeatedly (R10), but its successor does not know about that.
        self.cluster.transfer(self.cluster.follower().await?).await?;
        self.traffic.fail_fast(self.cluster.restart(Name::Catalog)).await?;
        self.traffic.wait_trades_and_lookups().await
    }

    async fn finish(mut self) -> Result<()> {
        self.traffic.finish(&self.cluster).await
    }
}

async fn lookup(cluster: &Cluster, path: &str) -> Result<(StatusCode, Value, Option<String>)> {
    let response = cluster.client().get(format!("{}{path}", cluster.url())).send().await?;
    let consistency = response.headers().get("x-consistency").and_then(|value| value.to_str().ok()).map(str::to_owned);
    Ok((response.status(), response.json().await?, consistency))
}

#[tokio::test]
async fn without_the_catalog_trades_and_lookups_succeed() -> Result<()> {
    let mut fixture = Fixture::start(AllowedFailures::None).await?;
    fixture.cluster.kill(Name::Catalog);
    fixture.first.wait_trades().await?;
    fixture.first.wait_lookups().await?;
    let (status, body, _) = lookup(&fixture.cluster, "/stocks/none").await?;
    ensure!(status == 404 && body["error"]["kind"] == "stock_not_found", "{status} {body}");
    let (status, body, _) = lookup(&fixture.cluster, "/stocks").await?;
    ensure!(status == 200 && body["data"][0]["name"] == "S0", "{status} {body}");
    fixture.second.wait_trades().await?;
    fixture.restart_catalog().await?;
    fixture.finish().await
}

#[tokio::test]
async fn a_catalog_frozen_past_its_lease_returns_nothing_stale() -> Result<()> {
    let fixture = Fixture::start(AllowedFailures::None).await?;
    for _ in 0..2 {
        fixture.cluster.signal(Name::Catalog, "STOP")?;
        // Trades are accepted again once all leases have expired.
        fixture.first.wait_trades().await?;
        fixture.first.wait_lookups().await?;
        fixture.cluster.signal(Name::Catalog, "CONT")?;
        fixture.traffic.wait_trades_and_lookups().await?;
    }
    fixture.finish().await
}

#[tokio::test]
async fn a_frontend_frozen_past_its_lease_delays_trades_once_and_returns_nothing_stale() -> Result<()> {
    // Requests to the frozen frontend may time out.
    let fixture = Fixture::start(AllowedFailures::Lost).await?;
    for _ in 0..2 {
        fixture.cluster.signal(SECOND, "STOP")?;
        // Only the first trade waits for the frozen frontend's lease to expire.
        fixture.first.wait_trades().await?;
        fixture.first.wait_undelayed_trades().await?;
        fixture.first.wait_lookups().await?;
        fixture.cluster.signal(SECOND, "CONT")?;
        fixture.traffic.wait_trades_and_lookups().await?;
    }
    fixture.finish().await
}

#[tokio::test]
async fn a_killed_frontend_does_not_affect_clients_of_others() -> Result<()> {
    let mut cluster = Cluster::start_with_frontends(3, "").await?;
    let mut traffic = Traffic::new()?;
    let first = traffic.add_frontend("first frontend", cluster.url_of(FIRST), AllowedFailures::None);
    let third = traffic.add_frontend("third frontend", cluster.url_of(Name::Frontend(3)), AllowedFailures::None);
    for _ in 0..2 {
        traffic.wait_trades_and_lookups().await?;
        cluster.kill(SECOND);
        traffic.wait_trades_and_lookups().await?;
        third.wait_undelayed_trades().await?;
        traffic.fail_fast(cluster.restart(SECOND)).await?;
    }
    ensure!(first.refused_lookups() + third.refused_lookups() == 0, "lookups at other frontends were refused");
    traffic.finish(&cluster).await
}

#[tokio::test]
async fn a_catalog_with_old_or_deleted_data_catches_up_exactly() -> Result<()> {
    let mut fixture = Fixture::start(AllowedFailures::None).await?;
    let copy = fixture.cluster.data(Name::Catalog);
    let older = copy.with_extension("older");
    fixture.cluster.kill(Name::Catalog);
    copy_directory(&copy, &older)?;
    fixture.restart_catalog().await?;
    fixture.cluster.kill(Name::Catalog);
    fs::remove_dir_all(&copy)?;
    fs::rename(&older, &copy)?;
    fixture.restart_catalog().await?;
    fixture.cluster.kill(Name::Catalog);
    fs::remove_dir_all(&copy)?;
    fixture.restart_catalog().await?;
    fixture.finish().await
}

#[tokio::test]
async fn a_catalog_restores_100_000_deleted_stocks() -> Result<()> {
    const LISTED: u64 = 100_000;
    let mut cluster = Cluster::prepare("")?;
    let stock = |number| {
        format!("[[stock]]\nname = \"S{number}\"\nprice = 1.5\nquantity = {LISTED_QUANTITY}\nsellers = 'anyone'\n")
    };
    fs::write(cluster.directory().join("stocks.toml"), (0..LISTED).map(stock).collect::<String>())?;
    for name in cluster.names() {
        cluster.launch(name)?;
    }
    cluster.init().await?;
    // Wait in steps, because a single wait for all of them would time out on a slow machine.
    for stock in (0..LISTED).step_by(5_000).map(|number| format!("S{number}")) {
        wait_until(format!("{stock} is listed"), || async { cluster.stock(&stock).await.ok() }).await?;
    }
    cluster.wait_all_ready().await?;
    let (status, body) = cluster.trade("before", "S99999", "buy", 7).await?;
    ensure!(status == StatusCode::OK, "{status} {body}");
    cluster.kill(Name::Catalog);
    fs::remove_dir_all(cluster.data(Name::Catalog))?;
    let started = Instant::now();
    cluster.restart(Name::Catalog).await?;
    println!(
        "the catalog was ready after {} ms, including 1,100 ms of waiting for old leases",
        started.elapsed().as_millis()
    );
    ensure!(cluster.stock("S99999").await?["quantity"] == LISTED_QUANTITY - 7);
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn without_a_quorum_only_stale_reads_succeed() -> Result<()> {
    let mut cluster = Cluster::start_with_frontends(1, "").await?;
    let (status, _) = cluster.trade("before", "S1", "buy", 7).await?;
    ensure!(status == StatusCode::OK);
    let leader = cluster.leader().await?;
    for id in REPLICAS.into_iter().filter(|id| *id != leader) {
        cluster.kill(Name::Replica(id));
    }
    wait_until("lookups are refused", || async {
        let (status, body, _) = lookup(&cluster, "/stocks/S1").await.ok()?;
        (status == 503 && body["error"]["kind"] == "no_leader").then_some(())
    })
    .await?;
    let quantity = LISTED_QUANTITY - 7;
    let (status, body, consistency) = lookup(&cluster, "/stocks/S1?consistency=stale").await?;
    ensure!(status == StatusCode::OK && body["data"]["quantity"] == quantity, "{status} {body}");
    ensure!(consistency.as_deref() == Some("stale"), "{consistency:?}");
    let (status, _, consistency) = lookup(&cluster, "/stocks?consistency=stale").await?;
    ensure!(status == StatusCode::OK && consistency.as_deref() == Some("stale"));

    cluster.kill(FIRST);
    let binary_arguments = cluster.arguments(FIRST).1;
    let log = cluster.directory().join("stale-ok.log");
    let lenient = bazaar_harness::process::Process::start_wrapped(
        &["env", "BAZAAR_FRONTEND_READ_CONSISTENCY=stale-ok"],
        "bazaar-frontend",
        binary_arguments,
        &log,
    )?;
    let (body, consistency) = wait_until("a frontend with read_consistency = stale-ok responds", || async {
        let (status, body, consistency) = lookup(&cluster, "/stocks/S1").await.ok()?;
        (status == StatusCode::OK).then_some((body, consistency))
    })
    .await?;
    ensure!(body["data"]["quantity"] == quantity && consistency.as_deref() == Some("stale"), "{body} {consistency:?}");
    drop(lenient);
    Ok(())
}

#[tokio::test]
async fn a_wrong_copy_in_the_catalog_is_corrected_before_the_catalog_is_ready() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.stop(Name::Catalog).await?;
    falsify_copy(&cluster.data(Name::Catalog).join("copy"))?;
    cluster.restart(Name::Catalog).await?;
    for name in ["S0", "S1", "S2"] {
        let (_, stock) =
            cluster.get(&format!("{}/stocks/{name}?consistency=stale", cluster.url_of(Name::Catalog))).await?;
        ensure!(stock["data"]["quantity"] == LISTED_QUANTITY, "{stock}");
    }
    let leader = Name::Replica(cluster.leader().await?);
    let divergences = cluster.wait_metric_above(leader, "bazaar_order_catalog_resyncs_total", 0.0).await?;
    ensure!(divergences == 1.0, "the leader counts {divergences} divergences");
    cluster.wait_status("did not match the order log, and was replaced; a power failure can corrupt that copy").await?;
    cluster.check(None).await.map(drop)
}

/// Changes all quantities, and the version of S2, in the catalog's database.
fn falsify_copy(copy: &Path) -> Result<()> {
    let (store, kept) = RocksStore::open(copy)?;
    let (cluster, mut kept) = kept.context("the catalog has no copy")?;
    kept.stocks.values_mut().for_each(|stock| stock.on_hand -= 5);
    kept.stocks.get_mut(&"S2".parse()?).context("S2 is not in the catalog")?.version += 7;
    store.write(&cluster, &Change { through: kept.applied, update: StockUpdate::All(kept.stocks) })?;
    Ok(())
}

#[tokio::test]
async fn changes_of_a_stock_reach_every_cache_before_they_are_acknowledged() -> Result<()> {
    let cluster = Cluster::start_with_frontends(3, "").await?;
    let admin = format!("{}/admin/stocks", cluster.url_of(Name::Catalog));
    let change = async |body: Value| -> Result<Value> {
        let response = cluster.client().post(&admin).json(&body).send().await?;
        let status = response.status();
        let body = response.json::<Value>().await?;
        ensure!(status == StatusCode::OK, "{status} {body}");
        Ok(body["data"].clone())
    };
    let everywhere = async || -> Result<Vec<Value>> {
        let mut shown = Vec::new();
        for frontend in 1..=3 {
            let (_, body) = cluster.get(&format!("{}/stocks/S1", cluster.url_of(Name::Frontend(frontend)))).await?;
            shown.push(body["data"].clone());
        }
        Ok(shown)
    };
    for step in 1..=20_u64 {
        // Fills every cache, so that the change has to invalidate it.
        everywhere().await?;
        let (body, quantity) = match step % 2 {
            0 => (
                json!({ "name": "S1", "action": "restock", "quantity": 5, "key": format!("restock-{step}") }),
                step / 2,
            ),
            _ => (
                json!({ "name": "S1", "action": "reprice", "price": step, "key": format!("reprice-{step}") }),
                step / 2,
            ),
        };
        let receipt = change(body.clone()).await?;
        ensure!(receipt["stock_version"] == step + 1, "{receipt}");
        for stock in everywhere().await? {
            ensure!(stock["version"] == step + 1 && stock["quantity"] == LISTED_QUANTITY + 5 * quantity, "{stock}");
        }
        ensure!(change(body).await? == receipt, "the same key got another response");
    }
    cluster.check(None).await.map(drop)
}
