//! `bazaar cluster start`, and `bazaar cluster restart` for all processes.

use std::{
    collections::{BTreeMap, HashSet},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use bazaar_protocol::{
    ReplicaId,
    config::{ClusterConfig, stocks_file::parse_stocks},
};
use bazaar_runtime::{process::defaults, text_file};
use bazaar_shop::StockName;
use clap::Args;
use futures::future::{join_all, try_join_all};
use serde::Serialize;

use super::secure;
use crate::{
    api::admin::Replica,
    commands::operations::{
        init::{self, Witnesses},
        status,
    },
    context::Context,
    local_cluster::{
        FRONTENDS_MAX, LocalCluster, Name, PAUSE, READY_TIMEOUT, Running, Server, credentials::Credentials, processes,
    },
    output::{Report, hint, terminal},
    system::is_suspended,
};

const DASHBOARD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a cluster whose processes all run may take to accept trades, for example because of an election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const UNLISTED_SHOWN_MAX: usize = 10;

#[derive(Debug, Default, Args)]
#[command(after_help = "Examples:\n  bazaar cluster start\n  bazaar cluster start --frontends 3\n  \
                        bazaar cluster start --data /tmp/b --config b.toml")]
pub(super) struct StartArgs {
    /// Number of frontends. Each uses ports 100 above the previous one's [default: same as the last start, or 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(FRONTENDS_MAX)))]
    frontends: Option<u16>,
    /// Use TLS and require a token. Creates certificates and a token that may trade, manage stocks and administer
    /// the cluster. The cluster stays secure until it is reset.
    #[arg(long)]
    secure: bool,
}

/// Which processes a command starts. Those that the user has started by hand are always left alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Stopped,
    /// Those that are running are stopped first.
    All,
}

#[derive(Debug, Serialize)]
struct StartReport {
    /// The processes that were not running before.
    started: Vec<Name>,
    leader: u64,
    urls: Vec<String>,
    data: PathBuf,
    raft_state: String,
    /// `None` if the dashboard is off.
    dashboard: Option<String>,
    /// The directory with the certificates and the token of `--secure`.
    credentials: Option<PathBuf>,
    /// The commands that would add the stocks which are in the stocks file but not in the cluster. Such stocks exist
    /// because that file is applied only at the first start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unlisted_stocks: Vec<String>,
    /// What to do about the processes that are still missing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    next_steps: Vec<String>,
}

impl Report for StartReport {
    fn to_text(&self, _colour: bool) -> String {
        let Self { started, credentials, leader, urls, data, raft_state, dashboard, unlisted_stocks, next_steps } =
            self;
        let mut text = String::new();
        if started.is_empty() && next_steps.is_empty() {
            text += "all processes are already running; nothing changed\n";
        }
        text += &format!("the cluster is ready, replica {leader} leads\n  frontend:      {}", urls.join(", "));
        dashboard.iter().for_each(|url| text += &format!("\n  dashboard:     {url}"));
        text += &format!("\n  Raft state:    {raft_state}\n  data and logs: {}", data.display());
        if let Some(directory) = credentials {
            text += &format!("\n{}", secure::instructions(directory, &urls[0], raft_state));
        }
        if !unlisted_stocks.is_empty() {
            text += "\nsome stocks in the stocks file are not listed, because the file is used only at the first start; to \
                     list them, run:";
            unlisted_stocks.iter().for_each(|command| text += &format!("\n  {command}"));
        }
        next_steps.iter().fold(text, |text, step| format!("{text}\n{step}"))
    }
}

/// A start that has passed its checks.
struct Plan {
    /// The cluster, with its credentials loaded.
    cluster: LocalCluster,
    config: ClusterConfig,
    frontends: u16,
    /// All processes.
    names: Vec<Name>,
    /// The processes to launch.
    servers: Vec<Server>,
    /// The processes that the user has started by hand, and suspended.
    suspended: Vec<Name>,
}

