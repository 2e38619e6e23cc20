//! `bazaar failover`: takes replicas out of service under load, measures what clients notice, and verifies all data.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::{
    ReplicaId,
    api::Role,
    status::{
        failover::{Gap, Milestones, UnixMs, split},
        summary::Spread,
    },
};
use bazaar_shop::StockName;
use clap::{Args, ValueEnum};
use rand::{SeedableRng, rngs::StdRng, seq::IteratorRandom};
use serde::Serialize;
use tokio::time::sleep;

use super::stocks::{Policy, StockArgs};
use crate::{
    api::admin::{Replica, wait_healthy},
    commands::operations::check,
    context::Context,
    load::{
        Load, Plan,
        record::RecordFile,
        report::{LoadReport, RequestStats, TIMELINE_STEP},
    },
    local_cluster::{LocalArgs, Verb, fault_guard::FaultGuard},
    output::{
        Report,
        chart::{Chart, Period, Series, svg_file},
        counted,
        exit::{CliError, Exit},
        make_folder, or_dash, table, table_text,
        terminal::live_line,
        verdicts::CheckReport,
        write_file, write_json,
    },
};

/// How long clients run before the fault, and after the victim has caught up.
const HEALTHY_TIME: Duration = Duration::from_millis(500);
/// How long the victim stays out of service, at least.
const DOWNTIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Victim {
    /// The leader at that time.
    Leader,
    /// A random follower.
    Follower,
    /// The leader in the first and the last round, and any replica in the others.
    Random,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum How {
    /// Kill the replica (SIGKILL), then restart it.
    Kill,
    /// Pause the replica (SIGSTOP), then resume it.
    Pause,
    /// Cut the replica off from the other replicas, then reconnect it.
    Isolate,
    /// Stop the replica in an orderly way (SIGTERM), then restart it.
    Stop,
    /// Transfer the leadership to another replica.
    Transfer,
}

const EXAMPLES: &str = "\
Examples:
  bazaar failover
  bazaar failover --how pause --rounds 5
  bazaar failover --victim random --rounds 20 --seed 7 --data /tmp/my-cluster

The cluster must have been started with 'bazaar cluster start'. Clients look up and trade a stock of their own, without
retries. The victim is restored in each round, and also after Ctrl-C. The exit code is 0 only if no request failed, no
order was lost, and all copies of the data agree.

TOTAL MS is the longest time without an answered trade. The columns after it show its parts, in milliseconds:
  DETECT        until a replica notices that the leader is gone, and starts an election
  ELECT         until that replica is elected
  FIRST COMMIT  until the new leader has committed its first log entry, and accepts trades
  RE-ROUTE      until the frontend has found the new leader, and a trade is answered
A '-' means that the events of the new leader do not show this part. This is normal for followers, --how stop and
--how transfer.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct FailoverArgs {
    /// Which replica to take out of service.
    #[arg(long, value_enum, default_value = "leader")]
    pub victim: Victim,
    /// How to take it out of service.
    #[arg(long, value_enum, default_value = "kill")]
    pub how: How,
    /// Number of faults, one after the other.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub rounds: u64,
    /// Number of clients that trade at the same time.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub clients: u64,
    /// Seed of the random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Also write the results as JSON, and a chart of latency over time, to this directory.
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    #[command(flatten)]
    pub stocks: StockArgs,
    #[command(flatten)]
    pub cluster: LocalArgs,
}

#[derive(Debug, Serialize)]
struct Round {
    victim: ReplicaId,
    /// The leader before the fault.
    leader: ReplicaId,
    /// The leader during the fault.
    successor: ReplicaId,
    #[serde(flatten)]
    gap: Gap,
    /// When the victim was out of service, in seconds since the start of the round.
    down_s: (f64, f64),
    /// From the fault until the victim had caught up.
    away_s: f64,
    /// Failed lookups and trades.
    failed: u64,
    clients: LoadReport,
}

#[derive(Debug, Serialize)]
struct FailoverReport {
    how: How,
    rounds: Vec<Round>,
    median_ms: f64,
    worst_ms: f64,
    failed: u64,
    #[serde(flatten)]
    comparison: CheckReport,
}

impl FailoverReport {
    /// An SVG file with the latencies of all rounds, one after the other.
    fn charts(&self) -> String {
        let chart = |name: &'static str, stats: fn(&LoadReport) -> &RequestStats| {
            let mut points = Vec::new();
            let mut periods = Vec::new();
            let mut start = 0.0;
            for Round { victim, leader, down_s: (from, to), clients, .. } in &self.rounds {
                let time = |step: &u128| start + *step as f64 * TIMELINE_STEP.as_secs_f64();
                points.extend(stats(clients).slowest_ms.iter().map(|(step, slowest)| (time(step), *slowest)));
                let label = format!("{} {victim}", if victim == leader { "leader" } else { "follower" });
                periods.push(Period { label, from: start + from, to: start + to });
                // The clients then verify their orders, which is left out.
                start = clients.lookup.slowest_ms.keys().last().map_or(start, |last| time(&(last + 1)));
            }
            let title = format!("Slowest {name} in each {} ms", TIMELINE_STEP.as_millis());
            let x_label = "seconds; in the shaded periods, the named replica was out of service";
            let mut chart = Chart::new(title, x_label, "latency (ms)", vec![Series { name, points }]);
            chart.periods = periods;
            chart
        };
        svg_file("Latency over time", &[chart("trade", |of| &of.trade), chart("lookup", |of| &of.lookup)])
    }
}

