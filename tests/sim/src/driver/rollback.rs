//! An operator rolls all replicas back to copies from one point in time, while the catalog and the frontends keep what
//! they have. That loses acknowledged orders, so it happens only after the oracle has checked the run.

use std::{fs, path::Path, time::Duration};

use anyhow::{Result, bail, ensure};
use futures::future::try_join_all;
use reqwest::{RequestBuilder, Response};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    cluster::{Cluster, FRONTENDS, Node, STOCKS},
    dice::Dice,
};
use crate::kernel::call::Signal;

const PAUSE: Duration = Duration::from_millis(200);
const ATTEMPTS_MAX: usize = 150;

/// Once the new log has acknowledged a change, no lookup shows one that was lost (R11).
pub(super) async fn lookups_follow_the_log(cluster: &Cluster<'_>, dice: &Dice) -> Result<()> {
    let stop_replicas = || try_join_all(cluster.replicas.iter().map(|replica| cluster.stop(*replica, Signal::Kill)));
    let copy_of = |replica: &Node| replica.data().with_extension("copy");
    let stopped = stop_replicas().await?;
    cluster.replicas.iter().try_for_each(|replica| copy(&replica.data(), &copy_of(replica)))?;
    drop(stopped);
    let lost = STOCKS[0].0;
    let price = lookup(cluster, Node::Catalog, lost).await?["price"].take();
    for step in 0..5 {
        reprice(cluster, lost, 777 + step).await?;
    }
    lookup(cluster, Node::Catalog, lost).await?;

    cluster.context.tell("all replicas are rolled back");
    let catalog = if dice.one_in(2) { Some(cluster.stop(Node::Catalog, Signal::Terminate).await?) } else { None };
    let stopped = stop_replicas().await?;
    for replica in &cluster.replicas {
        fs::remove_dir_all(replica.data())?;
        fs::rename(copy_of(replica), replica.data())?;
        cluster.shim.sync_all(*replica, &replica.data())?;
    }
    drop(stopped);
    // The new log may grow past the catalog's position.
    for step in 0..dice.pick(&[1, 12]) {
        reprice(cluster, STOCKS[1].0, 1 + step).await?;
    }
    drop(catalog);
    for node in [Node::Catalog].into_iter().chain(FRONTENDS) {
        let stock = lookup(cluster, node, lost).await?;
        ensure!(stock["price"] == price, "{node} shows a price that the log has lost: {stock}");
    }
    cluster.context.count("rollbacks", 1);
    Ok(())
}

async fn reprice(cluster: &Cluster<'_>, name: &str, price: u64) -> Result<Value> {
    let change = json!({ "action": "reprice", "name": name, "price": price });
    insist(|| cluster.client.post(FRONTENDS[0].url() + "/admin/stocks").json(&change)).await
}

async fn lookup(cluster: &Cluster<'_>, node: Node, name: &str) -> Result<Value> {
    insist(|| cluster.client.get(format!("{}/stocks/{name}", node.url()))).await
}

/// The `data` of the first successful response.
async fn insist(request: impl Fn() -> RequestBuilder) -> Result<Value> {
    for _ in 0..ATTEMPTS_MAX {
        if let Ok(response) = request().send().await.and_then(Response::error_for_status) {
            return Ok(response.json::<Value>().await?["data"].take());
        }
        sleep(PAUSE).await;
    }
    bail!("around a rollback, this request keeps failing: {:?}", request())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    if from.is_file() {
        return Ok(fs::write(to, fs::read(from)?)?);
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        copy(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}
