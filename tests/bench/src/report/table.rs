//! Formats the results as text.

use std::collections::BTreeMap;

use comfy_table::{Table, presets};

use crate::{
    bazaar::stages::STAGES,
    measure::{machine::Machine, repeat::Timing},
    report::{
        document::Document,
        goals::{verdicts, word},
        point::{NOISE_PERCENT_MAX, Point},
    },
};

/// Groups of processes, in the order of their columns.
const GROUPS: [&str; 10] =
    ["frontend", "catalog", "leader", "follower_a", "follower_b", "followers", "primary", "standbys", "bare", "client"];

pub fn show(document: &Document) -> String {
    let Document { machine, timing, points, notes, failures, .. } = document;
    let Machine { time, revision, cores, processor, memory_mib, kernel, file_system } = machine;
    let revision = revision.as_deref().unwrap_or("unknown");
    let stages = STAGES.map(|(name, ..)| name);
    let mut parts = vec![
        format!(
            "{time}, revision {revision}: {cores} cores ({processor}), {memory_mib} MiB, Linux {kernel}, {file_system}\n"
        ),
        rates(points, *timing),
        details("CPU time per operation, microseconds", &GROUPS, points, |point| &point.cpu_us_per_operation),
        details("bytes written to disk per operation", &GROUPS, points, |point| &point.written_bytes_per_operation),
        details("resident memory at the end of the row, MiB", &GROUPS, points, |point| &point.resident_mib),
        details("mean time of each stage of a trade, microseconds", &stages, points, |point| &point.stages_us),
        ratios(points),
        figures(document),
    ];
    if points.iter().any(Point::is_noisy) {
        parts.push(format!(
            "NOISY: others used more than {NOISE_PERCENT_MAX} % of the CPU; measure again when it is idle"
        ));
    }
    parts.extend(notes.iter().map(|note| format!("note: {note}")));
    parts.extend(failures.iter().map(|failure| format!("FAILED: {failure}")));
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

fn rates(points: &[Point], Timing { warm_up_s, duration_s, repeats }: Timing) -> String {
    let rows = points.iter().map(|point| {
        vec![
            point.name.clone(),
            point.clients.to_string(),
            format!("{:.0}", point.rate_per_s),
            format!("{:.2}", point.p50_ms),
            format!("{:.2}", point.p99_ms),
            point.errors.to_string(),
            format!("{:.0}", point.busy_percent.median),
            format!("{:.1}{}", point.others_percent, if point.is_noisy() { " NOISY" } else { "" }),
            verdicts(point, points).join("; "),
        ]
    });
    let title = format!("median (min-max) of {repeats} runs of {duration_s} s, after {warm_up_s} s of warm-up");
    table(&title, &["clients", "rate/s", "p50 ms", "p99 ms", "errors", "cpu %", "other load %", "goals"], rows)
}

/// A table of the rows and columns that have figures.
fn details(title: &str, columns: &[&str], points: &[Point], figures: fn(&Point) -> &BTreeMap<String, f64>) -> String {
    let mut columns = columns.to_vec();
    columns.retain(|name| points.iter().any(|point| figures(point).contains_key(*name)));
    let rows = points.iter().filter(|point| !figures(point).is_empty()).map(|point| {
        let cell = |name: &&str| figures(point).get(*name).map_or(String::new(), |value| format!("{value:.1}"));
        [point.name.clone()].into_iter().chain(columns.iter().map(cell)).collect()
    });
    table(title, &columns, rows)
}

/// Compares each row of PostgreSQL and etcd with the service's row that has as many clients.
fn ratios(points: &[Point]) -> String {
    let peers = points.iter().filter(|point| point.name.starts_with("postgres-") || point.name.starts_with("etcd-"));
    let rows = peers.filter_map(|theirs| {
        let kind = match theirs.name.rsplit_once('-')?.0 {
            "postgres-read" => "reads",
            "postgres-shop-baskets" => "shop-baskets",
            "postgres-shop-positions" => "shop-positions",
            _ => "trades",
        };
        let ours = points.iter().find(|point| point.name == format!("{kind}-{}", theirs.clients))?;
        let pairs = [(ours.rate_per_s, theirs.rate_per_s), (theirs.p50_ms, ours.p50_ms), (theirs.p99_ms, ours.p99_ms)];
        let ratios = pairs.map(|(one, other)| format!("{:.2}", one.median / other.median));
        Some([ours.name.clone(), theirs.name.clone()].into_iter().chain(ratios).collect())
    });
    table("how many times faster the bazaar is", &["compared with", "rate", "p50", "p99"], rows)
}

fn figures(document: &Document) -> String {
    let rows = document.figures.iter().flat_map(|(row, figures)| {
        figures.iter().map(|figure| {
            let goal = figure.goal_max.map(|max| format!("at most {max}: {}", word(figure.value <= max)));
            vec![row.clone(), figure.name.clone(), figure.value.to_string(), goal.unwrap_or_default()]
        })
    });
    table("other figures", &["figure", "value", "goal"], rows)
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
    use crate::report::{document::Figure, point::tests::one};

    #[test]
    fn the_text_has_figures_goals_ratios_and_failures_but_no_empty_tables() {
        let mut document = Document::new(Timing::QUICK).unwrap();
        let ours =
            [("trades-64", 2e3), ("reads-64", 50.0), ("batch-1000", 17e4), ("batch-8192", 9e4), ("lookups-64", 79.0)];
        for (name, rate) in
            ours.into_iter().chain(["bare-64", "postgres-read-64", "etcd-put-64"].map(|name| (name, 100.0)))
        {
            document.points.push(Point { sent_bytes: Some(40), ..Point::new(name, 64, vec![one(rate, 0.03, 50.0)]) });
        }
        for (name, rate) in [("shop-baskets-64", 290.0), ("postgres-shop-baskets-64", 100.0)] {
            document.points.push(Point::new(name, 64, vec![one(rate, 0.03, 0.0)]));
        }
        document.figures.insert("shop-accounts".into(), vec![Figure::new("peak, MiB", 600.504).at_most(600.0)]);
        document.failures.push("etcd: not found".into());
        let text = show(&document).split_whitespace().collect::<Vec<_>>().join(" ");
        for expected in [
            "51.0 NOISY at least 30000 per second: MISSED (2000); at most 8 ms p99: met (7.00)",
            "CPU per trade: met (40.00); at most 12 x the trade's size written: MISSED (12.50)",
            "at least 160000 per second: met (170000)",
            "at least 80 % of a bare web server: MISSED (79)",
            "ROW LEADER CLIENT trades-64 30.0 10.0",
            "reads-64 postgres-read-64 0.50 1.00 1.00 trades-64 etcd-put-64 20.00",
            "at least 300 % of PostgreSQL: MISSED (290)",
            "shop-baskets-64 postgres-shop-baskets-64 2.90",
            "shop-accounts peak, MiB 600.5 at most 600: MISSED",
            "FAILED: etcd: not found",
        ] {
            assert!(text.contains(expected), "'{expected}' is missing: {text}");
        }
        assert!(!text.contains("resident memory") && !text.contains("MISSED (90000)"), "{text}");
    }
}