impl Report for FailoverReport {
    fn to_text(&self, colour: bool) -> String {
        let header =
            ["VICTIM", "FROM", "TO", "TOTAL MS", "DETECT", "ELECT", "FIRST COMMIT", "RE-ROUTE", "TRADES", "ERRORS"];
        let mut rounds = table(&header, colour);
        let mut checks = self.comparison.to_text(colour);
        let millis = |value: Option<f64>| or_dash(value.map(|value| format!("{value:.1}")));
        for Round { victim, leader, successor, gap, failed, clients, .. } in &self.rounds {
            let Gap { total_ms, detect_ms, elect_ms, first_commit_ms, re_route_ms } = *gap;
            let times = [Some(total_ms), detect_ms, elect_ms, first_commit_ms, re_route_ms].map(millis);
            let replicas = [victim, leader, successor].map(ToString::to_string);
            rounds.add_row(replicas.into_iter().chain(times).chain([clients.accepted.to_string(), failed.to_string()]));
            checks.extend(clients.complaints.iter().map(|complaint| format!("\n! {complaint}")));
        }
        let pause =
            format!("trades were interrupted for {:.1} ms (median), at most {:.1} ms", self.median_ms, self.worst_ms);
        format!("{}\n\n{checks}\n\n{pause}; {}", table_text(&rounds), counted(self.failed, "error"))
    }
}

pub async fn run(context: &Context, args: FailoverArgs) -> Result<()> {
    if args.how == How::Transfer && args.victim != Victim::Leader {
        bail!(CliError::new(Exit::Usage, "only a leader can transfer its leadership; use --victim leader"));
    }
    args.out.as_deref().map_or(Ok(()), make_folder)?;
    let guard = FaultGuard::new(args.cluster.open(context)?);
    let replicas = Replica::all(&context.cluster()?, context.frontend.caller());
    guard.cluster().must_run_all(&replicas)?;
    ensure!(replicas.len() > 1, "the cluster has only one replica; add others with 'bazaar members add'");
    context.printer.wait_for("a healthy cluster", wait_healthy(&replicas)).await?;
    // Each run has its own file, so that it does not overwrite the evidence of a failed one.
    let records = guard.cluster().data().join(format!("failover-{:08x}.jsonl", rand::random::<u32>()));
    let experiment = Experiment { context, args: &args, guard, replicas, records };
    let rounds = async |stocks| experiment.guard.protect(experiment.run(stocks)).await;
    let report = args.stocks.run(context, Policy::Own, None, Duration::ZERO, rounds).await?;
    context.printer.print(&report);
    if let Some(folder) = &args.out {
        write_json(folder, "failover.json", &report)?;
        write_file(folder, "failover.svg", report.charts())?;
    }
    let kept = format!("the acknowledged orders are in {}", experiment.records.display());
    if let Some(complaint) = report.rounds.iter().find_map(|round| round.clients.complaint()) {
        bail!("{complaint}; {kept}");
    }
    ensure!(report.comparison.ok, "some checks failed; see the rows marked FAIL; {kept}");
    let _ = std::fs::remove_file(&experiment.records);
    Ok(())
}

struct Experiment<'a> {
    context: &'a Context,
    args: &'a FailoverArgs,
    guard: FaultGuard,
    /// At least two.
    replicas: Vec<Replica>,
    records: PathBuf,
}

