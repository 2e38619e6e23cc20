//! Counts requests, latencies and errors.

use std::time::Duration;

use crate::load::latency::Latencies;

use super::{Errors, generator::Outcome};

/// Counts of one thread in one second, or sums of these.
#[derive(Debug, Default)]
pub struct Tally {
    /// Answered requests.
    pub requests: u64,
    /// Accepted trades, or stocks or orders that were read.
    pub operations: u64,
    pub latencies: Latencies,
    pub errors: Errors,
}

impl Tally {
    /// Adds an answered request.
    pub fn count(&mut self, outcome: Outcome, latency: Duration) {
        self.requests += 1;
        self.operations += outcome.operations;
        self.latencies.record(latency);
        if let Some((kind, count)) = outcome.error {
            self.error(kind, count);
        }
    }

    /// Adds errors of one kind.
    pub fn error(&mut self, kind: String, count: u64) {
        *self.errors.entry(kind).or_default() += count;
    }

    pub fn errors_total(&self) -> u64 {
        self.errors.values().sum()
    }

    pub fn merge(&mut self, other: Self) {
        self.requests += other.requests;
        self.operations += other.operations;
        self.latencies.merge(&other.latencies);
        for (kind, count) in other.errors {
            self.error(kind, count);
        }
    }
}
