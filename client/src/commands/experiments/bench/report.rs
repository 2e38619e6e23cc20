//! The results of `bazaar bench`.

use std::time::Duration;

use serde::Serialize;

use super::{
    BenchArgs, Kind,
    series::{Point, Series},
};
use crate::{
    load::{
        latency::{LatencySummary, ms},
        stats::{Errors, per_second},
        table::{ResultRow, results_table},
    },
    output::Report,
};

/// How a benchmark decided when to send its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Loop {
    /// Each connection sent a request after the response to the previous one.
    Closed,
    /// Requests were sent on a schedule.
    Open,
}

/// The settings and the results of a benchmark. This is also the JSON output of `bazaar bench`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct BenchReport {
    pub url: String,
    pub kind: Kind,
    #[serde(rename = "loop")]
    pub load: Loop,
    pub connections: u64,
    pub threads: usize,
    /// The number of trades in each batch, or `None` if the requests were not batches.
    pub batch_size: Option<usize>,
    /// The duration of the measurement that the user asked for.
    pub duration_s: u64,
    pub warm_up_s: u64,
    /// How long the measurement really took, without the warm-up.
    pub measured_s: f64,
    /// The number of requests that got a response, including error responses.
    pub requests: u64,
    pub requests_per_s: f64,
    /// The number of trades that were accepted, plus the stocks and orders that were read.
    pub operations: u64,
    /// Operations per second.
    pub rate_per_s: f64,
    /// The rate that the user asked for with `--rate`, if any.
    pub wanted_requests_per_s: Option<u64>,
    /// Whether the server kept up with `--rate`. `None` without that flag.
    pub wanted_rate_reached: Option<bool>,
    /// The number of requests that were due during the measurement, minus the number of responses. The latencies do not
    /// include unanswered requests. `None` without `--rate`.
    pub unanswered: Option<u64>,
    #[serde(flatten)]
    pub latency: LatencySummary,
    /// The CPU time that the benchmark itself used per answered request, in microseconds.
    pub client_cpu_us_per_request: f64,
    pub errors: Errors,
    /// One point per second.
    pub series: Vec<Point>,
}

impl BenchReport {
    /// Makes the report of a finished benchmark. `cpu` is the CPU time that this process used during the measurement.
    pub fn new(url: &str, args: &BenchArgs, series: Series, cpu: Duration) -> Self {
        let Series { total, measured, points, .. } = series;
        let measured_s = measured.as_secs_f64();
        let due = args.rate.map(|rate| rate * args.duration_s);
        let unanswered = due.map(|due| due.saturating_sub(total.count));
        let wanted_rate_reached = due.zip(unanswered).map(|(due, unanswered)| kept_up(due, unanswered));
        let cpu_us = cpu.as_secs_f64() * 1e6;
        Self {
            url: url.to_owned(),
            kind: args.kind,
            load: if args.rate.is_some() { Loop::Open } else { Loop::Closed },
            connections: args.connections,
            threads: args.threads,
            batch_size: if args.kind == Kind::Batch { Some(args.batch_size) } else { None },
            duration_s: args.duration_s,
            warm_up_s: args.warm_up_s,
            measured_s,
            requests: total.count,
            requests_per_s: per_second(total.count, measured_s),
            operations: total.operations,
            rate_per_s: per_second(total.operations, measured_s),
            wanted_requests_per_s: args.rate,
            wanted_rate_reached,
            unanswered,
            latency: total.latencies.summary(),
            client_cpu_us_per_request: if total.count == 0 { 0.0 } else { cpu_us / total.count as f64 },
            series: points,
            errors: total.errors,
        }
    }

    /// The number of errors of all kinds during the measurement.
    pub fn errors_total(&self) -> u64 {
        self.errors.values().sum()
    }

    /// The kind of the requests as the table shows it, such as `trade` or `batch of 64`.
    fn kind_text(&self) -> String {
        let kind = self.kind.name();
        self.batch_size.map_or(kind.clone(), |size| format!("{kind} of {size}"))
    }

