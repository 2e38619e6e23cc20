//! The results of `bazaar sweep`.

use std::{collections::BTreeMap, fmt};

use bazaar_domain::status::summary::Spread;
use serde::{Deserialize, Serialize};

use crate::{
    commands::experiments::workload::report::{RequestStats, WorkloadReport},
    output::{Report, counted, table, table_text},
};

use super::SweepArgs;

/// Whether the frontend has a cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cache {
    /// The frontend of `--url`.
    On,
    /// The frontend of `--url-uncached`.
    Off,
}

impl Cache {
    pub fn name(self) -> &'static str {
        match self {
            Self::On => "cache on",
            Self::Off => "cache off",
        }
    }
}

impl fmt::Display for Cache {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// `GET /stocks/{name}`.
    Lookup,
    /// `POST /orders`.
    Trade,
    /// `GET /orders/{number}`.
    Query,
}

impl Request {
    pub const ALL: [Self; 3] = [Self::Lookup, Self::Trade, Self::Query];

    pub fn name(self) -> &'static str {
        match self {
            Self::Lookup => "lookup",
            Self::Trade => "trade",
            Self::Query => "order read",
        }
    }

    fn stats(self, report: &WorkloadReport) -> &RequestStats {
        match self {
            Self::Lookup => &report.lookup,
            Self::Trade => &report.trade,
            Self::Query => &report.order_read,
        }
    }
}

/// Latencies of one type of request at one point, over all repeats.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RequestLatencies {
    /// Number of requests in all repeats.
    pub count: u64,
    pub mean_ms: Spread,
    pub p50_ms: Spread,
    pub p99_ms: Spread,
}

impl RequestLatencies {
    /// `None` if there were no such requests.
    fn of(repeats: &[&RequestStats]) -> Option<Self> {
        let repeats: Vec<&RequestStats> = repeats.iter().copied().filter(|stats| stats.count > 0).collect();
        let spread = |value: fn(&RequestStats) -> f64| Spread::of(repeats.iter().map(|stats| value(stats)));
        Some(Self {
            count: repeats.iter().map(|stats| stats.count).sum(),
            mean_ms: spread(|stats| stats.latency.mean_ms)?,
            p50_ms: spread(|stats| stats.latency.p50_ms)?,
            p99_ms: spread(|stats| stats.latency.p99_ms)?,
        })
    }
}

/// The results for one probability, with or without a cache.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// Probability of a trade after a lookup.
    pub probability_percent: u8,
    pub cache: Cache,
    /// Share of the lookups that were answered from the cache.
    pub hits_percent: Spread,
    /// Number of retries in all repeats.
    pub retries: u64,
    /// Without trades (0 %), only lookups.
    pub latencies: BTreeMap<Request, RequestLatencies>,
}

impl Point {
    pub(super) fn new(probability_percent: u8, cache: Cache, repeats: &[&WorkloadReport]) -> Self {
        let stats = |request: Request| repeats.iter().map(|report| request.stats(report)).collect::<Vec<_>>();
        let latencies = Request::ALL.map(|request| Some((request, RequestLatencies::of(&stats(request))?)));
        let hits = repeats.iter().map(|report| percent(report.cache.hit, report.lookup.count));
        Self {
            probability_percent,
            cache,
            hits_percent: Spread::of(hits).expect("a point has at least one repeat"),
            retries: Request::ALL.iter().flat_map(|request| stats(*request)).map(|stats| stats.retries).sum(),
            latencies: latencies.into_iter().flatten().collect(),
        }
    }
}

