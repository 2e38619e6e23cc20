//! The results of `bazaar sweep`.

use std::collections::BTreeMap;

use bazaar_protocol::status::summary::Spread;
use serde::{Deserialize, Serialize};

use crate::{
    load::{
        latency::LatencySummary,
        report::{LoadReport, Request},
        table::{ResultRow, results_table},
    },
    output::{
        Report,
        chart::{Chart, Series, svg_file},
        counted,
    },
};

/// Whether the frontend has a cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cache {
    /// The frontend at `--url`.
    On,
    /// The frontend at `--url-uncached`.
    Off,
}

impl Cache {
    /// The label of this setting in tables and charts.
    pub fn name(self) -> &'static str {
        match self {
            Self::On => "cache on",
            Self::Off => "cache off",
        }
    }
}

/// The latencies of one request type, for one probability on one frontend. Each repeat of the measurement gives one
/// mean and one value for each percentile. A [`Spread`] is the median and the range of those values.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RequestLatencies {
    /// Number of requests in all repeats.
    pub count: u64,
    pub mean_ms: Spread,
    pub p50_ms: Spread,
    pub p99_ms: Spread,
}

/// The results for one probability, with or without a cache.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// Probability of a trade after a lookup.
    pub probability_percent: u8,
    pub cache: Cache,
    /// The cache hit ratio.
    pub hits_percent: Spread,
    /// The time for all lookups, trades and order reads of one measurement.
    pub run_ms: Spread,
    /// Number of retries in all repeats.
    pub retries: u64,
    /// The latencies of each request type that was sent. At a probability of 0 %, there are only lookups.
    pub latencies: BTreeMap<Request, RequestLatencies>,
}

/// Collects the repeated measurements of one [`Point`]. Each list has one value per repeat.
#[derive(Debug, Default)]
pub(super) struct Measurements {
    hits_percent: Vec<f64>,
    run_ms: Vec<f64>,
    retries: u64,
    /// For each request type, the count and latencies of each repeat that sent any.
    latencies: BTreeMap<Request, Vec<(u64, LatencySummary)>>,
}

impl Measurements {
    /// Adds the results of one repeat.
    pub(super) fn add(&mut self, report: &LoadReport) {
        let hits = report.cache.hit as f64 / report.lookup.count.max(1) as f64;
        // Convert the share to a percentage with one decimal place.
        self.hits_percent.push((hits * 1_000.0).round() / 10.0);
        self.run_ms.push((report.elapsed_s * 1_000.0).round());
        for request in Request::ALL {
            let stats = report.stats(request);
            self.retries += stats.retries;
            // Skip a repeat that sent no request of this type, because it would count as a latency of 0.
            if stats.count > 0 {
                self.latencies.entry(request).or_default().push((stats.count, stats.latencies.summary()));
            }
        }
    }

    /// Reduces the repeats to their medians and ranges. Panics if no repeat was added.
    pub(super) fn point(&self, probability_percent: u8, cache: Cache) -> Point {
        Point {
            probability_percent,
            cache,
            hits_percent: spread(self.hits_percent.iter().copied()),
            run_ms: spread(self.run_ms.iter().copied()),
            retries: self.retries,
            latencies: self.latencies.iter().map(|(request, repeats)| (*request, combine(repeats))).collect(),
        }
    }
}

/// Combines the repeats of one request type. Each is a request count and a latency summary.
fn combine(repeats: &[(u64, LatencySummary)]) -> RequestLatencies {
    let summaries = || repeats.iter().map(|(_, summary)| summary);
    RequestLatencies {
        count: repeats.iter().map(|(count, _)| count).sum(),
        mean_ms: spread(summaries().map(|summary| summary.mean_ms)),
        p50_ms: spread(summaries().map(|summary| summary.p50_ms)),
        p99_ms: spread(summaries().map(|summary| summary.p99_ms)),
    }
}

/// The median and the range of one value from each repeat. Panics if there are no values.
fn spread(values: impl Iterator<Item = f64>) -> Spread {
    Spread::of(values).expect("there is at least one repeat")
}

/// The settings and the results of a sweep. This is also the JSON output of `bazaar sweep`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SweepReport {
    pub clients: u64,
    /// Lookups per measurement.
    pub requests: u64,
    /// Measurements per point.
    pub repeats: u64,
    pub seed: u64,
    /// Number of CPUs available to the client.
    pub processors: usize,
    /// The results, in ascending order of probability. For each probability, the point with the cache comes first.
    pub points: Vec<Point>,
}

