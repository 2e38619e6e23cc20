//! The example shop and its checkout. The Python scripts in this directory play the customers.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::wait_success,
    process::{Process, binary},
    wait_until,
};
use serde_json::json;

use super::{
    installs,
    packages::{shell, wait_installed},
};
use crate::browser::Browser;

/// A cluster with tickets. `install` provides the Python packages in its directory.
async fn prepare_shop(tickets: &str, install: &str) -> Result<Cluster> {
    let cluster = Cluster::start().await?;
    cluster.run_bazaar("add", &["stocks", "add", "Ticket", "--price", "49", "--quantity", tickets]).await?;
    wait_installed(shell(&cluster, "install", install)?).await?;
    Ok(cluster)
}

/// The command that runs a script of this directory. The URLs of a frontend and of the catalog must follow.
fn python(script: &str) -> String {
    format!(r#"env PYTHONPATH="$project/examples/tickets" venv/bin/python "$project/tests/e2e/api/tickets/{script}""#)
}

async fn run_script(cluster: &Cluster, script: &str, arguments: &str) -> Result<()> {
    let command = format!("exec {} {} {} {arguments}", python(script), cluster.url(), cluster.url_of(Name::Catalog));
    wait_installed(shell(cluster, "customers", &command)?).await
}

/// Runs a script, and kills the leader whenever it prints a dot.
async fn run_while_killing_leaders(mut cluster: Cluster, script: &str) -> Result<()> {
    let command = format!("exec {} {} {}", python(script), cluster.url(), cluster.url_of(Name::Catalog));
    let mut customers = shell(&cluster, "customers", &command)?;
    let dots = |customers: &Process| customers.output().lines().filter(|line| *line == ".").count();
    let mut leaders_killed = 0;
    while customers.try_wait()?.is_none() {
        if dots(&customers) > leaders_killed {
            let leader = Name::Replica(cluster.leader().await?);
            cluster.kill(leader);
            cluster.restart(leader).await?;
            leaders_killed += 1;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("{}{leaders_killed} leaders killed", wait_success(customers).await?.replace(".\n", ""));
    ensure!(leaders_killed > 0);
    cluster.check(None).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
async fn the_money_of_the_example_shop_equals_its_tickets_wherever_it_is_killed() -> Result<()> {
    run_while_killing_leaders(prepare_shop("100000", &installs::python()).await?, "crashes.py").await
}

#[tokio::test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
async fn each_customer_in_a_rush_pays_for_exactly_their_tickets() -> Result<()> {
    run_while_killing_leaders(prepare_shop("50", &installs::python_with_tools()).await?, "rush.py").await
}

#[tokio::test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
async fn the_example_shop_acts_on_what_its_page_showed_and_shows_what_a_customer_has() -> Result<()> {
    run_script(&prepare_shop("1", &installs::python()).await?, "pages.py", "").await
}

#[tokio::test]
#[cfg_attr(not(all(feature = "python", feature = "stripe")), ignore = "needs Python and STRIPE_TEST_KEY")]
async fn the_checkout_passes_its_scenarios_in_the_test_mode_of_stripe() -> Result<()> {
    let cluster = prepare_shop("1", &installs::python_with_tools()).await?;
    run_script(&cluster, "scenarios.py", "--stripe-test-mode").await
}

#[tokio::test]
#[cfg_attr(not(all(feature = "python", feature = "root", feature = "ipv6")), ignore = "needs Python, root and IPv6")]
async fn the_checkout_has_valid_types_and_passes_all_scenarios_with_both_providers() -> Result<()> {
    let cluster = prepare_shop("1", &installs::python_with_tools()).await?;
    wait_installed(shell(&cluster, "types", r#"venv/bin/mypy --strict "$project"/examples/tickets/*.py"#)?).await?;
    // The namespace needs a cluster of its own, which ends with the script.
    let commands = format!(
        r#"export project; exec unshare --net --pid --mount-proc --kill-child bash -ec 'ip link set lo up
            "$0" --config "$project/config/cluster.toml" cluster start --data inner
            {} http://127.0.0.1:8080 http://127.0.0.1:8087 "$0"' '{}'"#,
        python("scenarios.py"),
        binary("bazaar").display(),
    );
    wait_installed(shell(&cluster, "scenarios", &commands)?).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(all(feature = "browser", feature = "python")), ignore = "needs a browser and Python")]
async fn the_example_shop_keeps_the_tickets_of_a_buyer_who_comes_back_from_another_site() -> Result<()> {
    let cluster = prepare_shop("3", &installs::python()).await?;
    let page = Browser::open(cluster.directory()).await?;
    let start = r#"exec venv/bin/python "$project/examples/tickets/shop.py" --port 0 --hold-seconds 600 --url"#;
    let shop = shell(&cluster, "shop", &format!("{start} {}", cluster.url()))?;
    let address = || async { Some(shop.output().split_once("open ")?.1.split_once('\n')?.0.to_owned()) };
    let url = wait_until("the shop prints its address", address).await.with_context(|| shop.output())?;
    let press = async |action: &str, result: &str| {
        page.click(&format!("[data-action={action}]")).await?;
        page.wait_for_text("main", result).await
    };
    page.go(&url).await?;
    press("reserve", "asks for $49.00").await?;
    page.wait_for_text("main", "Pay within").await?;
    press("pay", "$49.00 paid").await?;

    press("reserve", "asks for $49.00").await?;
    page.go(&format!("data:text/html,<a href='{url}'>back</a>")).await?;
    page.click("a").await?;
    page.wait_for_text("#purchases", "$49.00 paid").await?;
    page.wait_for_text("#purchases", "reserved for").await?;
    if let Some(directory) = std::env::var_os("BAZAAR_SCREENSHOTS") {
        page.screenshot(780, &Path::new(&directory).join("tickets.png")).await?;
    }
    press("refund", "your money back").await?;
    press("release", "3 left").await?;

    // An open page notices by itself that its reservation has ended.
    press("reserve", "asks for $49.00").await?;
    page.go(&url).await?;
    let hold = page.eval("document.querySelector('[name=hold]').value.split('/')[0]").await?;
    let change = format!("{}/baskets/{}/change", cluster.url(), hold.as_str().context("the page has no hold")?);
    let http = bazaar_runtime::security::tls::http_client().build()?;
    http.post(change).json(&json!({ "hold_seconds": 3 })).send().await?.error_for_status()?;
    page.go(&url).await?;
    page.wait_for_text("#purchases", "Your reservation of 1 ticket has expired").await
}
