//! Performance goals, and which of them a run met.

use crate::{
    plan::{BARE, LOOKUPS},
    report::point::Point,
};

/// A figure, its unit, and the goal for it.
enum Goal {
    AtLeast(f64, &'static str, f64),
    AtMost(f64, &'static str, f64),
}

/// One sentence for each goal of this row. `all` are the rows of the same run.
pub fn verdicts(point: &Point, all: &[Point]) -> Vec<String> {
    let found = point.rate_per_s.median;
    let rate = |min| Goal::AtLeast(found, "per second", min);
    let p99 = |max| Goal::AtMost(point.p99_ms.median, "ms p99", max);
    let is_large_batch = |point: &Point| point.name.starts_with("batch-") && point.name != "batch-64";
    let share_of = |name: &str, unit, percent_min| {
        let others = all.iter().filter(|other| other.name == name);
        others.map(|other| Goal::AtLeast(100.0 * found / other.rate_per_s.median, unit, percent_min)).collect()
    };
    let goals = match point.name.as_str() {
        "trades-1" => vec![rate(2_000.0), Goal::AtMost(point.p50_ms.median, "ms p50", 0.5)],
        "trades-64" => {
            let replicas = ["leader", "follower_a", "follower_b"];
            let written: f64 = replicas.iter().filter_map(|name| point.written_bytes_per_operation.get(*name)).sum();
            let bytes =
                point.sent_bytes.map(|sent| Goal::AtMost(written / sent as f64, "x the trade's size written", 12.0));
            let cpu = Goal::AtMost(point.cpu_us_total(), "us of CPU per trade", 60.0);
            [rate(30_000.0), p99(8.0), cpu].into_iter().chain(bytes).collect()
        }
        "trades-256" => vec![rate(40_000.0), p99(25.0)],
        "batch-64" => vec![rate(60_000.0)],
        "reads-64" => vec![rate(35_000.0)],
        LOOKUPS => share_of(BARE, "% of a bare web server", 80.0),
        "shop-baskets-64" | "shop-positions-64" => {
            share_of(&format!("postgres-{}", point.name), "% of PostgreSQL", 300.0)
        }
        // Of the large batches, only the fastest has goals.
        _ if is_large_batch(point)
            && !all.iter().any(|other| is_large_batch(other) && other.rate_per_s.median > found) =>
        {
            vec![rate(160_000.0), p99(115.0)]
        }
        _ => Vec::new(),
    };
    let verdict = |goal| match goal {
        Goal::AtLeast(found, unit, min) => format!("at least {min} {unit}: {} ({found:.0})", word(found >= min)),
        Goal::AtMost(found, unit, max) => format!("at most {max} {unit}: {} ({found:.2})", word(found <= max)),
    };
    goals.into_iter().map(verdict).collect()
}

/// How the tables say whether a goal is met.
pub fn word(is_met: bool) -> &'static str {
    if is_met { "met" } else { "MISSED" }
}
