//! The cluster's processes, each on its own machine, and their supervisor.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt::{self, Write as _},
    fs,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use bazaar_oracle::CommittedLog;
use bazaar_protocol::{
    api::{Health, Role},
    config::ClusterConfig,
};
use bazaar_runtime::security::{auth::tokens::hash, tls::Connector};
use futures::future::{join_all, try_join_all};
use reqwest::{
    Client,
    header::{AUTHORIZATION, HeaderMap},
};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::{sleep, timeout},
};

use super::{Context, Fault, history::Truth};
use crate::{
    kernel::call::{Call, Exit, Host, Program, Signal},
    shim::{Effect, Shim},
};

pub(super) const FRONTENDS: [Node; 2] = [Node::Frontend(1), Node::Frontend(2)];
/// Names and quantities. Only owners can sell the last one, and an account can have two of it.
pub(super) const STOCKS: [(&str, u64); 4] = [("apple", 100_000), ("pear", 100_000), ("mug", 12), ("ticket", 5)];
/// Includes the spare replica.
const FULL_CONFIG: &str = "full.toml";
pub(super) const CONFIG: &str = "cluster.toml";
/// While this file exists, the processes may restart themselves for a restore.
pub(super) const RESTORING_FILE: &str = "restoring";
const TOKEN: &str = "secret";
/// What a Rust process prints when any thread panics.
const PANIC: &str = "panicked at";
/// The exit code of a replica whose disk has failed.
const DISK_FAILED: i32 = 70;
/// How long a replica must keep a file that it cannot read, unless its configuration says otherwise.
const DEFAULT_REPAIR_DELAY: Duration = Duration::from_secs(600);
/// With the default, a run with a bad block would do little else than wait.
const SHORT_REPAIR_DELAY: Duration = Duration::from_secs(10);
/// Far fewer entries than [`Cluster::kept_entries`] are committed in this time.
const OBSERVE_EVERY: Duration = Duration::from_millis(250);
/// A command that runs for longer counts as hung. Some have longer timeouts, but only for far more data than a run has.
const COMMAND_MAX: Duration = Duration::from_secs(300);

/// A process, and its machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Node {
    Replica(u8),
    Catalog,
    Frontend(u8),
}

impl Node {
    pub(super) fn host(self) -> Host {
        Host(match self {
            Self::Replica(id) => id,
            Self::Catalog => 10,
            Self::Frontend(number) => 20 + number,
        })
    }

    /// The URL of a replica's admin listener, or of the client listener.
    pub(super) fn url(self) -> String {
        format!("https://{}:{}", self.host().ip(), if matches!(self, Self::Replica(_)) { 16026 } else { 8080 })
    }

    /// The numbers in a setting of the process's systemd unit. The simulation supervises it in the same way.
    fn unit_setting(self, name: &str) -> impl Iterator<Item = u64> {
        let unit = match self {
            Self::Replica(_) => include_str!("../../../../deploy/systemd/bazaar-order-raft@.service"),
            Self::Catalog => include_str!("../../../../deploy/systemd/bazaar-catalog.service"),
            Self::Frontend(_) => include_str!("../../../../deploy/systemd/bazaar-frontend.service"),
        };
        let values = unit.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        values.expect("each unit has it").split(' ').map(|value| value.parse().expect("it is a plain number"))
    }

    fn unit_time(self, name: &str) -> Duration {
        Duration::from_secs(self.unit_setting(name).sum())
    }

    /// While this file exists, the process may restart itself because it cannot read its disk.
    fn unreadable_file(self) -> PathBuf {
        format!("{self}.unreadable").into()
    }

    fn config_file(self) -> String {
        format!("{self}.toml")
    }

    /// The configuration of the process's latest start.
    pub(super) fn config(self) -> Result<ClusterConfig> {
        Ok(ClusterConfig::parse(&fs::read_to_string(self.config_file())?)?)
    }

    /// Relative to the run's directory, so that no message depends on its name.
    pub(super) fn data(self) -> PathBuf {
        self.to_string().into()
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(id) => write!(f, "replica-{id}"),
            Self::Catalog => f.write_str("catalog"),
            Self::Frontend(number) => write!(f, "frontend-{number}"),
        }
    }
}

