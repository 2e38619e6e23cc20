//! Baskets, holds, returns and accounts in the CLI, in `bazaar check` and in backups.

use std::{
    fs,
    process::Command,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, command::run, process::binary, tokens::tokens_file, wait_until};
use bazaar_order_raft::state_machine::{
    snapshot::current_generation,
    store::{Faults, StateDb},
};
use bazaar_runtime::security::auth::tokens::hash;
use bazaar_shop::{
    Timestamp,
    apply::{Changes, rows},
};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Runs `bazaar` in a shell and checks the exit code. Returns stdout followed by stderr.
fn exits(cluster: &Cluster, code: i32, line: &str) -> Result<String> {
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("\"$0\" {line}")]).arg(binary("bazaar")).current_dir(cluster.directory());
    shell.env("BAZAAR_CONFIG", cluster.config()).env("BAZAAR_URL", cluster.url());
    let done = run(shell)?;
    ensure!(done.status.code() == Some(code), "{line}: {done:?}");
    Ok(done.out + &done.err)
}

/// Runs commands and checks each one's exit code and an output substring, with whitespace collapsed.
fn script(cluster: &Cluster, steps: &[(&str, i32, &str)]) -> Result<()> {
    for (line, code, expected) in steps {
        let output = exits(cluster, *code, line)?;
        ensure!(output.split_whitespace().collect::<Vec<_>>().join(" ").contains(expected), "{line}: {output}");
    }
    Ok(())
}

fn report(cluster: &Cluster, code: i32, line: &str) -> Result<Value> {
    Ok(serde_json::from_str(&exits(cluster, code, &format!("--output json {line}"))?)?)
}

