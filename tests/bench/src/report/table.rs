//! Formats the results as text.

use std::{collections::BTreeMap, iter};

use comfy_table::{Table, presets};

use crate::{
    measure::{machine::Machine, repeat::Timing},
    report::{
        document::Document,
        point::{NOISE_PERCENT_MAX, Point},
    },
};

/// Groups of processes, in the order of their columns.
const GROUPS: [&str; 9] =
    ["frontend", "catalog", "leader", "follower_a", "follower_b", "primary", "standbys", "http", "client"];

pub fn show(document: &Document) -> String {
    let Document { machine, timing, points, notes, failures, .. } = document;
    let Machine { time, revision, binaries, cores, processor, kernel, file_system, sync_us } = machine;
    let revision = revision.as_deref().unwrap_or("unknown");
    let both: Vec<&Point> = points
        .iter()
        .flat_map(|point| iter::once(point).chain(point.postgres.as_deref()).chain(point.postgres_over_http.as_deref()))
        .collect();
    let mut parts = vec![
        format!(
            "{time}, checkout {revision}, binaries in {binaries}: {cores} cores ({processor}), Linux {kernel}, {file_system}, \
             {sync_us} microseconds per fsync\n"
        ),
        rates(&both, *timing),
        details("lookup latency, microseconds", &["p50", "p99"], &both, |point| &point.lookups_us),
        details("CPU time per operation, microseconds", &GROUPS, &both, |point| &point.cpu_us_per_operation),
    ];
    if both.iter().any(|point| point.is_noisy()) {
        parts.push(format!(
            "NOISY: others used more than {NOISE_PERCENT_MAX} % of the CPU; measure again when it is idle"
        ));
    }
    parts.push(summary(points));
    parts.extend(notes.iter().map(|note| format!("note: {note}")));
    parts.extend(failures.iter().map(|failure| format!("FAILED: {failure}")));
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

/// The table of the README and of `docs/internals/performance.md`, in Markdown.
fn summary(points: &[Point]) -> String {
    let cell = |point: Option<&Point>| {
        point.map_or(String::new(), |point| format!("{:.0} ({:.1})", point.rate_per_s.median, point.p99_ms.median))
    };
    let rows = points.iter().map(|point| {
        let systems = [Some(point), point.postgres_over_http.as_deref(), point.postgres.as_deref()];
        iter::once(point.label.clone()).chain(systems.map(cell)).collect::<Vec<_>>()
    });
    let mut table = Table::new();
    let header = ["workload", "stock bazaar", "PostgreSQL over HTTP", "PostgreSQL alone"];
    table.load_style(presets::ASCII_MARKDOWN).force_no_tty().set_header(header).add_rows(rows);
    format!("requests per second (99th percentile in milliseconds)\n\n{table}\n")
}

fn rates(points: &[&Point], Timing { warm_up_s, duration_s, repeats }: Timing) -> String {
    let rows = points.iter().map(|point| {
        vec![
            point.name.clone(),
            point.clients.to_string(),
            format!("{:.0}", point.rate_per_s),
            format!("{:.2}", point.p50_ms),
            format!("{:.2}", point.p99_ms),
            format!("{:.0}", point.busy_percent.median),
            format!("{:.1}{}", point.others_percent, if point.is_noisy() { " NOISY" } else { "" }),
            point.ratio_over_http().map_or(String::new(), |ratio| format!("{ratio:.2}")),
            point.ratio().map_or(String::new(), |ratio| format!("{ratio:.2}")),
        ]
    });
    let mut title = format!("median (min-max) of {repeats} runs of {duration_s} s, after {warm_up_s} s of warm-up");
    if let Some(long) = points.iter().find(|point| !point.minutes.is_empty()) {
        title += &format!("; the row '{}' has {} runs back to back", long.name, long.minutes.len());
    }
    let columns = ["clients", "rate/s", "p50 ms", "p99 ms", "cpu %", "other load %", "x over http", "x postgresql"];
    table(&title, &columns, rows)
}

/// A table of the rows and columns that have figures.
fn details(title: &str, columns: &[&str], points: &[&Point], figures: fn(&Point) -> &BTreeMap<String, f64>) -> String {
    let mut columns = columns.to_vec();
    columns.retain(|name| points.iter().any(|point| figures(point).contains_key(*name)));
    let rows = points.iter().filter(|point| !figures(point).is_empty()).map(|point| {
        let cell = |name: &&str| figures(point).get(*name).map_or(String::new(), |value| format!("{value:.1}"));
        [point.name.clone()].into_iter().chain(columns.iter().map(cell)).collect()
    });
    table(title, &columns, rows)
}

/// Each row starts with its name. Without rows, the text is empty.
fn table(title: &str, columns: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    let header = ["row"].iter().chain(columns).map(|name| name.to_uppercase());
    table.load_style(presets::NOTHING).force_no_tty().set_header(header).add_rows(rows);
    if table.is_empty() { String::new() } else { format!("{title}\n{}\n", table.trim_fmt()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{plan::rows, report::point::tests::one};

    #[test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
    fn the_text_has_figures_ratios_and_failures() {
        let mut document = Document::new(Timing::QUICK).unwrap();
        let runs = |rate| vec![one(rate, 0.03, 50.0)];
        document.points.push(Point::compared(&rows()[0], runs(300.0), runs(100.0), runs(50.0)));
        document.failures.push("batches: disk full".into());
        let text = show(&document).split_whitespace().collect::<Vec<_>>().join(" ");
        for expected in [
            "51.0 NOISY 6.00 3.00 PostgreSQL alone",
            "| 1 client, trades | 300 (7.0) | 50 (7.0) | 100 (7.0) |",
            "ROW P50 P99 hot-trades-1 90.0 400.0",
            "ROW LEADER CLIENT hot-trades-1 30.0 10.0",
            "FAILED: batches: disk full",
        ] {
            assert!(text.contains(expected), "'{expected}' is missing: {text}");
        }
    }
}