/// A guard that keeps a process from starting.
pub(super) type Down<'a> = MutexGuard<'a, ()>;

#[derive(Default)]
struct Supervised {
    starts: Cell<u32>,
    /// Held while the process runs, and while a fault keeps it down.
    running: Mutex<()>,
    /// A disk fault explains an exit until this time.
    may_exit_until: Cell<Duration>,
    /// A process that started before this time may have had an I/O error. RocksDB reports one only at its next write.
    had_errors_until: Cell<Duration>,
    /// Whether a fault has told the running process to stop.
    is_stopping: Cell<bool>,
}

pub(super) struct Cluster<'a> {
    pub(super) context: &'a Context,
    /// The initial members.
    pub(super) replicas: Vec<Node>,
    /// A replica that waits with an empty data directory until it is added.
    pub(super) spare: Node,
    pub(super) kept_entries: u64,
    prefers_highest_id: bool,
    /// How long frontends retry a request.
    pub(super) deadline: Duration,
    /// How long replicas wait for a file that they cannot read.
    pub(super) repair_delay: Duration,
    pub(super) shim: Shim,
    /// With the operator's certificate and a token.
    pub(super) client: Client,
    pub(super) log: CommittedLog,
    pub(super) truth: RefCell<Truth>,
    /// Each replica's latest health, and whether it responded to the last poll.
    healths: RefCell<BTreeMap<Node, (Health, bool)>>,
    supervised: BTreeMap<Node, Supervised>,
}

impl<'a> Cluster<'a> {
    /// Writes the configuration and the certificates.
    pub(super) async fn prepare(context: &'a Context) -> Result<Self> {
        let dice = context.dice("cluster");
        let size = dice.pick(&[3, 3, 3, 5]);
        let kept_entries = dice.random(20..60);
        // With the default of 10 seconds, few faults last long enough for a request to fail.
        let deadline_ms = dice.pick(&[4_200, 4_200, 10_000]);
        let snapshot_every = dice.random(5..60);
        let preference = dice.pick(&["none", "none", "highest-id"]);
        let mut settings = vec![
            format!("frontend.trade_deadline_ms = {deadline_ms}"),
            format!("raft.snapshot_every_entries = {snapshot_every}"),
            format!("raft.log_kept_entries = {kept_entries}"),
            format!("raft.leader_preference = '{preference}'"),
            format!("frontend.cache_size = {}", dice.pick(&[2, 100, 100])),
        ];
        let mut repair_delay = DEFAULT_REPAIR_DELAY;
        if context.kinds.contains(&Fault::BadBlock) {
            repair_delay = SHORT_REPAIR_DELAY;
            settings.push(format!("raft.unreadable_repair_delay_ms = {}", repair_delay.as_millis()));
        }
        context.tell(format_args!("{size} replicas, {}", settings.join(", ")));
        write_files(&settings.join("\n"), size)?;
        let hosts = FRONTENDS.map(|frontend| format!("--host={}", frontend.host().ip())).join(" ");
        let (code, output) = bazaar(context, &format!("certs init --dir certs {hosts}")).await?;
        ensure!(code == 0, "cannot create the certificates: {output}");
        let operator = ("certs/operator.pem".into(), "certs/operator.key".into());
        let headers = HeaderMap::from_iter([(AUTHORIZATION, format!("Bearer {TOKEN}").parse()?)]);
        let client = Connector::load("certs/ca.pem".into(), Some(operator))?.client_builder();
        let nodes = (1..=size + 1).map(Node::Replica).chain([Node::Catalog]).chain(FRONTENDS);
        Ok(Self {
            context,
            replicas: (1..=size).map(Node::Replica).collect(),
            spare: Node::Replica(size + 1),
            kept_entries,
            prefers_highest_id: preference == "highest-id",
            deadline: Duration::from_millis(deadline_ms),
            repair_delay,
            shim: Shim::install(Path::new("."))?,
            client: client.default_headers(headers).build()?,
            log: CommittedLog::default(),
            truth: RefCell::default(),
            healths: RefCell::default(),
            supervised: nodes.map(|node| (node, Supervised::default())).collect(),
        })
    }

