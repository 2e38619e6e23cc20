//! `bazaar failover`: takes replicas out of service under load, measures what clients notice, and verifies all data.
//!
//! The command runs in *rounds*. In each round, clients trade without retries while one replica, the *victim*, fails
//! and rejoins. The result of a round is the pause between two acknowledged trades that contains the election. If
//! there was no election, the result is the longest pause during the fault.

use std::{ops::RangeInclusive, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::{
    ReplicaId,
    status::{
        failover::{Failover, UnixMs},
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
    api::{
        admin::Replica,
        election::{self, FaultOutcome},
        health::{voters, wait_healthy},
    },
    commands::operations::check,
    context::Context,
    load::{
        Load, Plan,
        record::RecordFile,
        report::{LoadReport, Request, TIMELINE_STEP},
        table::{ResultRow, results_table},
    },
    local_cluster::{LocalArgs, Verb, fault_guard::FaultGuard},
    output::{
        COLUMNS, Report,
        chart::{Chart, Period, Series, svg_file},
        counted,
        exit::{CliError, Exit},
        hint, make_directory,
        terminal::live_line,
        verdicts::CheckReport,
        wrapped, write_file, write_json,
    },
};

/// How long clients run before the fault, and after the victim has caught up.
const HEALTHY_TIME: Duration = Duration::from_millis(500);
/// The victim's minimum downtime. It stays down longer if trades have not resumed by then.
const DOWNTIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Victim {
    /// The current leader.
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
    /// Partition the replica from its peers, then reconnect it.
    Isolate,
    /// Stop the replica gracefully (SIGTERM), then restart it.
    Stop,
    /// Transfer leadership to another replica.
    Transfer,
}

const EXAMPLES: &str = "\
Examples:
  bazaar failover
  bazaar failover --how pause --rounds 5
  bazaar failover --victim random --rounds 20 --seed 7 --data /tmp/my-cluster

Requires a cluster started with 'bazaar cluster start'. Clients look up and trade a temporary stock, without \
retries. The victim is restored in each round, even after Ctrl-C. The exit code is 0 only if no request failed, no \
order was lost and all copies of the data agree.

PAUSE MS is the time between two acknowledged trades around the election. If the leader does not change, it is the \
longest such time during the fault.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct FailoverArgs {
    /// Which replica to take out of service.
    #[arg(long, value_enum, default_value = "leader")]
    pub victim: Victim,
    /// How to take it out of service.
    #[arg(long, value_enum, default_value = "kill")]
    pub how: How,
    /// Number of consecutive faults.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub rounds: u64,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub clients: u64,
    /// Seed for random choices.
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

/// The results of one round, in which one replica failed and rejoined.
#[derive(Debug, Serialize)]
struct Round {
    victim: ReplicaId,
    /// The leader before the fault.
    leader: ReplicaId,
    /// The leader during the fault. If the victim was a follower, this is normally the same replica as before.
    successor: ReplicaId,
    /// The pause caused by the fault: from the last response before it to the first one after it.
    total_ms: f64,
    /// The steps of the election, if there was one.
    steps: Vec<election::TimedStep>,
    /// The longest pause while the victim was out of service. It can have another cause, such as a slow disk.
    longest_pause_ms: f64,
    /// When the fault and the victim's recovery started, in seconds since the start of the round.
    fault_window_s: (f64, f64),
    /// The number of lookups and trades that failed.
    failed: u64,
    clients: LoadReport,
}

/// The results of all rounds. This is also the JSON output of `bazaar failover`.
#[derive(Debug, Serialize)]
struct FailoverReport {
    how: How,
    rounds: Vec<Round>,
    /// The median pause across all rounds.
    median_ms: f64,
    /// The longest pause of any round.
    max_ms: f64,
    failed: u64,
    /// The result of `bazaar check` after the last round.
    #[serde(flatten)]
    comparison: CheckReport,
}

impl Round {
    /// This round's row in the results table.
    fn row(&self) -> ResultRow {
        ResultRow::default()
            .cell("VICTIM", self.victim)
            .cell("FROM", self.leader)
            .cell("TO", self.successor)
            .cell("PAUSE MS", format!("{:.1}", self.total_ms))
            .cell("TRADES", self.clients.accepted)
            .cell("ERRORS", self.failed)
    }
}

impl FailoverReport {
    /// An SVG document with two charts of latency over time: one for trades and one for lookups.
    fn charts(&self) -> String {
        svg_file("Latency over time", &[self.chart(Request::Trade), self.chart(Request::Lookup)])
    }

    /// A latency chart for one request type. Rounds are consecutive on the time axis, and each victim's downtime is
    /// shaded.
    fn chart(&self, request: Request) -> Chart {
        let step_s = TIMELINE_STEP.as_secs_f64();
        let mut points = Vec::new();
        let mut periods = Vec::new();
        let mut round_start_s = 0.0;
        for Round { victim, leader, fault_window_s: (from_s, to_s), clients, .. } in &self.rounds {
            for (step, slowest_ms) in clients.timelines.get(&request).into_iter().flatten() {
                points.push((round_start_s + *step as f64 * step_s, *slowest_ms));
            }
            let label = format!("{} {victim}", if victim == leader { "leader" } else { "follower" });
            periods.push(Period { label, from: round_start_s + from_s, to: round_start_s + to_s });
            // The next round starts after the last lookup, which omits the time spent verifying orders.
            if let Some(last_step) = clients.timelines.get(&Request::Lookup).and_then(|steps| steps.keys().last()) {
                round_start_s += (last_step + 1) as f64 * step_s;
            }
        }
        let name = request.name();
        let title = format!("Slowest {name} in each {} ms", TIMELINE_STEP.as_millis());
        let x_label = "seconds; in the shaded periods, the named replica was out of service";
        let mut chart = Chart::new(title, x_label, "latency (ms)", vec![Series { name, points }]);
        chart.periods = periods;
        chart
    }
}

impl Report for FailoverReport {
    fn to_text(&self, colour: bool) -> String {
        let mut rounds = results_table(self.rounds.iter().map(Round::row), colour);
        let elections = (1..).zip(&self.rounds).filter(|(_, round)| !round.steps.is_empty());
        for (number, round) in elections.clone().filter(|(_, round)| round.longest_pause_ms > round.total_ms) {
            let longest = round.longest_pause_ms;
            rounds += &format!("\nround {number} had a longer pause of {longest:.1} ms, which was not the failover");
        }
        let slowest = elections.max_by(|(_, one), (_, other)| one.total_ms.total_cmp(&other.total_ms));
        if let Some((number, round)) = slowest {
            let steps = election::text(&round.steps);
            rounds += &format!("\n\nthe slowest failover, in round {number}, counted from the fault:\n{steps}");
        }
        let mut checks = self.comparison.to_text(colour);
        for problem in self.rounds.iter().flat_map(|round| &round.clients.problems) {
            checks += &format!("\n! {}", wrapped(problem, COLUMNS - 2).replace('\n', "\n  "));
        }
        let pause =
            format!("trades were interrupted for {:.1} ms (median), at most {:.1} ms", self.median_ms, self.max_ms);
        format!("{rounds}\n\n{checks}\n\n{pause}; {}", counted(self.failed, "error"))
    }
}

/// Runs `bazaar failover` and prints its report. Fails if a request failed, an order was lost, or the copies of the
/// data differ.
pub async fn run(context: &Context, args: FailoverArgs) -> Result<()> {
    if args.how == How::Transfer && args.victim != Victim::Leader {
        bail!(CliError::new(Exit::Usage, "only a leader can transfer leadership; use --victim leader"));
    }
    if let Some(directory) = &args.out {
        make_directory(directory)?;
    }
    let guard = FaultGuard::new(args.cluster.open(context)?);
    let replicas = voters(Replica::all(&context.cluster()?, context.frontend.caller())).await;
    guard.cluster().must_run_all(&replicas).await?;
    ensure!(replicas.len() > 1, "the cluster has only one replica; add others with {}", hint::quoted("members add"));
    wait_healthy(context.printer, &replicas).await?;
    // Each run has its own file, so that it does not overwrite the evidence of a failed one.
    let records = guard.cluster().data().join(format!("failover-{:08x}.jsonl", rand::random::<u32>()));
    let experiment = Experiment { context, args: &args, guard, replicas, records };
    let rounds = async |stocks| experiment.guard.protect(experiment.run(stocks)).await;
    let report = args.stocks.run(context, Policy::Own.into(), rounds).await?;
    context.printer.print(&report);
    if let Some(directory) = &args.out {
        write_json(directory, "failover.json", &report)?;
        write_file(directory, "failover.svg", report.charts())?;
    }
    let kept = format!("the acknowledged orders are in {}", experiment.records.display());
    if let Some(problem) = report.rounds.iter().find_map(|round| round.clients.problem_summary()) {
        bail!("{problem}; {kept}");
    }
    ensure!(report.comparison.ok, "some checks failed; see the rows marked FAIL; {kept}");
    let _ = std::fs::remove_file(&experiment.records);
    Ok(())
}

/// Returns the pause caused by a fault, and the longest pause during the `fault`, both in milliseconds. `None` if no
/// trade was acknowledged afterwards.
fn pauses(clients: &LoadReport, fault: RangeInclusive<UnixMs>, failover: Option<&Failover>) -> Option<(f64, f64)> {
    let longest_in = |period| clients.longest_pause(period).map(|(begin, end)| end - begin);
    let cause = failover.map_or(fault.clone(), Failover::election);
    longest_in(cause).zip(longest_in(fault))
}

/// State shared by all rounds of a `bazaar failover` run.
struct Experiment<'a> {
    context: &'a Context,
    args: &'a FailoverArgs,
    guard: FaultGuard,
    /// All replicas of the cluster. There are at least two.
    replicas: Vec<Replica>,
    /// The file in which the clients of all rounds record their acknowledged orders.
    records: PathBuf,
}

impl Experiment<'_> {
    /// Runs all rounds, then checks all cluster data.
    async fn run(&self, stocks: Vec<StockName>) -> Result<FailoverReport> {
        let progress = live_line(self.context.printer.format);
        let mut rounds = Vec::new();
        for number in 1..=self.args.rounds {
            progress.set_message(format!("round {number} of {}", self.args.rounds));
            rounds.push(self.round(number, stocks.clone()).await?);
        }
        // The clients verified their orders after each round, but a later round could have lost them. So check the
        // recorded orders of all rounds again, together with all other data.
        progress.set_message("comparing all copies of the data");
        let all_data = check::CheckArgs { records: Some(self.records.clone()), allow_unreachable: false };
        let comparison = CheckReport::new(check::rows(self.context, &all_data).await?);
        progress.finish_and_clear();
        let gaps = Spread::of(rounds.iter().map(|round| round.total_ms)).expect("there is at least one round");
        let how = self.args.how;
        let failed = rounds.iter().map(|round| round.failed).sum();
        Ok(FailoverReport { how, rounds, median_ms: gaps.median, max_ms: gaps.max, failed, comparison })
    }

    /// Starts clients, takes one replica out of service, restores it, and stops the clients. `number` counts from 1.
    async fn round(&self, number: u64, stocks: Vec<StockName>) -> Result<Round> {
        let clients = self.args.clients;
        let seed = self.args.seed.wrapping_add(number);
        let records = Some(RecordFile::open(&self.records)?);
        let plan = Plan { stocks, clients, probability: 0.5, seed, records, ..Plan::default() };
        let leader = wait_healthy(self.context.printer, &self.replicas).await?;
        let victim = self.choose_victim(number, leader, seed);

        let mut load = Load::start(&self.context.frontend, self.context.printer, plan).await?;
        let start = load.now_ms();
        load.wait_for_trades(1).await?;
        sleep(HEALTHY_TIME).await;
        let fault_at = self.inject(victim).await?;
        sleep(DOWNTIME).await;
        // Wait until trades have resumed without the victim, because a pause can be measured only when it has ended.
        load.wait_for_trades(1).await?;
        let fault = fault_at..=load.now_ms();
        let failover = self.failover(fault_at).await?;

        // The clients keep running, because the victim must also catch up under load.
        let seconds = |time: UnixMs| (time - start).round() / 1_000.0;
        let fault_window_s = (seconds(fault_at), seconds(load.now_ms()));
        self.guard.restore(victim.id).await?;
        wait_healthy(self.context.printer, &self.replicas).await?;
        sleep(HEALTHY_TIME).await;
        let clients = load.stop().await?;
        let (total_ms, longest_pause_ms) =
            pauses(&clients, fault, failover.as_ref()).context("trades did not resume")?;
        Ok(Round {
            victim: victim.id,
            leader,
            successor: failover.as_ref().map_or(leader, |failover| failover.leader),
            total_ms,
            steps: failover.map(|failover| election::lines(&failover.steps, fault_at)).unwrap_or_default(),
            longest_pause_ms,
            fault_window_s,
            failed: clients.failed(),
            clients,
        })
    }

    /// Chooses the replica that round `number` takes out of service. Rounds count from 1.
    fn choose_victim(&self, number: u64, leader: ReplicaId, seed: u64) -> &Replica {
        let is_first_or_last = number == 1 || number == self.args.rounds;
        let candidates = self.replicas.iter().filter(|replica| match self.args.victim {
            Victim::Leader => replica.id == leader,
            Victim::Follower => replica.id != leader,
            Victim::Random => replica.id == leader || !is_first_or_last,
        });
        candidates.choose(&mut StdRng::seed_from_u64(seed)).expect("there are a leader and a follower")
    }

    /// Takes the victim out of service as selected by `--how`. Returns the time of the fault.
    async fn inject(&self, victim: &Replica) -> Result<UnixMs> {
        let fault = match self.args.how {
            How::Kill => Verb::Kill,
            How::Pause => Verb::Pause,
            How::Isolate => Verb::Isolate,
            How::Stop => Verb::Stop,
            How::Transfer => {
                let others = self.replicas.iter().map(|replica| replica.id).filter(|id| *id != victim.id);
                let target = others.max().expect("there is a follower");
                let at = election::now();
                victim.transfer(target).await.context("cannot transfer leadership")?;
                return Ok(at);
            }
        };
        Ok(self.guard.inject(victim.id, fault).await?.at)
    }

    /// Returns the failover that followed the fault at `since`, or `None` if the leader is unchanged.
    async fn failover(&self, since: UnixMs) -> Result<Option<Failover>> {
        match election::aftermath(&self.guard.cluster().replicas()?, since).await {
            FaultOutcome::SameLeader => Ok(None),
            FaultOutcome::Failover(failover) => Ok(Some(failover)),
            FaultOutcome::NoMajority(_) | FaultOutcome::NoLeader => {
                bail!("there is no new leader; see {}", hint::quoted("status"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::status::failover::{Action, Step};

    use super::*;
    use crate::output::verdicts::Row;

    /// A round in which replica 3 leads at first. If it is the victim, it is isolated `total_ms` after the fault.
    fn round(victim: ReplicaId, total_ms: f64, longest_pause_ms: f64) -> Round {
        let steps = (victim == 3).then_some(Step { at: total_ms, replica: 3, action: Action::Isolated, log: None });
        let timelines = [(Request::Lookup, [(0, 1.0), (19, 2.0)].into()), (Request::Trade, [(10, total_ms)].into())];
        Round {
            victim,
            leader: 3,
            successor: if victim == 3 { 2 } else { 3 },
            total_ms,
            steps: election::lines(steps.as_slice(), 0.0),
            longest_pause_ms,
            fault_window_s: (0.25, 0.75),
            failed: 0,
            clients: LoadReport { accepted: 40, timelines: timelines.into(), ..LoadReport::default() },
        }
    }

    fn report(rounds: Vec<Round>) -> FailoverReport {
        let comparison = CheckReport::new(vec![Row::pass("a", "1")]);
        FailoverReport { how: How::Isolate, rounds, median_ms: 30.0, max_ms: 90.0, failed: 1, comparison }
    }

    #[test]
    fn the_text_explains_the_slowest_election_and_pauses_that_had_another_cause() {
        let mut rounds = vec![round(3, 20.0, 700.0), round(3, 30.0, 30.0), round(1, 90.0, 95.0)];
        rounds[2].failed = 1;
        rounds[2].clients.problems.push(format!("{} end", "x".repeat(75)));
        let expected = format!(
            " VICTIM  FROM  TO  PAUSE MS  TRADES  ERRORS
 3       3     2   20.0      40      0
 3       3     2   30.0      40      0
 1       3     3   90.0      40      1
round 1 had a longer pause of 700.0 ms, which was not the failover

the slowest failover, in round 2, counted from the fault:
   30 ms  replica 3 was isolated from the other replicas

 RESULT  CHECK  DETAILS
 PASS    a      1
ok
! {}
  end

trades were interrupted for 30.0 ms (median), at most 90.0 ms; 1 error",
            "x".repeat(75)
        );
        assert_eq!(report(rounds).to_text(false), expected);
    }

    #[test]
    fn a_chart_puts_each_round_after_the_last_lookup_of_the_one_before() {
        let line = Series { name: "trade", points: vec![(0.5, 20.0), (1.5, 90.0)] };
        let x_label = "seconds; in the shaded periods, the named replica was out of service";
        let mut expected = Chart::new("Slowest trade in each 50 ms".into(), x_label, "latency (ms)", vec![line]);
        expected.periods = vec![
            Period { label: "leader 3".into(), from: 0.25, to: 0.75 },
            Period { label: "follower 1".into(), from: 1.25, to: 1.75 },
        ];
        assert_eq!(report(vec![round(3, 20.0, 20.0), round(1, 90.0, 90.0)]).chart(Request::Trade), expected);
    }

    #[test]
    fn a_stall_after_the_election_is_not_taken_for_the_failover() {
        let clients = LoadReport { accepted_at: vec![99.0, 100.0, 120.0, 500.0, 1_200.0], ..LoadReport::default() };
        let failover = Failover {
            old_leader: 3,
            old_term: 1,
            leader: 2,
            term: 2,
            elected: 110.0,
            followers: [].into(),
            steps: vec![],
        };
        let (total_ms, longest_ms) = pauses(&clients, 100.0..=1_200.0, Some(&failover)).unwrap();
        assert_eq!((total_ms, longest_ms), (20.0, 700.0));
        assert_eq!(pauses(&clients, 100.0..=1_200.0, None).unwrap().0, 700.0);
    }
}
