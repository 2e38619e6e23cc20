//! `bazaar stocks`: stocks are imported, traded, removed and added again.

use std::{
    fs::{self, File},
    io::Write,
    process::Command,
};

use anyhow::{Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    command::{Finished, run},
    process::binary,
    refusal::check_reason,
    wait_until,
};
use serde_json::Value;

use crate::commands::local_cluster::Local;

fn bazaar(cluster: &Local, line: &str) -> Result<Finished> {
    let mut command = Command::new(binary("bazaar"));
    command.args(line.split(' ')).args(["--url", &cluster.prepared.url()]).arg("--config");
    run({
        command.arg(cluster.prepared.config()).current_dir(cluster.prepared.directory());
        command
    })
}

/// Runs a command that must succeed; returns its output.
fn succeeds(cluster: &Local, line: &str) -> Result<String> {
    let done = bazaar(cluster, line)?;
    ensure!(done.status.success(), "{line}: {done:?}");
    Ok(done.out)
}

/// Runs a command that must fail with this exit code and this reason.
fn fails(cluster: &Local, line: &str, code: i32, reason: &str) -> Result<()> {
    let done = bazaar(cluster, line)?;
    ensure!(done.status.code() == Some(code), "{line}: {done:?}");
    check_reason(&done.err, reason)
}

#[tokio::test]
async fn a_removed_stock_stays_removed_after_a_restart_and_continues_when_it_is_added_again() -> Result<()> {
    let cluster = Local::start()?;
    let file = |name: &str| cluster.prepared.directory().join(name);
    fs::write(file("stocks.csv"), "name,price,quantity,max_quantity,sellers\nNewCo,9.99,500,1000,anyone\nS1,20,5,,\n")?;
    let imported = succeeds(&cluster, "stocks import stocks.csv")?;
    ensure!(
        imported.starts_with("added 1 stock (NewCo)\nalready listed and not changed: 1 stock (S1)\n"),
        "{imported}"
    );
    ensure!(imported.contains("S1 costs 15.99, but 20.00 in the file"), "{imported}");
    let again = succeeds(&cluster, "stocks import stocks.csv")?;
    ensure!(again.starts_with("already listed and not changed: 2 stocks (NewCo, S1)\n"), "{again}");

    // Clients sell more than was listed.
    succeeds(&cluster, "trade sell NewCo 400")?;
    let remove = "stocks remove NewCo --key gone";
    ensure!(succeeds(&cluster, remove)? == "removed NewCo\n", "the response differs");
    let repeated = succeeds(&cluster, remove)?;
    ensure!(repeated.contains("duplicate key; nothing changed"), "{repeated}");
    fails(&cluster, "stocks remove NewCo", 5, "stock not found")?;

    ensure!(run(cluster.command(&["stop"]))?.status.success(), "cannot stop the cluster");
    let mut stocks = File::options().append(true).open(file("stocks.toml"))?;
    for name in ["NewCo", "Later"] {
        writeln!(stocks, "[[stock]]\nname = \"{name}\"\nprice = 5\nquantity = 7")?;
    }
    let started = run(cluster.command(&["start"]))?;
    let add = "bazaar stocks add Later --price 5.00 --quantity 7";
    let suggested = add.replace(" --price", &format!(" --config {} --price", cluster.prepared.config().display()));
    ensure!(started.out.contains(&suggested), "{started:?}");
    let log = cluster.data().join("log/catalog.log");
    wait_until("the catalog warns", || async { fs::read_to_string(&log).ok()?.contains(add).then_some(()) }).await?;
    ensure!(!started.out.contains("stocks add NewCo"), "a removed stock is suggested: {started:?}");

    for line in ["query NewCo", "trade buy NewCo 1", "stocks reprice NewCo 1"] {
        fails(&cluster, line, 5, "stock not found")?;
    }
    ensure!(!succeeds(&cluster, "stocks")?.contains("NewCo"), "a removed stock is listed");
    succeeds(&cluster, "check")?;
    let added = succeeds(&cluster, "stocks add NewCo --price 5 --quantity 7 --sellers anyone --output json")?;
    // The import, the sale and the removal were versions 1 to 3.
    ensure!(serde_json::from_str::<Value>(&added)?["stock_version"] == 4, "{added}");
    succeeds(&cluster, "trade buy NewCo 7")?;
    succeeds(&cluster, "stocks restock NewCo 3")?;
    succeeds(&cluster, "check")?;
    Ok(())
}

