//! A user who leaves out an optional flag cannot oversell, or charge or refund the wrong person.

use std::{fs, time::SystemTime};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, project, wait_until};
use bazaar_protocol::{config::stocks_file::parse_stocks, samples::SAMPLE_STOCKS};
use bazaar_shop::{ListingChange, Sellers, Timestamp};
use serde_json::{Value, json};

async fn succeeds(cluster: &Cluster, line: &str) -> Result<String> {
    fs::write(cluster.directory().join("output"), "")?;
    cluster.run_bazaar("output", &Vec::from_iter(line.split(' '))).await.with_context(|| line.to_owned())
}

/// Also returns the arguments of the last command that the refusal suggests.
async fn is_refused(cluster: &Cluster, line: &str, code: i32, reason: &str) -> Result<String> {
    cluster.run_refused(&Vec::from_iter(line.split(' ')), code, reason).await?;
    let output = fs::read_to_string(cluster.directory().join("refused"))?;
    Ok(output.rsplit("bazaar ").next().unwrap_or_default().trim().to_owned())
}

async fn shown(cluster: &Cluster, name: &str, fields: &[&str]) -> Result<Value> {
    let stock = cluster.stock(name).await?;
    Ok(fields.iter().map(|field| stock[field].clone()).collect())
}

/// A time after all earlier requests, and not after any later one.
async fn moment() -> Result<Timestamp> {
    let now = || Timestamp::of(SystemTime::now());
    let before = now();
    wait_until("the clock advances", || async { Some(now()).filter(|time| *time != before) }).await
}

#[tokio::test]
async fn no_count_puts_a_sold_unit_on_sale_again() -> Result<()> {
    let cluster = &Cluster::start().await?;
    let path = cluster.directory().join("stocks.csv");
    let import = format!("stocks import {}", path.display());
    fs::write(&path, "name,price,quantity\nGala,80,10\nUnsold,1,3\n")?;
    succeeds(cluster, &import).await?;
    succeeds(cluster, "buy Gala 4").await?;

    // The owner corrects a price in the old file.
    fs::write(&path, "name,price,quantity\nGala,85,10\nUnsold,1,5\n")?;
    let update = format!("{import} --update");
    is_refused(cluster, &format!("{update} --dry-run"), 2, "sold units of 1 stock (Gala)").await?;
    let suggested = is_refused(cluster, &update, 2, "sold units of 1 stock (Gala)").await?;
    assert_eq!(shown(cluster, "Gala", &["price", "on_hand"]).await?, json!([80.0, 6]));
    assert_eq!(shown(cluster, "Unsold", &["on_hand"]).await?, json!([3]));
    succeeds(cluster, &suggested).await?;
    assert_eq!(shown(cluster, "Gala", &["price", "on_hand"]).await?, json!([85.0, 6]));

    // The shop counts 8, and goes on selling, holding and repricing before it imports the count, twice.
    let counted_at = moment().await?;
    for line in ["basket new buy Gala 1 --hold-seconds 6000", "buy Gala 3", "stocks reprice Gala 9", "return 2 1"] {
        succeeds(cluster, line).await?;
    }
    succeeds(cluster, "return 2 1 --no-restock").await?;
    fs::write(&path, "name,quantity\nGala,8\nUnsold,5\n")?;
    let count = format!("{update} --counted-at {counted_at}");
    for left in [6, 5] {
        succeeds(cluster, &count).await?;
        assert_eq!(shown(cluster, "Gala", &["on_hand"]).await?, json!([left]));
        succeeds(cluster, "buy Gala 1").await?;
    }
    assert_eq!(shown(cluster, "Unsold", &["on_hand"]).await?, json!([5]));
    // Nobody knows whether that count includes a later delivery.
    succeeds(cluster, "stocks restock Gala 20").await?;
    is_refused(cluster, &count, 2, "Gala: it was added, counted, restocked or lowered after").await?;
    let set = "stocks set Gala --on-hand 30";
    is_refused(cluster, &format!("{set} --counted-at {counted_at}"), 5, "lowered after --counted-at").await?;
    is_refused(cluster, &format!("{set} --counted-at 2999-01-01T00:00:00Z"), 2, "in the future").await?;
    is_refused(cluster, "stocks set Gala --quantity 30", 5, "--if-version VERSION").await?;

    moment().await?;
    let suggested = is_refused(cluster, set, 5, "could put sold or held units of Gala on sale again").await?;
    succeeds(cluster, "buy Gala 2").await?;
    for _ in 0..2 {
        succeeds(cluster, &format!("{suggested} --key count")).await?;
        assert_eq!(shown(cluster, "Gala", &["on_hand"]).await?, json!([28]));
    }

    // The same version number in another cluster says nothing about the sales in this one.
    let version = cluster.stock("Gala").await?["version"].clone();
    let elsewhere = format!("{set} --if-version {version}@another");
    is_refused(cluster, &elsewhere, 5, "the cluster was restored or replaced").await?;
    assert_eq!(shown(cluster, "Gala", &["on_hand"]).await?, json!([28]));
    succeeds(cluster, &format!("{set} --if-version {version}@{}", cluster.created_id())).await?;
    assert_eq!(shown(cluster, "Gala", &["on_hand"]).await?, json!([30]));

    // A count may already exclude the units that were written off later.
    let counted_at = moment().await?;
    succeeds(cluster, "stocks lower Gala 5").await?;
    fs::write(&path, "name,quantity\nGala,28\nUnsold,9\n")?;
    let count = format!("{update} --counted-at {counted_at}");
    is_refused(cluster, &count, 2, "Gala: it was added, counted, restocked or lowered after").await?;
    assert_eq!(shown(cluster, "Unsold", &["on_hand"]).await?, json!([5]));
    succeeds(cluster, "check").await.map(drop)
}

