//! Progress messages on stderr.

use std::io::{Write as _, stderr};

use crate::report::point::Point;

pub fn report(line: &str) {
    // Continue even if stderr is closed.
    let _ = writeln!(stderr(), "{line}");
}

pub fn report_point(point: &Point) {
    let noise = if point.is_noisy() { "  NOISY" } else { "" };
    let Point { name, rate_per_s, p50_ms, p99_ms, .. } = point;
    let ratio = point.ratio().map_or(String::new(), |ratio| format!(", {ratio:.2} times PostgreSQL"));
    report(&format!("{name}: {rate_per_s:.0}/s, p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms{ratio}{noise}"));
}
