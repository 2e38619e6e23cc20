//! Clients in Python: the one in docs/http.md, and one that is generated from the API description.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use bazaar_tests::{
    Cluster, Name,
    cluster::wait_success,
    process::{Process, program},
    project,
    traffic::quantities::all_orders,
    wait_until,
};

use crate::commands::local_cluster::run;

const GENERATOR: &str = "openapi-python-client==0.29.1";
/// The generated client has a file for each type. More than this, and nobody finds the right one.
const MODELS_MAX: usize = 75;
/// Each process is dead while the client makes this many trades.
const TRADES: usize = 50;

/// Trades and follows the orders until the file `stop` exists.
const TRADER: &str = r#"
import os, pathlib, threading, client

def show(what, order):
    # In one piece, because both threads write.
    os.write(1, f"{what} {order['number']}\n".encode())

def follow():
    for order in client.orders():
        show("followed", order)

threading.Thread(target=follow, daemon=True).start()
for number in range(1, 1_000_000):
    show("traded", client.trade(f"key-{number}", name="S1", type="buy", quantity=1, limit_price=15.99))
    if pathlib.Path(__file__).with_name("stop").exists():
        break
threading.Event().wait()
"#;

/// Only a rejection is final, and a position names its cluster.
const FAILING_TRADER: &str = r#"
for key, quantity, expected in [("too-many", 10**9, Rejected), ("refused", 0, urllib.error.HTTPError)]:
    try:
        trade(key, name="S1", type="buy", quantity=quantity)
        raise AssertionError(key)
    except expected:
        pass
assert next(orders())["position"] == "1@test-cluster"
assert "number" not in next(orders("1@another-cluster"))
"#;

/// Trades with the generated client.
const TYPED_TRADER: &str = r#"
import sys
from stock_bazaar_client import Client
from stock_bazaar_client.api.baskets import confirm_basket, create_basket
from stock_bazaar_client.api.orders import order
from stock_bazaar_client.api.stocks import stock
from stock_bazaar_client.api.trades import return_order, trade
from stock_bazaar_client.models import BasketBody, Error, ErrorKind, Line, Side, TradeBody

client = Client(base_url=sys.argv[1])
bought = trade.sync(client=client, body=TradeBody(name="S1", type_=Side.BUY, quantity=3), idempotency_key="typed")
assert order.sync(bought.data.transaction_number, client=client).data.key == "typed"
assert stock.sync("S1", client=client).data.trade_volume == 3
refused = trade.sync(client=client, body=TradeBody(name="Nobody", type_=Side.BUY, quantity=3))
assert isinstance(refused, Error) and refused.error.kind is ErrorKind.STOCK_NOT_FOUND, refused
held = create_basket.sync(client=client, body=BasketBody(lines=[Line(name="S1", type_=Side.BUY, quantity=2)], hold_seconds=600))
[number] = confirm_basket.sync(held.data.id, client=client).data.orders
assert return_order.sync(number, client=client).data.returns == number
"#;

/// Python, or `None` with a note if it is not installed.
fn python() -> Option<PathBuf> {
    let python = program("python3");
    if python.is_none() {
        println!("skipped: python3 not found");
    }
    python
}

/// Runs a command that needs the network or optional packages. Prints its error and returns `false` if it fails.
fn succeeds(program: &Path, arguments: &[&str]) -> Result<bool> {
    let mut command = Command::new(program);
    command.args(arguments);
    let done = run(command)?;
    if !done.status.success() {
        println!("skipped: {} {}: {}{}", program.display(), arguments.join(" "), done.out, done.err);
    }
    Ok(done.status.success())
}

/// The numbers in the lines that start with a word.
fn numbers(output: &str, word: &str) -> Vec<u64> {
    output.lines().filter_map(|line| line.strip_prefix(word)?.trim().parse().ok()).collect()
}