impl SweepReport {
    /// An SVG document that charts the mean and p99 latency of one request type.
    pub(super) fn latency_charts(&self, request: Request) -> String {
        let chart = |title: &str, value: fn(&RequestLatencies) -> Spread| {
            self.chart(format!("{title} per {}", request.name()), "latency (ms)", |point| {
                point.latencies.get(&request).map(value)
            })
        };
        let charts =
            [chart("Mean", |latencies| latencies.mean_ms), chart("99th percentile", |latencies| latencies.p99_ms)];
        svg_file(&format!("Latency by probability of a trade: {}", request.name()), &charts)
    }

    /// An SVG document that shows how long a whole measurement took at each probability.
    pub(super) fn run_chart(&self) -> String {
        svg_file(
            "Time of a run by probability of a trade",
            &[self.chart("Whole run".into(), "time (ms)", |point| Some(point.run_ms))],
        )
    }

    /// Charts the median of `value` against trade probability, with one line per frontend. Omits points for which
    /// `value` returns `None`.
    fn chart(&self, title: String, y_label: &'static str, value: impl Fn(&Point) -> Option<Spread>) -> Chart {
        let mut lines = BTreeMap::new();
        for point in &self.points {
            let line = lines.entry(point.cache).or_insert(Series { name: point.cache.name(), points: Vec::new() });
            if let Some(spread) = value(point) {
                line.points.push((f64::from(point.probability_percent), spread.median));
            }
        }
        Chart::new(title, "probability of a trade after a lookup (%)", y_label, lines.into_values().collect())
    }

    /// The line below the tables, which says how the results were measured.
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

    /// The table row for one type of request at one point, or `None` if no such request was sent at that point.
    fn latency_row(&self, request: Request, point: &Point) -> Option<ResultRow> {
        let latencies = point.latencies.get(&request)?;
        let hits = if request == Request::Lookup { format!("{:.1}", point.hits_percent.median) } else { "-".into() };
        let row = ResultRow::default()
            .cell("REQUEST", request.name())
            .cell("TRADES %", point.probability_percent)
            .cell("CACHE", point.cache.name())
            .cell("HITS %", hits)
            .cell("COUNT", latencies.count)
            .cell("MEAN MS", self.format(&latencies.mean_ms))
            .cell("P50 MS", self.format(&latencies.p50_ms))
            .cell("P99 MS", self.format(&latencies.p99_ms));
        Some(row)
    }

    /// Formats a median, followed by its range if each point was measured more than once.
    fn format(&self, spread: &Spread) -> String {
        if self.repeats == 1 { format!("{:.2}", spread.median) } else { format!("{spread:.2}") }
    }
}

