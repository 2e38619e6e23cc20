//! `bazaar cluster`, including concurrent commands and an invalid configuration.

use std::{
    fs::{self, File},
    net::TcpListener,
    os::unix::{
        fs::{PermissionsExt, symlink},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Command,
    thread::sleep,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    command::{Running, run},
    ports::Ports,
    process::binary,
    refusal::check_reason,
    wait::{POLL_INTERVAL, WAIT_MAX},
    wait_until,
};
use bazaar_protocol::{
    config::{ClusterConfig, FrontendConfig},
    status::events::EventDetails,
};
use serde_json::Value;

/// Three replicas, the catalog and a frontend.
const PROCESSES: usize = 5;
/// User id of `nobody`.
pub(super) const UNPRIVILEGED: u32 = 65_534;

/// A cluster managed by `bazaar cluster`. Dropping it stops the processes.
pub(crate) struct Local {
    /// Provides the directory, ports and configuration.
    pub(crate) prepared: Cluster,
}

impl Local {
    pub(crate) fn prepare() -> Result<Self> {
        Ok(Self { prepared: Cluster::prepare("")? })
    }

    /// The leader that the frontend uses.
    pub(crate) async fn leader(&self) -> Result<u64> {
        let url = format!("{}/leader", self.prepared.url());
        wait_until("there is a leader", || async { self.prepared.get(&url).await.ok()?.1["data"]["leader"].as_u64() })
            .await
    }

    pub(crate) fn start() -> Result<Self> {
        let this = Self::prepare()?;
        this.succeeds(&["start"])?;
        Ok(this)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.prepared.directory().join("data")
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary("bazaar"));
        command
            .arg("cluster")
            .args(arguments)
            .arg("--data")
            .arg(self.data())
            .arg("--config")
            .arg(self.prepared.config());
        command
    }

    pub(crate) fn succeeds(&self, arguments: &[&str]) -> Result<String> {
        let done = run(self.command(arguments))?;
        ensure!(done.status.success(), "{arguments:?}: {done:?}");
        Ok(done.out)
    }

    /// Runs a command that must fail; returns its stderr.
    pub(crate) fn fails(&self, arguments: &[&str]) -> Result<String> {
        fails(self.command(arguments))
    }

    /// Waits until `bazaar cluster status` reports a healthy cluster. On a busy machine, a link or a lease can be
    /// briefly delayed.
    pub(crate) fn wait_healthy(&self) -> Result<()> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let shown = run(self.command(&["status"]))?;
            if shown.status.success() && shown.out.contains("\nHealthy: ") {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "the cluster did not become healthy: {shown:?}");
            sleep(POLL_INTERVAL);
        }
    }

    /// The processes of this cluster, found by their environment.
    pub(crate) fn pids(&self) -> Result<Vec<u32>> {
        let mark = format!("BAZAAR_CLUSTER={}", self.data().display()).into_bytes();
        let pids = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_ours = |pid: &u32| {
            let variables = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            variables.split(|byte| *byte == 0).any(|variable| variable == mark)
        };
        Ok(pids.filter(is_ours).collect())
    }

    pub(crate) fn pid(&self, name: &str) -> Result<u32> {
        // Scripts read this file: it must hold nothing else.
        Ok(fs::read_to_string(self.data().join(format!("run/{name}.pid")))?.trim().parse()?)
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        // Nothing can be done if this fails.
        let _ = run(self.command(&["stop"]));
    }
}

fn fails(command: Command) -> Result<String> {
    let done = run(command)?;
    ensure!(!done.status.success(), "the command should have failed: {done:?}");
    Ok(done.err)
}

/// Runs a command that must fail with this exit code and this reason.
fn refused(command: Command, code: i32, reason: &str) -> Result<()> {
    let done = run(command)?;
    ensure!(done.status.code() == Some(code), "{done:?}");
    check_reason(&done.err, reason)
}

#[test]
fn simultaneous_starts_or_restarts_leave_one_process_of_each_kind() -> Result<()> {
    let cluster = Local::prepare()?;
    // A BOM, CRLF and different quotes, as an editor on another OS might write. `bazaar cluster` must parse the file
    // the same way as the servers.
    let config =
        fs::read_to_string(cluster.prepared.config())?.replace('"', "'").replace(" = ", "=").replace('\n', "\r\n");
    fs::write(cluster.prepared.config(), format!("\u{feff}{}", config.trim_start()))?;
    let at_once = |arguments: &[&str]| -> Result<()> {
        let both = [Running::start(&mut cluster.command(arguments))?, Running::start(&mut cluster.command(arguments))?];
        for one in both {
            let done = one.finish()?;
            ensure!(done.status.success(), "{arguments:?}: {done:?}");
        }
        ensure!(
            cluster.pids()?.len() == PROCESSES,
            "expected {PROCESSES} processes after {arguments:?}, got {:?}",
            cluster.pids()?
        );
        Ok(())
    };
    at_once(&["start"])?;
    at_once(&["restart", "catalog"])?;
    cluster.wait_healthy()?;
    ensure!(
        cluster.succeeds(&["stop"])?.trim() == "stopped" && cluster.pids()?.is_empty(),
        "processes are left after 'stop'"
    );
    let again = cluster.succeeds(&["stop"])?;
    ensure!(again.starts_with("no cluster is running in "), "{again}");
    Ok(())
}

