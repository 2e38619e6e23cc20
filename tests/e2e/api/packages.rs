//! The packages for Python and TypeScript, installed as their users do, and the example shop.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::wait_success,
    process::{Process, binary, program},
    project, wait_until,
};

use crate::browser::Browser;

/// Each process is dead while the client makes this many trades.
const TRADES: usize = 60;

/// Runs commands in the folder of the cluster, with the project in `$project`.
fn shell(cluster: &Cluster, name: &str, commands: &str) -> Result<Process> {
    let bash = program("bash").context("bash not found")?;
    let (folder, project) = (cluster.folder().display(), project().display());
    let script = format!("cd '{folder}'; project='{project}'; export PYTHONDONTWRITEBYTECODE=1\n{commands}");
    let log = cluster.folder().join(name).with_extension("log");
    Process::start(bash.to_str().context("the path is not UTF-8")?, ["-euc", &script], &log)
}

/// The numbers in the lines that start with a word.
fn numbers(output: &str, word: &str) -> Vec<u64> {
    output.lines().filter_map(|line| line.strip_prefix(word)?.trim().parse().ok()).collect()
}

/// `install` prepares the folder, `run` starts a program there without its extension, and `checkout` is the file for the
/// code in the README of the package.
async fn use_package(language: &str, checkout: &str, install: &str, run: impl Fn(&str) -> String) -> Result<()> {
    let mut cluster = Cluster::prepare("")?.with_frontends(2);
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    let urls = [1, 2].map(|number| cluster.url_of(Name::Frontend(number)));
    let plain = Cluster::start().await?;

    let readme = fs::read_to_string(project().join("client").join(language).join("README.md"))?;
    let code = readme.split(&format!("```{language}\n")).nth(1).and_then(|rest| rest.split("```").next());
    let code = code.context("the README has no code")?;
    ensure!(code.lines().count() <= 15, "the checkout is too long");
    let code = code.replace("http://127.0.0.1:8080", &plain.url()).replace("GameStart", "S1");
    fs::write(cluster.folder().join(checkout), code)?;
    wait_installed(shell(&cluster, "install", install)?).await?;
    let printed = wait_success(shell(&cluster, "checkout", &run("checkout"))?).await?;
    ensure!(printed.contains("31.98") && plain.all_orders().await?.len() == 1, "{printed}");
    drop(plain);

    let mut client = shell(&cluster, "scenario", &format!("{} {}", run("scenario"), urls.join(" ")))?;
    let progress = |client: &Process| ["traded", "followed"].map(|word| numbers(&client.output(), word).len());
    // The client begins with the first frontend, and stays with the second until that dies too.
    for victim in [None, Some(Name::Frontend(1)), Some(Name::Replica(cluster.leader().await?)), Some(Name::Frontend(2))]
    {
        victim.inspect(|name| cluster.kill(*name));
        let before = progress(&client);
        wait_until(format!("the client trades and follows without {victim:?}"), || async {
            progress(&client).iter().zip(before).all(|(now, before)| *now >= before + TRADES).then_some(())
        })
        .await
        .with_context(|| client.output())?;
        if let Some(name) = victim {
            cluster.restart(name).await?;
        }
    }
    fs::write(cluster.folder().join("stop"), "")?;
    ensure!(client.wait(bazaar_harness::wait::WAIT_MAX).await?.success(), "{}", client.output());
    let orders = cluster.all_orders().await?;
    let expected: Vec<u64> =
        orders.iter().filter(|order| order["name"] == "S2").filter_map(|order| order["number"].as_u64()).collect();
    ensure!(numbers(&client.output(), "traded") == expected, "a trade happened twice or got a wrong response");
    ensure!(numbers(&client.output(), "followed") == expected, "the feed repeated or skipped an order");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
async fn the_python_package_survives_the_death_of_the_leader_and_of_frontends() -> Result<()> {
    let install = r#"python3 -m venv venv; venv/bin/pip install --quiet "$project/client/python"
        cp "$project/client/python/tests/scenario.py" ."#;
    use_package("python", "checkout.py", install, |name| format!("exec venv/bin/python {name}.py")).await
}

#[tokio::test]
#[cfg_attr(not(feature = "npm"), ignore = "needs npm")]
async fn the_typescript_package_survives_the_death_of_the_leader_and_of_frontends() -> Result<()> {
    // From a copy, because npm builds in the folder of the package.
    let install = r#"mkdir package; tar -C "$project/client/typescript" --exclude=node_modules --exclude=dist -c . | tar -C package -x
        echo '{"type": "module"}' >package.json; npm install --no-audit ./package; cp package/tests/scenario.ts .
        package/node_modules/.bin/tsc --strict --module nodenext --target es2022 \
          --typeRoots package/node_modules/@types checkout.ts scenario.ts"#;
    let run = |name: &str| format!("NODE_EXTRA_CA_CERTS=certs/authority.pem exec node {name}.js");
    use_package("typescript", "checkout.ts", install, run).await
}

#[tokio::test]
#[cfg_attr(not(all(feature = "python", feature = "npm")), ignore = "needs Python and npm")]
async fn the_types_of_the_packages_match_the_description() -> Result<()> {
    let cluster = Cluster::start().await?;
    let check = format!("\"$project/scripts/client-types\" --check {}", cluster.url());
    wait_installed(shell(&cluster, "types", &check)?).await
}

#[tokio::test]
#[cfg_attr(not(all(feature = "browser", feature = "python")), ignore = "needs a browser and Python")]
async fn the_example_shop_sells_a_ticket_while_the_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let page = Browser::open(cluster.folder()).await?;
    let mut add = Command::new(binary("bazaar"));
    add.args(["stocks", "add", "Ticket", "--price", "49", "--quantity", "1", "--config"]).arg(cluster.config());
    ensure!(add.output()?.status.success(), "cannot add the stock");
    let install = r#"python3 -m venv venv; venv/bin/pip install --quiet "$project/client/python""#;
    wait_installed(shell(&cluster, "install", install)?).await?;
    let start =
        format!(r#"exec venv/bin/python -u "$project/examples/tickets/shop.py" --port 0 --url {}"#, cluster.url());
    let press = async |action: &str| {
        let button = format!("[data-action={action}]");
        page.wait_for(
            &format!("the page offers {action}"),
            &format!("document.querySelector('{button}')?.offsetParent != null"),
        )
        .await?;
        page.click(&button).await
    };

    let shop = shell(&cluster, "shop", &format!("{start} --hold-seconds 600"))?;
    let address = || async { Some(shop.output().split_once("open ")?.1.split_once('\n')?.0.to_owned()) };
    let url = wait_until("the shop prints its address", address).await.with_context(|| shop.output())?;
    page.go(&url).await?;
    press("reserve").await?;
    press("fail").await?;
    page.wait_for_text("#message", "payment failed").await?;
    press("reserve").await?;
    page.wait_for("the hold counts down", "document.querySelector('#hold').checkVisibility()").await?;
    if let Some(folder) = std::env::var_os("BAZAAR_SCREENSHOTS") {
        page.screenshot(780, &std::path::Path::new(&folder).join("tickets.png")).await?;
    }
    let leader = Name::Replica(cluster.leader().await?);
    cluster.kill(leader);
    press("pay").await?;
    page.wait_for_text("#tickets", "Ticket 1").await?;
    cluster.restart(leader).await?;

    // The only ticket is sold, so this visitor waits, and the refund gives them a hold.
    let visitor = "0123456789abcdef0123456789abcdef";
    cluster
        .client()
        .post(format!("{url}reserve"))
        .header("Cookie", format!("visitor={visitor}"))
        .json(&[(); 0])
        .send()
        .await?;
    let holds = async || anyhow::Ok(cluster.get(&format!("{}/baskets", cluster.url())).await?.1);
    ensure!(holds().await?["data"][0].is_null(), "a sold ticket is held");
    press("refund").await?;
    let change_hold = async |action: &str, body: serde_json::Value| {
        let id = wait_until("a visitor has a hold", || async { holds().await.ok()?["data"][0]["id"].as_u64() }).await?;
        let request = cluster.client().post(format!("{}/baskets/{id}/{action}", cluster.url())).json(&body);
        request.send().await?.error_for_status().map(drop).context("cannot change the hold")
    };
    change_hold("cancel", serde_json::json!({})).await?;

    press("reserve").await?;
    press("late").await?;
    page.wait_for_text("#message", "Waiting for your payment").await?;
    change_hold("change", serde_json::json!({"hold_seconds": 1})).await?;
    page.wait_for_text("#message", "late, but").await?;
    page.wait_for_text("#tickets", "Ticket 3").await?;
    cluster.check(None).await.map(drop)
}

/// Waits for commands that download packages. pip and npm have their own timeouts and retries, which take minutes when a
/// registry is slow.
async fn wait_installed(mut process: Process) -> Result<()> {
    let status = process.wait(Duration::from_secs(1_200)).await?;
    ensure!(status.success(), "the installation exited with {status}:\n{}", process.output());
    Ok(())
}
