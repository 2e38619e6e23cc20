//! The results of a load run: counts, latencies, and the problems that the clients found.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use bazaar_load::per_second;
use bazaar_protocol::status::failover::UnixMs;
use bazaar_shop::IdempotencyKey;
use serde::{Deserialize, Serialize};
use stock_bazaar::retry::Attempted;

use super::{
    latency::ms,
    record::Record,
    stats::RequestStats,
    table::{ResultRow, results_table},
};
use crate::{
    api::frontend::CacheCounts,
    output::{
        Report, counted,
        exit::{CliError, Exit},
        hint,
    },
};

/// How many problems a report describes. Further problems are only counted.
const PROBLEMS_MAX: usize = 10;
/// The bucket width of a [`Timeline`].
pub const TIMELINE_STEP: Duration = Duration::from_millis(50);

/// Latency over time, in buckets of [`TIMELINE_STEP`] from the start of the load. Maps each bucket index to the highest
/// latency, in milliseconds, of the requests that completed in it.
pub type Timeline = BTreeMap<u128, f64>;

/// The types of request that a trading client sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// `GET /stocks/{name}`.
    Lookup,
    /// `POST /orders`.
    Trade,
    /// `GET /orders/{number}`.
    OrderRead,
}

impl Request {
    pub const ALL: [Self; 3] = [Self::Lookup, Self::Trade, Self::OrderRead];

    /// The name of this request type in tables and charts.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lookup => "lookup",
            Self::Trade => "trade",
            Self::OrderRead => "order read",
        }
    }
}

/// The results of all trading clients of one load. This is also the JSON output of `bazaar workload`.
#[derive(Debug, Default, Serialize)]
pub struct LoadReport {
    /// The planned number of lookups, or `None` if unlimited.
    pub requests: Option<u64>,
    /// The number of lookups sent, including failed ones.
    pub iterations: u64,
    /// Whether the clients were told to stop, by a signal or by the command that started them.
    pub interrupted: bool,
    /// Whether the clients stopped early, because the cluster stayed unavailable.
    pub gave_up: bool,
    /// How long the load ran, including the final order verification.
    pub elapsed_s: f64,
    /// The time from the start of the load to the end of its last lookup or trade. Throughput is measured over this.
    pub trading_s: f64,
    pub lookup: RequestStats,
    pub trade: RequestStats,
    pub order_read: RequestStats,
    pub cache: CacheCounts,
    /// The number of trades that created an order.
    pub accepted: u64,
    /// The number of trades that were rejected because the stock had too few units, or would have had too many. These
    /// are correct results, and do not count as failures.
    pub rejected: u64,
    /// The number of accepted trades that were acknowledged on a retry, after an earlier attempt had already created
    /// the order.
    pub replayed: u64,
    /// The number of responses with an older stock version than the same client had already seen.
    pub stale_reads: u64,
    /// The number of acknowledged orders that were missing or changed when the clients read them back.
    pub mismatches: u64,
    /// The number of acknowledged orders that could not be read back.
    pub unverified: u64,
    /// Descriptions of the first problems that the clients found, for the user.
    pub problems: Vec<String>,
    /// The idempotency keys of the trades whose outcome is unknown: those in flight, and those that failed but may have
    /// created an order.
    pub undecided: BTreeSet<IdempotencyKey>,
    /// The acknowledged orders. Each client adds its orders when it ends.
    #[serde(skip)]
    pub orders: Vec<Record>,
    /// When trades were acknowledged, in ascending order.
    #[serde(skip)]
    pub accepted_at: Vec<UnixMs>,
    /// Latency over time, for each request type that was sent.
    #[serde(skip)]
    pub timelines: BTreeMap<Request, Timeline>,
}

/// The hint for looking up the outcome of the trade with this key.
pub(super) fn undecided_line(key: &IdempotencyKey) -> String {
    format!("trade outcome unknown; look it up with: {}", hint::command("order").arguments(format!("--key {key}")))
}

impl LoadReport {
    /// The counts and latencies of one request type.
    pub fn stats(&self, request: Request) -> &RequestStats {
        match request {
            Request::Lookup => &self.lookup,
            Request::Trade => &self.trade,
            Request::OrderRead => &self.order_read,
        }
    }

    /// Mutable access to the counts and latencies of one request type.
    fn stats_mut(&mut self, request: Request) -> &mut RequestStats {
        match request {
            Request::Lookup => &mut self.lookup,
            Request::Trade => &mut self.trade,
            Request::OrderRead => &mut self.order_read,
        }
    }

    /// Counts a request and its retries, whether or not the request succeeded. `ended` is the time from the start of
    /// the load to the end of the request.
    pub fn add<T>(&mut self, request: Request, sent: &Attempted<T>, ended: Duration) {
        let stats = self.stats_mut(request);
        stats.record(sent.elapsed);
        stats.retries += sent.retries;
        if request != Request::OrderRead {
            self.trading_s = self.trading_s.max(ended.as_secs_f64());
        }
        let step = ended.as_millis() / TIMELINE_STEP.as_millis();
        let slowest_ms = self.timelines.entry(request).or_default().entry(step).or_default();
        *slowest_ms = slowest_ms.max(sent.elapsed.as_secs_f64() * 1_000.0);
    }

