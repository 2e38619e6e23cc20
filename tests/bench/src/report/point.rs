//! The combined results of all runs of a workload: one row of the table.

use std::collections::BTreeMap;

use bazaar_protocol::status::summary::Spread;
use serde::Serialize;

use crate::{
    measure::{load_result::LoadResult, repeat::Repeat},
    plan::{Condition, Row},
};

/// A row is marked as noisy if other processes and guests used more of the machine's CPU.
pub const NOISE_PERCENT_MAX: f64 = 10.0;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Point {
    /// The name for `--only`.
    pub name: String,
    /// The name in the docs. It is empty for PostgreSQL's part of a row.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub label: String,
    pub clients: u64,
    pub rate_per_s: Spread,
    pub p50_ms: Spread,
    pub p99_ms: Spread,
    /// The `p50` and the `p99` of the lookups alone, each as the median of the runs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub lookups_us: BTreeMap<String, f64>,
    /// CPU share of other processes and of other guests of the host, in the worst run.
    pub others_percent: f64,
    /// CPU share of everything on this machine.
    pub busy_percent: Spread,
    /// By group of processes.
    pub cpu_us_per_operation: BTreeMap<String, f64>,
    /// The figures of each minute, if the load was sustained.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub minutes: Vec<LoadResult>,
    /// The same load on PostgreSQL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postgres: Option<Box<Point>>,
    /// The same requests to PostgreSQL behind a minimal HTTP server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postgres_over_http: Option<Box<Point>>,
}

impl Point {
    /// Combines our runs of `row` with those of PostgreSQL, which may have none.
    pub fn compared(row: &Row, ours: Vec<Repeat>, alone: Vec<Repeat>, over_http: Vec<Repeat>) -> Self {
        let theirs = |name, repeats: Vec<Repeat>| (!repeats.is_empty()).then(|| Self::new(name, row, repeats).into());
        Self {
            label: row.label.clone(),
            postgres: theirs("  PostgreSQL alone", alone),
            postgres_over_http: theirs("  PostgreSQL over HTTP", over_http),
            ..Self::new(&row.name, row, ours)
        }
    }

    /// Panics if there are no runs.
    fn new(name: &str, row: &Row, repeats: Vec<Repeat>) -> Self {
        let spread = |figure: &dyn Fn(&Repeat) -> f64| Spread::of(repeats.iter().map(figure)).expect("no repeats");
        let others = |repeat: &Repeat| repeat.usage.others_percent + repeat.usage.stolen_percent;
        Self {
            name: name.into(),
            label: String::new(),
            clients: row.clients,
            rate_per_s: spread(&|repeat| repeat.result.rate_per_s),
            p50_ms: spread(&|repeat| repeat.result.p50_ms),
            p99_ms: spread(&|repeat| repeat.result.p99_ms),
            lookups_us: lookups_us(&repeats),
            others_percent: spread(&others).max,
            busy_percent: spread(&|repeat| repeat.usage.busy_percent),
            cpu_us_per_operation: cpu_us_per_operation(&repeats),
            minutes: repeats.iter().map(|run| run.result).filter(|_| row.condition == Condition::Sustained).collect(),
            postgres: None,
            postgres_over_http: None,
        }
    }

    /// The throughput as a multiple of PostgreSQL's.
    pub fn ratio(&self) -> Option<f64> {
        Some(self.rate_per_s.median / self.postgres.as_ref()?.rate_per_s.median)
    }

    /// The throughput as a multiple of PostgreSQL's behind the HTTP server.
    pub fn ratio_over_http(&self) -> Option<f64> {
        Some(self.rate_per_s.median / self.postgres_over_http.as_ref()?.rate_per_s.median)
    }

    pub fn is_noisy(&self) -> bool {
        self.others_percent > NOISE_PERCENT_MAX
    }
}

/// See [`Point::lookups_us`].
fn lookups_us(repeats: &[Repeat]) -> BTreeMap<String, f64> {
    let (p50s, p99s): (Vec<u64>, Vec<u64>) = repeats.iter().filter_map(|repeat| repeat.result.lookups_us).unzip();
    let median = |values: Vec<u64>| Some(Spread::of(values.into_iter().map(|value| value as f64))?.median);
    [("p50", p50s), ("p99", p99s)].into_iter().filter_map(|(name, all)| Some((name.to_owned(), median(all)?))).collect()
}

/// The CPU time of each group in all runs, in microseconds, divided by the number of operations.
fn cpu_us_per_operation(repeats: &[Repeat]) -> BTreeMap<String, f64> {
    let operations: u64 = repeats.iter().map(|repeat| repeat.result.operations).sum();
    let mut sums: BTreeMap<String, f64> = BTreeMap::new();
    for (name, cpu_s) in repeats.iter().flat_map(|repeat| &repeat.usage.cpu_s) {
        *sums.entry(name.clone()).or_default() += cpu_s * 1e6 / operations.max(1) as f64;
    }
    sums
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{measure::usage::Usage, plan::rows};

    /// A run with 1,000 operations.
    pub(crate) fn one(rate_per_s: f64, leader_cpu_s: f64, others_percent: f64) -> Repeat {
        let usage = Usage {
            others_percent,
            stolen_percent: 1.0,
            busy_percent: 90.0,
            cpu_s: [("leader".to_owned(), leader_cpu_s), ("client".to_owned(), 0.01)].into(),
        };
        let result = LoadResult {
            operations: 1_000,
            rate_per_s,
            p50_ms: 1.0,
            p99_ms: 7.0,
            max_ms: 9.0,
            lookups_us: Some((90, 400)),
        };
        Repeat { result, usage }
    }

    #[test]
    fn a_row_has_medians_and_usage_per_operation() {
        let point =
            Point::new("x", &rows()[0], vec![one(100.0, 0.02, 1.0), one(300.0, 0.04, 9.5), one(200.0, 0.03, 2.0)]);
        assert_eq!(point.rate_per_s, Spread { median: 200.0, min: 100.0, max: 300.0 });
        assert!((point.cpu_us_per_operation["leader"] - 30.0).abs() < 1e-9);
        assert_eq!((point.others_percent, point.is_noisy()), (10.5, true), "the worst run counts");
    }

    #[test]
    fn usage_per_operation_is_finite_without_operations() {
        let mut repeat = one(0.0, 0.5, 0.0);
        repeat.result.operations = 0;
        assert!(Point::new("x", &rows()[0], vec![repeat]).cpu_us_per_operation["leader"].is_finite());
    }
}
