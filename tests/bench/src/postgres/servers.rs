//! Runs the three PostgreSQL servers.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{faults::zones::NearPort, ports::Ports, process::Process, wait::POLL_INTERVAL, wait_until};
use bazaar_load::Target;
use tempfile::TempDir;

use super::{pgbench, script};
use crate::{
    load,
    measure::{child, load_result::LoadResult, machine, usage::Group, zones},
    plan::Load,
};

/// A primary and two standbys.
const SERVERS: u16 = 3;
/// The user that the Debian package creates. PostgreSQL refuses to run as root.
const USER: &str = "postgres";
/// All other settings have their defaults.
const SETTINGS: [&str; 11] = [
    "listen_addresses=127.0.0.1",
    "fsync=on",
    "full_page_writes=on",
    "synchronous_commit=on",
    "wal_level=replica",
    "hot_standby=on",
    "max_wal_senders=8",
    "max_connections=300",
    "shared_buffers=256MB",
    "max_wal_size=4GB",
    "logging_collector=off",
];
const CALL_MAX: Duration = Duration::from_secs(120);
/// Time for all servers to stop before they are killed.
const END_MAX: Duration = Duration::from_secs(10);
/// About how many connections pgbench opens in a second, with the simulated delays.
const CONNECTIONS_PER_S: u64 = 64;
/// Time that pgbench may need in addition to the load's duration.
const SLACK: Duration = Duration::from_secs(60);

/// A running cluster. Dropping it stops the processes and removes their data.
#[derive(Debug)]
pub struct Postgres {
    // Fields are dropped in this order: the processes must exit before their directory is removed.
    /// Only for lookups and trades.
    http: Option<Process>,
    servers: Vec<Process>,
    disks: Vec<zones::Disk>,
    _near: Option<NearPort>,
    ports: Ports,
    directory: TempDir,
    programs: PathBuf,
    /// The command that starts PostgreSQL's binaries.
    wrapper: Vec<String>,
    load: Load,
}

