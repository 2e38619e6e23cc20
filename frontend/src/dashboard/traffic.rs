//! Request rates, latencies and errors of this frontend, calculated from its metrics.

use std::collections::BTreeMap;

use bazaar_runtime::telemetry::metrics::Metric;

use crate::metrics;

/// The charts show this many seconds.
pub(crate) const CHART_SECONDS: f64 = 120.0;
/// A rate covers at least this many milliseconds. Updates can come faster, but a few requests in a fraction of a second
/// would make the rate jump.
const SAMPLE_MS_MIN: f64 = 900.0;

/// Metrics of one update, by name with labels.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Counters(BTreeMap<String, f64>);

impl Counters {
    /// Parses the frontend's metrics in the Prometheus text format.
    pub(crate) fn parse(text: &str) -> Self {
        let is_frontend = |line: &&str| line.starts_with("bazaar_frontend_");
        let pairs = text.lines().filter(is_frontend).filter_map(|line| line.rsplit_once(' '));
        Self(pairs.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect())
    }

    /// Returns the value of a metric without labels, or 0 if the metric is missing.
    fn get(&self, metric: &Metric) -> f64 {
        self.0.get(metric.name).copied().unwrap_or(0.0)
    }

    /// The number of lookups since startup, cached or not.
    fn lookups(&self) -> f64 {
        self.get(&metrics::CACHE_HITS) + self.get(&metrics::CACHE_MISSES) + self.get(&metrics::CACHE_BYPASSES)
    }

    /// The number of errors that clients have received since startup, by kind.
    fn errors(&self) -> BTreeMap<String, u64> {
        let prefix = format!("{}{{kind=\"", metrics::FAILURES.name);
        let kinds = self.0.iter().filter_map(|(name, count)| {
            Some((name.strip_prefix(&prefix)?.strip_suffix("\"}")?.to_owned(), *count as u64))
        });
        kinds.filter(|(_, count)| *count > 0).collect()
    }

    /// The histogram buckets of a request type, sorted: upper bound in seconds and cumulative count.
    fn buckets(&self, request: &str) -> Vec<(f64, f64)> {
        let prefix = format!("{}_bucket{{type=\"{request}\",le=\"", metrics::REQUEST_SECONDS.name);
        let mut buckets: Vec<(f64, f64)> = self
            .0
            .iter()
            .filter_map(|(name, count)| {
                let bound = name.strip_prefix(&prefix)?.strip_suffix("\"}")?;
                let bound = if bound == "+Inf" { f64::INFINITY } else { bound.parse().ok()? };
                Some((bound, *count))
            })
            .collect();
        buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
        buckets
    }
}

/// Estimates a latency quantile in milliseconds, for the requests between two readings of a histogram. `share` is 0.5
/// for the median. The value is interpolated linearly within its bucket. Returns `None` if there were no requests, or
/// if the quantile is above the last bound.
fn quantile_ms(before: &[(f64, f64)], after: &[(f64, f64)], share: f64) -> Option<f64> {
    // A bucket is a pair: an upper bound in seconds, and the number of requests that took at most that long.
    let earlier = |bound: f64| before.iter().find(|bucket| bucket.0 == bound).map_or(0.0, |bucket| bucket.1);
    let counts: Vec<(f64, f64)> = after.iter().map(|(bound, count)| (*bound, count - earlier(*bound))).collect();
    // `wanted` is the rank of the request at the quantile. The last bucket counts all requests.
    let wanted = counts.last().map(|(_, all)| all * share).filter(|wanted| *wanted > 0.0)?;
    let at = counts.iter().position(|(_, count)| *count >= wanted)?;
    let (bound, count) = counts[at];
    // `lower` and `below` are the bound and the count of the previous bucket.
    let (lower, below) = at.checked_sub(1).map_or((0.0, 0.0), |at| counts[at]);
    let seconds = lower + (bound - lower) * (wanted - below) / (count - below);
    // The last bucket has no upper bound, so nothing can be interpolated within it.
    if seconds.is_finite() { Some(seconds * 1_000.0) } else { None }
}