impl Report for SweepReport {
    fn to_text(&self, colour: bool) -> String {
        let mut latencies = Vec::new();
        for request in Request::ALL {
            latencies.extend(self.points.iter().filter_map(|point| self.latency_row(request, point)));
        }
        let runs = self.points.iter().map(|point| {
            ResultRow::default()
                .cell("TRADES %", point.probability_percent)
                .cell("CACHE", point.cache.name())
                .cell("WHOLE RUN MS", format!("{:.0}", point.run_ms))
        });
        format!("{}\n\n{}\n\n{}", results_table(latencies, colour), results_table(runs, colour), self.setup())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use stock_bazaar::retry::Attempted;

    use super::*;

    /// Each run has two lookups, one of them a cache hit, and optionally a trade.
    fn point(cache: Cache, repeats: &[(u64, Option<u64>)]) -> Point {
        let request = |retries, millis| Attempted { result: Ok(()), retries, elapsed: Duration::from_millis(millis) };
        let mut measurements = Measurements::default();
        for (lookup_ms, trade_ms) in repeats {
            let mut report = LoadReport::default();
            (0..2).for_each(|retries| report.add(Request::Lookup, &request(retries, *lookup_ms), Duration::ZERO));
            trade_ms.iter().for_each(|millis| report.add(Request::Trade, &request(0, *millis), Duration::ZERO));
            report.cache.hit = 1;
            report.elapsed_s = *lookup_ms as f64 / 4.0;
            measurements.add(&report);
        }
        measurements.point(20, cache)
    }

    #[test]
    fn a_point_has_the_medians_and_total_counts_of_its_repeats() {
        let point = point(Cache::On, &[(4, Some(16)), (8, Some(16)), (6, None)]);
        let lookups = point.latencies[&Request::Lookup];
        assert_eq!((lookups.count, lookups.mean_ms.min.round(), lookups.mean_ms.max.round()), (6, 4.0, 8.0));
        assert_eq!((lookups.mean_ms.median.round(), lookups.p99_ms.median.round()), (6.0, 6.0));
        assert_eq!(lookups.p50_ms.median.round(), 6.0);
        assert_eq!((point.hits_percent.median, point.retries), (50.0, 3));
        assert_eq!(point.run_ms, Spread { median: 1_500.0, min: 1_000.0, max: 2_000.0 });
        assert_eq!(point.latencies[&Request::Trade].count, 2, "a repeat without trades says nothing about trades");
        assert!(!point.latencies.contains_key(&Request::OrderRead));
    }

    #[test]
    fn a_report_can_be_read_back_and_a_single_measurement_has_no_range() {
        let points = [Cache::On, Cache::Off].map(|cache| point(cache, &[(4, Some(16))])).into();
        let report = SweepReport { clients: 5, requests: 2, repeats: 1, seed: 1, processors: 2, points };
        let text = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<SweepReport>(&text).unwrap(), report);
        let text = report.to_text(false);
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let trades: Vec<_> =
            text.lines().map(words).filter(|words| words.first().is_some_and(|it| it == "trade")).collect();
        assert_eq!(trades.len(), 2, "{text}");
        assert_eq!(trades[1][..6], ["trade", "20", "cache", "off", "-", "1"], "{text}");
        assert_eq!(trades[1].len(), 9, "{text}");
        assert!(trades[1][6..].iter().all(|ms| ms.parse::<f64>().unwrap().round() == 16.0), "{text}");
    }

    /// Three repeats at 20 %, whose figures all differ.
    fn repeated() -> SweepReport {
        let spread = |median| Spread { median, min: median - 1.0, max: median + 1.0 };
        let latencies = RequestLatencies { count: 6, mean_ms: spread(2.0), p50_ms: spread(4.0), p99_ms: spread(8.0) };
        let point = Point {
            probability_percent: 20,
            cache: Cache::On,
            hits_percent: spread(50.0),
            run_ms: spread(70.0),
            retries: 0,
            latencies: [(Request::Lookup, latencies)].into(),
        };
        SweepReport { clients: 5, requests: 2, repeats: 3, seed: 1, processors: 4, points: vec![point] }
    }

    #[test]
    fn repeated_measurements_are_printed_with_their_ranges() {
        let expected = " REQUEST  TRADES %  CACHE     HITS %  COUNT  MEAN MS           P50 MS            P99 MS
 lookup   20        cache on  50.0    6      2.00 (1.00-3.00)  4.00 (3.00-5.00)  8.00 (7.00-9.00)

 TRADES %  CACHE     WHOLE RUN MS
 20        cache on  70 (69-71)

5 clients, 2 lookups per measurement, median (and range) of 3 measurements per point, 4 processors";
        assert_eq!(repeated().to_text(false), expected);
    }

    #[test]
    fn the_charts_show_the_medians() {
        let chart = |title: &str, y_label, median| {
            let line = Series { name: "cache on", points: vec![(20.0, median)] };
            Chart::new(title.into(), "probability of a trade after a lookup (%)", y_label, vec![line])
        };
        let charts =
            [chart("Mean per lookup", "latency (ms)", 2.0), chart("99th percentile per lookup", "latency (ms)", 8.0)];
        let title = "Latency by probability of a trade: lookup";
        assert_eq!(repeated().latency_charts(Request::Lookup), svg_file(title, &charts));
        let title = "Time of a run by probability of a trade";
        assert_eq!(repeated().run_chart(), svg_file(title, &[chart("Whole run", "time (ms)", 70.0)]));
    }

    #[test]
    fn each_frontend_has_its_own_line() {
        let points = vec![point(Cache::On, &[(4, None)]), point(Cache::Off, &[(8, None)])];
        let chart = SweepReport { points, ..repeated() }.run_chart();
        let places = ["cache on: 1000.00", "cache off: 2000.00"].map(|tooltip| chart.find(tooltip).expect(tooltip));
        assert!(places.is_sorted(), "the line with the cache comes first: {chart}");
    }
}