#[tokio::test]
async fn the_documented_client_survives_the_death_of_any_process() -> Result<()> {
    let Some(python) = python() else { return Ok(()) };
    let python = python.to_str().context("the path of Python is not UTF-8")?;
    let mut cluster = Cluster::start_with_frontends(2, "").await?;
    let guide = fs::read_to_string(project().join("docs/http.md"))?;
    let blocks: Vec<&str> = guide.split("```python\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let [client, example] = blocks[..] else { anyhow::bail!("expected a client and an example in docs/http.md") };
    let mut client = client.to_owned();
    for (port, name) in [(8080, Name::Frontend(1)), (8180, Name::Frontend(2))] {
        let address = format!("http://127.0.0.1:{port}");
        ensure!(client.contains(&address), "the client does not use {address}");
        client = client.replace(&address, &cluster.url_of(name));
    }
    let start = |name: &str, program: &str| -> Result<Process> {
        let file = cluster.folder().join(name);
        fs::write(&file, program)?;
        Process::start(python, [Path::new("-u"), &file], &file.with_extension("log"))
    };
    let shown = start("example.py", &format!("{client}\n{}", example.replace("GameStart", "S1")))?;
    wait_until("the example prints its order", || async { shown.output().contains("'name': 'S1'").then_some(()) })
        .await
        .with_context(|| shown.output())?;
    drop(shown);
    let failures = wait_success(start("failing.py", &format!("{client}{FAILING_TRADER}"))?).await?;
    ensure!(failures.contains("with the key refused") && !failures.contains("too-many"), "{failures}");

    fs::write(cluster.folder().join("client.py"), client)?;
    let trader = start("trader.py", TRADER)?;
    let progress = |word: &str| numbers(&trader.output(), word).len();
    for name in cluster.names() {
        cluster.kill(name);
        let traded = progress("traded");
        let followed = progress("followed");
        wait_until(format!("the client trades and follows without {name}"), || async {
            (progress("traded") >= traded + TRADES && progress("followed") >= followed + TRADES).then_some(())
        })
        .await
        .with_context(|| trader.output())?;
        cluster.restart(name).await?;
    }
    fs::write(cluster.folder().join("stop"), "")?;
    let orders = wait_until("the client has stopped and followed everything", || async {
        let orders = all_orders(&cluster).await.ok()?;
        let traded = progress("traded");
        let followed = progress("followed");
        (traded + 1 == orders.len() && followed == orders.len()).then_some(orders)
    })
    .await
    .with_context(|| trader.output())?;
    // The first order is that of the example.
    let expected: Vec<u64> = (1..=orders.len() as u64).collect();
    ensure!(numbers(&trader.output(), "traded") == expected[1..], "a trade happened twice or got a wrong answer");
    ensure!(numbers(&trader.output(), "followed") == expected, "the stream repeated or skipped an order");
    Ok(())
}

#[tokio::test]
async fn a_generated_client_is_small_and_trades() -> Result<()> {
    let Some(python) = python() else { return Ok(()) };
    let cluster = Cluster::start().await?;
    let path = |name: &str| cluster.folder().join(name);
    let environment = path("python");
    let generated = path("generated");
    let environment_text = environment.to_str().context("the path is not UTF-8")?;
    let python_in = environment.join("bin/python");
    // On Debian, this needs the package python3-venv.
    if !succeeds(&python, &["-m", "venv", environment_text])?
        || !succeeds(&python_in, &["-m", "pip", "install", "--quiet", "--retries", "1", "--timeout", "30", GENERATOR])?
    {
        return Ok(());
    }
    fs::create_dir(&generated)?;
    let mut generate = Command::new(environment.join("bin/openapi-python-client"));
    // It formats its output with `ruff`, which it has installed.
    let folders = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect::<Vec<_>>();
    generate.env("PATH", env::join_paths([environment.join("bin")].into_iter().chain(folders))?);
    generate.args(["generate", "--fail-on-warning", "--meta", "none", "--url"]);
    generate
        .arg(format!("{}/openapi.json", cluster.url()))
        .arg("--output-path")
        .arg(generated.join("stock_bazaar_client"));
    let done = run(generate)?;
    ensure!(done.status.success(), "{}{}", done.out, done.err);
    let models = fs::read_dir(generated.join("stock_bazaar_client/models"))?.count();
    let mut trade = Command::new(&python_in);
    let done = run({
        trade.args(["-c", TYPED_TRADER, &cluster.url()]).env("PYTHONPATH", &generated);
        trade
    })?;
    ensure!(done.status.success(), "{}{}", done.out, done.err);
    ensure!(models <= MODELS_MAX, "the generated client has {models} files for models");
    Ok(())
}