impl Experiment<'_> {
    async fn run(&self, stocks: Vec<StockName>) -> Result<FailoverReport> {
        let progress = live_line(self.context.printer.format);
        let mut rounds = Vec::new();
        for number in 1..=self.args.rounds {
            progress.set_message(format!("round {number} of {}", self.args.rounds));
            rounds.push(self.round(number, stocks.clone()).await?);
        }
        // The clients have verified their orders after each round, but a later round could have lost them.
        progress.set_message("comparing all copies of the data");
        let comparison = CheckReport::new(check::rows(self.context, Some(&self.records), false).await?);
        progress.finish_and_clear();
        let gaps = Spread::of(rounds.iter().map(|round| round.gap.total_ms)).expect("there is at least one round");
        let how = self.args.how;
        let failed = rounds.iter().map(|round| round.failed).sum();
        Ok(FailoverReport { how, rounds, median_ms: gaps.median, worst_ms: gaps.max, failed, comparison })
    }

    async fn round(&self, number: u64, stocks: Vec<StockName>) -> Result<Round> {
        let clients = self.args.clients;
        let seed = self.args.seed.wrapping_add(number);
        let records = Some(RecordFile::open(&self.records)?);
        let plan = Plan { stocks, clients, probability: 0.5, seed, records, ..Plan::default() };
        let leader = wait_healthy(&self.replicas).await?;
        let is_first_or_last = number == 1 || number == self.args.rounds;
        let candidates = self.replicas.iter().filter(|replica| match self.args.victim {
            Victim::Leader => replica.id == leader,
            Victim::Follower => replica.id != leader,
            Victim::Random => replica.id == leader || !is_first_or_last,
        });
        let victim = candidates.choose(&mut StdRng::seed_from_u64(seed)).expect("there are a leader and a follower");

        let mut load = Load::start(&self.context.frontend, plan).await?;
        let start = load.now_ms();
        load.wait_for_trades(1).await?;
        sleep(HEALTHY_TIME).await;
        let fault_at = load.now_ms();
        self.inject(victim).await?;
        sleep(DOWNTIME).await;
        // Trades must resume without the victim. A pause that has not ended would not be measured.
        load.wait_for_trades(1).await?;
        let fault = fault_at..=load.now_ms();
        let (successor, milestones) = self.milestones(victim.id, fault_at).await?;

        // The clients keep running, because the victim must also catch up under load.
        let seconds = |time: UnixMs| (time - start).round() / 1_000.0;
        let down_s = (seconds(fault_at), seconds(load.now_ms()));
        self.guard.restore(victim.id).await?;
        wait_healthy(&self.replicas).await?;
        let away_s = (load.now_ms() - fault_at).round() / 1_000.0;
        sleep(HEALTHY_TIME).await;
        let clients = load.stop().await?;
        let pause = clients.longest_pause(fault).expect("trades were acknowledged before and during the fault");
        let failed = clients.lookup.failed + clients.trade.failed;
        Ok(Round {
            victim: victim.id,
            leader,
            successor,
            gap: split(pause, milestones),
            down_s,
            away_s,
            failed,
            clients,
        })
    }

    async fn inject(&self, victim: &Replica) -> Result<()> {
        let fault = match self.args.how {
            How::Kill => Verb::Kill,
            How::Pause => Verb::Pause,
            How::Isolate => Verb::Isolate,
            How::Stop => Verb::Stop,
            How::Transfer => {
                let others = self.replicas.iter().map(|replica| replica.id).filter(|id| *id != victim.id);
                let target = others.max().expect("there is a follower");
                return victim.transfer(target).await.context("cannot transfer the leadership");
            }
        };
        self.guard.inject(victim.id, fault).await.map(drop)
    }

    /// The leader without the victim, and the milestones of the failover from its events.
    async fn milestones(&self, victim: ReplicaId, since: UnixMs) -> Result<(ReplicaId, Milestones)> {
        for replica in self.replicas.iter().filter(|replica| replica.id != victim) {
            let Ok(health) = replica.health().await else { continue };
            if health.role != Role::Leader {
                continue;
            }
            let raft = replica.raft().await.context("cannot read the events of the new leader")?;
            return Ok((replica.id, Milestones::since(since, &raft.events)));
        }
        bail!("there is no new leader after {} s; see 'bazaar status'", DOWNTIME.as_secs())
    }
}