    /// All but the spare.
    pub(super) fn nodes(&self) -> Vec<Node> {
        self.supervised.keys().copied().filter(|node| *node != self.spare).collect()
    }

    /// Runs the processes and copies the log. Returns only with an error.
    pub(super) async fn keep_running(&self) -> Result<()> {
        let observing = join_all(self.replicas.iter().map(|node| self.keep_observing(*node)));
        let supervising = try_join_all(self.nodes().into_iter().map(|node| self.supervise(node)));
        tokio::select! {
            _ = observing => unreachable!("it never ends"),
            result = supervising => result.map(drop),
        }
    }

    /// Restarts a process whenever it exits. Returns only if no fault explains its exit, or if systemd would not
    /// restart it.
    pub(super) async fn supervise(&self, node: Node) -> Result<()> {
        let supervised = &self.supervised[&node];
        let mut is_first = node != self.spare;
        let log_file = format!("{node}.log");
        loop {
            let running = supervised.running.lock().await;
            supervised.is_stopping.set(false);
            let started = self.context.now();
            let program = self.program(node, is_first)?;
            let bad_reads = self.shim.hits(node, Effect::BadBlockRead)?;
            let logged = fs::metadata(&log_file).map_or(0, |log| log.len() as usize);
            let exit = program.run().await?;
            let log = fs::read_to_string(&log_file)?;
            let last_line = log.lines().last().unwrap_or_default();
            // A replica closes its databases before it exits, and so waits for any slow fsync that follows the fault.
            let has_met_broken_disk = started < supervised.may_exit_until.get()
                && ["No space left on device", "IO error: While fsync"].iter().any(|error| last_line.contains(error));
            let has_hit_bad_block = self.shim.hits(node, Effect::BadBlockRead)? > bad_reads;
            is_first = false;
            drop(running);
            self.truth.borrow_mut().note_exit(node, self.context.now(), exit, &log[logged..]);
            match exit {
                Exit::Killed => {}
                Exit::Code(0) if supervised.is_stopping.get() => {}
                // A replica that has been told to stop does not restart itself to wait for its disk.
                Exit::Code(DISK_FAILED) if supervised.is_stopping.get() && has_hit_bad_block => {}
                Exit::Code(code @ (1 | DISK_FAILED))
                    if self.context.now() < supervised.may_exit_until.get()
                        || has_met_broken_disk
                        || started < supervised.had_errors_until.get() =>
                {
                    self.context.tell(format_args!("{node} {exit}"));
                    let is_final = node.unit_setting("RestartPreventExitStatus").any(|listed| listed == code as u64);
                    ensure!(!is_final, "{node} {exit}, after which systemd leaves it to an operator");
                    self.context.count("exits after disk errors", 1);
                    sleep(node.unit_time("RestartSec")).await;
                }
                _ => bail!("{node} {exit}, and no fault explains it; last log line: {last_line}"),
            }
        }
    }

    /// Draws the timing settings for one start of a process. In half of the seeds, each start has its own, as during a
    /// rolling change. That also lets a deposed leader keep serving after its successor has started, which the defaults
    /// prevent, and which would hide bugs.
    fn draw_timing(&self, node: Node) -> String {
        if self.context.dice("default timing").one_in(2) {
            return String::new();
        }
        let starts = &self.supervised[&node].starts;
        starts.update(|starts| starts + 1);
        let dice = self.context.dice(&format!("timing of {node} at start {}", starts.get()));
        // The lowest accepted values, and the highest with which a failover still fits into a simulated fault.
        let settings = [
            format!("raft.election_timeout_ms = {}", dice.pick(&[200, 300, 1_500])),
            format!("raft.leader_silence_ms = {}", dice.pick(&[200, 350, 350, 3_000])),
            format!("frontend.health_check_interval_ms = {}", dice.pick(&[50, 500, 1_000])),
        ];
        self.context.tell(format_args!("  {node} has {}", settings.join(", ")));
        settings.join("\n") + "\n"
    }