    /// Counts a failed request and records the reason.
    pub(super) fn fail(&mut self, request: Request, problem: String) {
        self.stats_mut(request).failed += 1;
        self.record_problem(problem);
    }

    /// The number of lookups and trades that failed. Failed order reads are counted in [`Self::unverified`].
    pub fn failed(&self) -> u64 {
        self.lookup.failed + self.trade.failed
    }

    /// Records a problem, unless the report already has [`PROBLEMS_MAX`] of them.
    pub(super) fn record_problem(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    /// Finds the longest pause between two consecutive acknowledged trades, and returns its start and end. Only pauses
    /// that overlap `period` count. Returns `None` if there is no such pause.
    pub fn longest_pause(&self, period: RangeInclusive<UnixMs>) -> Option<(UnixMs, UnixMs)> {
        let length = |(begin, end): &(UnixMs, UnixMs)| end - begin;
        let pauses = self.accepted_at.windows(2).map(|pair| (pair[0], pair[1]));
        let overlapping = pauses.filter(|(begin, end)| begin < period.end() && end > period.start());
        overlapping.max_by(|one, other| length(one).total_cmp(&length(other)))
    }

    /// An error that counts the problems of each kind, or `None` if the load found no problem.
    pub fn problem_summary(&self) -> Option<CliError> {
        if self.gave_up && self.mismatches + self.stale_reads == 0 {
            let unverified = counted(self.unverified, "acknowledged order");
            let message = format!("the cluster is unavailable, so the workload stopped without verifying {unverified}");
            return Some(CliError::new(Exit::Unavailable, format!("{message}; see {}", hint::quoted("status"))));
        }
        let mut parts = Vec::new();
        let mut add = |count: u64, noun: &str| {
            if count > 0 {
                parts.push(counted(count, noun));
            }
        };
        add(self.mismatches, "lost or changed order");
        add(self.unverified, "unreadable order");
        add(self.stale_reads, "stale read");
        add(self.failed(), "failed request");
        if let Some(planned) = self.requests
            && self.iterations < planned
            && !self.interrupted
        {
            parts.push(format!("only {} of {planned} lookups before the deadline", self.iterations));
        }
        if parts.is_empty() {
            return None;
        }
        let message = format!("the workload found {}; run {} next", parts.join(", "), hint::quoted("check"));
        Some(CliError::new(Exit::Failed, message))
    }
}

impl Report for LoadReport {
    fn to_text(&self, colour: bool) -> String {
        let rows = Request::ALL.map(|request| {
            let stats = self.stats(request);
            let latency = stats.latencies.summary();
            ResultRow::default()
                .cell("REQUEST", request.name())
                .cell("COUNT", stats.count)
                .cell("FAILED", stats.failed)
                .cell("RETRIES", stats.retries)
                .percentiles(&latency)
                .cell("MAX MS", ms(latency.max_ms))
        });
        let mut text = results_table(rows, colour);
        let CacheCounts { hit, miss, bypass } = self.cache;
        let throughput = per_second(self.lookup.count + self.trade.count, self.trading_s);
        let planned = self.requests.map(|planned| format!(" of {planned}")).unwrap_or_default();
        text += &format!(
            "\n\n{}{planned} lookups in {:.1} s; {throughput:.0} lookups and trades per second",
            self.iterations, self.trading_s
        );
        if self.interrupted {
            text += ", interrupted";
        }
        text += &format!("\ncache: {hit} hits, {miss} misses, {bypass} bypassed");
        text +=
            &format!("\ntrades: {} accepted, {} rejected, {} replayed", self.accepted, self.rejected, self.replayed);
        for problem in &self.problems {
            text += &format!("\n! {problem}");
        }
        for key in &self.undecided {
            text += &format!("\n! {}", undecided_line(key));
        }
        if self.unverified > 0 {
            text += &format!("\nunverified orders: {}", self.unverified);
        }
        text + &format!("\nstale reads: {}\nmismatches: {}", self.stale_reads, self.mismatches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(change: impl FnOnce(&mut LoadReport)) -> LoadReport {
        let mut report = LoadReport { requests: Some(10), iterations: 10, ..LoadReport::default() };
        change(&mut report);
        report
    }

    #[test]
    fn a_good_run_prints_the_two_lines_that_scripts_search_for() {
        let good = report(|report| report.rejected = 3);
        assert_eq!(good.problem_summary(), None);
        let text = good.to_text(false);
        assert!(text.lines().any(|line| line == "stale reads: 0"), "{text}");
        assert!(text.lines().any(|line| line == "mismatches: 0"), "{text}");
        assert!(!text.contains("interrupted") && !text.contains("unverified"), "{text}");
    }

    #[test]
    fn every_kind_of_problem_is_reported() {
        let changes: [fn(&mut LoadReport); 6] = [
            |report| report.mismatches = 1,
            |report| report.unverified = 1,
            |report| report.stale_reads = 1,
            |report| report.lookup.failed = 1,
            |report| report.trade.failed = 1,
            |report| report.iterations = 9,
        ];
        for change in changes {
            assert!(report(change).problem_summary().is_some());
        }
        assert_eq!(
            report(|report| report.iterations = 9).problem_summary().unwrap().to_string(),
            format!("the workload found only 9 of 10 lookups before the deadline; run {} next", hint::quoted("check"))
        );
    }

    #[test]
    fn throughput_excludes_the_time_spent_verifying_orders() {
        let mut report = report(|report| report.elapsed_s = 5.0);
        let sent = Attempted { result: Ok(()), retries: 0, elapsed: Duration::from_millis(1) };
        for (request, ended_ms) in [(Request::Lookup, 100), (Request::Trade, 200), (Request::OrderRead, 5_000)] {
            report.add(request, &sent, Duration::from_millis(ended_ms));
        }
        let text = report.to_text(false);
        assert!(text.contains("in 0.2 s; 10 lookups and trades per second"), "{text}");
    }

    #[test]
    fn an_interrupted_run_can_be_good() {
        assert_eq!(report(|report| (report.iterations, report.interrupted) = (4, true)).problem_summary(), None);
    }

    #[test]
    fn only_a_pause_that_overlaps_the_period_counts() {
        let report = report(|report| report.accepted_at = vec![1.0, 200.0, 206.0, 290.0, 291.0, 900.0]);
        assert_eq!(report.longest_pause(203.0..=210.0), Some((206.0, 290.0)));
        assert_eq!(report.longest_pause(250.0..=291.0), Some((206.0, 290.0)));
        assert_eq!(report.longest_pause(0.0..=1.0), None);
        assert_eq!(report.longest_pause(200.0..=206.0), Some((200.0, 206.0)));
    }

    #[test]
    fn the_text_has_every_count_and_the_keys_of_undecided_trades() {
        let key = IdempotencyKey::new("k-1").unwrap();
        let mut report = report(|report| {
            (report.iterations, report.interrupted) = (9, true);
            report.cache = CacheCounts { hit: 1, miss: 2, bypass: 3 };
            (report.accepted, report.rejected, report.replayed) = (6, 5, 4);
            (report.unverified, report.stale_reads, report.mismatches) = (1, 7, 8);
            report.undecided.insert(key.clone());
        });
        let sent = Attempted { result: Ok(()), retries: 2, elapsed: Duration::from_millis(1) };
        report.add(Request::Trade, &sent, Duration::from_millis(500));
        report.fail(Request::Trade, "cannot trade A".into());
        let expected = format!(
            " REQUEST     COUNT  FAILED  RETRIES  P50 MS  P90 MS  P99 MS  MAX MS
 lookup      0      0       0        0.00    0.00    0.00    0.00
 trade       1      1       2        1.00    1.00    1.00    1.00
 order read  0      0       0        0.00    0.00    0.00    0.00

9 of 10 lookups in 0.5 s; 2 lookups and trades per second, interrupted
cache: 1 hits, 2 misses, 3 bypassed
trades: 6 accepted, 5 rejected, 4 replayed
! cannot trade A
! trade outcome unknown; look it up with: {}
unverified orders: 1
stale reads: 7
mismatches: 8",
            hint::command("order").arguments("--key k-1")
        );
        assert_eq!(report.to_text(false), expected);
    }

    #[test]
    fn only_the_first_problems_are_described_but_all_are_counted() {
        let mut report = LoadReport::default();
        (0..=PROBLEMS_MAX).for_each(|number| report.fail(Request::Lookup, number.to_string()));
        assert_eq!(report.problems, Vec::from_iter((0..PROBLEMS_MAX).map(|number| number.to_string())));
        assert_eq!(report.failed(), PROBLEMS_MAX as u64 + 1);
    }

    #[test]
    fn an_outage_does_not_hide_a_wrong_response() {
        for (mismatches, stale_reads, exit, part) in [
            (0, 0, Exit::Unavailable, "stopped without verifying 2 acknowledged orders"),
            (1, 0, Exit::Failed, "found 1 lost or changed order, 2 unreadable orders;"),
            (0, 1, Exit::Failed, "found 2 unreadable orders, 1 stale read;"),
        ] {
            let report = LoadReport { gave_up: true, unverified: 2, mismatches, stale_reads, ..LoadReport::default() };
            let problem = anyhow::Error::from(report.problem_summary().unwrap());
            assert!(Exit::of(&problem) == exit && problem.to_string().contains(part), "{problem:?}");
            let next = hint::quoted(if exit == Exit::Failed { "check" } else { "status" });
            assert!(problem.to_string().contains(&next), "{problem:?}");
        }
    }

    #[test]
    fn a_timeline_has_the_slowest_request_that_ended_in_each_step() {
        let mut report = LoadReport::default();
        for (took_ms, ended_ms) in [(250, 300), (125, 349), (125, 350)] {
            let sent = Attempted { result: Ok(()), retries: 0, elapsed: Duration::from_millis(took_ms) };
            report.add(Request::Trade, &sent, Duration::from_millis(ended_ms));
        }
        assert_eq!(report.timelines, [(Request::Trade, [(6, 250.0), (7, 125.0)].into())].into());
    }
}
