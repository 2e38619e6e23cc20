//! Combines the results of all threads into one point per second.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;

use crate::load::{
    latency::{LatencySummary, ms},
    stats::{RequestStats, per_second},
};

/// The results of all threads in one second of a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Point {
    /// The number of the second. The first second after the warm-up has the number 1.
    pub second: u64,
    /// Operations per second.
    pub rate_per_s: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub errors: u64,
}

/// The results of one thread in one second.
#[derive(Debug)]
pub struct ThreadSecond {
    pub second: u64,
    /// The time over which the thread really counted. It differs from one second if the thread woke up late.
    pub elapsed: Duration,
    pub stats: RequestStats,
}

/// The results of a benchmark so far: one point for each second that all threads have reported, and the totals of those
/// seconds.
#[derive(Debug, Default)]
pub struct Series {
    threads: u64,
    /// The reports for each second that some threads have not reported yet.
    incomplete: BTreeMap<u64, Vec<ThreadSecond>>,
    pub total: RequestStats,
    /// The sum of the real durations of all points.
    pub measured: Duration,
    pub points: Vec<Point>,
}

impl Series {
    /// Creates an empty series, in which a second is complete when `threads` threads have reported it.
    pub fn new(threads: u64) -> Self {
        Self { threads, ..Self::default() }
    }

    /// Adds what one thread has counted in one second. Returns the point of that second if all threads have now
    /// reported.
    pub fn add(&mut self, part: ThreadSecond) -> Option<Point> {
        let second = part.second;
        let parts = self.incomplete.entry(second).or_default();
        parts.push(part);
        if (parts.len() as u64) < self.threads {
            return None;
        }
        let mut elapsed = Duration::ZERO;
        let mut stats = RequestStats::default();
        for part in self.incomplete.remove(&second)? {
            elapsed = elapsed.max(part.elapsed);
            stats.merge(part.stats);
        }
        let LatencySummary { p50_ms, p99_ms, .. } = stats.latencies.summary();
        let point = Point {
            second,
            rate_per_s: per_second(stats.operations, elapsed.as_secs_f64()),
            p50_ms,
            p99_ms,
            errors: stats.failed,
        };
        self.points.push(point);
        self.measured += elapsed;
        self.total.merge(stats);
        Some(point)
    }

    /// The line that shows the user the newest point while the benchmark runs, with the number of errors so far.
    pub fn progress(&self, point: &Point, duration_s: u64) -> String {
        let Point { second, rate_per_s, p50_ms, p99_ms, .. } = point;
        let p50 = ms(*p50_ms);
        let p99 = ms(*p99_ms);
        let errors = self.total.failed;
        format!("{second}/{duration_s} s: {rate_per_s:.0}/s, p50 {p50} ms, p99 {p99} ms, {errors} errors")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(second: u64, millis: u64, requests: u64, latency_ms: u64) -> ThreadSecond {
        let mut stats = RequestStats { operations: requests, ..RequestStats::default() };
        for _ in 0..requests {
            stats.record(Duration::from_millis(latency_ms));
        }
        ThreadSecond { second, elapsed: Duration::from_millis(millis), stats }
    }

    #[test]
    fn a_point_is_complete_when_all_threads_have_reported() {
        let mut series = Series::new(2);
        assert_eq!(series.add(part(1, 1_000, 30, 2)), None);
        assert_eq!(series.add(part(2, 1_000, 10, 2)), None);
        let first = series.add(part(1, 1_250, 20, 8)).unwrap();
        assert_eq!((first.second, first.rate_per_s), (1, 40.0));
        assert!((first.p50_ms - 2.0).abs() < 0.01 && (first.p99_ms - 8.0).abs() < 0.01, "{first:?}");
        assert_eq!(series.add(part(2, 1_000, 0, 0)).unwrap().rate_per_s, 10.0);
        assert_eq!((series.total.count, series.measured), (60, Duration::from_millis(2_250)));
        assert_eq!(series.points.len(), 2);
    }

    #[test]
    fn a_second_without_answers_is_a_point_with_errors() {
        let mut series = Series::new(1);
        let mut empty = part(1, 1_000, 0, 0);
        empty.stats.fail("connection refused".into(), 7);
        let point = series.add(empty).unwrap();
        assert_eq!(point, Point { second: 1, rate_per_s: 0.0, p50_ms: 0.0, p99_ms: 0.0, errors: 7 });
        assert_eq!(series.progress(&point, 10), "1/10 s: 0/s, p50 0.00 ms, p99 0.00 ms, 7 errors");
        assert_eq!(series.total.errors["connection refused"], 7);
    }
}