#[tokio::test]
async fn a_trade_with_the_key_of_an_initial_listing_does_not_prevent_it() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    for name in cluster.names().filter(|name| *name != Name::Catalog) {
        cluster.launch(name)?;
    }
    cluster.init().await?;
    wait_until("the key has an outcome", || async {
        cluster
            .trade("initial-listing:S1", "S1", "buy", 1)
            .await
            .ok()
            .filter(|(_, body)| body["error"]["kind"] == "stock_not_found")
    })
    .await?;
    cluster.restart(Name::Catalog).await?;
    cluster.stock("S1").await.map(drop)
}

#[tokio::test]
async fn updates_change_only_the_given_values_and_a_dry_run_changes_nothing() -> Result<()> {
    let cluster = Local::start()?;
    let shows = |expected: &str| {
        let table = succeeds(&cluster, "stocks list --prefix T")?;
        ensure!(table.lines().skip(1).flat_map(str::split_whitespace).eq(expected.split(' ')), "{table}");
        Ok(())
    };
    succeeds(&cluster, "stocks add T --price 5 --quantity 9 --sellers owners --max-per-account 2 --max-quantity 9")?;
    succeeds(&cluster, "stocks lower T 2 --if-version 1")?;
    for (line, reason) in [
        ("lower T 8", "insufficient quantity: 7 available"),
        ("set T --quantity 1 --if-version 1", "its version is 2"),
        ("set T --quantity 1 --if-version 2@other", "cluster was restored or replaced"),
    ] {
        fails(&cluster, &format!("stocks {line}"), 5, reason)?;
    }
    succeeds(&cluster, "stocks set T --max-quantity none --quantity 20 --if-version 2 --key count")?;
    // After a restore, a retry specifies a different cluster from the current one.
    let retry = succeeds(&cluster, "stocks set T --max-quantity none --quantity 20 --if-version 2@other --key count")?;
    ensure!(retry.contains("duplicate key"), "{retry}");

    let file = cluster.prepared.directory().join("new.csv");
    for (wrong, reason) in [
        ("T,,,19", "T: quantity limit exceeded"),
        ("Unknown,1,,", "Unknown: a new stock needs a price and a quantity"),
        ("..,1,1,", "must contain a letter or a digit"),
    ] {
        fs::write(&file, format!("name,price,quantity,max_quantity\nTee,1,1,\n{wrong}"))?;
        fails(&cluster, "stocks import new.csv --update", 2, reason)?;
    }
    fs::write(&file, "name,price,quantity,sellers\nT,,4,nobody\nTee,1,1,\n")?;
    let plan = succeeds(&cluster, "stocks import new.csv --update --dry-run")?;
    ensure!(plan.starts_with("T: on_hand 20 -> 4, sellers owners -> nobody\nwould add 1 stock (Tee)\n"), "{plan}");
    shows("T 5.00 20 0 3 0 20 sellers=owners max_per_account=2")?;
    for _ in 0..2 {
        succeeds(&cluster, "stocks import new.csv --update")?;
        shows("T 5.00 4 0 4 0 4 sellers=nobody max_per_account=2 Tee 1.00 1 0 1 0 1 sellers=nobody")?;
    }

    succeeds(&cluster, "stocks add U --price 5 --quantity 9 --reference for-add")?;
    for change in ["reprice U 6", "restock U 3", "lower U 1", "set U --sellers anyone", "close U", "open U", "remove U"]
    {
        let verb = change.split(' ').next().unwrap_or_default();
        if ["lower", "close", "open"].contains(&verb) {
            fails(&cluster, &format!("stocks {change} --if-version 99"), 5, "the stock has changed")?;
        }
        let line = format!("stocks {change} --key {verb} --reference for-{verb}");
        let [first, second] = [succeeds(&cluster, &line)?, succeeds(&cluster, &line)?];
        ensure!(!first.contains("duplicate key") && second.contains("duplicate key"), "{first}\n{second}");
    }
    let events = succeeds(&cluster, "orders --events --stock U --output csv")?;
    let references = events.lines().filter_map(|line| Some(line.split_once(",for-")?.1));
    ensure!(references.eq(["add", "reprice", "restock", "lower", "set", "close", "open", "remove"]), "{events}");
    succeeds(&cluster, "check").map(drop)
}
