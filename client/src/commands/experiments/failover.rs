//! `bazaar failover`: stops the leader under load, and measures how long trades are interrupted.

use std::{collections::HashSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_domain::{
    ReplicaId, StockName,
    api::Role,
    status::{
        failover::{Gap, Milestones, UnixMs, split},
        summary::Spread,
    },
};
use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::{
    api::{
        admin::{Replica, wait_healthy},
        frontend::explained,
    },
    context::Context,
    load::load_clients::{LoadClients, WallClock, longest_pause},
    local_cluster::{LocalArgs, Verb, fault_guard::FaultGuard},
    output::{Report, counted, or_dash, table, table_text},
};

/// How long clients trade before the leader is stopped.
const LOAD_BEFORE: Duration = Duration::from_millis(500);
/// How long they trade afterwards.
const LOAD_AFTER: Duration = Duration::from_secs(4);
/// Trades that were answered this shortly before the leader was stopped still count: the pause can begin with them.
const MARGIN_MS: f64 = 100.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum How {
    /// Kill the leader (SIGKILL), then restart it.
    Kill,
    /// Pause the leader (SIGSTOP), then resume it.
    Pause,
    /// Stop the leader in an orderly way (SIGTERM), then restart it.
    Stop,
    /// Transfer the leadership to another replica.
    Transfer,
}

const EXAMPLES: &str = "\
Examples:
  bazaar failover
  bazaar failover --how pause --rounds 5
  bazaar failover --data /tmp/my-cluster

The cluster must have been started with 'bazaar cluster start'. The old leader is restored after each round, and also
after Ctrl-C.

TOTAL MS is the longest time without an answered trade. The columns after it show its parts, in milliseconds:
  DETECT        until a replica notices that the leader is gone, and starts an election
  ELECT         until that replica is elected
  FIRST COMMIT  until the new leader has committed its first log entry, and accepts trades
  RE-ROUTE      until the frontend has found the new leader, and a trade is answered
A '-' means that the events of the new leader do not show this part. This is normal for --how stop and --how transfer.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct FailoverArgs {
    /// How to take the leader out of service.
    #[arg(long, value_enum, default_value = "kill")]
    pub how: How,
    /// Number of failovers, one after the other.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub rounds: u64,
    /// Number of clients that trade at the same time.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub clients: u64,
    #[command(flatten)]
    pub cluster: LocalArgs,
}

#[derive(Debug, Serialize)]
struct Round {
    /// The old leader.
    leader: ReplicaId,
    /// The new leader.
    successor: ReplicaId,
    #[serde(flatten)]
    gap: Gap,
    answered: u64,
    failed: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_failure: Option<String>,
}

#[derive(Debug, Serialize)]
struct FailoverReport {
    how: How,
    rounds: Vec<Round>,
    median_ms: Option<f64>,
    worst_ms: Option<f64>,
    failed: u64,
    /// Order numbers that more than one trade got.
    doubled: u64,
}

impl Report for FailoverReport {
    fn to_text(&self, colour: bool) -> String {
        let header = ["FROM", "TO", "TOTAL MS", "DETECT", "ELECT", "FIRST COMMIT", "RE-ROUTE", "ANSWERED", "ERRORS"];
        let mut rounds = table(&header, colour);
        let millis = |value: Option<f64>| or_dash(value.map(|value| format!("{value:.1}")));
        for Round { leader, successor, gap, answered, failed, .. } in &self.rounds {
            let Gap { total_ms, detect_ms, elect_ms, first_commit_ms, re_route_ms } = *gap;
            let times = [Some(total_ms), detect_ms, elect_ms, first_commit_ms, re_route_ms].map(millis);
            let replicas = [leader.to_string(), successor.to_string()];
            rounds.add_row(replicas.into_iter().chain(times).chain([answered.to_string(), failed.to_string()]));
        }
        format!(
            "{}\n\ntrades were interrupted for {} ms (median), at most {} ms; {}, {}",
            table_text(&rounds),
            millis(self.median_ms),
            millis(self.worst_ms),
            counted(self.failed, "error"),
            counted(self.doubled, "duplicate order number"),
        )
    }
}

pub async fn run(context: &Context, args: FailoverArgs) -> Result<()> {
    let guard = FaultGuard::new(args.cluster.open(context)?);
    let replicas = Replica::all(&context.cluster()?, context.frontend.caller());
    guard.cluster().must_run_all(&replicas)?;
    let stocks = context.frontend.stocks().await.map_err(|failure| explained(&context.frontend, &failure))?;
    let stock = stocks.first().context("there are no stocks to trade")?.name;
    let experiment = Experiment { context, args: &args, guard: &guard, replicas, stock };
    let report = guard.protect(experiment.run()).await?;
    context.printer.print(&report);
    let why = report.rounds.iter().find_map(|round| round.first_failure.as_deref()).unwrap_or_default();
    ensure!(report.failed == 0, "{} failed; the first error was: {why}", counted(report.failed, "trade"));
    ensure!(report.doubled == 0, "found {}", counted(report.doubled, "duplicate order number"));
    Ok(())
}

struct Experiment<'a> {
    context: &'a Context,
    args: &'a FailoverArgs,
    guard: &'a FaultGuard,
    replicas: Vec<Replica>,
    stock: StockName,
}

