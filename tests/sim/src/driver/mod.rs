//! The test that runs inside the simulation. A run has these phases:
//!
//! 1. A cluster starts, with TLS and a token. The seed chooses its size and settings, and the kinds of faults.
//! 2. Clients trade, at first through arranged scenarios with one fault each. Then faults start and end, several at a
//!    time.
//! 3. The current faults persist while [`rules`] checks that trades continue if they must, and that the status is
//!    accurate.
//! 4. All faults end. The cluster must become healthy, and agree with the oracle.
//!
//! Throughout, every failure must be explained by an injected fault; see [`causes`].

mod aftermath;
mod causes;
mod clients;
mod cluster;
mod corruption;
mod dice;
mod disks;
mod faults;
mod history;
mod operator;
mod outages;
mod reports;
mod restore;
mod rollback;
mod rules;
mod wreck;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt, fs,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Result, ensure};
use bazaar_runtime::process::output::print_line;
use clap::ValueEnum;
use futures::{StreamExt, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

pub use self::faults::Fault;
use self::{clients::Clients, cluster::Cluster, dice::Dice, faults::Faults};

/// The file in which the driver leaves a `Result<Summary, String>`.
pub(crate) const VERDICT: &str = "verdict.json";
/// How many times phases 2 and 3 run.
const ROUNDS: usize = 2;
const ROUND: Duration = Duration::from_secs(8);
/// A fault-free period before the first fault and at the end of a run.
const PEACE: Duration = Duration::from_secs(1);

/// Everything that determines a run, besides the binaries themselves.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Options {
    pub seed: u64,
    /// If this is empty, the seed chooses.
    pub faults: Vec<Fault>,
    /// Whether to leave out the arranged scenarios before and after the random faults.
    pub skips_scenarios: bool,
    /// The directory with the four binaries, as an absolute path.
    pub bin_dir: PathBuf,
    /// A mutant from `tests/mutants.patch`.
    pub mutant: Option<String>,
}

/// Coverage statistics.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// How many of each kind were injected.
    pub faults: BTreeMap<Fault, u64>,
    /// How often other things happened, such as `orders`.
    pub counts: BTreeMap<String, u64>,
}

impl Summary {
    pub fn add(&mut self, other: Self) {
        other.faults.into_iter().for_each(|(fault, count)| *self.faults.entry(fault).or_default() += count);
        other.counts.into_iter().for_each(|(what, count)| *self.counts.entry(what).or_default() += count);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<_> = self.faults.iter().map(|(fault, count)| format!("{count} {fault}")).collect();
        let counts: Vec<_> = self.counts.iter().map(|(what, count)| format!("{count} {what}")).collect();
        write!(f, "{} faults: {}\n{}", self.faults.values().sum::<u64>(), faults.join(", "), counts.join(", "))
    }
}

/// State shared by all parts of the driver, which run on one thread.
struct Context {
    options: Options,
    /// The kinds of faults in this run.
    kinds: Vec<Fault>,
    started: Instant,
    /// How many commands the operator has run.
    commands: Cell<u64>,
    summary: RefCell<Summary>,
}

impl Context {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn tell(&self, text: impl fmt::Display) {
        print_line(format_args!("{:>8.3} s  {text}", self.now().as_secs_f64()));
    }

    fn count(&self, what: &str, times: usize) {
        *self.summary.borrow_mut().counts.entry(what.into()).or_default() += times as u64;
    }

    /// This seed's random stream for one purpose.
    fn dice(&self, purpose: &str) -> Dice {
        Dice::new(self.options.seed, purpose)
    }
}

/// The `main` of the first simulated process. `options` is JSON.
pub fn drive(options: &str) -> Result<()> {
    ensure!(crate::kernel::is_in_control(), "the driver is not simulated, and would use the real network");
    let options: Options = serde_json::from_str(options)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let kinds = choose_kinds(&options);
        let context =
            Context { options, kinds, started: Instant::now(), commands: Cell::new(0), summary: RefCell::default() };
        let cluster = Cluster::prepare(&context).await?;
        let clients = Clients::new(&cluster);
        let faults = Faults::new(&cluster, &clients);
        let result = tokio::select! {
            result = cluster.keep_running() => result,
            result = causes::watch_repairs(&faults) => result,
            result = run(&cluster, &clients, &faults) => result,
        };
        // Report a panic first: it is the root cause of any other failure.
        let result = cluster.check_no_panic().and(result);
        fs::write("history.log", clients.history_as_text())?;
        fs::write("committed.log", cluster.log.to_json_lines())?;
        let verdict = result.map(|()| context.summary.take()).map_err(|error| format!("{error:#}"));
        Ok(fs::write(VERDICT, serde_json::to_vec(&verdict)?)?)
    })
}

/// Omitting some kinds finds more bugs than always using all of them ("Swarm Testing", Groce et al., 2012).
fn choose_kinds(options: &Options) -> Vec<Fault> {
    let dice = Dice::new(options.seed, "kinds");
    let mut kinds = options.faults.clone();
    while kinds.is_empty() {
        let rarity = dice.random(2..6);
        kinds.extend(Fault::value_variants().iter().filter(|_| dice.one_in(rarity)));
    }
    kinds
}