#[tokio::test]
async fn the_commands_trade_hold_and_return_baskets() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let first = "basket new buy 'A/B +&' 3@2 sell S1 1 --account 'a/?#%&' --key first";
    script(
        &cluster,
        &[
            ("stocks add 'A/B +&' --price 2 --quantity 10", 0, ""),
            (
                first,
                0,
                "1 A/B +& buy 3 2.00 2 S1 sell 1 15.99 basket 1: confirmed, total -9.99, account a/?#%&, key first",
            ),
            (first, 0, "key first (duplicate key"),
            ("order --key first", 0, "basket 1: confirmed"),
            ("basket new buy S1 1 --key first", 5, "already used this idempotency key"),
            (
                "basket new buy S1 1 buy Nope 1 buy 'A/B +&' 8",
                5,
                "line 2 (buy Nope 1): stock not found line 3 (buy A/B",
            ),
            ("basket new buy S1 1 buy S2", 2, "invalid line 2"),
            ("basket new sell S1 1 --hold-seconds 5", 2, "only buys"),
            ("basket new --file - </dev/null", 2, "got 0"),
            ("basket new buy S2 4 --hold-seconds 600 --account bob", 0, "basket 2: held until"),
            ("basket new buy S2 5 --hold-seconds 600", 0, "basket 3: held until"),
            ("basket holds --limit 1", 0, "bob 63.96 4 S2 - continue with --after 2"),
            ("basket holds --account bob --after 2", 0, "no open holds"),
            ("account bob", 0, "S2 0 4"),
            ("basket show 2", 0, "version 1"),
            ("basket confirm 2 --version 2", 5, "the hold has a different version"),
            ("basket confirm 2 --version 1", 0, "3 S2 buy 4 15.99 basket 2: confirmed"),
            ("basket confirm 2 --version 1", 5, "already confirmed"),
            ("basket confirm 2", 0, "3 S2 buy 4 15.99 basket 2: confirmed"),
            ("basket cancel 3 --key gone", 0, "basket 3: cancelled, total 79.95, key gone"),
            ("basket confirm 3", 5, "the basket was cancelled"),
            ("basket show 9", 5, "basket not found"),
            ("stocks reprice 'A/B +&' 7", 0, ""),
            ("return 1@elsewhere", 5, "belongs to another cluster"),
            ("return 1 1", 0, "order 4: returned 1 A/B +& from order 1 at 2.00"),
            ("return 1 3 --output json", 5, "\"available\":2"),
            ("account 'a/?#%&'", 0, "A/B +& 2 0 S1 -1 0"),
            ("return 1 --key rest", 0, "returned 2"),
            ("orders --stock 'A/B +&' --account 'a/?#%&' --limit 1", 0, "rest a/?#%& - 1"),
            ("buy S3 1 --account bob", 0, "account bob"),
            ("orders --follow --after 0 --account bob --limit 2", 0, "account bob basket 2 6 buy 1 S3"),
            ("log --limit 100", 0, "hold: buy 4 S2 for bob"),
            ("basket new --file - < <(yes buy S4 1 | head -2048)", 0, "2054 S4 buy 1 15.99 basket 4: confirmed"),
            ("bench --kind lookup --stock 'A/B +&' --connections 1 --duration-s 1 --warm-up-s 0", 0, ""),
            ("check", 0, "PASS baskets are complete and consecutive 4 checked"),
        ],
    )?;
    let rejected = &report(&cluster, 5, "basket new buy S1 1 buy S2 1@1")?["error"]["lines"][0];
    ensure!(rejected["index"] == 1 && rejected["name"] == "S2" && rejected["price"] == 15.99, "{rejected}");
    let newest = report(&cluster, 0, "orders --stock S4 --limit 1500")?;
    let numbers = newest["orders"].as_array().into_iter().flatten().filter_map(|order| order["number"].as_u64());
    ensure!(numbers.eq(555..=2054), "{newest}");

    let broken = "basket return 5 1:1 --no-restock --key broken";
    script(
        &cluster,
        &[
            ("stocks add Mug --price 2 --quantity 10", 0, ""),
            ("stocks add Cup --price 3 --quantity 10", 0, ""),
            ("basket new buy Mug 3 buy Cup 2", 0, "basket 5: confirmed"),
            ("basket return 5 0:4 1:1", 5, "the line with index 0: return limit exceeded: 3 of this order"),
            (broken, 0, "returned 1 line (orders 2057), total -3.00"),
            (broken, 0, "returned 1 line (orders 2057), total -3.00 (duplicate key"),
            ("order --key broken", 0, "returned 1 line (orders 2057)"),
            ("basket return 5", 0, "returned 2 lines (orders 2058, 2059), total -9.00"),
            ("buy Cup 10 --key many", 5, "9 available"),
            ("order --key many", 5, "the trade with this key was rejected: insufficient quantity"),
            ("stocks set Mug --max-per-account 2", 0, ""),
            ("buy Mug 1", 5, "requires an account; use --account"),
            ("stocks close Cup --key closing", 0, ""),
            ("order --key closing", 5, "this key belongs to a stock change"),
            ("buy Cup 1", 5, "the stock is closed; reopen it with"),
            ("sell S1 1 --limit-price 16", 5, "limit price not met"),
            ("basket new buy S5 1 --hold-seconds 600 --reference cart-6", 0, "reference cart-6"),
        ],
    )?;
    let expiry = || anyhow::Ok(report(&cluster, 0, "basket show 6")?["expires"].as_str().map(str::to_owned));
    let first_expiry = expiry()?;
    script(
        &cluster,
        &[
            ("basket change 6 --hold-seconds 3000", 0, "version 1"),
            ("basket change 6 --file <(echo buy S5 2) --key more", 0, "version 2, total 31.98"),
            ("basket change 6 --file <(echo buy S5 2) --key more", 0, "duplicate key"),
        ],
    )?;
    ensure!(expiry()? > first_expiry, "the hold still expires at {first_expiry:?}");
    let confirm = "basket confirm 6 --version 2 --key paid";
    script(&cluster, &[(confirm, 0, "basket 6: confirmed"), (confirm, 0, "key paid (duplicate key")])?;

    cluster.kill_all()?;
    for line in ["basket new buy S1 1", "basket confirm 2", "basket cancel 2", "basket return 2", "return 3"] {
        script(&cluster, &[(line, 3, "cannot connect"), (&format!("{line} --key k"), 4, "retry safely with --key")])?;
    }
    Ok(())
}

