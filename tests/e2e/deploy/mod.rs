//! Runs the services of `compose.yaml` without a container engine, each with its own binary, environment, files and
//! user.

mod compose;
mod config_check;
mod container;
mod files;
mod machines;
mod nginx;
mod procedures;
mod prometheus;
mod release;

use std::{collections::BTreeMap, fs, net::Ipv4Addr};

use anyhow::{Context as _, Result, ensure};
use bazaar_harness::{
    checkout::checked,
    faults::network::{Host, Network},
    refusal::check_error,
    wait_until,
};
use bazaar_protocol::ErrorKind;
use reqwest::StatusCode;
use serde_json::{Value, json};
use tempfile::TempDir;

use self::{
    compose::{Compose, Service},
    container::{Container, Engine},
};

/// The block of a guide that contains these words.
fn block(guide: &str, words: &str) -> Result<String> {
    let text = fs::read_to_string(bazaar_harness::project().join("docs/guides").join(guide))?;
    let mut blocks = text.split("```").skip(1).step_by(2).filter_map(|block| Some(block.split_once('\n')?.1));
    blocks
        .find(|block| block.contains(words))
        .map(checked)
        .with_context(|| format!("{guide} has no block with '{words}'"))
}

/// Adapts a code block to the test. Every replacement must match.
fn adapt(mut block: String, changes: &[(&str, &str)]) -> Result<String> {
    for (old, new) in changes {
        ensure!(block.contains(old), "the guide does not contain '{old}'");
        block = block.replace(old, new);
    }
    Ok(block)
}

struct Project {
    // Dropped before the network and the directory, which the containers use.
    running: BTreeMap<String, Container>,
    compose: Compose,
    engine: Engine,
    network: Network,
    directory: TempDir,
    client: reqwest::Client,
}

impl Project {
    fn new() -> Result<Self> {
        let directory = TempDir::new()?;
        let compose = Compose::load()?;
        let hosts: Vec<Host> = (1..).take(compose.services.len()).map(Host).collect();
        let network = Network::create(&hosts)?;
        let addresses =
            compose.services.keys().cloned().zip(hosts.iter().map(|host| network.address(*host).to_string()));
        let engine = Engine::new(directory.path(), &addresses.collect())?;
        let client = bazaar_runtime::security::tls::http_client().build()?;
        Ok(Self { running: BTreeMap::new(), compose, engine, network, directory, client })
    }

    fn service(&self, name: &str) -> Result<&Service> {
        self.compose.services.get(name).with_context(|| format!("compose.yaml has no service {name}"))
    }

    fn host(&self, name: &str) -> Result<Host> {
        let place =
            self.compose.services.keys().position(|other| other == name).context("compose.yaml has no such service")?;
        Ok(Host(u8::try_from(place + 1)?))
    }

    /// Like `docker compose up`: starts all services that are not running and waits for the one-shot ones.
    async fn up(&mut self) -> Result<()> {
        let names: Vec<String> = self.compose.in_order()?.into_iter().map(str::to_owned).collect();
        for name in names.iter().filter(|name| !self.running.contains_key(*name)).cloned().collect::<Vec<_>>() {
            self.start(&name).await?;
            if self.compose.is_one_shot(&name) {
                let code = self.container(&name)?.wait().await?;
                self.running.remove(&name);
                ensure!(code == Some(0), "{name} exited with {code:?}:\n{}", self.engine.output(&name));
            }
        }
        Ok(())
    }

    async fn start(&mut self, name: &str) -> Result<()> {
        let place = self.network.command_prefix(self.host(name)?);
        let container = self.engine.start(name, self.service(name)?, &place).await?;
        self.running.insert(name.to_owned(), container);
        Ok(())
    }

    /// Like `docker compose run`, with the shell's redirections in `streams`.
    async fn run(&self, name: &str, command: &[&str], streams: &str) -> Result<()> {
        let service =
            Service { command: command.iter().copied().map(str::to_owned).collect(), ..self.service(name)?.clone() };
        let mut prefix = self.network.command_prefix(self.host(name)?);
        prefix.extend(["sh".into(), "-c".into(), format!("exec \"$@\" {streams}"), "sh".into()]);
        let mut container = self.engine.start(name, &service, &prefix).await?;
        ensure!(container.wait().await? == Some(0), "{command:?} failed:\n{}", self.engine.output(name));
        Ok(())
    }

    fn container(&mut self, name: &str) -> Result<&mut Container> {
        self.running.get_mut(name).with_context(|| format!("{name} is not running"))
    }

    async fn kill(&mut self, name: &str) -> Result<()> {
        let mut container = self.running.remove(name).with_context(|| format!("{name} is not running"))?;
        container.signal("KILL")?;
        container.wait().await.map(drop)
    }

    async fn exec(&self, name: &str, program: &[&str]) -> Result<(bool, String)> {
        self.engine.exec(self.running.get(name).with_context(|| format!("{name} is not running"))?, program).await
    }

    /// Runs `bazaar` in the frontend's container, as the deployment guide does. Returns its output.
    async fn bazaar(&self, arguments: &[&str]) -> Result<String> {
        let (succeeded, output) = self.exec("frontend", &[&["bazaar"], arguments].concat()).await?;
        ensure!(succeeded, "'bazaar {}' failed: {output}", arguments.join(" "));
        Ok(output)
    }

