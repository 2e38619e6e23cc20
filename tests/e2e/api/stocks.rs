//! Stock names, pagination and listing, served by the catalog and by the leader.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name};
use bazaar_protocol::{api::StockList, text::url_encoded};
use serde_json::json;

/// A stocks file is CSV or TOML, whatever its name.
async fn cluster_with(names: impl Iterator<Item = String>) -> Result<Cluster> {
    let mut cluster = Cluster::prepare("")?;
    let rows: String = names.map(|name| name + ",1,1000000\n").collect();
    fs::write(cluster.directory().join("stocks.toml"), format!("name,price,quantity\n{rows}"))?;
    cluster.launch_all().await?;
    Ok(cluster)
}

#[tokio::test]
async fn every_kind_of_name_works_in_every_route() -> Result<()> {
    let longest = "^".repeat(63) + "Z";
    let names = ["$A&b=c+d:e@f", "-x", "/ES", "A//B/", "A/B/..", "BANK CHARGES", "BRK/A", &longest];
    let mut cluster = cluster_with(names.into_iter().map(Into::into)).await?;
    let public = cluster.url();
    let catalog = cluster.url_of(Name::Catalog);
    let internal = &cluster.http_urls(Name::Frontend(1))[1];
    for name in names {
        let client = cluster.client();
        let encoded = url_encoded(name);
        let form = client.post(format!("{public}/order")).header("content-type", "application/x-www-form-urlencoded");
        for request in [
            form.body(format!("name={encoded}&quantity=1&order_type=buy")),
            client.get(format!("{public}/stocks/{encoded}")),
            client.get(format!("{public}/stocks?stock_name={encoded}")),
            client.get(format!("{public}/stocks?prefix={encoded}&consistency=stale")),
            client.get(format!("{public}/lookup?stock={encoded}")),
            client.get(format!("{public}/orders?name={encoded}")),
            client.get(format!("{catalog}/stocks/{encoded}")),
            client.get(format!("{catalog}/query?stock_name={encoded}")),
            client.post(format!("{internal}/invalidation/{encoded}")),
        ] {
            let body = request.send().await?.error_for_status()?.text().await?;
            ensure!(body.contains(&format!("\"{name}\"")), "{name}: {body}");
        }
        ensure!(name.ends_with("/..") || cluster.stock(name).await?["name"] == name, "{name} without encoding");
        for command in [&["lookup", "--", name][..], &["orders", &format!("--stock={name}")]] {
            ensure!(cluster.run_bazaar("output", command).await?.contains(name), "{command:?}");
        }
    }
    for source in ["catalog", "leader"] {
        let mut after = "";
        for page in names.chunks(4) {
            let (_, body) = cluster.get(&format!("{public}/stocks?limit=4&after={}", url_encoded(after))).await?;
            ensure!(body["data"].as_array().context("no page")?.iter().map(|stock| &stock["name"]).eq(page), "{body}");
            after = page[3];
            ensure!(body.get("next_after") == Some(&json!((after != longest).then_some(after))), "{source}: {body}");
        }
        cluster.kill(Name::Catalog);
    }
    Ok(())
}

#[tokio::test]
async fn a_long_list_from_the_leader_never_shows_half_an_entry() -> Result<()> {
    let mut cluster = cluster_with((1_000..4_000).map(|number| format!("S{number}"))).await?;
    cluster.kill(Name::Catalog);
    let buy_both = async {
        // A batch is one log entry, like a basket.
        for round in 0..100_000 {
            let buy = |name| json!({"key": format!("{name}-{round}"), "name": name, "type": "buy", "quantity": 1});
            let request = cluster.client().post(format!("{}/orders/batch", cluster.url()));
            request.json(&json!({"orders": [buy("S1000"), buy("S3999")]})).send().await?.error_for_status()?;
        }
        anyhow::bail!("the lists did not end")
    };
    let list = async {
        let mut quantities = std::collections::BTreeSet::new();
        while quantities.len() < 10 {
            let response = cluster.client().get(format!("{}/stocks", cluster.url())).send().await?;
            let StockList { data, .. } = response.error_for_status()?.json().await?;
            ensure!(data.len() == 3_000 && data[0].quantity == data[2_999].quantity, "{:?}", (&data[0], data.last()));
            quantities.insert(data[0].quantity);
        }
        Ok(())
    };
    tokio::select! { result = buy_both => result, result = list => result }
}
