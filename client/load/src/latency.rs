//! Latency histograms and their summaries.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Serialize, Serializer};

/// The highest recordable latency: ten minutes. Longer ones are clamped.
const LATENCY_MICROS_MAX: u64 = 600_000_000;
/// The precision of a histogram. With three digits, a reported latency is within 0.1 % of the measured one.
const SIGNIFICANT_DIGITS: u8 = 3;

/// A histogram of latencies from one microsecond to ten minutes.
#[derive(Debug, Clone)]
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    /// Creates an empty histogram.
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, SIGNIFICANT_DIGITS);
        Self(histogram.expect("the bounds are constants and valid"))
    }
}

impl Latencies {
    /// Records a latency in microseconds, clamped to ten minutes.
    pub fn record(&mut self, latency: Duration) {
        self.0.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
    }

    /// The number of recorded latencies.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Computes the percentiles, mean and maximum, converting microseconds to milliseconds.
    pub fn summary(&self) -> LatencySummary {
        let at = |quantile: f64| self.0.value_at_quantile(quantile) as f64 / 1_000.0;
        LatencySummary {
            p50_ms: at(0.50),
            p90_ms: at(0.90),
            p99_ms: at(0.99),
            p999_ms: at(0.999),
            mean_ms: self.0.mean().round() / 1_000.0,
            max_ms: self.0.max() as f64 / 1_000.0,
        }
    }
}

/// In JSON, a histogram appears as its [`LatencySummary`].
impl Serialize for Latencies {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.summary().serialize(serializer)
    }
}

/// The percentiles, the mean and the maximum of a histogram, in milliseconds. `p999_ms` is the 99.9th percentile. All
/// values are 0 if the histogram is empty.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct LatencySummary {
    pub p50_ms: f64,
    pub p90_ms: f64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    pub mean_ms: f64,
    pub max_ms: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_exact_to_three_digits() {
        let mut latencies = Latencies::default();
        (1..=1_000).for_each(|millis| latencies.record(Duration::from_millis(millis)));
        let summary = latencies.summary();
        let near = |found: f64, wanted: f64| (found - wanted).abs() <= wanted / 1_000.0;
        assert!(near(summary.p50_ms, 500.0), "{summary:?}");
        assert!(near(summary.p90_ms, 900.0), "{summary:?}");
        assert!(near(summary.p99_ms, 990.0), "{summary:?}");
        assert!(near(summary.p999_ms, 999.0), "{summary:?}");
        assert!(near(summary.max_ms, 1_000.0), "{summary:?}");
        assert!(near(summary.mean_ms, 500.5), "{summary:?}");
    }

    #[test]
    fn an_empty_histogram_has_zeros_and_a_full_one_a_bound() {
        let mut all = Latencies::default();
        assert_eq!(all.summary(), LatencySummary::default());
        all.record(Duration::from_micros(2));
        assert_eq!(all.summary().max_ms, 0.002);
        all.record(Duration::from_secs(3_600));
        assert!(
            (600_000.0..=600_600.0).contains(&all.summary().max_ms),
            "a latency above the bound counts as the bound"
        );
    }
}