#[test]
fn commands_that_cannot_succeed_stop_no_process() -> Result<()> {
    let cluster = Local::start()?;
    let pids = cluster.pids()?;
    let config = cluster.prepared.config();
    let mut variable = cluster.command(&["restart", "frontend"]);
    variable.env("BAZAAR_FRONTEND_CACHE_SIZE", "many");
    let error = fails(variable)?;
    ensure!(error.contains("frontend cannot start") && error.contains("many"), "{error}");
    let good = fs::read_to_string(&config)?;
    fs::write(&config, good.replace("[frontend]", "[frontend]\ntrade_deadline_ms = \"5s\""))?;
    for arguments in [&["restart", "3"][..], &["restart"], &["replace", "3"], &["start"]] {
        let error = cluster.fails(arguments)?;
        let place = "frontend.trade_deadline_ms: expected milliseconds as a whole number, got \"5s\"";
        ensure!(
            error.contains("cluster.toml") && error.contains("line ") && error.contains(place),
            "{arguments:?}: {error}"
        );
    }
    fs::write(&config, &good)?;
    // The right configuration with another directory, and the reverse.
    let with = |verb: &str, data: PathBuf, config: &Path| {
        let mut command = Command::new(binary("bazaar"));
        command.args(["cluster", verb, "--data"]).arg(data).arg("--config").arg(config);
        command
    };
    let elsewhere = |verb| with(verb, cluster.data().with_file_name("elsewhere"), &config);
    let right_data = format!("add --data {}", cluster.data().display());
    refused(elsewhere("status"), 3, &right_data)?;
    refused(elsewhere("start"), 1, "or stop the cluster whose replica-1 has it")?;
    check_reason(&run(elsewhere("stop"))?.out, &right_data)?;
    let copy = config.with_file_name("copy.toml");
    fs::write(&copy, &good)?;
    refused(with("restart", cluster.data(), &copy), 2, "copy.toml; correct --config or --data")?;
    cluster.succeeds(&["pause", "1"])?;
    let told = cluster.succeeds(&["start"])?;
    ensure!(told.contains("replica-1 is paused") && told.contains("bazaar cluster resume 1"), "{told}");
    // Without replica 2, only one replica would be left.
    let error = cluster.fails(&["replace", "2"])?;
    ensure!(error.contains("only 1 of 3 voters would be healthy"), "{error}");
    cluster.succeeds(&["resume", "1"])?;
    ensure!(cluster.pids()? == pids, "the processes have changed");
    // Stopping needs no valid configuration.
    fs::write(&config, "replica = 3")?;
    cluster.succeeds(&["stop"])?;
    ensure!(cluster.pids()?.is_empty(), "processes are left after 'stop'");
    Ok(())
}

#[tokio::test]
async fn two_replacements_at_once_leave_a_majority() -> Result<()> {
    let cluster = Local::start()?;
    // Both commands get as far as they can without the lock.
    let lock = File::open(cluster.data().join("run/lock"))?;
    lock.lock()?;
    let start = |id| Running::start(&mut cluster.command(&["replace", id]));
    let commands = [start("1")?, start("2")?];
    let waits = |command: &Running| command.output("err").contains("waiting for another command");
    wait_until("both commands wait", || async { commands.iter().all(waits).then_some(()) }).await?;
    drop(lock);
    for command in commands {
        let done = command.finish()?;
        ensure!(done.status.success() || done.err.contains("not a majority"), "{done:?}");
    }
    cluster.wait_healthy()
}