async fn run(cluster: &Cluster<'_>, clients: &Clients<'_>, faults: &Faults<'_>) -> Result<()> {
    let context = cluster.context;
    rules::starts(cluster, clients).await?;
    // This needs a quiet moment, so it comes before the clients start.
    let dice = context.dice("transfer");
    if dice.one_in(4) && !context.options.skips_scenarios {
        faults.arrange(Fault::SlowDisk, rules::survives_a_transfer_to_a_slow_disk(cluster, clients, &dice)).await?;
    }
    let started = context.now();
    let phases = async {
        let healed = disturb(cluster, clients, faults).await?.then(|| context.now());
        if healed.is_some() {
            rules::holds_expire(cluster, clients).await?;
            rules::streams_catch_up(cluster, clients).await?;
        }
        clients.stop();
        Ok(healed)
    };
    let (healed, ()) = tokio::try_join!(phases, clients.run())?;
    // The last requests may still commit after their clients have given up.
    sleep(PEACE).await;
    causes::check_errors(faults, started, healed)?;
    if healed.is_none() {
        wreck::copy_last_entries(cluster).await?;
    }
    let model = rules::oracle_agrees(cluster, clients).await?;
    disks::count_effects(cluster)?;
    history::is_true_and_complete(faults).await?;
    if healed.is_some() {
        if context.kinds.iter().any(|kind| Fault::OF_SICK_DISKS.contains(kind)) {
            aftermath::nothing_is_left(faults).await?;
        }
        rules::replicas_agree(cluster, clients, &model).await?;
        if context.summary.borrow().faults.contains_key(&Fault::Restore) {
            return restore::survives_interruptions(cluster, &context.dice("restore")).await;
        }
        if !context.options.skips_scenarios {
            rules::survives_a_disaster(cluster, &model).await?;
        }
    }
    Ok(())
}

/// Runs some of the scenarios in which the driver knows exactly what must happen.
async fn arrange_scenarios(
    cluster: &Cluster<'_>,
    clients: &Clients<'_>,
    faults: &Faults<'_>,
    dice: &Dice,
) -> Result<()> {
    let context = cluster.context;
    if dice.one_in(3) {
        rules::fails_over(cluster).await?;
    }
    let single = context.dice("single fault");
    match single.random(0..8) {
        0..4 => faults.arrange(Fault::Cut, reports::names_the_faulty_process(cluster, &single)).await?,
        4..6 => {
            let situation = reports::only_a_cut_off_frontend_leaves_the_load_balancer(cluster, &single);
            faults.arrange(Fault::Cut, situation).await?;
        }
        6 => faults.arrange(Fault::SlowDisk, reports::confirms_a_transfer_from_a_slow_disk(cluster)).await?,
        _ => faults.arrange(Fault::Cut, reports::a_starting_frontend_responds_to_probes(cluster)).await?,
    }
    let situations = context.dice("situations");
    if situations.one_in(4) {
        faults.arrange(Fault::SlowDisk, rules::elects_on_slow_disks(cluster, &situations)).await?;
    }
    if cluster.replicas.len() == 5 && situations.one_in(2) {
        faults.arrange(Fault::Cut, rules::replaces_a_half_connected_leader(cluster)).await?;
    }
    let packets = context.dice("large packets");
    if packets.one_in(4) {
        faults.arrange(Fault::Cut, rules::replaces_a_leader_that_cannot_commit(cluster, clients, &packets)).await?;
    }
    Ok(())
}

/// Returns whether the cluster has healed. If not, the faults have destroyed more than it can repair.
async fn disturb(cluster: &Cluster<'_>, clients: &Clients<'_>, faults: &Faults<'_>) -> Result<bool> {
    let context = cluster.context;
    let dice = context.dice("faults");
    if !context.options.skips_scenarios {
        arrange_scenarios(cluster, clients, faults, &dice).await?;
    }
    sleep(PEACE).await;
    let kinds = &context.kinds;
    // After the short delay for bad blocks, a long outage would rightly use up the repairs that other faults need.
    if kinds.contains(&Fault::DiskOutage) && !kinds.contains(&Fault::BadBlock) {
        let dice = context.dice("outages");
        faults.arrange(Fault::DiskOutage, outages::survives_a_storage_incident(faults, &dice)).await?;
    }
    let pause_max = dice.pick(&[300, 600, 1_200]);
    context.tell(format_args!("faults: {}", kinds.iter().map(Fault::to_string).collect::<Vec<_>>().join(", ")));

    let (begin, mut begun) = tokio::sync::mpsc::unbounded_channel();
    let phases = async move {
        // That fault is over already.
        let rounds = if *kinds == [Fault::DiskOutage] { 0 } else { ROUNDS };
        for _ in 0..rounds {
            let mut elapsed = Duration::ZERO;
            while elapsed < ROUND {
                begin.send((dice.pick(kinds), dice.fork())).expect("the receiver outlives the phases");
                let pause = dice.millis(0..pause_max);
                sleep(pause).await;
                elapsed += pause;
            }
            faults.keep(rules::hold_under_faults(cluster, clients, faults)).await?;
        }
        drop(begin);
        rules::heals(cluster, clients, faults).await
    };
    let injecting = async {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some((kind, dice)) = begun.recv() => running.push(faults.inject(kind, dice)),
                Some(result) = running.next() => result?,
                else => return std::future::pending().await,
            }
        }
    };
    tokio::select! {
        result = phases => result,
        result = injecting => result,
    }
}
