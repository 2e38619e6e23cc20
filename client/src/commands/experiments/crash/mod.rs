//! `bazaar crash`: kills and restarts random replicas under load, then compares all copies of the data.

pub mod report;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use bazaar_domain::ReplicaId;
use clap::Args;
use futures::future::join;
use indicatif::ProgressBar;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::index::sample};

use crate::{
    api::admin::{Replica, wait_healthy},
    commands::{
        experiments::{
            workload,
            workload::{WorkloadArgs, parse_probability, report::WorkloadReport},
        },
        operations::check,
    },
    context::Context,
    local_cluster::{LocalArgs, Verb, fault_guard::FaultGuard},
    output::{make_folder, terminal, write_json},
};
use report::{CrashReport, Round};

/// The leader is killed in this many rounds, if there are as many.
const LEADER_ROUNDS: usize = 2;
/// How long clients run before a replica is killed.
const LOAD_BEFORE: Duration = Duration::from_secs(1);
/// How long the replica stays down.
const DOWNTIME: Duration = Duration::from_secs(2);
/// How long clients run after it has caught up.
const LOAD_AFTER: Duration = Duration::from_secs(1);
/// More requests than clients can send in a round, because a round ends with the recovery of the replica.
const REQUESTS_MAX: u64 = 1_000_000_000;
const ROUND_S_MAX: u64 = 300;
const RETRY_S: u64 = 60;
/// The acknowledged orders, in the data directory of the cluster. Kept if a check fails.
const RECORDS_FILE: &str = "crash-acknowledged.jsonl";

const EXAMPLES: &str = "\
Examples:
  bazaar crash                                            kill five replicas, one after the other
  bazaar crash --rounds 20 --seed 7 --data /tmp/my-cluster

The cluster must have been started with 'bazaar cluster start'. At least two of the killed replicas are the leader at
that time. Killed replicas are restarted, also after Ctrl-C. The exit code is 0 only if no client saw an error and all
copies of the data agree.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct CrashArgs {
    /// Number of replicas to kill, one after the other.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub rounds: u64,
    /// Number of clients that run at the same time.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub clients: u64,
    /// Probability of a trade after a lookup, from 0 to 1.
    #[arg(long, default_value_t = 0.5, value_parser = parse_probability)]
    pub prob: f64,
    /// Seed of the random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Also write the results as JSON to this directory.
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    #[command(flatten)]
    pub cluster: LocalArgs,
}

pub async fn run(context: &Context, args: CrashArgs) -> Result<()> {
    args.out.as_deref().map_or(Ok(()), make_folder)?;
    let guard = FaultGuard::new(args.cluster.open(context)?);
    let replicas = Replica::all(&context.cluster()?, context.frontend.caller());
    guard.cluster().must_run_all(&replicas)?;
    let progress = terminal::live_line(context.printer.format);
    let experiment = Experiment { context, args: &args, replicas, guard, progress };
    let rounds = experiment.guard.protect(experiment.run()).await?;
    experiment.progress.set_message("comparing all copies of the data");
    let records = experiment.records();
    let checks = check::rows(context, Some(&records), false).await?;
    experiment.progress.finish_and_clear();
    let report = CrashReport::new(&args, rounds, checks);
    context.printer.print(&report);
    if let Some(folder) = &args.out {
        write_json(folder, "crash.json", &report)?;
    }
    if let Some(complaint) = report.complaint() {
        bail!("{complaint}; the acknowledged orders are in {}", records.display());
    }
    let _ = std::fs::remove_file(records);
    Ok(())
}

struct Experiment<'a> {
    context: &'a Context,
    args: &'a CrashArgs,
    replicas: Vec<Replica>,
    guard: FaultGuard,
    progress: ProgressBar,
}