#[tokio::test]
async fn no_import_lists_the_sold_units_of_a_removed_stock_again() -> Result<()> {
    let cluster = &Cluster::start().await?;
    let path = cluster.directory().join("stocks.csv");
    let import = format!("stocks import {}", path.display());
    fs::write(&path, "name,price,quantity\nGala,80,10\nUnsold,1,3\nKept,1,1\n")?;
    succeeds(cluster, &import).await?;
    succeeds(cluster, "buy Gala 10").await?;
    let before_removal = moment().await?;
    for line in ["stocks remove Gala", "stocks remove Unsold"] {
        succeeds(cluster, line).await?;
    }
    let removed = cluster.client().get(cluster.url() + "/stocks?removed=true").send().await?.json::<Value>().await?;
    assert_eq!(
        json!([removed["data"][0]["name"], removed["data"][1]["name"], removed["data"][2]]),
        json!(["Gala", "Unsold", null])
    );

    is_refused(cluster, &import, 2, "sold units of 1 stock (Gala) on sale again after their removal").await?;
    let update = format!("{import} --update");
    let suggested = is_refused(cluster, &update, 2, "sold units of 1 stock (Gala)").await?;
    let report = succeeds(cluster, &suggested).await?;
    ensure!(report.contains("removed, and not added again: 2 stocks (Gala, Unsold)"), "{report}");
    is_refused(cluster, &format!("{update} --counted-at {before_removal}"), 2, "Gala: it was removed or changed")
        .await?;
    is_refused(cluster, "query Gala", 5, "stock not found").await?;
    succeeds(cluster, &format!("{update} --counted-at {}", moment().await?)).await?;
    assert_eq!(shown(cluster, "Gala", &["on_hand"]).await?, json!([10]));
    assert_eq!(shown(cluster, "Unsold", &["on_hand"]).await?, json!([3]));
    Ok(())
}

#[tokio::test]
async fn nobody_sells_confirms_or_returns_more_than_was_meant() -> Result<()> {
    let cluster = &mut Cluster::start().await?;
    let path = cluster.directory().join("stocks.csv");
    fs::write(&path, "name,price,quantity\nImported,1,4\n")?;
    succeeds(cluster, &format!("stocks import {}", path.display())).await?;
    succeeds(cluster, "stocks add Added --price 1 --quantity 4").await?;
    let list = json!({"action": "list", "name": "Posted", "price": 1, "quantity": 4});
    let catalog = cluster.url_of(bazaar_harness::Name::Catalog);
    cluster.client().post(catalog + "/admin/stocks").json(&list).send().await?.error_for_status()?;
    for name in ["Imported", "Added", "Posted"] {
        is_refused(cluster, &format!("sell {name} 100"), 5, "bazaar stocks set NAME --sellers").await?;
    }
    // The stocks of this cluster accept sells, but they are not the samples.
    is_refused(cluster, "workload", 2, "nothing was traded").await?;
    succeeds(cluster, "stocks add GameStart --price 1 --quantity 1000 --sellers anyone").await?;
    let backup = cluster.directory().join("orders.backup");
    succeeds(cluster, &format!("backup {}", backup.display())).await?;
    succeeds(cluster, "workload --requests 30 --prob 1").await?;
    let orders = cluster.run_json("orders", &["orders", "--limit", "100"]).await?;
    let orders = orders["orders"].as_array().context("no orders")?;
    ensure!(!orders.is_empty() && orders.iter().all(|order| order["name"] == "GameStart"), "{orders:?}");

    succeeds(cluster, "basket new buy S1 1 --hold-seconds 6000").await?;
    succeeds(cluster, "basket change 1 buy S1 100").await?;
    let suggested = is_refused(cluster, "basket confirm 1", 5, "its total is now 1599.00").await?;
    assert_eq!(shown(cluster, "S1", &["held", "trade_volume"]).await?, json!([100, 0]));
    succeeds(cluster, &suggested).await?;
    assert_eq!(shown(cluster, "S1", &["held", "trade_volume"]).await?, json!([0, 100]));

    // After the restore, Bob's order gets the number 1 again.
    cluster.restore(&backup).await?;
    cluster.wait_all_ready().await?;
    succeeds(cluster, "buy Added 3 --account bob").await?;
    let line = "return 1 2 --no-restock --key refund";
    let suggested = is_refused(cluster, line, 5, "order 1: bought 3 Added at 1.00, account bob").await?;
    assert_eq!(shown(cluster, "Added", &["trade_volume"]).await?, json!([3]));
    for line in [&suggested, line] {
        succeeds(cluster, line).await?;
        assert_eq!(shown(cluster, "Added", &["trade_volume", "on_hand"]).await?, json!([5, 1]));
    }
    Ok(())
}

#[test]
fn anyone_may_sell_the_sample_stocks_and_nobody_a_stock_without_a_rule() -> Result<()> {
    let rules = |text: &str| -> Result<Vec<(String, Sellers)>> {
        let rule = |listing: bazaar_shop::Listing| match listing.change {
            ListingChange::List { sellers, .. } => Some((listing.name.to_string(), sellers)),
            _ => None,
        };
        Ok(parse_stocks(text)?.into_iter().filter_map(rule).collect())
    };
    for file in ["config/stocks.toml", "deploy/kubernetes/stocks.toml"] {
        let expected = SAMPLE_STOCKS.map(|name| (name.to_owned(), Sellers::Anyone));
        assert_eq!(rules(&fs::read_to_string(project().join(file))?)?, expected, "{file}");
    }
    assert_eq!(rules("[[stock]]\nname = 'A'\nprice = 1\nquantity = 1")?, [("A".to_owned(), Sellers::Nobody)]);
    Ok(())
}