/// Starts the processes in `scope`, and waits for them. Succeeds if the cluster can trade, and says what is missing.
pub(super) async fn start(cluster: &LocalCluster, args: &StartArgs, scope: Scope) -> Result<()> {
    let LocalCluster { context, directory } = cluster;
    let had_directory = directory.path.exists();
    let lock = directory.make_and_lock().await?;
    let mut new_files = Vec::new();
    let planning = async {
        new_files = context.provide_config()?;
        plan(cluster, args, scope).await
    };
    // A first start that is refused leaves nothing behind. Later commands would take its files for a cluster.
    let Plan { cluster, config, frontends, mut names, servers, suspended } = planning.await.inspect_err(|_| {
        defaults::withdraw(&new_files);
        if !had_directory {
            let _ = directory.unmake();
        }
    })?;
    new_files.iter().for_each(|file| terminal::print_note(&format!("created {} with the defaults", file.display())));
    let needs_init = !directory.is_bootstrapped();
    let is_new = needs_init && !directory.has_logs()?;
    // Everything is checked before any process stops, so that a configuration error leaves the cluster running.
    if scope == Scope::All {
        cluster.stop_all().await?;
    }
    let has_older_processes = servers.len() < names.len();
    let mut started = Vec::new();
    let mut errors = Vec::new();
    for server in &servers {
        match server.launch(directory).await {
            Ok(process) => started.push(process),
            Err(error) => {
                errors.push(error);
                names.retain(|name| *name != server.name);
            }
        }
    }
    drop(lock);
    let waits = names.iter().filter(|name| !suspended.contains(name));
    let waits = waits.map(|name| cluster.wait_ready(*name, &config, is_new));
    let creating = async { if needs_init { create(&cluster, &config, has_older_processes).await } else { Ok(()) } };
    let waiting = async {
        if !is_new {
            let (created, ready) = tokio::join!(creating, join_all(waits));
            errors.extend(ready.into_iter().chain([created]).filter_map(Result::err));
        } else if errors.is_empty() {
            errors.extend(tokio::try_join!(creating, try_join_all(waits)).err());
        }
    };
    context.printer.wait_for("all processes to be ready", waiting).await;
    let lock = directory.lock().await?;
    // A new cluster needs every process. Later, the others keep running even without a quorum: a replacement or a
    // restore needs them.
    if is_new && !errors.is_empty() {
        for process in started.iter().rev() {
            directory.stop(process).await?;
        }
        return Err(errors.remove(0));
    }
    directory.note_frontends(frontends)?;
    drop(lock);
    errors.iter().for_each(|error| terminal::print_note(&format!("{error:#}")));
    let started = started.iter().map(|process| process.label.name).collect();
    context.printer.print(&report(&cluster, started).await?);
    Ok(())
}

/// Prepares the directory, and checks that the processes in `scope` can start. The caller must hold the lock.
async fn plan(cluster: &LocalCluster, args: &StartArgs, scope: Scope) -> Result<Plan> {
    let LocalCluster { context, directory } = cluster;
    let config = context.cluster()?;
    cluster.must_have_its_data()?;
    // The processes that keep running.
    let running = if scope == Scope::All { BTreeMap::new() } else { directory.all_running()? };
    if !directory.is_bootstrapped() {
        directory.remove_stray_notes()?;
    }
    // `highest` is the highest number of a running frontend, or 1 if none runs. Frontends sort last among the names.
    let highest = if let Some((Name::Frontend(number), _)) = running.last_key_value() { *number } else { 1 };
    let frontends = args.frontends.unwrap_or_else(|| directory.frontends().max(highest));
    if highest > frontends {
        bail!("frontend-{highest} is still running; stop it first, or use --frontends {highest}");
    }
    directory.choose_token()?;
    let names = processes(&config, frontends);
    let is_complete = names.iter().all(|name| running.contains_key(name));
    if !is_complete || Credentials::of(directory).is_none() {
        ensure!(
            !args.secure || running.is_empty() || Credentials::of(directory).is_some(),
            "the cluster is already running without --secure; stop it first with: {}",
            hint::command("cluster stop")
        );
        prepare_credentials(cluster, &config, args)?;
    }
    let cluster = cluster.connected()?;
    let mut servers = cluster.check(&names, &config).await?;
    note_outdated(&cluster, &servers, &running)?;
    // Fail if the addresses or the TLS settings have changed since the running processes were started. Neither this
    // command nor a new process could reach those processes.
    for other in running.values() {
        servers.iter().try_for_each(|server| server.must_be_reachable_from(other))?;
        let had_tls = ClusterConfig::parse(&other.label.config_text).is_ok_and(|earlier| earlier.tls.is_some());
        ensure!(
            had_tls == config.tls.is_some(),
            "[tls] was added or removed; restart all processes with: {}",
            hint::command("cluster restart")
        );
    }
    servers.retain(|server| !running.contains_key(&server.name));
    let mut suspended = Vec::new();
    for &name in &names {
        if let Some(pid) = cluster.pid_by_hand(name).await {
            terminal::print_note(&format!("{name} was started by hand (pid {pid}), and is left alone"));
            // A suspended process would only use up the timeout. The status says what to do about it.
            suspended.extend(is_suspended(pid).then_some(name));
            servers.retain(|server| server.name != name);
        }
    }
    servers.iter().try_for_each(|server| server.must_have_ports(directory))?;
    Ok(Plan { cluster, config, frontends, names, servers, suspended })
}

/// Runs `bazaar init`, which creates the cluster or finds the one that the replicas have, and records its id.
async fn create(cluster: &LocalCluster, config: &ClusterConfig, has_older_processes: bool) -> Result<()> {
    // A frontend that this command has just started cannot remember an earlier cluster.
    let witnesses = if has_older_processes { Witnesses::All } else { Witnesses::Catalog };
    let report = init::create(&cluster.context, config, witnesses, READY_TIMEOUT, |_| {}).await?;
    let _lock = cluster.directory.lock().await?;
    cluster.directory.note_cluster(&report.cluster_id)
}