/// Rounded to one decimal.
fn percent(part: u64, whole: u64) -> f64 {
    (part as f64 / whole.max(1) as f64 * 1_000.0).round() / 10.0
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SweepReport {
    pub clients: u64,
    /// Lookups per measurement.
    pub requests: u64,
    /// Measurements per point.
    pub repeats: u64,
    pub seed: u64,
    /// Number of processors that the client can use.
    pub processors: usize,
    /// Ordered by probability.
    pub points: Vec<Point>,
}

impl SweepReport {
    pub(super) fn new(args: &SweepArgs, points: Vec<Point>) -> Self {
        let SweepArgs { clients, requests, repeats, seed, .. } = *args;
        let processors = std::thread::available_parallelism().map_or(1, Into::into);
        Self { clients, requests, repeats, seed, processors, points }
    }

    pub fn with(&self, cache: Cache) -> impl Iterator<Item = &Point> {
        self.points.iter().filter(move |point| point.cache == cache)
    }

    /// Describes how the results were measured.
    fn setup(&self) -> String {
        let Self { clients, requests, repeats, processors, .. } = self;
        let repeated = match repeats {
            1 => "one measurement per point".to_owned(),
            _ => format!("median (and range) of {repeats} measurements per point"),
        };
        format!(
            "{}, {requests} lookups per measurement, {repeated}, {}",
            counted(*clients, "client"),
            counted(*processors as u64, "processor"),
        )
    }

    /// A single measurement has no range.
    fn format(&self, spread: &Spread) -> String {
        if self.repeats == 1 { format!("{:.2}", spread.median) } else { format!("{spread:.2}") }
    }
}

impl Report for SweepReport {
    fn to_text(&self, colour: bool) -> String {
        let header = ["REQUEST", "TRADES %", "CACHE", "HITS %", "COUNT", "MEAN MS", "P50 MS", "P99 MS"];
        let mut rows = table(&header, colour);
        for request in Request::ALL {
            for point in &self.points {
                let Some(latencies) = point.latencies.get(&request) else { continue };
                let RequestLatencies { count, mean_ms, p50_ms, p99_ms } = latencies;
                let percent = point.probability_percent.to_string();
                let hits =
                    if request == Request::Lookup { format!("{:.1}", point.hits_percent.median) } else { "-".into() };
                let head = [request.name().into(), percent, point.cache.to_string(), hits, count.to_string()];
                rows.add_row(head.into_iter().chain([mean_ms, p50_ms, p99_ms].map(|spread| self.format(spread))));
            }
        }
        format!("{}\n\n{}", table_text(&rows), self.setup())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;

    use super::*;
    use crate::load::tally::Tally;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: SweepArgs,
    }

    /// A run with two lookups, one of them a cache hit, and perhaps a trade.
    fn run(lookup_ms: u64, trade_ms: Option<u64>) -> WorkloadReport {
        let mut tally = Tally::default();
        tally.lookups.count(0, Duration::from_millis(lookup_ms), true);
        tally.lookups.count(1, Duration::from_millis(lookup_ms), true);
        tally.cache.hit = 1;
        trade_ms.into_iter().for_each(|millis| tally.trades.count(0, Duration::from_millis(millis), true));
        WorkloadReport::new(&tally, 2, false, Duration::from_secs(1))
    }

    fn point(percent: u8, cache: Cache, runs: &[WorkloadReport]) -> Point {
        Point::new(percent, cache, &runs.iter().collect::<Vec<_>>())
    }

    /// Points at 0 and 20 %. Lookups take twice as long without the cache.
    fn report() -> SweepReport {
        let points = [(Cache::On, 4), (Cache::Off, 8)].into_iter().flat_map(|(cache, millis)| {
            [point(0, cache, &[run(millis, None)]), point(20, cache, &[run(millis, Some(16))])]
        });
        SweepReport::new(&Line::parse_from(["sweep", "--repeats", "1"]).args, points.collect())
    }

    #[test]
    fn a_point_has_the_medians_and_total_counts_of_its_repeats() {
        let point = point(20, Cache::On, &[run(4, Some(16)), run(8, Some(16)), run(6, None)]);
        let lookups = point.latencies[&Request::Lookup];
        assert_eq!((lookups.count, lookups.mean_ms.min.round(), lookups.mean_ms.max.round()), (6, 4.0, 8.0));
        assert_eq!((lookups.mean_ms.median.round(), lookups.p99_ms.median.round()), (6.0, 6.0));
        assert_eq!((point.hits_percent.median, point.retries), (50.0, 3));
        assert_eq!(point.latencies[&Request::Trade].count, 2, "a repeat without trades says nothing about trades");
        assert!(!point.latencies.contains_key(&Request::Query));
    }

    #[test]
    fn a_report_can_be_read_back_and_a_single_measurement_has_no_range() {
        let report = report();
        let text = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<SweepReport>(&text).unwrap(), report);
        let text = report.to_text(false);
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let trades: Vec<_> =
            text.lines().map(words).filter(|words| words.first().is_some_and(|it| it == "trade")).collect();
        assert_eq!(trades.len(), 2, "{text}");
        assert_eq!(trades[1][..6], ["trade", "20", "cache", "off", "-", "1"], "{text}");
        assert!(!trades[1][6].contains('('), "{text}");
    }
}