#[tokio::test]
async fn orders_that_a_token_cannot_see_are_not_reported_as_lost() -> Result<()> {
    let directory = TempDir::new()?;
    let config = tokens_file(&directory)? + "anonymous_reads = true\n";
    let file = directory.path().join("tokens.toml");
    let bound = format!("[[token]]\nname = 'eve'\nhash = '{}'\nscopes = ['trade']\naccount = 'eve'\n", hash("eve"));
    fs::write(&file, fs::read_to_string(&file)? + &bound)?;
    script(
        &Cluster::start_with_tls(1, &config).await?,
        &[
            ("basket new buy S1 1 buy S2 1 --account bob --token till", 0, ""),
            ("buy S3 1 --token eve", 0, "account eve"),
            ("buy S4 1 --token till", 0, ""),
            ("return 1 --token shop --key k", 5, "only the token that created this"),
            // No leader has looked this key up.
            ("return 1 --token guest --key k", 4, "lacks the scope 'trade'"),
            ("orders --follow --after 0 --limit 1 --token eve", 0, "3 buy 1 S3"),
            ("orders --follow --after 0 --limit 1", 5, "missing token"),
            ("query S4", 0, "S4"),
            ("check --token eve", 5, "not permitted to read the orders of all accounts"),
            ("check", 5, "missing token"),
            ("check --token guest", 0, ""),
            ("check --token till", 0, ""),
        ],
    )
}

#[tokio::test]
async fn experiments_leave_stocks_with_rules_alone() -> Result<()> {
    let cluster = Cluster::start().await?;
    script(
        &cluster,
        &[
            ("stocks set S1 --sellers nobody", 0, ""),
            ("stocks set S2 --sellers owners", 0, ""),
            ("stocks set S3 --max-per-account 2", 0, ""),
            ("basket new buy S4 1000000 --hold-seconds 600", 0, ""),
            ("workload --all-stocks --requests 100 --prob 1", 0, "mismatches: 0"),
            ("orders --stock S1", 0, "no orders"),
            ("workload --stock S1 --requests 5 --prob 0", 0, ""),
            ("bench --stock S1", 5, "restricts sellers or accounts"),
        ],
    )
}

#[tokio::test]
async fn check_passes_while_holds_expire_and_fails_for_a_wrong_position_or_hold() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    script(
        &cluster,
        &[
            ("basket new buy S1 3 buy S2 2 --account ann", 0, ""),
            ("basket new buy S2 4 --account ann --hold-seconds 6000", 0, ""),
            ("stocks lower S1 10", 0, ""),
            ("stocks set S2 --quantity 500000 --if-version 3", 0, ""),
        ],
    )?;
    let shop = async |hold_seconds: Option<u32>| -> Result<()> {
        let lines = ["S1", "S2"].map(|name| json!({"name": name, "type": "buy", "quantity": 1}));
        let mut basket = json!({"lines": lines, "account": "bob"});
        if let Some(seconds) = hold_seconds {
            basket["hold_seconds"] = json!(seconds);
        }
        loop {
            cluster.client().post(cluster.url() + "/baskets").json(&basket).send().await?.error_for_status()?;
        }
    };
    let checks = async {
        wait_until("holds expire", || async {
            let (_, holds) = cluster.get(&(cluster.url() + "/baskets?account=bob&limit=1")).await.ok()?;
            (holds["data"][0]["id"].as_u64()? > 20).then_some(())
        })
        .await?;
        for _ in 0..3 {
            cluster.check(None).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = shop(None) => ended,
        ended = shop(Some(1)) => ended,
        checked = checks => checked,
    }?;
    wait_until("the log shows an expiry", || async {
        script(&cluster, &[("log", 0, "expiry end holds that have expired by")]).ok()
    })
    .await?;

    // This also stops the cluster, with all rows on disk.
    wait_until("the holds have expired", || async { (cluster.stock("S1").await.ok()?["held"] == 0).then_some(()) })
        .await?;
    cluster.check_identical_state().await?;
    let db = StateDb::open(&current_generation(&cluster.data(Name::Replica(2)).join("state"))?, Faults::new(None))?;
    let mut lost = Changes::default();
    lost.rows.insert(rows::position(&"ann".parse()?, &"S1".parse()?), None);
    lost.rows.insert(rows::numbered(rows::HOLD, 2), None);
    db.commit(&lost, &db.load()?, &db.position()?)?;
    drop(db);
    start_again(&mut cluster).await?;
    let said = exits(&cluster, 1, "check")?;
    for problem in
        ["account ann, stock S1: quantity is 0, expected 3", "basket 2 does not match the list of open holds"]
    {
        ensure!(said.contains(&format!("replica 2: {problem}\n")), "{said}");
    }
    Ok(())
}

