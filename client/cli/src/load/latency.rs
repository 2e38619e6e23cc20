//! Times requests and prints their latencies.
//!
//! Besides the loads, `query`, `buy` and `sell` use this when `-n` repeats a request.

use std::time::{Duration, Instant};

pub use bazaar_load::{Latencies, LatencySummary};
use serde::Serialize;

use super::table::{ResultRow, results_table};

/// The maximum repeat count (`-n`) for a lookup or trade.
pub const REPEATS_MAX: u64 = 10_000_000;

impl ResultRow {
    /// Adds three cells: p50, p90 and p99 latency in milliseconds.
    pub fn percentiles(self, latency: &LatencySummary) -> Self {
        self.cell("P50 MS", ms(latency.p50_ms)).cell("P90 MS", ms(latency.p90_ms)).cell("P99 MS", ms(latency.p99_ms))
    }
}

/// Formats milliseconds with two decimals.
pub fn ms(value: f64) -> String {
    format!("{value:.2}")
}

/// The latencies of a request that was repeated with `-n`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Repeated {
    pub count: u64,
    #[serde(flatten)]
    pub latency: LatencySummary,
}

impl Repeated {
    /// Summarizes the latencies of a repeated request. Returns `None` if there are fewer than two latencies.
    pub fn of(latencies: &Latencies) -> Option<Self> {
        match latencies.count() {
            0 | 1 => None,
            count => Some(Self { count, latency: latencies.summary() }),
        }
    }

    /// Formats the number of requests and their latencies as a table with one row.
    pub fn to_text(&self, colour: bool) -> String {
        let row = ResultRow::default()
            .cell("REQUESTS", self.count)
            .percentiles(&self.latency)
            .cell("MAX MS", ms(self.latency.max_ms));
        results_table([row], colour)
    }
}

/// Returns `main`, the normal output of a command. If the request was repeated, a table of its latencies follows.
pub fn with_repeats(main: String, repeated: Option<&Repeated>, colour: bool) -> String {
    match repeated {
        Some(repeated) => format!("{main}\n\n{}", repeated.to_text(colour)),
        None => main,
    }
}

/// Runs a request and records its latency.
pub async fn timed<T>(latencies: &mut Latencies, request: impl Future<Output = T>) -> T {
    let start = Instant::now();
    let response = request.await;
    latencies.record(start.elapsed().max(Duration::from_micros(1)));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_repeated_request_gets_a_table_of_latencies() {
        let mut latencies = Latencies::default();
        assert_eq!(timed(&mut latencies, async { 7 }).await, 7);
        assert_eq!((latencies.count(), Repeated::of(&latencies)), (1, None));
        timed(&mut latencies, async {}).await;
        assert_eq!(Repeated::of(&latencies).unwrap().count, 2);

        let latency =
            LatencySummary { p50_ms: 0.5, p90_ms: 0.9, p99_ms: 1.0, p999_ms: 2.0, mean_ms: 0.7, max_ms: 3.126 };
        let table = " REQUESTS  P50 MS  P90 MS  P99 MS  MAX MS\n 2         0.50    0.90    1.00    3.13";
        assert_eq!(
            with_repeats("main".into(), Some(&Repeated { count: 2, latency }), false),
            format!("main\n\n{table}")
        );
    }
}
