//! The three client libraries behave alike, even against a newer server.
//!
//! `table.txt` lists the behaviours. Each library has a probe that observes them, on a real cluster and through
//! `stand_in.py`, a proxy that adds to every response what a newer server may add.

mod probe;

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, cluster::wait_success, process::Process, wait::WAIT_MAX, wait_until};

use super::{
    installs,
    packages::{shell, wait_installed},
};

const DIRECTORY: &str = r#""$project/tests/e2e/api/behaviours""#;

/// A new cluster, the stand-in in front of it, and the URL of the stand-in.
async fn start() -> Result<(Cluster, Process, String)> {
    let cluster = Cluster::start().await?;
    let stand_in = shell(&cluster, "stand-in", &format!("exec python3 {DIRECTORY}/stand_in.py {}", cluster.url()))?;
    let printed = || async { Some(stand_in.output().split_once('\n')?.0.to_owned()) };
    let url = wait_until("the stand-in prints its URL", printed).await.with_context(|| stand_in.output())?;
    Ok((cluster, stand_in, url))
}

fn compare(observed: &str) {
    assert_eq!(observed.lines().collect::<Vec<_>>(), include_str!("table.txt").lines().collect::<Vec<_>>());
}

/// Installs a client library and runs its probe with the two URLs.
async fn run_probe(install: &str, probe: &str) -> Result<()> {
    let (cluster, _stand_in, later) = start().await?;
    wait_installed(shell(&cluster, "install", install)?).await?;
    compare(&wait_success(shell(&cluster, "probe", &format!("exec {probe} {} {later}", cluster.url()))?).await?);
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
async fn the_python_clients_behave_as_the_table_says() -> Result<()> {
    let probe =
        async |client| run_probe(&installs::python(), &format!("venv/bin/python {DIRECTORY}/probe.py {client}")).await;
    probe("blocking").await?;
    probe("async").await
}

#[tokio::test]
#[cfg_attr(not(all(feature = "python", feature = "npm")), ignore = "needs Python and npm")]
async fn the_typescript_client_behaves_as_the_table_says() -> Result<()> {
    run_probe(&format!("cp {DIRECTORY}/probe.ts .; {}", installs::typescript()), "node probe.js").await
}

#[tokio::test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
async fn the_rust_client_behaves_as_the_table_says() -> Result<()> {
    let (cluster, _stand_in, later) = start().await?;
    let url = cluster.url();
    compare(&tokio::time::timeout(WAIT_MAX, probe::observe(&url, &later)).await??.join("\n"));
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
async fn the_command_works_with_a_later_server() -> Result<()> {
    let (cluster, _stand_in, later) = start().await?;
    let bazaar = |command: &str| {
        let program = bazaar_harness::process::binary("bazaar");
        fs::write(cluster.directory().join("later.log"), "")?;
        shell(&cluster, "later", &format!("exec '{}' --url {later} {command}", program.display()))
    };
    for (command, expected) in [
        ("buy S1 1", "order 1"),
        ("lookup S1", "S1"),
        ("orders --events", "stock_audited"),
        ("orders --events --follow --after 0 --limit 3 --output json", r#""type":"stock_audited""#),
        ("basket new buy S1 1 --hold-seconds 600", "basket 1"),
        ("basket cancel 1", "archived"),
    ] {
        let output = wait_success(bazaar(command)?).await?;
        ensure!(output.contains(expected), "{command}: {output}");
    }
    let mut cheap = bazaar("buy S1 1 --limit-price 0.01 --key k --output json")?;
    let code = cheap.wait(WAIT_MAX).await?.code();
    ensure!(code == Some(5) && cheap.output().contains("price_moved"), "{code:?}: {}", cheap.output());
    Ok(())
}