/// Throughput and latency of one request type.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct RequestStats {
    pub(crate) per_second: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
}

/// Requests per second at an update.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Sample {
    /// Milliseconds since the Unix epoch.
    pub(crate) at_ms: f64,
    pub(crate) trades: f64,
    pub(crate) lookups: f64,
}

/// The traffic of this frontend.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Traffic {
    /// Trades sent to the leader, including retries.
    pub(crate) trades: RequestStats,
    /// Lookups of single stocks.
    pub(crate) lookups: RequestStats,
    /// Oldest first.
    pub(crate) samples: Vec<Sample>,
    /// Number of errors since startup, by kind.
    pub(crate) errors: BTreeMap<String, u64>,
    /// The cache hit ratio since startup.
    pub(crate) cached: Option<f64>,
}

/// Calculates rates from successive metrics.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The time of the previous reading in milliseconds since the Unix epoch, and its values. `None` before the first
    /// reading.
    last: Option<(f64, Counters)>,
    /// The result of that reading.
    traffic: Traffic,
}

impl Meter {
    /// Takes a new reading of the metrics, and returns the traffic since the previous one. `at_ms` is the time of the
    /// reading in milliseconds since the Unix epoch.
    pub(crate) fn read(&mut self, at_ms: f64, counters: Counters) -> Traffic {
        if self.last.as_ref().is_some_and(|(last_at, _)| (0.0..SAMPLE_MS_MIN).contains(&(at_ms - last_at))) {
            return self.traffic.clone();
        }
        let mut samples = std::mem::take(&mut self.traffic.samples);
        let (last_at, last) = self.last.take().unwrap_or_else(|| (at_ms, counters.clone()));
        let seconds = (at_ms - last_at) / 1_000.0;
        let rate = |before: f64, after: f64| if seconds > 0.0 { (after - before).max(0.0) / seconds } else { 0.0 };
        let stats = |request: &str, per_second: f64| {
            let before = last.buckets(request);
            let after = counters.buckets(request);
            let [p50_ms, p99_ms] = [0.5, 0.99].map(|share| quantile_ms(&before, &after, share));
            RequestStats { per_second, p50_ms, p99_ms }
        };
        let trades =
            stats("trade", rate(last.get(&metrics::GATEWAY_SENT_TRADES), counters.get(&metrics::GATEWAY_SENT_TRADES)));
        let lookups = stats("lookup", rate(last.lookups(), counters.lookups()));
        if seconds > 0.0 {
            let trades = trades.per_second;
            let lookups = lookups.per_second;
            samples.push(Sample { at_ms, trades, lookups });
            samples.retain(|sample| at_ms - sample.at_ms <= CHART_SECONDS * 1_000.0);
        }
        self.traffic = Traffic {
            trades,
            lookups,
            samples,
            errors: counters.errors(),
            cached: Some(counters.lookups())
                .filter(|all| *all > 0.0)
                .map(|all| counters.get(&metrics::CACHE_HITS) / all),
        };
        self.last = Some((at_ms, counters));
        self.traffic.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(trades: u64, hits: u64, fast: u64, slow: u64) -> String {
        format!(
            "# TYPE bazaar_frontend_request_seconds histogram\n\
             bazaar_frontend_gateway_sent_trades_total {trades}\n\
             bazaar_frontend_cache_hits_total {hits}\n\
             bazaar_frontend_failures_total{{kind=\"no_leader\"}} 2\n\
             bazaar_unknown_total 7\n\
             bazaar_frontend_request_seconds_bucket{{type=\"trade\",le=\"0.001\"}} {fast}\n\
             bazaar_frontend_request_seconds_bucket{{type=\"trade\",le=\"0.002\"}} {}\n\
             bazaar_frontend_request_seconds_bucket{{type=\"trade\",le=\"+Inf\"}} {}\n",
            fast + slow,
            fast + slow,
        )
    }

    #[test]
    fn rates_cover_the_time_between_two_readings() {
        let mut meter = Meter::default();
        let first = meter.read(1_000.0, Counters::parse(&text(100, 10, 50, 0)));
        assert_eq!((first.trades.per_second, first.trades.p50_ms, first.samples.len()), (0.0, None, 0));
        let second = meter.read(3_000.0, Counters::parse(&text(300, 70, 140, 10)));
        assert_eq!((second.trades.per_second, second.lookups.per_second), (100.0, 30.0));
        assert_eq!(second.samples, [Sample { at_ms: 3_000.0, trades: 100.0, lookups: 30.0 }]);
        assert_eq!(meter.read(3_300.0, Counters::parse(&text(301, 70, 141, 10))), second, "too soon for a rate");
        assert_eq!(second.errors, BTreeMap::from([("no_leader".to_owned(), 2)]));
        assert_eq!((first.cached, Meter::default().read(0.0, Counters::default()).cached), (Some(1.0), None));
    }

    #[test]
    fn hits_misses_and_bypasses_are_all_lookups() {
        let counts =
            [(metrics::CACHE_HITS.name, 2), (metrics::CACHE_MISSES.name, 5), (metrics::CACHE_BYPASSES.name, 9)];
        let lines = counts.map(|(name, count)| format!("{name} {count}"));
        let mut meter = Meter::default();
        meter.read(0.0, Counters::default());
        let traffic = meter.read(1_000.0, Counters::parse(&lines.join("\n")));
        assert_eq!((traffic.lookups.per_second, traffic.cached), (16.0, Some(0.125)));
    }

    #[test]
    fn quantiles_cover_only_the_requests_between_two_readings() {
        let mut meter = Meter::default();
        meter.read(0.0, Counters::parse(&text(0, 0, 1_000, 0)));
        let traffic = meter.read(1_000.0, Counters::parse(&text(0, 0, 1_090, 10)));
        assert!((traffic.trades.p50_ms.unwrap() - 50.0 / 90.0).abs() < 1e-9);
        assert!((traffic.trades.p99_ms.unwrap() - 1.9).abs() < 1e-9);
        assert_eq!(traffic.lookups.p50_ms, None);
    }

    #[test]
    fn a_quantile_above_the_last_bound_is_unknown() {
        assert_eq!(quantile_ms(&[], &[(0.001, 0.0), (f64::INFINITY, 4.0)], 0.5), None);
    }

    #[test]
    fn old_samples_are_dropped() {
        let mut meter = Meter::default();
        for second in 0..200_u32 {
            meter.read(f64::from(second) * 1_000.0, Counters::default());
        }
        let samples = meter.read(200_000.0, Counters::default()).samples;
        assert_eq!((samples.len(), samples[0].at_ms), (121, 80_000.0));
    }

    #[test]
    fn each_bucket_is_compared_with_its_own_earlier_count() {
        let buckets = |fast, slow, all| [(0.25, fast), (0.5, slow), (f64::INFINITY, all)];
        let before = buckets(10.0, 30.0, 40.0);
        assert_eq!(quantile_ms(&before, &buckets(10.0, 34.0, 44.0), 0.5), Some(375.0));
        assert_eq!(quantile_ms(&before, &buckets(12.0, 32.0, 44.0), 0.5), Some(250.0));
    }

    #[test]
    fn no_rate_is_negative_and_no_error_is_listed_that_has_not_happened() {
        let mut meter = Meter::default();
        meter.read(0.0, Counters::parse(&text(5, 0, 0, 0)));
        let traffic = meter.read(1_000.0, Counters::parse("bazaar_frontend_failures_total{kind=\"no_leader\"} 0"));
        assert_eq!((traffic.trades.per_second, traffic.errors), (0.0, BTreeMap::new()));
    }
}