    fn program(&self, node: Node, is_first: bool) -> Result<Program> {
        // A replica in repair finds the leader through its file, so the guide has operators add new members to it.
        let shared = fs::read_to_string(if is_first { CONFIG } else { FULL_CONFIG })?;
        let config = node.config_file();
        fs::write(&config, self.draw_timing(node) + &shared)?;
        let ip = node.host().ip();
        let (name, arguments) = match node {
            Node::Replica(id) => ("bazaar-order-raft", format!("--id {id} --data {node}")),
            Node::Catalog => ("bazaar-catalog", format!("--data {node}")),
            Node::Frontend(threads) => {
                let listeners = format!("--public {ip}:8080 --internal {ip}:8081 --admin {ip}:8082");
                ("bazaar-frontend", format!("{listeners} --threads {threads}"))
            }
        };
        let mut variables = self.shim.variables(node, &std::env::current_dir()?.join(node.data()))?.to_vec();
        variables.extend(mutant_variable(self.context));
        Ok(Program {
            host: node.host(),
            path: self.context.options.bin_dir.join(name),
            arguments: words(&format!("--config {config} {arguments}")),
            variables,
            output: format!("{node}.log").into(),
            // A replica writes one of these before it restarts for a repair, whose cause is checked in `causes`.
            restart_reasons: ["CORRUPT", "CORRUPT_STATE"]
                .map(|file| node.data().join(file))
                .into_iter()
                .chain([RESTORING_FILE.into(), node.unreadable_file()])
                .collect(),
        })
    }

    /// Terminates a process with this signal.
    pub(super) async fn stop(&self, node: Node, mut signal: Signal) -> Result<Down<'_>> {
        // The lock is fair, so this acquires it before the supervisor can reacquire it.
        let mut down = pin!(self.supervised[&node].running.lock());
        let deadline = self.context.now() + node.unit_time("TimeoutStopSec");
        let mut pause = Duration::ZERO;
        loop {
            if let Ok(down) = timeout(pause, &mut down).await {
                return Ok(down);
            }
            if self.context.now() > deadline {
                self.context.count("stops that needed SIGKILL", 1);
                signal = Signal::Kill;
            }
            self.supervised[&node].is_stopping.set(true);
            // Repeated, because the process may have been about to start.
            Call::Signal(node.host(), signal).send().await?;
            pause = Duration::from_millis(500);
        }
    }

    /// Allows a process to exit because of its disk, for this long from now on.
    pub(super) fn allow_exit(&self, node: Node, time: Duration) {
        self.supervised[&node].may_exit_until.set(self.context.now().saturating_add(time));
    }

    /// Records that calls to the disk of `node` begin or cease to fail.
    pub(super) fn note_disk_errors(&self, node: Node, begin: bool) -> Result<()> {
        self.supervised[&node].had_errors_until.set(if begin { Duration::MAX } else { self.context.now() });
        self.allow_restarts(node)
    }

    /// From now on, a replica may restart itself to wait for its disk.
    pub(super) fn allow_restarts(&self, node: Node) -> Result<()> {
        Ok(fs::write(node.unreadable_file(), "")?)
    }

    pub(super) async fn keep_observing(&self, node: Node) {
        loop {
            self.observe(node).await;
            sleep(OBSERVE_EVERY).await;
        }
    }

    /// Copies the new entries of a replica, and returns its health if it responds.
    pub(super) async fn observe(&self, node: Node) -> Option<Health> {
        let health = self.log.copy_from(&self.client, &node.url()).await;
        self.truth.borrow_mut().note_health(health.as_ref(), self.context.now());
        let mut healths = self.healths.borrow_mut();
        if let Some(newest) = health.clone().or(healths.remove(&node).map(|(before, _)| before)) {
            healths.insert(node, (newest, health.is_some()));
        }
        health
    }

    /// The last health the replica reported, however stale.
    pub(super) fn health(&self, node: Node) -> Option<Health> {
        self.healths.borrow().get(&node).map(|(health, _)| health.clone())
    }

    pub(super) fn leader(&self) -> Option<Node> {
        let healths = self.healths.borrow();
        let leaders = healths.iter().filter(|(_, (health, responds))| *responds && health.role == Role::Leader);
        leaders.max_by_key(|(_, (health, _))| health.term).map(|(node, _)| *node).filter(|node| *node != self.spare)
    }

    /// Whether the configuration alone explains that the leadership has moved between these replicas.
    pub(super) fn prefers(&self, successor: Node, leader: Node) -> bool {
        self.prefers_highest_id && successor > leader
    }

    pub(super) fn check_no_panic(&self) -> Result<()> {
        for node in self.supervised.keys() {
            let log = fs::read_to_string(format!("{node}.log")).unwrap_or_default();
            if let Some((_, rest)) = log.split_once(PANIC) {
                bail!("{node} panicked at{}", rest.lines().take(2).collect::<Vec<_>>().join(" "));
            }
        }
        Ok(())
    }
}