#[test]
fn clusters_are_found_through_symlinks_and_old_pid_files() -> Result<()> {
    let cluster = Local::prepare()?;
    let ports = Ports::take()?;
    let address = format!("127.0.0.1:{}", ports.get(0));
    let mut start = cluster.command(&["start"]);
    let done = run({
        start.env("BAZAAR_FRONTEND_PUBLIC", &address);
        start
    })?;
    ensure!(done.status.success() && done.out.contains(&format!("frontend:      http://{address}\n")), "{done:?}");
    ensure!(done.out.contains(&format!("dashboard:     http://{address}/ui")), "{done:?}");
    cluster.wait_healthy().context("'status' does not know the address from the environment of 'start'")?;

    let link = cluster.prepared.directory().join("link");
    symlink(cluster.data(), &link)?;
    let mut linked = Command::new(binary("bazaar"));
    linked
        .args(["--output", "json", "cluster", "status", "--data"])
        .arg(&link)
        .arg("--config")
        .arg(cluster.prepared.config());
    let shown: Value = serde_json::from_str(&run(linked)?.out)?;
    let processes = shown["processes"].as_array().context("no processes in the status")?;
    let running = processes.iter().filter(|process| process["paused"] == false && process["by_hand"] == false).count();
    ensure!(running == PROCESSES, "{shown}");

    let pid = cluster.pid("replica-1")?;
    let killed = cluster.succeeds(&["kill", "1"])?;
    ensure!(killed.trim() == format!("killed replica-1 (pid {pid})"), "{killed}");
    // Simulate PID reuse.
    fs::write(cluster.data().join("run/replica-1.pid"), cluster.pid("replica-2")?.to_string())?;
    ensure!(cluster.fails(&["kill", "1"])?.contains("replica-1 is not running"), "'kill' trusted the process id alone");
    cluster.succeeds(&["restart", "1"])?;
    let mut without_config = Command::new(binary("bazaar"));
    without_config.args(["cluster", "restart", "catalog", "--data"]).arg(cluster.data());
    let done = run(without_config)?;
    ensure!(done.status.success(), "--data does not select its cluster's configuration: {done:?}");
    ensure!(cluster.pids()?.len() == PROCESSES, "a process is missing");
    Ok(())
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn another_user_cannot_control_a_cluster() -> Result<()> {
    let cluster = Local::start()?;
    // Only the test's user can open its directory, but other clusters may be in a shared one.
    fs::set_permissions(cluster.prepared.directory(), fs::Permissions::from_mode(0o755))?;
    // The other user may have no access to the checkout.
    let program = cluster.prepared.directory().join("bazaar");
    let copied = Command::new("install").arg(binary("bazaar")).arg(&program).status()?;
    ensure!(copied.success(), "cannot copy the program");
    for arguments in [&["status"][..], &["stop"], &["kill", "1"]] {
        let mut stranger = Command::new(&program);
        stranger.args(cluster.command(arguments).get_args()).uid(UNPRIVILEGED).gid(UNPRIVILEGED);
        let error = fails(stranger)?;
        ensure!(error.contains("run this as the user who"), "{arguments:?}: {error}");
    }
    ensure!(cluster.pids()?.len() == PROCESSES, "another user stopped a process");
    Ok(())
}

#[test]
fn a_failed_start_names_the_reason_and_leaves_no_process() -> Result<()> {
    let cluster = Local::prepare()?;
    let url = cluster.prepared.url_of(Name::Frontend(1));
    let address = url.trim_start_matches("http://");
    let port = address.rsplit(':').next().context("the address has no port")?;
    let taken = TcpListener::bind(address)?;
    let error = cluster.fails(&["start"])?;
    ensure!(error.contains(&format!("port {port} is already in use, but frontend needs it")), "{error}");
    ensure!(!cluster.data().exists(), "the refused start has left a data directory");
    drop(taken);
    // A valid format marker, but no database: only the catalog itself can notice that.
    let catalog = cluster.data().join("catalog");
    fs::create_dir_all(&catalog)?;
    fs::write(catalog.join("BAZAAR"), "catalog format 4\n")?;
    fs::write(catalog.join("copy"), "")?;
    let error = cluster.fails(&["start"])?;
    ensure!(error.contains("catalog did not start: ") && error.contains("copy"), "{error}");
    ensure!(cluster.pids()?.is_empty(), "the other processes are still running");
    fs::remove_dir_all(&catalog)?;
    cluster.succeeds(&["start"])?;
    Ok(())
}

#[test]
fn restart_without_a_majority_says_how_to_start_the_others() -> Result<()> {
    let cluster = Local::start()?;
    for replica in ["1", "2", "3"] {
        cluster.succeeds(&["kill", replica])?;
    }
    for name in ["catalog", "1"] {
        let done = run(cluster.command(&["restart", name]))?;
        ensure!(done.status.success() && done.err.contains("bazaar cluster start"), "{done:?}");
    }
    cluster.succeeds(&["stop", "catalog"])?;
    let copy = cluster.data().join("catalog/copy");
    fs::remove_dir_all(&copy)?;
    fs::write(&copy, "")?;
    ensure!(
        cluster.fails(&["restart", "catalog"])?.contains("catalog did not start: "),
        "the corruption was not noticed"
    );
    fs::remove_file(&copy)?;
    cluster.succeeds(&["restart", "3"])?;
    cluster.succeeds(&["start"])?;
    cluster.wait_healthy()?;
    Ok(())
}

#[test]
fn restart_stops_waiting_for_a_repair_that_needs_the_other_replicas() -> Result<()> {
    let cluster = Local::start()?;
    for replica in ["1", "2", "3"] {
        cluster.succeeds(&["kill", replica])?;
    }
    fs::remove_file(cluster.data().join("replica-1/identity.json"))?;
    let done = run(cluster.command(&["restart", "1"]))?;
    ensure!(done.status.success() && done.err.contains("bazaar cluster start"), "{done:?}");
    cluster.succeeds(&["start"])?;
    cluster.wait_healthy()?;
    ensure!(cluster.data().join("replica-1/corrupt-1").exists(), "replica 1 needed no repair");
    Ok(())
}

#[test]
fn the_number_of_frontends_is_kept_until_a_start_changes_it() -> Result<()> {
    let cluster = Local::prepare()?;
    // The ports of the second frontend are outside this cluster's block, so they need an address of their own.
    let mut text = fs::read_to_string(cluster.prepared.config())?;
    let FrontendConfig { public, internal, admin, .. } = ClusterConfig::parse(&text)?.frontend;
    for address in [&public, &internal, &admin] {
        text = text.replace(&address.to_string(), &format!("127.0.0.2:{}", address.port()));
    }
    fs::write(cluster.prepared.config(), text)?;
    let second = format!("http://127.0.0.2:{}", public.port() + 100);

    let mut same_port = cluster.command(&["start", "--frontends", "2"]);
    same_port.env("BAZAAR_FRONTEND_PUBLIC", public.to_string());
    refused(same_port, 1, "frontend-2 cannot both listen on")?;
    check_reason(&cluster.succeeds(&["start", "--frontends", "2"])?, &second)?;
    let mut buy = Command::new(binary("bazaar"));
    buy.args(["buy", "S0", "1", "--url", &second]);
    let bought = run(buy)?;
    ensure!(bought.status.success(), "{bought:?}");

    refused(cluster.command(&["start", "--frontends", "1"]), 1, "frontend-2 is still running")?;
    cluster.succeeds(&["stop", "frontend-2"])?;
    cluster.succeeds(&["start"])?;
    ensure!(cluster.pids()?.len() == PROCESSES + 1, "the second frontend was forgotten");
    cluster.succeeds(&["stop", "frontend-2"])?;
    for arguments in [&["start", "--frontends", "1"][..], &["start"]] {
        ensure!(!cluster.succeeds(arguments)?.contains(&second) && cluster.pids()?.len() == PROCESSES, "{arguments:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_replacement_keeps_the_old_data_and_shows_its_catch_up_and_a_restart_records_nothing_old() -> Result<()> {
    let cluster = Local::start()?;
    cluster.succeeds(&["compact"])?;
    let done = run(cluster.command(&["replace", "1"]))?;
    for step in
        ["replaced replica 1", "replica 1 started with an empty log", "installed a snapshot", "replica 1 caught up"]
    {
        ensure!(done.status.success() && done.out.contains(step), "{done:?}");
    }
    let aside = cluster.data().join("replica-1.replaced-1");
    ensure!(done.err.contains(&aside.display().to_string()) && aside.join("BAZAAR").exists(), "{done:?}");
    cluster.wait_healthy()?;
    let has_new_voters = |event: &EventDetails| matches!(event, EventDetails::VotersChanged { .. });
    for id in [1, 2] {
        let recorded = || async { cluster.prepared.events(id).await.ok().filter(|all| all.iter().any(has_new_voters)) };
        let events = wait_until("the new voters are recorded", recorded).await?;
        let has_compacted = events.iter().any(|event| matches!(event, EventDetails::Snapshot { .. }));
        ensure!(events.iter().filter(|it| has_new_voters(it)).count() == 1 && has_compacted == (id == 2), "{events:?}");
    }
    cluster.succeeds(&["restart", "1"])?;
    cluster.succeeds(&["resume", "1"])?;
    // The first request may use a connection from before the restart.
    let events = wait_until("replica 1 responds", || async { cluster.prepared.events(1).await.ok() }).await?;
    let mut since_start = events.iter().rev().take_while(|event| !matches!(event, EventDetails::Started { .. }));
    let is_false = |event: &EventDetails| {
        matches!(event, EventDetails::Snapshot { .. } | EventDetails::VotersChanged { .. } | EventDetails::Resumed)
    };
    ensure!(!since_start.any(is_false), "{events:?}");
    Ok(())
}