async fn start_again(cluster: &mut Cluster) -> Result<()> {
    for name in cluster.names() {
        cluster.launch(name)?;
    }
    cluster.wait_all_ready().await
}

#[tokio::test]
async fn restore_and_recover_keep_baskets_deadlines_returns_positions_and_rules() -> Result<()> {
    let mut old = Cluster::start().await?;
    let bought = "basket new buy S1 3 buy S2 2 --account ann --key bought";
    let rejected = "basket new buy S2 1 buy S1 9 --account ann --key rejected";
    script(
        &old,
        &[
            ("stocks set S1 --sellers owners --max-per-account 4", 0, ""),
            (bought, 0, "basket 1"),
            (rejected, 5, "line 2 (buy S1 9): per-account limit exceeded"),
            ("return 1 1", 0, ""),
            ("basket new buy S1 2 --account ann --hold-seconds 6000", 0, "basket 2"),
            ("stocks reprice S1 20", 0, ""),
        ],
    )?;
    let view = |cluster: &Cluster| -> Result<String> {
        let lines = [
            "basket show 1",
            "basket holds --account ann",
            "account ann",
            "orders --account ann",
            "orders --stock S1",
            "lookup S1",
        ];
        lines.into_iter().map(|line| exits(cluster, 0, &format!("{line} 2>/dev/null"))).collect()
    };
    let before = view(&old)?;
    let short = report(&old, 0, "basket new buy S3 1 --hold-seconds 3")?;
    script(&old, &[("backup orders.backup", 0, ""), ("basket new buy S4 1 --hold-seconds 6000", 0, "basket 4")])?;
    old.kill_all()?;
    let deadline: Timestamp = serde_json::from_value(short["expires"].clone())?;
    wait_until("the deadline passes while no cluster runs", || async {
        (Timestamp::of(SystemTime::now()) > deadline.plus(Duration::from_millis(1))).then_some(())
    })
    .await?;

    // Returns the id of a new basket.
    let verify = |cluster: &Cluster| -> Result<u64> {
        script(cluster, &[("basket confirm 3 --output json", 5, "hold_expired")])?;
        let after = view(cluster)?;
        ensure!(after == before, "{before} became {after}");
        let id = report(cluster, 0, bought)?["cluster_id"].take();
        let give_back = format!("return 1@{}", id.as_str().context("the basket names no cluster")?);
        script(
            cluster,
            &[
                (bought, 0, "duplicate key"),
                (rejected, 5, "line 2 (buy S1 9): per-account limit exceeded"),
                ("buy S1 1 --account ann --output json", 5, "account_limit"),
                ("sell S1 1 --account bob --output json", 5, "insufficient_position"),
                ("basket confirm 2", 0, "4 S1 buy 2 15.99"),
                (&give_back, 0, "returned 2 S1 from order 1 at 15.99"),
                ("check", 0, ""),
            ],
        )?;
        report(cluster, 0, "basket new buy S5 1")?["id"].as_u64().context("the basket has no id")
    };
    let (restored, _) = Cluster::start_restored(&old.directory().join("orders.backup")).await?;
    let restored_id = verify(&restored)?;
    script(&restored, &[("basket confirm 4", 5, "basket not found")])?;
    drop(restored);

    script(&old, &[("recover replica-1 replica-2 --to recovered.backup", 0, "nothing is missing")])?;
    start_again(&mut old).await?;
    old.restore(&old.directory().join("recovered.backup")).await?;
    let recovered_id = verify(&old)?;
    ensure!(4 < restored_id && restored_id < recovered_id, "ids are used again: {restored_id}, {recovered_id}");
    script(&old, &[("basket confirm 4", 0, "confirmed")])
}
