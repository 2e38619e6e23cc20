//! Formats the results as text.

use std::{collections::BTreeMap, iter};

use comfy_table::{Table, presets};

use crate::{
    bazaar::stages::STAGES,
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
    let Machine { time, revision, cores, processor, memory_mib, kernel, file_system, sync_us } = machine;
    let revision = revision.as_deref().unwrap_or("unknown");
    let both: Vec<&Point> = points
        .iter()
        .flat_map(|point| iter::once(point).chain(point.postgres.as_deref()).chain(point.postgres_over_http.as_deref()))
        .collect();
    let ours: Vec<&Point> = points.iter().collect();
    let stages = STAGES.map(|(name, ..)| name);
    let mut parts = vec![
        format!(
            "{time}, revision {revision}: {cores} cores ({processor}), {memory_mib} MiB, Linux {kernel}, {file_system}, \
             {sync_us} microseconds for a sync\n"
        ),
        rates(&both, *timing),
        details("latency of lookups, microseconds", &["p50", "p99"], &both, |point| &point.lookups_us),
        details("CPU time per operation, microseconds", &GROUPS, &both, |point| &point.cpu_us_per_operation),
        details("bytes written to disk per operation", &GROUPS, &ours, |point| &point.written_bytes_per_operation),
        details("resident memory at the end of the row, MiB", &GROUPS, &ours, |point| &point.resident_mib),
        details("mean time of each stage of a trade, microseconds", &stages, &ours, |point| &point.stages_us),
        figures(document),
    ];
    if both.iter().any(|point| point.is_noisy()) {
        parts.push(format!(
            "NOISY: others used more than {NOISE_PERCENT_MAX} % of the CPU; measure again when it is idle"
        ));
    }
    parts.extend(notes.iter().map(|note| format!("note: {note}")));
    parts.extend(failures.iter().map(|failure| format!("FAILED: {failure}")));
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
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
            point
                .ratio()
                .zip(point.goal)
                .map_or(String::new(), |(ratio, goal)| format!("{goal}: {}", word(ratio >= goal))),
        ]
    });
    let title = format!("median (min-max) of {repeats} runs of {duration_s} s, after {warm_up_s} s of warm-up");
    let columns =
        ["clients", "rate/s", "p50 ms", "p99 ms", "cpu %", "other load %", "x over http", "x postgresql", "goal"];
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

fn word(is_met: bool) -> &'static str {
    if is_met { "met" } else { "MISSED" }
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
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
    fn the_text_has_figures_goals_ratios_and_failures_but_no_empty_tables() {
        let mut document = Document::new(Timing::QUICK).unwrap();
        let point = |name, rate| Point::new(name, 64, vec![one(rate, 0.03, 50.0)]);
        for (name, rate) in [("fast", 300.0), ("slow", 290.0)] {
            document.points.push(Point {
                postgres: Some(point("theirs", 100.0).into()),
                postgres_over_http: Some(point("http", 50.0).into()),
                goal: Some(3.0),
                ..point(name, rate)
            });
        }
        document.figures.insert("shop-accounts".into(), vec![Figure::new("peak, MiB", 600.504).at_most(600.0)]);
        document.failures.push("soak: disk full".into());
        let text = show(&document).split_whitespace().collect::<Vec<_>>().join(" ");
        for expected in [
            "51.0 NOISY 6.00 3.00 3: met theirs",
            "ROW P50 P99 fast 90.0 400.0",
            "2.90 3: MISSED",
            "ROW LEADER CLIENT fast 30.0 10.0",
            "shop-accounts peak, MiB 600.5 at most 600: MISSED",
            "FAILED: soak: disk full",
        ] {
            assert!(text.contains(expected), "'{expected}' is missing: {text}");
        }
        assert!(!text.contains("resident memory"), "{text}");
    }
}
