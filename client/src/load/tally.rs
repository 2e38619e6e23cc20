//! Counters of the clients.

use std::time::Duration;

use crate::{api::frontend::CacheCounts, load::latency::Latencies};

const COMPLAINTS_MAX: usize = 10;

/// Counters for one type of request.
#[derive(Debug, Default, Clone)]
pub struct RequestTally {
    /// Requests that failed for good.
    pub failed: u64,
    pub retries: u64,
    /// Latencies including retries.
    pub latencies: Latencies,
}

impl RequestTally {
    pub fn count(&mut self, retries: u64, elapsed: Duration, succeeded: bool) {
        self.failed += u64::from(!succeeded);
        self.retries += retries;
        self.latencies.record(elapsed);
    }

    fn merge(&mut self, other: &Self) {
        self.failed += other.failed;
        self.retries += other.retries;
        self.latencies.merge(&other.latencies);
    }
}

/// Counters of one client, or the sum of all. [`WorkloadReport`](crate::commands::experiments::workload::report::WorkloadReport) describes the fields.
#[derive(Debug, Default, Clone)]
pub struct Tally {
    pub iterations: u64,
    pub lookups: RequestTally,
    pub trades: RequestTally,
    pub order_reads: RequestTally,
    pub cache: CacheCounts,
    pub accepted: u64,
    pub rejected: u64,
    pub replayed: u64,
    pub stale_reads: u64,
    pub mismatches: u64,
    pub unread: u64,
    pub complaints: Vec<String>,
}

impl Tally {
    /// Keeps the first [`COMPLAINTS_MAX`] problems.
    pub fn complain(&mut self, complaint: impl FnOnce() -> String) {
        if self.complaints.len() < COMPLAINTS_MAX {
            self.complaints.push(complaint());
        }
    }

    pub fn merge(&mut self, other: &Self) {
        self.iterations += other.iterations;
        self.lookups.merge(&other.lookups);
        self.trades.merge(&other.trades);
        self.order_reads.merge(&other.order_reads);
        self.cache.hit += other.cache.hit;
        self.cache.miss += other.cache.miss;
        self.cache.bypass += other.cache.bypass;
        self.accepted += other.accepted;
        self.rejected += other.rejected;
        self.replayed += other.replayed;
        self.stale_reads += other.stale_reads;
        self.mismatches += other.mismatches;
        self.unread += other.unread;
        for complaint in &other.complaints {
            self.complain(|| complaint.clone());
        }
    }
}
