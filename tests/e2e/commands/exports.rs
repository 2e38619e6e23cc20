//! Lists of a real cluster, as other programs read them.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, command::run, process::binary};
use serde_json::{Value, json};

/// Runs a command that must succeed, and returns its stdout.
fn bazaar(cluster: &Cluster, line: &str) -> Result<String> {
    let mut command = Command::new(binary("bazaar"));
    command.args(line.split(' ')).env("BAZAAR_CONFIG", cluster.config()).env("BAZAAR_URL", cluster.url());
    let done = run(command)?;
    ensure!(done.status.success(), "{line}: {done:?}");
    Ok(done.out)
}

#[tokio::test]
async fn exported_stocks_import_back_unchanged() -> Result<()> {
    let cluster = Cluster::start().await?;
    let names = ["0017", "17", "=1+1", "-5", "@home", "SEPT2", "none"];
    for name in names {
        bazaar(&cluster, &format!("stocks add --price 4.20 --quantity 9 --sellers anyone -- {name}"))?;
    }
    for line in [
        "stocks set 17 --max-quantity 9 --max-per-account 2",
        "stocks set =1+1 --open false",
        "stocks set SEPT2 --open false",
        "basket new buy 0017 2 --hold-seconds 600",
    ] {
        bazaar(&cluster, line)?;
    }
    let exported = bazaar(&cluster, "stocks --output csv")?;
    ensure!(exported.contains("\n'0017,4.20,7,9,2,true,anyone,none,none,0,2\n"), "{exported}");
    let file = cluster.directory().join("export.csv");
    fs::write(&file, &exported)?;
    let import = format!("stocks import {} --update", file.display());
    bazaar(&cluster, &import)?;
    ensure!(bazaar(&cluster, "stocks --output csv")? == exported);

    for line in [
        "stocks set 0017 --max-quantity 10 --price 1",
        "stocks set SEPT2 --open true",
        "stocks remove 17",
        "stocks remove =1+1",
        &import,
    ] {
        bazaar(&cluster, line)?;
    }
    let without_versions =
        |csv: &str| Vec::from_iter(csv.lines().filter_map(|line| Some(line.rsplit_once(',')?.0.to_owned())));
    let restored = bazaar(&cluster, "stocks --output csv")?;
    ensure!(without_versions(&restored) == without_versions(&exported), "{exported}\n{restored}");
    Ok(())
}

#[tokio::test]
async fn every_kind_of_page_shows_the_returns_of_its_own_orders() -> Result<()> {
    let cluster = Cluster::start().await?;
    for (number, stock) in (1..).zip(["S1", "S2", "S1", "S2", "S1", "S2"]) {
        ensure!(cluster.trade(&format!("k{number}"), stock, "buy", 9).await?.0 == 200);
    }
    for number in [1, 2, 5, 6] {
        bazaar(&cluster, &format!("return {number} {number}"))?;
    }
    for (query, expected) in [
        ("after=1&limit=4", json!([2, 0, 0, 5])),
        ("before=6&limit=4&order=desc", json!([5, 0, 0, 2])),
        ("after=4&limit=3", json!([5, 6, null])),
        ("name=S1&limit=3", json!([1, 0, 5])),
    ] {
        let page: Value =
            cluster.client().get(format!("{}/orders?{query}", cluster.url())).send().await?.json().await?;
        let returned: Value = page["data"].as_array().into_iter().flatten().map(|it| it["returned"].clone()).collect();
        ensure!(returned == expected, "{query}: {page}");
    }
    Ok(())
}
