//! What the clients of a load have seen.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeBounds,
    time::Duration,
};

use bazaar_protocol::status::failover::UnixMs;
use bazaar_shop::IdempotencyKey;
use serde::Serialize;

use super::{
    latency::{Latencies, LatencySummary, ms},
    record::Record,
};
use crate::{
    api::{frontend::CacheCounts, retry::Attempted},
    output::{Report, counted, table, table_text},
};

const COMPLAINTS_MAX: usize = 10;
/// The length of one step of [`RequestStats::slowest_ms`].
pub const TIMELINE_STEP: Duration = Duration::from_millis(50);

/// Counts and latencies of one type of request.
#[derive(Debug, Default, Serialize)]
pub struct RequestStats {
    /// Requests without their retries.
    pub count: u64,
    /// Requests that failed for good.
    pub failed: u64,
    pub retries: u64,
    /// Latencies including retries.
    #[serde(flatten)]
    pub latencies: Latencies,
    /// The highest latency among the requests that ended in each step since the start of the load.
    #[serde(skip)]
    pub slowest_ms: BTreeMap<u128, f64>,
}

impl RequestStats {
    /// Counts a request that has ended this long after the start of the load. The caller decides whether it has failed.
    pub fn add<T>(&mut self, request: &Attempted<T>, ended: Duration) {
        let slowest = self.slowest_ms.entry(ended.as_millis() / TIMELINE_STEP.as_millis()).or_default();
        *slowest = slowest.max(request.elapsed.as_secs_f64() * 1_000.0);
        self.count += 1;
        self.retries += request.retries;
        self.latencies.record(request.elapsed);
    }
}

/// The results of all clients together.
#[derive(Debug, Default, Serialize)]
pub struct LoadReport {
    /// Planned number of lookups, if there is one.
    pub requests: Option<u64>,
    /// Started lookups.
    pub iterations: u64,
    /// Whether the clients were told to stop.
    pub interrupted: bool,
    pub elapsed_s: f64,
    pub lookup: RequestStats,
    pub trade: RequestStats,
    pub order_read: RequestStats,
    pub cache: CacheCounts,
    pub accepted: u64,
    /// Trades that were rejected, for example because too few were left.
    pub rejected: u64,
    /// Accepted trades that an earlier attempt had already made.
    pub replayed: u64,
    /// Responses that were older than what the same client had seen before.
    pub stale_reads: u64,
    /// Acknowledged orders that are missing or changed.
    pub mismatches: u64,
    /// Acknowledged orders that could not be read.
    pub unread: u64,
    /// The first problems.
    pub complaints: Vec<String>,
    /// The keys of the failed trades that may have happened.
    pub undecided: BTreeSet<IdempotencyKey>,
    /// The acknowledged orders.
    #[serde(skip)]
    pub orders: Vec<Record>,
    /// When trades were acknowledged, in ascending order.
    #[serde(skip)]
    pub accepted_at: Vec<UnixMs>,
}

pub(super) fn undecided_line(key: &IdempotencyKey) -> String {
    format!("outcome of a trade unknown; look it up with: bazaar order --key {key}")
}

impl LoadReport {
    /// Keeps the first [`COMPLAINTS_MAX`] problems.
    pub(super) fn complain(&mut self, complaint: String) {
        if self.complaints.len() < COMPLAINTS_MAX {
            self.complaints.push(complaint);
        }
    }

    /// The start and end of the longest time between two acknowledged trades, among those that end in this period.
    pub fn longest_pause(&self, period: impl RangeBounds<UnixMs>) -> Option<(UnixMs, UnixMs)> {
        let pauses = self.accepted_at.windows(2).map(|pair| (pair[0], pair[1])).filter(|(_, end)| period.contains(end));
        pauses.max_by(|one, other| (one.1 - one.0).total_cmp(&(other.1 - other.0)))
    }

    /// All problems in one sentence, or `None` if there are none.
    pub fn complaint(&self) -> Option<String> {
        let failed = self.lookup.failed + self.trade.failed;
        let mut parts = Vec::new();
        let mut add = |count: u64, noun: &str| {
            if count > 0 {
                parts.push(counted(count, noun));
            }
        };
        add(self.mismatches, "lost or changed order");
        add(self.unread, "unreadable order");
        add(self.stale_reads, "stale read");
        add(failed, "failed request");
        if let Some(planned) = self.requests
            && self.iterations < planned
            && !self.interrupted
        {
            parts.push(format!("only {} of {planned} lookups before the deadline", self.iterations));
        }
        if parts.is_empty() {
            return None;
        }
        Some(format!("the workload found {}; run 'bazaar check' next", parts.join(", ")))
    }
}

impl Report for LoadReport {
    fn to_text(&self, colour: bool) -> String {
        let header = ["REQUEST", "COUNT", "FAILED", "RETRIES", "P50 MS", "P90 MS", "P99 MS", "MAX MS"];
        let mut rows = table(&header, colour);
        for (name, stats) in [("lookup", &self.lookup), ("trade", &self.trade), ("order read", &self.order_read)] {
            let LatencySummary { p50_ms, p90_ms, p99_ms, max_ms, .. } = stats.latencies.summary();
            let counts = [stats.count, stats.failed, stats.retries].map(|count| count.to_string());
            let latencies = [p50_ms, p90_ms, p99_ms, max_ms].map(ms);
            rows.add_row([name.to_owned()].into_iter().chain(counts).chain(latencies));
        }
        let CacheCounts { hit, miss, bypass } = self.cache;
        let mut text = table_text(&rows);
        let rate = (self.lookup.count + self.trade.count) as f64 / self.elapsed_s.max(0.001);
        text += &format!(
            "\n\n{} of {} lookups in {:.1} s; {rate:.0} lookups and trades per second",
            self.iterations,
            self.requests.unwrap_or(self.iterations),
            self.elapsed_s
        );
        if self.interrupted {
            text += ", interrupted";
        }
        text += &format!("\ncache: {hit} hits, {miss} misses, {bypass} bypassed");
        text +=
            &format!("\ntrades: {} accepted, {} rejected, {} replayed", self.accepted, self.rejected, self.replayed);
        for complaint in &self.complaints {
            text += &format!("\n! {complaint}");
        }
        for key in &self.undecided {
            text += &format!("\n! {}", undecided_line(key));
        }
        if self.unread > 0 {
            text += &format!("\nunreadable orders: {}", self.unread);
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
        assert_eq!(good.complaint(), None);
        let text = good.to_text(false);
        assert!(text.lines().any(|line| line == "stale reads: 0"), "{text}");
        assert!(text.lines().any(|line| line == "mismatches: 0"), "{text}");
    }

    #[test]
    fn every_kind_of_problem_is_a_complaint() {
        let changes: [fn(&mut LoadReport); 6] = [
            |report| report.mismatches = 1,
            |report| report.unread = 1,
            |report| report.stale_reads = 1,
            |report| report.lookup.failed = 1,
            |report| report.trade.failed = 1,
            |report| report.iterations = 9,
        ];
        for change in changes {
            assert!(report(change).complaint().is_some());
        }
    }

    #[test]
    fn an_interrupted_run_can_be_good() {
        assert_eq!(report(|report| (report.iterations, report.interrupted) = (4, true)).complaint(), None);
    }

    #[test]
    fn the_longest_pause_may_begin_before_the_period() {
        let report = report(|report| report.accepted_at = vec![1.0, 200.0, 206.0, 290.0, 291.0, 900.0]);
        assert_eq!(report.longest_pause(210.0..300.0), Some((206.0, 290.0)));
        assert_eq!(report.longest_pause(..2.0), None);
    }
}