impl Experiment<'_> {
    async fn run(&self) -> Result<FailoverReport> {
        let (mut rounds, mut numbers, mut doubled) = (Vec::new(), HashSet::new(), 0);
        for _ in 0..self.args.rounds {
            let (round, acknowledged) = self.round().await?;
            doubled += acknowledged.into_iter().filter(|number| !numbers.insert(*number)).count() as u64;
            rounds.push(round);
        }
        wait_healthy(&self.replicas).await?;
        let totals = Spread::of(rounds.iter().map(|round| round.gap.total_ms));
        Ok(FailoverReport {
            how: self.args.how,
            median_ms: totals.map(|totals| totals.median),
            worst_ms: totals.map(|totals| totals.max),
            failed: rounds.iter().map(|round| round.failed).sum(),
            doubled,
            rounds,
        })
    }

    /// Returns the acknowledged order numbers too.
    async fn round(&self) -> Result<(Round, Vec<u64>)> {
        let leader = self.context.printer.wait_for("a healthy cluster", wait_healthy(&self.replicas)).await?;
        let clock = WallClock::start();
        let clients = LoadClients::start(&self.context.frontend, self.stock, self.args.clients, Duration::ZERO, clock);
        tokio::time::sleep(LOAD_BEFORE).await;
        let stopped_at = clock.now_ms();
        self.stop_leader(leader).await?;
        tokio::time::sleep(LOAD_AFTER).await;
        let load = clients.stop().await;
        let milestones = self.milestones(leader, stopped_at).await;
        self.guard.restore(leader).await?;
        let (successor, milestones) = milestones?;
        let answered = load.answered.len() as u64;
        let mut relevant: Vec<UnixMs> = load.answered.into_iter().filter(|at| *at >= stopped_at - MARGIN_MS).collect();
        let pause = longest_pause(&mut relevant).context("no trades were answered; see 'bazaar status'")?;
        let gap = split(pause, milestones);
        let round = Round { leader, successor, gap, answered, failed: load.failed, first_failure: load.first_failure };
        Ok((round, load.orders.into_iter().map(|order| order.number).collect()))
    }

    async fn stop_leader(&self, leader: ReplicaId) -> Result<()> {
        let fault = match self.args.how {
            How::Kill => Verb::Kill,
            How::Pause => Verb::Pause,
            How::Stop => Verb::Stop,
            How::Transfer => {
                let others = self.replicas.iter().map(|replica| replica.id).filter(|id| *id != leader);
                let target = others.max().context("the cluster has only one replica")?;
                let old = self.replicas.iter().find(|replica| replica.id == leader).expect("the leader is a replica");
                return old.transfer(target).await.context("cannot transfer the leadership");
            }
        };
        self.guard.inject(leader, fault).await.map(drop)
    }

    /// The new leader, and the milestones of the failover from its events.
    async fn milestones(&self, old: ReplicaId, since: UnixMs) -> Result<(ReplicaId, Milestones)> {
        for replica in self.replicas.iter().filter(|replica| replica.id != old) {
            let Ok(health) = replica.health().await else { continue };
            if health.role != Role::Leader {
                continue;
            }
            let raft = replica.raft().await.context("cannot read the events of the new leader")?;
            return Ok((replica.id, Milestones::since(since, &raft.events)));
        }
        bail!("there is no new leader after {} s; see 'bazaar status'", LOAD_AFTER.as_secs())
    }
}
