//! Combines the results of all threads into one point per second.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;

use crate::load::latency::ms;

use super::tally::Tally;

/// The results of one second.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Point {
    /// 1 is the first second after the warm-up.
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
    /// The actual duration.
    pub elapsed: Duration,
    pub tally: Tally,
}

#[derive(Debug)]
pub struct Series {
    threads: u64,
    /// Seconds for which some threads have not reported yet: the number of reports, the duration and the sum.
    incomplete: BTreeMap<u64, (u64, Duration, Tally)>,
    pub total: Tally,
    /// Duration of all points.
    pub measured: Duration,
    pub points: Vec<Point>,
}

impl Series {
    pub fn new(threads: u64) -> Self {
        let total = Tally::default();
        let measured = Duration::ZERO;
        Self { threads, incomplete: BTreeMap::new(), total, measured, points: Vec::new() }
    }

    /// Returns a point if this is the last thread to report for a second.
    pub fn add(&mut self, part: ThreadSecond) -> Option<Point> {
        let (reports, elapsed, tally) = self.incomplete.entry(part.second).or_default();
        *reports += 1;
        *elapsed = part.elapsed.max(*elapsed);
        tally.merge(part.tally);
        if *reports < self.threads {
            return None;
        }
        let (_, elapsed, tally) = self.incomplete.remove(&part.second)?;
        let point = point(part.second, elapsed, &tally);
        self.points.push(point);
        self.measured += elapsed;
        self.total.merge(tally);
        Some(point)
    }

    /// A status line with the newest second and the total number of errors.
    pub fn progress(&self, point: &Point, duration_s: u64) -> String {
        let Point { second, rate_per_s, p50_ms, p99_ms, .. } = point;
        let p50 = ms(*p50_ms);
        let p99 = ms(*p99_ms);
        let errors = self.total.errors_total();
        format!("{second}/{duration_s} s: {rate_per_s:.0}/s, p50 {p50} ms, p99 {p99} ms, {errors} errors")
    }
}

fn point(second: u64, elapsed: Duration, tally: &Tally) -> Point {
    let latency = tally.latencies.summary();
    let rate_per_s = tally.operations as f64 / elapsed.as_secs_f64().max(0.001);
    Point { second, rate_per_s, p50_ms: latency.p50_ms, p99_ms: latency.p99_ms, errors: tally.errors_total() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::experiments::bench::generator::Outcome;

    fn part(second: u64, millis: u64, requests: u64, latency_ms: u64) -> ThreadSecond {
        let mut tally = Tally::default();
        for _ in 0..requests {
            tally.count(Outcome { operations: 1, error: None }, Duration::from_millis(latency_ms));
        }
        ThreadSecond { second, elapsed: Duration::from_millis(millis), tally }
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
        assert_eq!((series.total.requests, series.measured), (60, Duration::from_millis(2_250)));
        assert_eq!(series.points.len(), 2);
    }

    #[test]
    fn a_second_without_answers_is_a_point_with_errors() {
        let mut series = Series::new(1);
        let mut empty = part(1, 1_000, 0, 0);
        empty.tally.error("connection refused".into(), 7);
        let point = series.add(empty).unwrap();
        assert_eq!(point, Point { second: 1, rate_per_s: 0.0, p50_ms: 0.0, p99_ms: 0.0, errors: 7 });
        assert_eq!(series.progress(&point, 10), "1/10 s: 0/s, p50 0.00 ms, p99 0.00 ms, 7 errors");
        assert_eq!(series.total.errors["connection refused"], 7);
    }
}