    /// A line that names the kind of loop and the rate that was reached. If the server did not keep up with `--rate`, a
    /// second line warns of that.
    fn load_text(&self) -> Vec<String> {
        let achieved = self.requests_per_s;
        let Some((wanted, unanswered)) = self.wanted_requests_per_s.zip(self.unanswered) else {
            return vec![format!("closed loop: {achieved:.0} requests/s")];
        };
        let mut lines =
            vec![format!("open loop: {achieved:.0} of {wanted} requests/s; latencies count from the scheduled time")];
        if self.wanted_rate_reached == Some(false) {
            lines.push(format!(
                "warning: the server did not keep up; {unanswered} of {} requests were not answered in time, and the \
                 latencies do not include them",
                wanted * self.duration_s
            ));
        }
        lines
    }
}

/// Whether the server kept up with a schedule of `due` requests. A few requests are always in flight when a measurement
/// ends, so 1 % of the requests, plus one, may be unanswered.
fn kept_up(due: u64, unanswered: u64) -> bool {
    unanswered <= due / 100 + 1
}

impl Report for BenchReport {
    fn to_text(&self, colour: bool) -> String {
        let row = ResultRow::default()
            .cell("KIND", self.kind_text())
            .cell("CONNECTIONS", self.connections)
            .cell("RATE/S", format!("{:.0}", self.rate_per_s))
            .percentiles(&self.latency)
            .cell("P99.9 MS", ms(self.latency.p999_ms))
            .cell("MAX MS", ms(self.latency.max_ms))
            .cell("OPERATIONS", self.operations)
            .cell("ERRORS", self.errors_total());
        let mut text = results_table([row], colour);
        for line in self.load_text() {
            text += &format!("\n{line}");
        }
        text += &format!("\nclient CPU time: {:.1} us per request", self.client_cpu_us_per_request);
        for (kind, count) in &self.errors {
            text += &format!("\n{count} x {kind}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{commands::experiments::bench::series::ThreadSecond, load::stats::RequestStats};

    #[derive(Parser)]
    struct Words {
        #[command(flatten)]
        args: BenchArgs,
    }

    /// A report of two seconds, each with this many responses. The n-th response took n milliseconds.
    fn report(flags: &[&str], responses: u64) -> BenchReport {
        let args = Words::parse_from([&["bench", "--duration-s", "2"], flags].concat()).args;
        let mut series = Series::new(1);
        for second in 1..=2 {
            let mut stats = RequestStats { operations: responses, ..RequestStats::default() };
            for millis in 1..=responses {
                stats.record(Duration::from_millis(millis));
            }
            series.add(ThreadSecond { second, elapsed: Duration::from_secs(1), stats });
        }
        BenchReport::new("http://127.0.0.1:8080", &args, series, Duration::from_millis(2))
    }

    #[test]
    fn a_closed_loop_reports_its_rate_and_cpu_time() {
        assert_eq!(report(&[], 0).client_cpu_us_per_request, 0.0, "without requests there is no mean");
        let report = report(&[], 500);
        assert_eq!((report.rate_per_s, report.client_cpu_us_per_request), (500.0, 2.0));
        let text = report.to_text(false);
        assert!(text.contains("\nclosed loop: ") && text.contains("500 requests/s"), "{text}");
        assert!(text.ends_with("\nclient CPU time: 2.0 us per request"), "{text}");
        let fields = serde_json::to_value(&report).unwrap();
        assert_eq!((&fields["loop"], &fields["wanted_requests_per_s"]), (&"closed".into(), &().into()));
        assert_eq!(fields["series"].as_array().unwrap().len(), 2);
    }

    #[test]
    fn a_rate_that_was_not_reached_is_a_warning() {
        let reached = report(&["--rate", "500"], 497);
        assert_eq!((reached.wanted_rate_reached, reached.unanswered), (Some(true), Some(6)));
        assert!(!reached.to_text(false).contains("warning"));
        let missed = report(&["--rate", "1000"], 500);
        assert_eq!((missed.wanted_rate_reached, missed.unanswered), (Some(false), Some(1_000)));
        let text = missed.to_text(false);
        assert!(text.contains("open loop: 500 of 1000 requests/s"), "{text}");
        assert!(text.contains("\nwarning: ") && text.contains("1000 of 2000 requests"), "{text}");
    }

    #[test]
    fn the_kind_includes_the_batch_size() {
        let report = report(&["--kind", "batch", "--batch-size", "7", "--rate", "9"], 3);
        assert_eq!(report.kind_text(), "batch of 7");
    }
}
