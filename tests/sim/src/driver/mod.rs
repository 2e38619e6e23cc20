//! The test that runs inside the simulation. A run has these phases:
//!
//! 1. A cluster starts, with TLS and a token. The seed chooses its size and settings, and the kinds of faults.
//! 2. Clients trade while faults begin and end, several at a time.
//! 3. The faults of one moment stay, while [`rules`] checks that trades go on if they must, and that the status is true.
//! 4. All faults end. The cluster must become healthy, and agree with the oracle.

mod clients;
mod cluster;
mod damage;
mod faults;
mod operator;
mod rules;

use std::{cell::RefCell, collections::BTreeMap, fmt, fs, path::PathBuf, time::Duration};

use anyhow::Result;
use bazaar_service::process::output::print_line;
use clap::ValueEnum;
use futures::{StreamExt, future::try_join_all, stream::FuturesUnordered};
use rand::{
    RngExt, SeedableRng,
    distr::uniform::{SampleRange, SampleUniform},
    rngs::StdRng,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

pub use self::faults::Fault;
use self::{clients::Clients, cluster::Cluster, faults::Faults};

/// The file in which the driver leaves a `Result<Summary, String>`.
pub(crate) const VERDICT: &str = "verdict.json";
/// Phases 2 and 3 are repeated this often.
const ROUNDS: usize = 2;
const ROUND: Duration = Duration::from_secs(8);

/// Everything that determines a run, besides the programs themselves.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Options {
    pub seed: u64,
    /// If this is empty, the seed chooses.
    pub faults: Vec<Fault>,
    /// The folder with the four programs, as an absolute path.
    pub programs: PathBuf,
    /// A bug of `tests/mutants.patch`.
    pub mutant: Option<String>,
}

/// What runs have covered.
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

/// What all parts of the driver share. They run on one thread.
struct Context {
    options: Options,
    started: Instant,
    rng: RefCell<StdRng>,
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

    fn random<T: SampleUniform>(&self, range: impl SampleRange<T>) -> T {
        self.rng.borrow_mut().random_range(range)
    }

    fn one_in(&self, times: u32) -> bool {
        self.random(0..times) == 0
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.random(0..choices.len())].clone()
    }

    fn millis(&self, range: impl SampleRange<u64>) -> Duration {
        Duration::from_millis(self.random(range))
    }
}

/// The `main` of the first simulated process. `options` is JSON.
pub fn drive(options: &str) -> Result<()> {
    let options: Options = serde_json::from_str(options)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let rng = RefCell::new(StdRng::seed_from_u64(options.seed));
        let context = Context { options, started: Instant::now(), rng, summary: RefCell::default() };
        let cluster = Cluster::prepare(&context).await?;
        let clients = Clients::new(&cluster);
        let result = tokio::select! {
            result = cluster.keep_running() => result,
            result = run(&cluster, &clients) => result,
        };
        // A panic is the cause of whatever else went wrong.
        let result = cluster.check_no_panic().and(result);
        fs::write("history.log", clients.history_as_text())?;
        fs::write("committed.log", cluster.log.to_json_lines())?;
        let verdict = result.map(|()| context.summary.take()).map_err(|error| format!("{error:#}"));
        Ok(fs::write(VERDICT, serde_json::to_vec(&verdict)?)?)
    })
}

async fn run(cluster: &Cluster<'_>, clients: &Clients<'_>) -> Result<()> {
    rules::starts(cluster, clients).await?;
    let faults = Faults::new(cluster, clients);
    let (is_healed, ()) = tokio::try_join!(
        async {
            let is_healed = disturb(cluster, clients, &faults).await;
            clients.stop();
            is_healed
        },
        async { try_join_all((0..clients::CLIENTS).map(|_| clients.run_one())).await.map(drop) },
    )?;
    if is_healed {
        rules::replicas_agree(cluster, clients).await
    } else {
        rules::oracle_agrees(cluster, clients).await.map(drop)
    }
}

/// Returns whether the cluster has healed. If not, the faults have destroyed more than it can repair.
async fn disturb(cluster: &Cluster<'_>, clients: &Clients<'_>, faults: &Faults<'_>) -> Result<bool> {
    let context = cluster.context;
    if context.one_in(5) {
        rules::fails_over(cluster).await?;
    }
    // Leaving kinds out finds more than always using all of them ("Swarm Testing", Groce and others, 2012).
    let mut kinds = context.options.faults.clone();
    while kinds.is_empty() {
        let rarity = context.random(2..6);
        kinds.extend(Fault::value_variants().iter().filter(|_| context.one_in(rarity)));
    }
    let pause_max = context.pick(&[300, 600, 1_200]);
    context.tell(format_args!("faults: {}", kinds.iter().map(Fault::to_string).collect::<Vec<_>>().join(", ")));

    let (begin, mut begun) = futures::channel::mpsc::unbounded();
    let phases = async move {
        for _ in 0..ROUNDS {
            let end = context.now() + ROUND;
            while context.now() < end {
                begin.unbounded_send(context.pick(&kinds))?;
                sleep(context.millis(0..pause_max)).await;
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
                Some(kind) = begun.next() => running.push(faults.inject(kind)),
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