    /// Waits until a service's health check succeeds.
    async fn wait_healthy(&self, name: &str) -> Result<()> {
        let check = &self.service(name)?.healthcheck.as_ref().context("the service has no health check")?.test;
        let program: Vec<&str> = check.iter().skip(1).map(String::as_str).collect();
        let what = format!("{name} is healthy");
        let succeeded =
            wait_until(&what, || async { self.exec(name, &program).await.ok().filter(|(succeeded, _)| *succeeded) });
        succeeded.await.with_context(|| self.engine.output(name)).map(drop)
    }

    async fn wait_all_healthy(&self) -> Result<()> {
        for name in self.running.keys() {
            self.wait_healthy(name).await?;
        }
        Ok(())
    }

    /// Address of the published port inside the network. Only an engine would forward it to this machine.
    fn published(&self) -> Result<(Ipv4Addr, &str)> {
        let port = self.service("frontend")?.ports.first().context("the frontend publishes no port")?;
        Ok((
            self.network.address(self.host("frontend")?),
            port.rsplit(':').next().context("the frontend publishes no port")?,
        ))
    }

    async fn buy(&self, key: &str) -> Result<(StatusCode, Value)> {
        let (address, port) = self.published()?;
        let trade = json!({ "name": "GameStart", "type": "buy", "quantity": 1 });
        let post = self.client.post(format!("http://{address}:{port}/orders")).header("Idempotency-Key", key);
        let response = post.json(&trade).send().await?;
        Ok((response.status(), response.json().await?))
    }

    async fn bought(&self, key: &str) -> Result<u64> {
        let (status, body) = self.buy(key).await?;
        ensure!(status == StatusCode::OK, "{status} {body}");
        body["data"]["transaction_number"].as_u64().context("the response has no order number")
    }

    async fn health(&self, replica: &str) -> Result<Value> {
        let url = format!("http://{}:16006/health", self.network.address(self.host(replica)?));
        Ok(self.client.get(url).send().await?.json::<Value>().await?["data"].clone())
    }

    /// Waits until a replica reports that it belongs to no cluster.
    async fn wait_joining(&self, replica: &str) -> Result<()> {
        let joins = || async { self.health(replica).await.ok().filter(|health| health["role"] == "joining") };
        wait_until(format!("{replica} waits to join"), joins).await.map(drop)
    }

    async fn leader(&self) -> Result<String> {
        wait_until("a replica leads", || async {
            for name in ["order-1", "order-2", "order-3"] {
                if self.running.contains_key(name)
                    && let Ok(health) = self.health(name).await
                    && health["role"] == "leader"
                    && health["ready"] == true
                {
                    return Some(name.to_owned());
                }
            }
            None
        })
        .await
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_replica_without_its_volume_starts_and_does_not_vote() -> Result<()> {
    let mut project = Project::new()?;
    project.up().await?;
    project.wait_all_healthy().await?;
    let first = project.bought("first").await?;

    // A follower loses its volume. The others continue.
    let leader = project.leader().await?;
    let mut others = ["order-1", "order-2", "order-3"].into_iter().filter(|name| *name != leader);
    let wiped = others.next().context("there is no follower")?;
    let other = others.next().context("there is only one follower")?;
    project.kill(wiped).await?;
    fs::remove_dir_all(project.directory.path().join("volumes").join(wiped))?;
    let second = project.bought("second").await?;
    project.up().await?;
    project.wait_joining(wiped).await?;
    // The init service may have run before the replica responded.
    let output = project.bazaar(&["init"]).await?;
    let id = wiped.rsplit('-').next().context("the replica has no number")?;
    ensure!(output.contains("already exists") && output.contains(&format!("members replace {id}")), "{output}");

    // With its vote, the other follower would become the leader without the current one.
    project.kill(&leader).await?;
    check_error(&project.buy("refused").await?, ErrorKind::NoQuorum, "of 3 replicas")?;
    ensure!(project.health(wiped).await?["role"] == "joining");
    ensure!(project.health(other).await?["role"] != "leader");

    project.up().await?;
    project.leader().await?;
    project.bazaar(&["members", "replace", id]).await?;
    project.wait_all_healthy().await?;
    ensure!(project.bought("first").await? == first && project.bought("second").await? == second);
    let output = project.bazaar(&["check"]).await?;
    println!("{output}");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn containers_stop_cleanly_and_restart_with_their_data() -> Result<()> {
    let mut project = Project::new()?;
    project.up().await?;
    project.wait_all_healthy().await?;
    let number = project.bought("kept").await?;
    for (name, mut container) in std::mem::take(&mut project.running) {
        container.signal("TERM")?;
        let code = container.wait().await?;
        ensure!(code == Some(0), "{name} exited with {code:?}:\n{}", project.engine.output(&name));
    }
    project.up().await?;
    project.wait_all_healthy().await?;
    ensure!(project.engine.output("init").contains("already exists"), "{}", project.engine.output("init"));
    ensure!(project.bought("kept").await? == number);
    project.bazaar(&["check"]).await.map(drop)
}
