//! The results of `bazaar workload`.

use std::{collections::BTreeSet, time::Duration};

use bazaar_domain::IdempotencyKey;
use serde::Serialize;

use crate::{
    api::frontend::CacheCounts,
    load::latency::{LatencySummary, ms},
    output::{Report, counted, table, table_text},
};

use crate::load::tally::{RequestTally, Tally};

/// Counts and latencies of one type of request.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RequestStats {
    /// Requests without their retries.
    pub count: u64,
    /// Requests that failed for good.
    pub failed: u64,
    pub retries: u64,
    /// Latencies including retries.
    #[serde(flatten)]
    pub latency: LatencySummary,
}

impl From<&RequestTally> for RequestStats {
    fn from(tally: &RequestTally) -> Self {
        let RequestTally { failed, retries, latencies } = tally;
        Self { count: latencies.count(), failed: *failed, retries: *retries, latency: latencies.summary() }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct WorkloadReport {
    /// Planned number of lookups.
    pub requests: u64,
    /// Started lookups.
    pub iterations: u64,
    /// Whether a signal ended the run early.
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
    /// Answers that were older than what the same client had seen before.
    pub stale_reads: u64,
    /// Acknowledged orders that are missing or changed.
    pub mismatches: u64,
    /// Acknowledged orders that could not be read.
    pub unread: u64,
    /// The first problems.
    pub complaints: Vec<String>,
    /// The keys of the failed trades that may have happened.
    pub undecided: BTreeSet<IdempotencyKey>,
}

pub(super) fn undecided_line(key: &IdempotencyKey) -> String {
    format!("outcome of a trade unknown; look it up with: bazaar order --key {key}")
}

impl WorkloadReport {
    pub fn new(tally: &Tally, requests: u64, interrupted: bool, elapsed: Duration) -> Self {
        Self {
            requests,
            iterations: tally.iterations,
            interrupted,
            elapsed_s: elapsed.as_secs_f64(),
            lookup: (&tally.lookups).into(),
            trade: (&tally.trades).into(),
            order_read: (&tally.order_reads).into(),
            cache: tally.cache,
            accepted: tally.accepted,
            rejected: tally.rejected,
            replayed: tally.replayed,
            stale_reads: tally.stale_reads,
            mismatches: tally.mismatches,
            unread: tally.unread,
            complaints: tally.complaints.clone(),
            undecided: BTreeSet::new(),
        }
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
        if self.iterations < self.requests && !self.interrupted {
            parts.push(format!("only {} of {} lookups before the deadline", self.iterations, self.requests));
        }
        (!parts.is_empty()).then(|| format!("the workload found {}; run 'bazaar check' next", parts.join(", ")))
    }
}

impl Report for WorkloadReport {
    fn to_text(&self, colour: bool) -> String {
        let header = ["REQUEST", "COUNT", "FAILED", "RETRIES", "P50 MS", "P90 MS", "P99 MS", "MAX MS"];
        let mut rows = table(&header, colour);
        for (name, stats) in [("lookup", &self.lookup), ("trade", &self.trade), ("order read", &self.order_read)] {
            let LatencySummary { p50_ms, p90_ms, p99_ms, max_ms, .. } = stats.latency;
            let counts = [stats.count, stats.failed, stats.retries].map(|count| count.to_string());
            let latencies = [p50_ms, p90_ms, p99_ms, max_ms].map(ms);
            rows.add_row([name.to_owned()].into_iter().chain(counts).chain(latencies));
        }
        let CacheCounts { hit, miss, bypass } = self.cache;
        let mut text = table_text(&rows);
        let rate = (self.lookup.count + self.trade.count) as f64 / self.elapsed_s.max(0.001);
        text += &format!(
            "\n\n{} of {} lookups in {:.1} s; {rate:.0} lookups and trades per second",
            self.iterations, self.requests, self.elapsed_s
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

    fn report(change: impl FnOnce(&mut Tally)) -> WorkloadReport {
        let mut tally = Tally { iterations: 10, ..Tally::default() };
        change(&mut tally);
        WorkloadReport::new(&tally, 10, false, Duration::from_secs(1))
    }

    #[test]
    fn a_good_run_prints_the_two_lines_that_scripts_search_for() {
        let good = report(|tally| tally.rejected = 3);
        assert_eq!(good.complaint(), None);
        let text = good.to_text(false);
        assert!(text.lines().any(|line| line == "stale reads: 0"), "{text}");
        assert!(text.lines().any(|line| line == "mismatches: 0"), "{text}");
    }

    #[test]
    fn every_kind_of_problem_is_a_complaint() {
        let changes: [fn(&mut Tally); 6] = [
            |tally| tally.mismatches = 1,
            |tally| tally.unread = 1,
            |tally| tally.stale_reads = 1,
            |tally| tally.lookups.failed = 1,
            |tally| tally.trades.failed = 1,
            |tally| tally.iterations = 9,
        ];
        for change in changes {
            assert!(report(change).complaint().is_some());
        }
    }

    #[test]
    fn an_interrupted_run_can_be_good() {
        let tally = Tally { iterations: 4, ..Tally::default() };
        assert_eq!(WorkloadReport::new(&tally, 10, true, Duration::from_secs(1)).complaint(), None);
    }
}
