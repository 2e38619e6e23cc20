//! The results of `bazaar crash`.

use std::time::Duration;

use bazaar_domain::ReplicaId;
use serde::Serialize;

use crate::{
    commands::experiments::workload::report::{RequestStats, WorkloadReport},
    load::latency::ms,
    output::{
        Report, counted, table, table_text,
        verdicts::{CheckReport, Row},
    },
};

use super::CrashArgs;

const COLUMNS: [&str; 11] = [
    "KILLED",
    "LEADER",
    "RECOVERY S",
    "LOOKUPS",
    "TRADES",
    "ERRORS",
    "RETRIES",
    "TRADE P50 MS",
    "TRADE P99 MS",
    "LONGEST TRADE MS",
    "LONGEST LOOKUP MS",
];

/// One killed replica, and what the clients saw meanwhile.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Round {
    pub killed: ReplicaId,
    /// Whether it was the leader.
    pub led: bool,
    /// From the crash until the replica had caught up.
    pub away_s: f64,
    pub lookup: RequestStats,
    pub trade: RequestStats,
    pub order_read: RequestStats,
    pub accepted: u64,
    /// Accepted trades that an earlier attempt had already made.
    pub replayed: u64,
    /// Stale lookups, and orders that were lost, changed or unreadable.
    pub broken_promises: u64,
    /// The first problems.
    pub complaints: Vec<String>,
}

impl Round {
    pub(super) fn new(killed: ReplicaId, led: bool, recovery: Duration, clients: &WorkloadReport) -> Self {
        Self {
            killed,
            led,
            away_s: (recovery.as_secs_f64() * 100.0).round() / 100.0,
            lookup: clients.lookup.clone(),
            trade: clients.trade.clone(),
            order_read: clients.order_read.clone(),
            accepted: clients.accepted,
            replayed: clients.replayed,
            broken_promises: clients.stale_reads + clients.mismatches + clients.unread,
            complaints: clients.complaints.clone(),
        }
    }

    fn errors(&self) -> u64 {
        self.requests().iter().map(|request| request.failed).sum()
    }

    fn retries(&self) -> u64 {
        self.requests().iter().map(|request| request.retries).sum()
    }

    fn requests(&self) -> [&RequestStats; 3] {
        [&self.lookup, &self.trade, &self.order_read]
    }

    fn cells(&self) -> [String; COLUMNS.len()] {
        let (trade, lookup) = (&self.trade.latency, &self.lookup.latency);
        [
            format!("replica {}", self.killed),
            if self.led { "yes" } else { "no" }.into(),
            format!("{:.1}", self.away_s),
            self.lookup.count.to_string(),
            self.trade.count.to_string(),
            self.errors().to_string(),
            self.retries().to_string(),
            ms(trade.p50_ms),
            ms(trade.p99_ms),
            ms(trade.max_ms),
            ms(lookup.max_ms),
        ]
    }
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct CrashReport {
    pub clients: u64,
    /// Probability of a trade after a lookup.
    pub probability: f64,
    pub seed: u64,
    pub rounds: Vec<Round>,
    #[serde(flatten)]
    pub comparison: CheckReport,
}

impl CrashReport {
    pub(super) fn new(args: &CrashArgs, rounds: Vec<Round>, checks: Vec<Row>) -> Self {
        let CrashArgs { clients, prob: probability, seed, .. } = *args;
        Self { clients, probability, seed, rounds, comparison: CheckReport::new(checks) }
    }

    /// All problems in one sentence, or `None` if there are none.
    pub fn complaint(&self) -> Option<String> {
        let broken = self.sum(|round| round.broken_promises);
        let mut parts = Vec::new();
        if self.errors() > 0 {
            parts.push(format!("clients saw {}", counted(self.errors(), "error")));
        }
        if broken > 0 {
            parts.push(format!("clients saw {}", counted(broken, "inconsistent result")));
        }
        if !self.comparison.ok {
            parts.push("some checks failed; see the rows marked FAIL".to_owned());
        }
        (!parts.is_empty()).then(|| parts.join(", and "))
    }

    fn summary(&self) -> String {
        let leaders = self.rounds.iter().filter(|round| round.led).count() as u64;
        let longest = |request: fn(&Round) -> &RequestStats| {
            ms(self.rounds.iter().map(|round| request(round).latency.max_ms).fold(0.0, f64::max))
        };
        format!(
            "{}, {leaders} of them the leader: {}, {}, {}; the longest trade took {} ms, the longest lookup {} ms",
            counted(self.rounds.len() as u64, "killed replica"),
            counted(self.errors(), "error"),
            counted(self.sum(Round::retries), "repeated request"),
            counted(self.sum(|round| round.accepted), "acknowledged order"),
            longest(|round| &round.trade),
            longest(|round| &round.lookup),
        )
    }

    fn errors(&self) -> u64 {
        self.sum(Round::errors)
    }

    fn sum(&self, value: impl Fn(&Round) -> u64) -> u64 {
        self.rounds.iter().map(value).sum()
    }
}

impl Report for CrashReport {
    fn to_text(&self, colour: bool) -> String {
        let mut rounds = table(&COLUMNS, colour);
        self.rounds.iter().for_each(|round| {
            rounds.add_row(round.cells());
        });
        let mut text = format!("{}\n\n{}", table_text(&rounds), self.comparison.to_text(colour));
        for complaint in self.rounds.iter().flat_map(|round| &round.complaints) {
            text += &format!("\n! {complaint}");
        }
        format!("{text}\n\n{}", self.summary())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::load::tally::Tally;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: CrashArgs,
    }

    fn report(change: impl FnOnce(&mut Tally), check: Row) -> CrashReport {
        let mut tally = Tally::default();
        tally.trades.count(0, Duration::from_millis(90), true);
        change(&mut tally);
        let clients = WorkloadReport::new(&tally, 1, true, Duration::from_secs(4));
        let round = Round::new("3".parse().unwrap(), true, Duration::from_millis(2_345), &clients);
        CrashReport::new(&Line::parse_from(["crash"]).args, vec![round], vec![check])
    }

    #[test]
    fn a_crash_without_effects_is_no_complaint() {
        let good = report(|_| {}, Row::pass("digests are equal", "at number 5"));
        assert_eq!(good.complaint(), None);
        let text = good.to_text(false);
        assert!(text.contains("1 killed replica, 1 of them the leader: 0 errors"), "{text}");
    }

    #[test]
    fn every_kind_of_problem_is_a_complaint() {
        let pass = || Row::pass("a", "b");
        let complaint = |report: CrashReport| report.complaint().unwrap();
        assert!(complaint(report(|tally| tally.lookups.failed = 2, pass())).contains("2 errors"));
        let broken: [fn(&mut Tally); 3] =
            [|tally| tally.stale_reads = 1, |tally| tally.mismatches = 1, |tally| tally.unread = 1];
        for change in broken {
            assert!(complaint(report(change, pass())).contains("1 inconsistent result"));
        }
        assert!(complaint(report(|_| {}, Row::fail("digests are equal", "2 differs"))).contains("FAIL"));
    }
}
