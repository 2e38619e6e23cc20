//! A cluster of real processes: three replicas, the catalog and one or more frontends.

pub mod cold;
mod databases;
mod members;
mod requests;
mod restore;
mod tls;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use reqwest::StatusCode;
use tempfile::TempDir;

use crate::{
    faults::{
        network::{Host, Network},
        shim::Shim,
    },
    ports::Ports,
    process::Process,
    wait::{POLL_INTERVAL, WAIT_MAX},
};

/// A process of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Name {
    Replica(u64),
    Catalog,
    /// Numbered from 1.
    Frontend(u16),
}

impl Name {
    /// Name of the process's data directory and log.
    pub fn directory(self) -> String {
        match self {
            Self::Replica(id) => format!("replica-{id}"),
            Self::Catalog => "catalog".into(),
            Self::Frontend(number) => format!("frontend-{number}"),
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.directory().replace('-', " "))
    }
}

/// The replicas that a cluster starts with.
pub const REPLICAS: [u64; 3] = [1, 2, 3];
const REPLICAS_MAX: u64 = 5;
/// The CLI command timeout: a workload reads back everything it did before it exits.
const FINISH_MAX: Duration = Duration::from_secs(180);
pub const FRONTENDS_MAX: u16 = 4;
/// The initial quantity of each stock.
pub const LISTED_QUANTITY: u64 = 1_000_000;
pub const STOCKS: [&str; 10] = ["S0", "S1", "S2", "S3", "S4", "S5", "S6", "S7", "S8", "S9"];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// `[raft]` settings for tests. With the product's defaults, a busy machine can make the leader look dead, and most
/// tests assume a stable leader. A killed leader is still replaced immediately, because its connections close.
///
/// A test overrides one of them with a line such as `raft.election_timeout_ms = 5000`.
pub(crate) const RELAXED_TIMEOUTS: [(&str, u64); 2] = [("election_timeout_ms", 1_000), ("leader_silence_ms", 2_000)];

/// A cluster in a temporary directory. Dropping it kills the processes and removes the directory.
#[derive(Debug)]
pub struct Cluster {
    // Dropped before the directory, which the processes use.
    processes: BTreeMap<Name, Process>,
    /// `None` if all processes use the loopback interface.
    network: Option<Network>,
    directory: TempDir,
    ports: Ports,
    client: reqwest::Client,
    /// Settings that the test adds to the configuration.
    extra_config: String,
    /// Whether the configuration has [`RELAXED_TIMEOUTS`].
    is_patient: bool,
    frontends: u16,
    /// Certificates are in the directory `certs`.
    uses_tls: bool,
    /// The token that all requests and commands of the test carry.
    token: Option<&'static str>,
    /// Preloaded into each process to inject disk and clock faults.
    shim: Option<Shim>,
    created_id: Option<String>,
    /// The directory with the binaries of another version, for processes that start from now on.
    pub bin_dir: Option<PathBuf>,
}

/// Offset of a frontend's three ports in the block.
fn frontend_port(frontend: u16) -> u16 {
    if frontend == 1 { 1 } else { replica_port(6) + 3 * (frontend - 2) }
}

/// Offset of a replica's three ports in the block.
fn replica_port(id: u64) -> u16 {
    4 + 3 * u16::try_from(id - 1).expect("replicas are 1 to 5")
}

/// Offset of a process's first port, which serves `/readyz`.
fn first_port(name: Name) -> u16 {
    match name {
        Name::Catalog => 0,
        Name::Frontend(number) => frontend_port(number),
        Name::Replica(id) => replica_port(id),
    }
}

/// The host of the process that owns a port. The catalog has one port, every other process three.
fn host_of(offset: u16) -> Host {
    Host(1 + u8::try_from(offset.div_ceil(3)).expect("a block is small"))
}

impl Cluster {
    /// Starts a cluster and waits until it accepts trades.
    pub async fn start() -> Result<Self> {
        Self::start_with("").await
    }