impl Experiment<'_> {
    async fn run(&self) -> Result<Vec<Round>> {
        let ids: Vec<ReplicaId> = self.replicas.iter().map(|replica| replica.id).collect();
        let mut rounds = Vec::new();
        for victim in victims(self.args.seed, self.args.rounds as usize, &ids) {
            rounds.push(self.round(victim, rounds.len() as u64 + 1).await?);
        }
        wait_healthy(&self.replicas).await?;
        Ok(rounds)
    }

    /// Kills and restarts one replica while clients run.
    async fn round(&self, victim: Victim, number: u64) -> Result<Round> {
        let leader = wait_healthy(&self.replicas).await?;
        let replica = match victim {
            Victim::Leader => leader,
            Victim::Replica(id) => id,
        };
        self.progress.set_message(format!("crash {number} of {}: replica {replica}", self.args.rounds));
        let stop = Arc::new(AtomicBool::new(false));
        let crash = async {
            let recovery = self.kill_and_restart(replica).await;
            // Also after an error: otherwise the clients would not end.
            stop.store(true, Ordering::Relaxed);
            recovery
        };
        let (clients, recovery) = join(self.clients(number, Arc::clone(&stop)), crash).await;
        Ok(Round::new(replica, replica == leader, recovery?, &clients?))
    }

    async fn clients(&self, round: u64, stop: Arc<AtomicBool>) -> Result<WorkloadReport> {
        let args = WorkloadArgs {
            requests: REQUESTS_MAX,
            clients: self.args.clients,
            prob: self.args.prob,
            seed: self.args.seed.wrapping_add(round),
            deadline_s: ROUND_S_MAX,
            retry_s: RETRY_S,
            records: Some(self.records()),
        };
        workload::execute(&self.context.frontend, &args, stop, ProgressBar::hidden()).await
    }

    /// Returns the time from the crash until the replica has caught up.
    async fn kill_and_restart(&self, replica: ReplicaId) -> Result<Duration> {
        tokio::time::sleep(LOAD_BEFORE).await;
        let killed = Instant::now();
        self.guard.inject(replica, Verb::Kill).await?;
        tokio::time::sleep(DOWNTIME).await;
        self.guard.restore(replica).await?;
        wait_healthy(&self.replicas).await?;
        let recovery = killed.elapsed();
        tokio::time::sleep(LOAD_AFTER).await;
        Ok(recovery)
    }

    fn records(&self) -> PathBuf {
        self.guard.cluster().data().join(RECORDS_FILE)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// The leader at that time.
    Leader,
    /// This replica, which may be the leader too.
    Replica(ReplicaId),
}

/// The victim of each round. The same seed gives the same victims.
fn victims(seed: u64, rounds: usize, replicas: &[ReplicaId]) -> Vec<Victim> {
    let mut random = StdRng::seed_from_u64(seed);
    let leader_rounds = sample(&mut random, rounds, LEADER_ROUNDS.min(rounds)).into_vec();
    let mut choose = |round| {
        if leader_rounds.contains(&round) {
            Victim::Leader
        } else {
            Victim::Replica(replicas[random.random_range(0..replicas.len())])
        }
    };
    (0..rounds).map(&mut choose).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> [ReplicaId; 3] {
        [1, 2, 3].map(|id: u64| id.to_string().parse().unwrap())
    }

    #[test]
    fn the_leader_is_killed_twice_and_every_replica_can_be_chosen() {
        let plans: Vec<Vec<Victim>> = (0..50).map(|seed| victims(seed, 5, &three())).collect();
        let leaders = |plan: &Vec<Victim>| plan.iter().filter(|victim| **victim == Victim::Leader).count();
        assert!(plans.iter().all(|plan| plan.len() == 5 && leaders(plan) == 2), "{plans:?}");
        for id in three() {
            assert!(plans.iter().any(|plan| plan.contains(&Victim::Replica(id))), "{id}");
        }
    }

    #[test]
    fn the_seed_determines_the_victims() {
        assert_eq!(victims(7, 5, &three()), victims(7, 5, &three()));
        assert!((8..20).any(|seed| victims(seed, 5, &three()) != victims(7, 5, &three())));
        assert_eq!(victims(1, 1, &three()), [Victim::Leader]);
    }
}