impl Postgres {
    /// Starts a new cluster, waits until commits need a standby, and creates the tables for this load.
    pub async fn start(load: Load) -> Result<Self> {
        let programs = programs()?;
        let directory = TempDir::new()?;
        let owner = if machine::is_root() { Some(machine::user_ids(USER)?) } else { None };
        if let Some((user, group)) = owner {
            chown(directory.path(), Some(user), Some(group))?;
        }
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))?;
        // Root starts PostgreSQL as its package's user.
        let wrapper = child::wrapper(owner.map(|_| USER));
        let servers = Vec::new();
        let ports = Ports::take()?;
        let _near = zones::near_clients(ports.get(SERVERS))?;
        let mut cluster =
            Self { http: None, servers, disks: Vec::new(), _near, ports, directory, programs, wrapper, load };
        cluster.disks = zones::disks_for((0..SERVERS).map(|server| cluster.data(server).into())).await?;
        cluster.start_all().await?;
        if matches!(load, Load::Market { .. }) {
            cluster.start_http().await?;
        }
        Ok(cluster)
    }

    async fn start_http(&mut self) -> Result<()> {
        let address = format!("127.0.0.1:{}", self.port(SERVERS));
        let primary = format!("host=127.0.0.1 port={} user={USER}", self.port(0));
        let log = self.directory.path().join("http.log");
        let server = std::env::current_exe()?.with_file_name("postgres-http");
        self.http = Some(child::start(&child::wrapper(None), &server, [address, primary], &log)?);
        wait_until("the HTTP server of PostgreSQL listens", || async { self.target().ok()?.connect().await.ok() })
            .await
            .map(drop)
    }

    async fn start_all(&mut self) -> Result<()> {
        let primary = self.data(0);
        self.call("initdb", &["-D", &primary, "-A", "trust", "-U", USER, "-E", "UTF8", "--locale=C"]).await?;
        self.start_server(0).await?;
        for server in 1..SERVERS {
            let port = self.port(0);
            let data = self.data(server);
            let from = ["-h", "127.0.0.1", "-p", &port, "-U", USER];
            let to = ["-D", &data, "-R", "-X", "stream", "-c", "fast"];
            self.call("pg_basebackup", &[&from[..], &to].concat()).await?;
            self.start_server(server).await?;
        }
        self.wait_for("both standbys stream", "SELECT count(*) = 2 FROM pg_stat_replication WHERE state = 'streaming'")
            .await?;
        self.sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (s1, s2)'").await?;
        self.sql("SELECT pg_reload_conf()").await?;
        self.wait_for(
            "commits need a quorum",
            "SELECT count(*) = 2 FROM pg_stat_replication WHERE sync_state = 'quorum'",
        )
        .await?;
        self.sql(script::schema(self.load)).await.map(drop)
    }

    async fn start_server(&mut self, server: u16) -> Result<()> {
        let port = self.port(server);
        let data = self.data(server);
        let name = format!("cluster_name=s{server}");
        let sockets = self.directory.path().to_string_lossy();
        let mut arguments = vec!["-D", &data, "-p", &port, "-k", &sockets, "-c", &name];
        arguments.extend(SETTINGS.iter().flat_map(|setting| ["-c", setting]));
        let log = self.directory.path().join(format!("s{server}.log"));
        self.servers.push(child::start(&self.wrapper, &self.programs.join("postgres"), arguments, &log)?);
        let responds = || async { self.sql_of(server, "SELECT 1").await.ok() };
        let log_text = || fs::read_to_string(&log).unwrap_or_default();
        wait_until("PostgreSQL responds", responds)
            .await
            .with_context(|| format!("PostgreSQL did not start:\n{}", log_text()))?;
        Ok(())
    }

    pub fn groups(&self) -> Vec<Group> {
        let pids: Vec<u32> = self.servers.iter().map(Process::id).collect();
        vec![
            Group { name: "primary", pids: pids[..1].into() },
            Group { name: "standbys", pids: pids[1..].into() },
            Group { name: "http", pids: self.http.iter().map(Process::id).collect() },
        ]
    }

    pub async fn load(&self, clients: u64, duration_s: u64) -> Result<LoadResult> {
        let scratch = TempDir::new()?;
        let mut files = Vec::new();
        for (number, (text, weight)) in script::scripts(self.load).into_iter().enumerate() {
            let file = scratch.path().join(format!("{number}.sql"));
            fs::write(&file, text)?;
            files.push(format!("--file={}@{weight}", file.display()));
        }
        let prefix = scratch.path().join("log").to_string_lossy().into_owned();
        let port = self.port(0);
        // The time limit of pgbench includes connecting, which its throughput leaves out.
        let duration_s = duration_s + if zones::is_entered() { clients / CONNECTIONS_PER_S } else { 0 };
        let clients = clients.to_string();
        let duration = duration_s.to_string();
        // pgbench rejects more threads than clients. Two threads are enough for all loads here.
        let threads = if clients == "1" { "1" } else { "2" };
        let to = ["-h", "127.0.0.1", "-p", &port, "-U", USER, "-n", "-M", "prepared"];
        let load = ["-c", &clients, "-j", threads, "-T", &duration, "-l", "--log-prefix", &prefix, USER];
        let limit = Duration::from_secs(duration_s) + SLACK;
        let program = self.programs.join("pgbench");
        let arguments = files.iter().map(String::as_str).chain(to).chain(load);
        let printed = child::succeeds(&child::wrapper(None), &program, arguments, limit).await?;
        pgbench::parse(&printed, &logs(scratch.path())?)
    }

    /// Checks that the stocks match the orders.
    pub async fn check_consistency(&self) -> Result<()> {
        let holds = self.sql(script::consistency(self.load)).await?;
        ensure!(holds == "t", "the stocks do not match the orders");
        Ok(())
    }

    async fn wait_for(&self, what: &str, query: &str) -> Result<()> {
        wait_until(what, || async { self.sql(query).await.ok().filter(|response| response == "t") }).await.map(drop)
    }

    /// Runs statements on the primary, in one transaction, and returns their output.
    async fn sql(&self, text: &str) -> Result<String> {
        self.sql_of(0, text).await
    }

    async fn sql_of(&self, server: u16, text: &str) -> Result<String> {
        let port = self.port(server);
        let how = ["-X", "-A", "-t", "-q", "-v", "ON_ERROR_STOP=1"];
        let what = ["-h", "127.0.0.1", "-p", &port, "-U", USER, "-c", text];
        Ok(self.call("psql", &[&how[..], &what].concat()).await?.trim().to_owned())
    }

    async fn call(&self, program: &str, arguments: &[&str]) -> Result<String> {
        child::succeeds(&self.wrapper, &self.programs.join(program), arguments, CALL_MAX).await
    }

    fn port(&self, server: u16) -> String {
        self.ports.get(server).to_string()
    }

    fn data(&self, server: u16) -> String {
        self.directory.path().join(format!("s{server}")).to_string_lossy().into_owned()
    }

    /// The HTTP server in front of the primary.
    pub fn target(&self) -> Result<Target> {
        load::target(&format!("http://127.0.0.1:{}", self.port(SERVERS)))
    }
}

/// Sends SIGQUIT first, because a server that gets SIGKILL leaves shared memory behind.
impl Drop for Postgres {
    fn drop(&mut self) {
        let deadline = Instant::now() + END_MAX;
        // Stop the primary last, so that standbys do not try to reconnect.
        for server in self.servers.iter_mut().rev() {
            // If this fails or takes too long, dropping the process kills it.
            let signaled = server.signal("QUIT").is_ok();
            while signaled && Instant::now() < deadline && server.try_wait().is_ok_and(|ended| ended.is_none()) {
                thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

/// The directory with the binaries of the newest installed version. Debian does not add it to `PATH`.
fn programs() -> Result<PathBuf> {
    let directories = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().filter_map(|entry| entry.ok());
    let with_number =
        directories.filter_map(|entry| Some((entry.file_name().to_str()?.parse::<u32>().ok()?, entry.path())));
    let newest = with_number.filter(|(_, path)| path.join("bin/pgbench").exists()).max();
    match newest {
        Some((_, path)) => Ok(path.join("bin")),
        None => bail!("PostgreSQL not found; install it with: sudo apt-get install postgresql, or use --alone"),
    }
}

fn logs(directory: &Path) -> Result<Vec<String>> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("log") {
            logs.push(fs::read_to_string(entry.path())?);
        }
    }
    Ok(logs)
}