    /// Starts a cluster with additional configuration lines.
    pub async fn start_with(extra_config: &str) -> Result<Self> {
        Self::start_with_frontends(1, extra_config).await
    }

    /// Starts a cluster with up to [`FRONTENDS_MAX`] frontends.
    pub async fn start_with_frontends(frontends: u16, extra_config: &str) -> Result<Self> {
        let mut cluster = Self::prepare(extra_config)?.with_frontends(frontends);
        cluster.launch_all().await?;
        Ok(cluster)
    }

    /// Starts a cluster in which each process has its own network namespace. It has the product's timeouts, because
    /// they decide how it reacts to network faults.
    pub async fn start_on_network(frontends: u16, extra_config: &str) -> Result<Self> {
        let mut cluster = Self::prepare(extra_config)?.with_product_timeouts()?.with_frontends(frontends);
        cluster.create_network()?;
        cluster.launch_all().await?;
        Ok(cluster)
    }

    /// Sets the number of frontends, up to [`FRONTENDS_MAX`]. Call it before any process starts.
    pub fn with_frontends(self, frontends: u16) -> Self {
        Self { frontends, ..self }
    }

    /// Uses the default Raft timeouts instead of the longer ones for tests. On a busy machine, the leader can then
    /// change at any time. Call it before any process starts.
    pub fn with_product_timeouts(mut self) -> Result<Self> {
        self.is_patient = false;
        self.write_config(&REPLICAS)?;
        Ok(self)
    }

    /// Gives each process its own network namespace. Call it before any process starts.
    pub fn create_network(&mut self) -> Result<()> {
        // Also for replicas that join later.
        let names = (1..=REPLICAS_MAX).map(Name::Replica).chain(self.names());
        let hosts: BTreeSet<Host> = names.map(Self::host).collect();
        self.network = Some(Network::create(&hosts.into_iter().collect::<Vec<_>>())?);
        // The addresses have changed.
        self.write_config(&REPLICAS)
    }

    /// Preloads a [`Shim`] into each process that starts from now on.
    pub fn load_shim(&mut self) -> Result<()> {
        self.shim = Some(Shim::install(self.directory())?);
        Ok(())
    }

    pub fn shim(&self) -> Result<&Shim> {
        self.shim.as_ref().context("this cluster has no shim")
    }