fn write_files(settings: &str, size: u8) -> Result<()> {
    let frontend = FRONTENDS[0].host().ip();
    let mut config = format!(
        "{settings}
frontend.public = '{frontend}:8080'
frontend.internal = '{frontend}:8081'
frontend.admin = '{frontend}:8082'
catalog.service = '{}:8080'
tls = {{ ca = 'certs/ca.pem', certificate = 'certs/{{process}}.pem', key = 'certs/{{process}}.key' }}
auth.tokens = 'tokens.toml'
",
        Node::Catalog.host().ip()
    );
    for id in 1..=size + 1 {
        fs::write(CONFIG, &config)?;
        let ip = Node::Replica(id).host().ip();
        writeln!(config, "[[replica]]\nid = {id}\nservice = '{ip}:16006'\npeers = '{ip}:16016'\nadmin = '{ip}:16026'")?;
    }
    fs::write(FULL_CONFIG, config)?;
    let stocks = STOCKS.map(|(name, units)| format!("[[stock]]\nname = '{name}'\nprice = 2.50\nquantity = {units}\n"));
    fs::write("stocks.toml", stocks.join("sellers = 'anyone'\n") + "sellers = 'owners'\nmax_per_account = 2\n")?;
    let token = format!("[[token]]\nname = 'shop'\nhash = '{}'\nscopes = ['trade', 'manage', 'admin']\n", hash(TOKEN));
    Ok(fs::write("tokens.toml", token)?)
}

fn mutant_variable(context: &Context) -> Option<String> {
    context.options.mutant.as_ref().map(|mutant| format!("BAZAAR_MUTANT={mutant}"))
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// Runs a binary on the operator's machine, and returns its exit code and all its output.
pub(super) async fn command(context: &Context, program: &str, arguments: &str) -> Result<(i32, String)> {
    match run_on(context, Host::DRIVER, program, arguments).await? {
        (Exit::Code(code), text) => Ok((code, text)),
        (exit, text) => bail!("the command '{arguments}' {exit}: {text}"),
    }
}

/// Runs a binary on this machine, and returns how it exited and all its output. Fails if it panics or hangs.
pub(super) async fn run_on(context: &Context, host: Host, program: &str, arguments: &str) -> Result<(Exit, String)> {
    context.commands.update(|commands| commands + 1);
    let output = PathBuf::from(format!("output-{}", context.commands.get()));
    let mut variables = vec![format!("BAZAAR_TOKEN={TOKEN}")];
    variables.extend(mutant_variable(context));
    let program = Program {
        host,
        path: context.options.bin_dir.join(program),
        arguments: words(arguments),
        variables,
        output: output.clone(),
        restart_reasons: Vec::new(),
    };
    let exit = timeout(COMMAND_MAX, program.run()).await;
    let text = fs::read_to_string(&output)?;
    fs::remove_file(output)?;
    let Ok(exit) = exit else { bail!("the command '{arguments}' hangs: {text}") };
    let exit = exit?;
    ensure!(!text.contains(PANIC), "the command '{arguments}' {exit}: {text}");
    Ok((exit, text.trim_end().to_owned()))
}

/// Runs the `bazaar` CLI. `init`, `check` and `restore` must not know the spare replica, because they take it for a member.
pub(super) async fn bazaar(context: &Context, arguments: &str) -> Result<(i32, String)> {
    let config =
        if matches!(arguments.split(' ').next(), Some("init" | "check" | "restore")) { CONFIG } else { FULL_CONFIG };
    command(context, "bazaar", &format!("--config {config} {arguments}")).await
}
