//! The Python and TypeScript client libraries, installed as users install them, and the scripts of the dashboard.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::wait_success,
    process::{Process, program},
    project, wait_until,
};

use super::installs;

/// Each process stays down for this many trades.
const TRADES: usize = 60;

/// Runs commands in the cluster directory, with the project in `$project`.
pub(super) fn shell(cluster: &Cluster, name: &str, commands: &str) -> Result<Process> {
    let bash = program("bash").context("bash not found")?;
    let directory = cluster.directory().display();
    let project = project().display();
    let script = format!("cd '{directory}'; project='{project}'; export PYTHONDONTWRITEBYTECODE=1\n{commands}");
    let log = cluster.directory().join(name).with_extension("log");
    Process::start(bash.to_str().context("the path is not UTF-8")?, ["-euc", &script], &log)
}

/// The numbers in the lines that start with a word.
fn numbers(output: &str, word: &str) -> Vec<u64> {
    output.lines().filter_map(|line| line.strip_prefix(word)?.trim().parse().ok()).collect()
}

/// `install` prepares the directory, `run` starts a program there without its extension, and `buy` is the file for the
/// first code block in the library's README.
async fn use_package(language: &str, buy: &str, install: &str, run: impl Fn(&str) -> String) -> Result<()> {
    let mut cluster = Cluster::prepare("")?.with_frontends(2);
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    let urls = [1, 2].map(|number| cluster.url_of(Name::Frontend(number)));
    let plain = Cluster::start().await?;

    let readme = fs::read_to_string(project().join("client").join(language).join("README.md"))?;
    let code = readme.split(&format!("```{language}\n")).nth(1).and_then(|rest| rest.split("```").next());
    let code = code.context("the README has no code")?;
    let code = code.replace("http://127.0.0.1:8080", &plain.url()).replace("GameStart", "S1");
    fs::write(cluster.directory().join(buy), code)?;
    wait_installed(shell(&cluster, "install", install)?).await?;
    for _ in 0..2 {
        let printed = wait_success(shell(&cluster, "buy", &run("buy"))?).await?;
        ensure!(plain.all_orders().await?.len() == 1, "the code of the README has not bought once:\n{printed}");
    }
    drop(plain);

    let mut client = shell(&cluster, "scenario", &format!("{} {}", run("scenario"), urls.join(" ")))?;
    let progress = |client: &Process| ["traded", "followed"].map(|word| numbers(&client.output(), word).len());
    // The client starts on the first frontend, then sticks to the second until that dies too.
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
    fs::write(cluster.directory().join("stop"), "")?;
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
    let prepare = r#"awk '/^```/ { block += /python/; inside = /python/; next } inside && block == 2' "$project/client/python/README.md" >server.py
        grep -q FastAPI server.py; venv/bin/mypy --strict buy.py server.py
        cp "$project"/client/python/tests/*.py ."#;
    let install = format!("{}\n{prepare}", installs::python_with_tools());
    use_package("python", "buy.py", &install, |name| format!("exec venv/bin/python {name}.py")).await
}

#[tokio::test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
async fn the_python_clients_handle_bad_networks_and_can_be_cancelled_and_closed() -> Result<()> {
    let cluster = Cluster::start().await?;
    wait_installed(shell(&cluster, "install", &installs::python_with_tools())?).await?;
    wait_installed(shell(&cluster, "network", r#"exec venv/bin/python "$project/client/python/tests/network.py""#)?)
        .await?;
    let run = r#"exec venv/bin/python "$project/client/python/tests/decisions.py""#;
    wait_installed(shell(&cluster, "decisions", run)?).await?;
    let run = r#"exec venv/bin/python "$project/client/python/tests/asynchronous.py""#;
    wait_success(shell(&cluster, "asynchronous", &format!("{run} {}", cluster.url()))?).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "npm"), ignore = "needs npm")]
async fn the_typescript_package_survives_the_death_of_the_leader_and_of_frontends() -> Result<()> {
    let install = format!(r#"cp "$project/client/typescript/tests/scenario.ts" .; {}"#, installs::typescript());
    let run = |name: &str| format!("exec node {name}.js");
    use_package("typescript", "buy.ts", &install, run).await
}

/// The cluster is not started. It supplies a directory and the certificates for the mock servers.
#[tokio::test]
#[cfg_attr(not(feature = "npm"), ignore = "needs npm")]
async fn the_typescript_package_keeps_numbers_exact_and_connects_on_bad_networks() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.enable_tls_and_tokens()?;
    let copy = r#"cp "$project"/client/typescript/tests/{mocks,*.test}.ts "$project"/client/tests/*.txt ."#;
    let install = format!("{copy}; {}", installs::typescript());
    wait_installed(shell(&cluster, "install", &install)?).await?;
    wait_success(shell(&cluster, "mocked", "exec node --test ./*.test.js")?).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(all(feature = "python", feature = "npm")), ignore = "needs Python and npm")]
async fn the_types_of_the_packages_match_the_description() -> Result<()> {
    let cluster = Cluster::start().await?;
    let check = format!("\"$project/scripts/build/client-types\" --check {}", cluster.url());
    wait_installed(shell(&cluster, "types", &check)?).await
}

/// The installation of jsdom is kept until its lock file changes.
#[tokio::test]
#[cfg_attr(not(feature = "npm"), ignore = "needs npm")]
async fn the_scripts_of_the_dashboard_work_with_a_simulated_api_and_clock() -> Result<()> {
    let cluster = Cluster::start().await?;
    let shared = concat!(env!("CARGO_TARGET_TMPDIR"), "/jsdom");
    let url = cluster.url();
    let run = format!(
        r#"cp "$project"/frontend/tests/dashboard/*.js{{,on}} .; tests=$PWD; mkdir -p '{shared}'
        (
            cd '{shared}'; exec 9<.; flock 9
            if ! cmp -s "$tests/package-lock.json" installed; then
                rm -f installed; cp "$tests"/package*.json .
                npm ci --include=dev --ignore-scripts --no-audit
                cp package-lock.json installed
            fi
        )
        ln -s '{shared}/node_modules' .; exec node --experimental-vm-modules main.js {url}"#
    );
    wait_installed(shell(&cluster, "dashboard", &run)?).await
}

/// Waits for commands that download packages. pip and npm have their own timeouts and retries, which take minutes when a
/// registry is slow.
pub(super) async fn wait_installed(mut process: Process) -> Result<()> {
    let status = process.wait(Duration::from_secs(1_200)).await?;
    ensure!(status.success(), "the installation exited with {status}:\n{}", process.output());
    Ok(())
}