    fn scheme(&self) -> &'static str {
        if self.uses_tls { "https" } else { "http" }
    }

    /// Starts all processes for the first time and waits until the cluster accepts trades.
    pub async fn launch_all(&mut self) -> Result<()> {
        self.launch_all_with_env(&[]).await
    }

    /// Creates the directory and the configuration, and starts nothing.
    pub fn prepare(extra_config: &str) -> Result<Self> {
        let directory = TempDir::new().context("cannot create a temporary directory")?;
        let ports = Ports::take()?;
        let client = bazaar_runtime::security::tls::http_client().timeout(REQUEST_TIMEOUT).build()?;
        let extra_config = extra_config.to_owned();
        let processes = BTreeMap::new();
        let network = None;
        let cluster = Self {
            processes,
            network,
            directory,
            ports,
            client,
            extra_config,
            is_patient: true,
            frontends: 1,
            uses_tls: false,
            token: None,
            shim: None,
            created_id: None,
            bin_dir: None,
        };
        cluster.write_config(&REPLICAS)?;
        cluster.write_stocks(STOCKS.map(|name| (name, 15.99, LISTED_QUANTITY)))?;
        Ok(cluster)
    }

    /// Replaces the initial stocks, each with its name, price and quantity. Call it before any process starts.
    pub fn write_stocks(&self, stocks: impl IntoIterator<Item = (impl fmt::Display, f64, u64)>) -> Result<()> {
        let mut text = String::new();
        for (name, price, quantity) in stocks {
            writeln!(
                text,
                "[[stock]]\nname = \"{name}\"\nprice = {price:.2}\nquantity = {quantity}\nsellers = 'anyone'"
            )?;
        }
        Ok(fs::write(self.directory().join("stocks.toml"), text)?)
    }

    /// Writes the configuration with these replicas (1 to 5). Running processes keep the configuration they have read.
    pub fn write_config(&self, replicas: &[u64]) -> Result<()> {
        let address = |offset| self.address(offset);
        let mut timeouts = String::new();
        for (setting, millis) in RELAXED_TIMEOUTS {
            if self.is_patient && !self.extra_config.contains(setting) {
                writeln!(timeouts, "raft.{setting} = {millis}")?;
            }
        }
        let mut config = format!(
            "{timeouts}{}\n[catalog]\nservice = \"{}\"\n[frontend]\npublic = \"{}\"\ninternal = \"{}\"\nadmin = \"{}\"\n",
            self.extra_config,
            address(0),
            address(1),
            address(2),
            address(3),
        );
        for id in replicas {
            let [service, peers, admin] = [0, 1, 2].map(|listener| address(replica_port(*id) + listener));
            writeln!(
                config,
                "[[replica]]\nid = {id}\nservice = \"{service}\"\npeers = \"{peers}\"\nadmin = \"{admin}\""
            )?;
        }
        Ok(fs::write(self.config(), config)?)
    }

    fn address(&self, offset: u16) -> String {
        let host = self.network.as_ref().map_or(Ipv4Addr::LOCALHOST, |network| network.address(host_of(offset)));
        format!("{host}:{}", self.ports.get(offset))
    }

    /// All processes, in startup order.
    pub fn names(&self) -> impl Iterator<Item = Name> + use<> {
        let frontends = (1..=self.frontends).map(Name::Frontend);
        REPLICAS.into_iter().map(Name::Replica).chain([Name::Catalog]).chain(frontends)
    }

    pub fn host(name: Name) -> Host {
        host_of(first_port(name))
    }

    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("this cluster uses the loopback interface")
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn config(&self) -> PathBuf {
        self.directory().join("cluster.toml")
    }

    pub fn data(&self, name: Name) -> PathBuf {
        self.directory().join(name.directory())
    }

    /// A process's binary and arguments.
    pub fn arguments(&self, name: Name) -> (&'static str, Vec<String>) {
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        let mut arguments = vec!["--config".into(), text(self.config())];
        if self.network.is_some() && !self.uses_tls {
            arguments.push("--insecure".into());
        }
        if !matches!(name, Name::Frontend(_)) {
            arguments.extend(["--data".into(), text(self.data(name))]);
        }
        let program = match name {
            Name::Catalog => "bazaar-catalog",
            Name::Frontend(number) => {
                for (listener, flag) in (0..).zip(["--public", "--internal", "--admin"]) {
                    arguments.extend([flag.into(), self.address(frontend_port(number) + listener)]);
                }
                "bazaar-frontend"
            }
            Name::Replica(id) => {
                arguments.extend(["--id".into(), id.to_string()]);
                "bazaar-order-raft"
            }
        };
        (program, arguments)
    }

    /// Starts a process without waiting until it is ready.
    pub fn launch(&mut self, name: Name) -> Result<()> {
        self.launch_wrapped(&[], name)
    }

    /// Starts a process through a wrapper command, see [`Process::start_wrapped`].
    pub fn launch_wrapped(&mut self, wrapper: &[&str], name: Name) -> Result<()> {
        let (binary, arguments) = self.arguments(name);
        let log = self.data(name).with_extension("log");
        let mut prefix = self.network.as_ref().map_or(vec![], |network| network.command_prefix(Self::host(name)));
        // Use several threads, as in production, however few cores this machine has.
        prefix.extend(["env", "BAZAAR_FRONTEND_THREADS=3"].map(String::from));
        prefix.extend(wrapper.iter().map(|word| (*word).to_owned()));
        prefix.push("env".into());
        if let Some(shim) = &self.shim {
            prefix.extend(shim.variables(name, &self.data(name))?);
        }
        let prefix: Vec<&str> = prefix.iter().map(String::as_str).collect();
        self.processes.insert(name, Process::start_wrapped(&prefix, &self.program(binary), arguments, &log)?);
        Ok(())
    }

    /// What [`Process::start`] needs to start a binary.
    fn program(&self, name: &str) -> String {
        self.bin_dir.as_ref().map_or(name.into(), |directory| directory.join(name).to_string_lossy().into_owned())
    }

    pub fn has_exited(&mut self, name: Name) -> Result<bool> {
        let process = self.processes.get_mut(&name).with_context(|| format!("{name} is not running"))?;
        Ok(process.try_wait()?.is_some())
    }

    /// Waits until a process exits. Returns its exit code and the lines that start with `error: `.
    pub async fn wait_exit(&mut self, name: Name) -> Result<(i32, Vec<String>)> {
        let process = self.processes.get_mut(&name).with_context(|| format!("{name} is not running"))?;
        let status = process.wait(WAIT_MAX).await.with_context(|| format!("waiting for {name}"))?;
        let output = process.output();
        self.processes.remove(&name);
        let code = status.code().with_context(|| format!("{name} was killed by a signal ({status}):\n{output}"))?;
        Ok((code, output.lines().filter(|line| line.starts_with("error: ")).map(str::to_owned).collect()))
    }

    /// Restarts a process and waits until it is ready.
    pub async fn restart(&mut self, name: Name) -> Result<()> {
        // If the process were still running, the new one could find its ports in use.
        self.kill(name);
        self.launch(name)?;
        self.wait_ready(name).await
    }

    /// Kills a process with SIGKILL.
    pub fn kill(&mut self, name: Name) {
        self.processes.remove(&name);
    }

    /// Sends SIGTERM and waits for exit code 0.
    pub async fn stop(&mut self, name: Name) -> Result<()> {
        let process = self.processes.remove(&name).with_context(|| format!("{name} is not running"))?;
        process.signal("TERM")?;
        wait_success(process).await.map(drop)
    }

    /// Kills all processes with SIGKILL, as close together as possible.
    pub fn kill_all(&mut self) -> Result<()> {
        for process in self.processes.values() {
            process.signal("KILL")?;
        }
        self.processes.clear();
        Ok(())
    }

    pub fn signal(&self, name: Name, signal: &str) -> Result<()> {
        self.process(name)?.signal(signal)
    }

    pub fn process(&self, name: Name) -> Result<&Process> {
        self.processes.get(&name).with_context(|| format!("{name} is not running"))
    }

    /// URL of the listener that serves `/readyz`.
    pub fn url_of(&self, name: Name) -> String {
        format!("{}://{}", self.scheme(), self.address(first_port(name)))
    }

    pub fn admin_url(&self, id: u64) -> String {
        format!("{}://{}", self.scheme(), self.address(replica_port(id) + 2))
    }

    /// The address that other processes connect to. For a replica, `raft` selects the listener for Raft messages.
    pub fn reached_at(&self, name: Name, raft: bool) -> Result<SocketAddr> {
        let offset = match name {
            Name::Catalog => 0,
            Name::Frontend(number) => frontend_port(number) + 1,
            Name::Replica(id) => replica_port(id) + u16::from(raft),
        };
        Ok(self.address(offset).parse()?)
    }

    /// Keeps the directory after the cluster is dropped, and returns its path.
    pub fn keep_directory(&mut self) -> PathBuf {
        self.directory.disable_cleanup(true);
        self.directory().to_owned()
    }

    /// URLs of all HTTP listeners of a process.
    pub fn http_urls(&self, name: Name) -> Vec<String> {
        let listeners: &[u16] = match name {
            Name::Catalog => &[0],
            Name::Frontend(_) => &[0, 1, 2],
            Name::Replica(_) => &[0, 2],
        };
        listeners
            .iter()
            .map(|listener| format!("{}://{}", self.scheme(), self.address(first_port(name) + listener)))
            .collect()
    }

    /// Starts all processes with these environment variables and waits until they are ready.
    pub async fn launch_all_with_env(&mut self, variables: &[&str]) -> Result<()> {
        let prefix: Vec<&str> = ["env"].into_iter().chain(variables.iter().copied()).collect();
        for name in self.names() {
            self.launch_wrapped(&prefix, name)?;
        }
        self.init().await?;
        self.wait_all_ready().await
    }

    /// Creates the cluster with `bazaar init`. All replicas must have been launched.
    pub async fn init(&mut self) -> Result<()> {
        for id in REPLICAS {
            self.wait_alive(Name::Replica(id)).await?;
        }
        let wait_s = WAIT_MAX.as_secs().to_string();
        let mut arguments = vec!["init", "--wait-s", &wait_s];
        if self.token.is_none() && self.extra_config.contains("[auth]") {
            // The administrator of `tokens_file`.
            arguments.extend(["--token", "boss"]);
        }
        let output = self.run_bazaar("created", &arguments).await?;
        let id = output.lines().find_map(|line| line.strip_prefix("created cluster "));
        self.created_id = Some(id.with_context(|| format!("no cluster was created:\n{output}"))?.to_owned());
        Ok(())
    }

    /// The id of the cluster that [`Self::init`] has created. A restore does not change it.
    ///
    /// # Panics
    /// If there is none.
    pub fn created_id(&self) -> String {
        self.created_id.clone().expect("the test has created a cluster")
    }

    pub fn metrics_url(&self, name: Name) -> String {
        let offset = match name {
            Name::Catalog => 0,
            Name::Frontend(number) => frontend_port(number) + 2,
            Name::Replica(id) => replica_port(id) + 2,
        };
        format!("{}://{}/metrics", self.scheme(), self.address(offset))
    }

    /// URL of the first frontend's public listener.
    pub fn url(&self) -> String {
        self.url_of(Name::Frontend(1))
    }

    /// Waits until `/readyz` returns 200. Fails immediately if the process exits.
    pub async fn wait_ready(&mut self, name: Name) -> Result<()> {
        self.wait_probe(name, "readyz?trading=true").await
    }

    /// Waits until `/livez` returns 200. Fails immediately if the process exits.
    pub async fn wait_alive(&mut self, name: Name) -> Result<()> {
        self.wait_probe(name, "livez").await
    }

    /// Waits until a process's log contains this text, and returns the log. A line can appear later than its cause.
    pub async fn wait_logged(&self, name: Name, text: &str) -> Result<String> {
        let process = self.process(name)?;
        let has_text = || async { Some(process.output()).filter(|log| log.contains(text)) };
        crate::wait_until(&format!("{name} logs '{text}'"), has_text).await
    }

    async fn wait_probe(&mut self, name: Name, probe: &str) -> Result<()> {
        let url = format!("{}/{probe}", self.url_of(name));
        let process = self.processes.get_mut(&name).with_context(|| format!("{name} was not started"))?;
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            if self.client.get(&url).send().await.is_ok_and(|response| response.status() == StatusCode::OK) {
                return Ok(());
            }
            if let Some(status) = process.try_wait()? {
                bail!("{name} exited with {status} before it was ready:\n{}", process.output());
            }
            ensure!(Instant::now() < deadline, "{name} did not pass /{probe} in time:\n{}", process.output());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn wait_all_ready(&mut self) -> Result<()> {
        for name in self.names() {
            self.wait_ready(name).await?;
        }
        Ok(())
    }

    fn running_replicas(&self) -> impl Iterator<Item = u64> {
        self.processes.keys().filter_map(|name| if let Name::Replica(id) = name { Some(*id) } else { None })
    }
}

/// Waits until a process exits with code 0; returns its output.
pub async fn wait_success(mut process: Process) -> Result<String> {
    let status = process.wait(FINISH_MAX).await?;
    let output = process.output();
    ensure!(status.success(), "the process exited with {status}:\n{output}");
    Ok(output)
}
