//! `POST /admin/stocks/batch`, and the import that uses it.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name};
use bazaar_protocol::limits::BATCH_LISTINGS_MAX;
use serde_json::{Value, json};

async fn send(cluster: &Cluster, changes: &Value) -> Result<Value> {
    let url = cluster.url_of(Name::Catalog) + "/admin/stocks/batch";
    Ok(cluster.client().post(url).json(&json!({"changes": changes})).send().await?.json().await?)
}

/// The stock version or the kind of error of each change.
async fn results(cluster: &Cluster, changes: &Value) -> Result<Value> {
    let response = send(cluster, changes).await?;
    let results = response["data"].as_array().into_iter().flatten();
    Ok(results.map(|result| result.get("stock_version").unwrap_or(&result["error"]["kind"]).clone()).collect())
}

#[tokio::test]
async fn each_change_of_a_batch_has_its_own_result_and_takes_effect_once() -> Result<()> {
    let cluster = &mut Cluster::start().await?;
    let restock = json!({"key": "a", "action": "restock", "name": "S1", "quantity": 5});
    let count = |key| json!({"key": key, "action": "set", "name": "S2", "on_hand": 7, "version": 1});
    let changes = json!([restock, {"key": "b", "action": "remove", "name": "Nobody"}, count("c")]);
    for _ in 0..2 {
        assert_eq!(results(cluster, &changes).await?, json!([2, "stock_not_found", 2]));
    }

    let unkeyed = json!({"action": "restock", "name": "S1", "quantity": 1});
    for (changes, reason) in [
        (json!([]), "expected 1 to 1000, got 0"),
        (json!(vec![&unkeyed; BATCH_LISTINGS_MAX + 1]), "expected 1 to 1000, got 1001"),
        (json!([unkeyed, {"action": "reprice", "name": "S1"}]), "changes[1]: the action 'reprice' needs price"),
    ] {
        let response = send(cluster, &changes).await?;
        ensure!(response["error"]["message"].as_str().is_some_and(|text| text.contains(reason)), "{response}");
    }
    assert_eq!(cluster.stock("S1").await?["version"], 2);
    assert_eq!(results(cluster, &json!([unkeyed, unkeyed])).await?, json!([3, 4]));

    // After a restore, a bare version holds only in the retry of a change that the backup has.
    let backup = cluster.directory().join("orders.backup");
    cluster.run_bazaar("output", &["backup", &backup.to_string_lossy()]).await?;
    cluster.restore(&backup).await?;
    cluster.wait_all_ready().await?;
    let bare = json!({"key": "d", "action": "lower", "name": "S1", "quantity": 1, "version": 4});
    assert_eq!(results(cluster, &json!([bare, count("c"), unkeyed])).await?, json!(["stock_changed", 2, 5]));

    // With the new cluster's id, a version holds again.
    let id = cluster.health(1).await?.cluster_id.context("no cluster id")?;
    let named = json!({"changes": [{"action": "lower", "name": "S1", "quantity": 1, "version": 5}]});
    let request = cluster.client().post(cluster.url_of(Name::Catalog) + "/admin/stocks/batch").json(&named);
    let response: Value = request.header("x-cluster-id", id.to_string()).send().await?.json().await?;
    assert_eq!(response["data"][0]["stock_version"], 6, "{response}");

    // So an import must send that id with its versions.
    let path = cluster.directory().join("stocks.csv");
    fs::write(&path, "name,quantity\nS3,77\n")?;
    cluster.run_bazaar("output", &["stocks", "import", &path.to_string_lossy(), "--update"]).await?;
    assert_eq!(cluster.stock("S3").await?["on_hand"], 77);
    Ok(())
}

#[tokio::test]
async fn an_import_of_several_batches_adds_and_updates_every_stock() -> Result<()> {
    let cluster = &Cluster::start().await?;
    let path = cluster.directory().join("stocks.csv");
    let count = 5 * BATCH_LISTINGS_MAX + 1;
    for price in [1, 2] {
        let rows: String = (0..count).map(|number| format!("Cup{number:04},{price},{}\n", number + price)).collect();
        fs::write(&path, format!("name,price,quantity\n{rows}"))?;
        cluster.run_bazaar("output", &["stocks", "import", &path.to_string_lossy(), "--update"]).await?;
        let stocks: Value = cluster.client().get(cluster.url() + "/stocks").send().await?.json().await?;
        for (number, stock) in stocks["data"].as_array().into_iter().flatten().take(count).enumerate() {
            let expected = json!([format!("Cup{number:04}"), price as f64, number + price]);
            assert_eq!(json!([stock["name"], stock["price"], stock["on_hand"]]), expected);
        }
        assert_eq!(cluster.stock("Cup5000").await?["version"], price);
    }

    // A cursor of another cluster skips nothing, although the backlog is long enough to be read in pages.
    let follow = ["orders", "--events", "--follow", "--after", "5@another", "--limit", "1"];
    let output = cluster.run_bazaar("follow", &follow).await?;
    ensure!(output.contains("starting again from event 1") && output.contains("continue with --after 1@"), "{output}");
    Ok(())
}