/// Creates or renews the certificates and the token, if the user passed `--secure` now or at an earlier start. A
/// cluster stays secure, so that forgetting the flag once does not open it to everybody.
fn prepare_credentials(cluster: &LocalCluster, config: &ClusterConfig, args: &StartArgs) -> Result<()> {
    if !args.secure && Credentials::of(&cluster.directory).is_none() {
        return Ok(());
    }
    ensure!(
        config.tls.is_none() && config.auth.is_none(),
        "{} has [tls] or [auth], but a cluster with --secure uses {}; use only one of them",
        cluster.context.config_path().display(),
        cluster.directory.credentials().display()
    );
    secure::prepare(&cluster.directory.credentials(), config)
}

/// Prints a note if running processes were started with a configuration or binary that has changed since.
fn note_outdated(cluster: &LocalCluster, servers: &[Server], running: &BTreeMap<Name, Running>) -> Result<()> {
    let mut outdated = Vec::new();
    for server in servers {
        let Some(Running { label: then, .. }) = running.get(&server.name) else { continue };
        let now = server.label(&cluster.directory)?;
        if then.config_text != now.config_text || then.binary_modified != now.binary_modified {
            outdated.push(server.name.to_string());
        }
    }
    if !outdated.is_empty() {
        terminal::print_note(&format!(
            "the configuration or binary has changed since {} started; apply the change with: {}",
            outdated.join(", "),
            hint::command("cluster restart")
        ));
    }
    Ok(())
}

/// Collects what the user needs to know about a cluster that has just started. Fails if it cannot trade.
async fn report(cluster: &LocalCluster, started: Vec<Name>) -> Result<StartReport> {
    let LocalCluster { context, directory, .. } = cluster;
    let config = context.cluster()?;
    let caller = context.frontend.caller();
    let started_at = Instant::now();
    let (status, next_steps) = loop {
        let status = status::of_local(cluster).await?;
        let next_steps = status.steps_for_missing();
        if status.verdict().is_ok() || !next_steps.is_empty() || started_at.elapsed() > SETTLE_TIMEOUT {
            break (status, next_steps);
        }
        tokio::time::sleep(PAUSE).await;
    };
    status.verdict()?;
    let urls = cluster.frontend_urls(&config).await?;
    // The dashboard can be disabled, so probe one of its files.
    let style = caller.get(format!("{}/ui/page.css", urls[0])).timeout(DASHBOARD_TIMEOUT).send().await;
    let has_dashboard = style.is_ok_and(|response| response.status().is_success());
    // The dashboard has control buttons only if other machines cannot reach the frontend. So add the token for those
    // buttons to the URL only if the frontend listens on loopback.
    let listeners = directory.running(Name::Frontend(1))?.map(|process| process.label.listeners).unwrap_or_default();
    let is_local = listeners.iter().any(|it| it.name == "public" && it.address.ip().is_some_and(|ip| ip.is_loopback()));
    let token = directory.token().filter(|_| is_local).map(|token| format!("#token={token}")).unwrap_or_default();
    let leader = cluster.leader().await?;
    Ok(StartReport {
        started,
        credentials: Credentials::of(directory).map(|_| directory.credentials()),
        leader,
        unlisted_stocks: unlisted_stocks(context, &config, leader).await,
        data: directory.path.clone(),
        raft_state: caller.url(&config.replicas[0].admin, "/admin/raft"),
        dashboard: if has_dashboard { Some(format!("{}/ui{token}", urls[0])) } else { None },
        urls,
        next_steps,
    })
}

/// Finds stocks that are in the stocks file but were never listed in the cluster, and returns commands that would add
/// them. Errors give an empty list, because this is only a hint: the catalog logs a warning about these stocks too.
async fn unlisted_stocks(context: &Context, config: &ClusterConfig, leader: ReplicaId) -> Vec<String> {
    let directory = context.config_path().parent().map(Path::to_owned).unwrap_or_default();
    let file = std::env::var_os("BAZAAR_CATALOG_STOCKS").map(PathBuf::from);
    let text = text_file::read(file.unwrap_or_else(|| directory.join(&config.catalog.stocks)), text_file::STOCKS);
    let stocks = text.ok().and_then(|text| parse_stocks(&text).ok()).unwrap_or_default();
    let Ok(replica) = config.replica(leader) else { return Vec::new() };
    let Ok(inventory) = Replica::new(replica, context.frontend.caller()).inventory().await else { return Vec::new() };
    // The inventory includes removed stocks. They count as known, because they were removed on purpose.
    let known: HashSet<StockName> = inventory.stocks.iter().map(|stock| stock.name).collect();
    let unlisted = stocks.iter().filter(|listing| !known.contains(&listing.name));
    unlisted.take(UNLISTED_SHOWN_MAX).map(|listing| hint::change_stock(listing).to_string()).collect()
}
