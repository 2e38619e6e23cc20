//! The metrics that processes export match the code, the documentation, the alerts and the dashboard.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    cluster::{Cluster, Name},
    project,
};
use bazaar_runtime::telemetry::metrics::{DATA, Metric, MetricKind, PROCESS, SERVICE};
use serde_json::json;

type Table = &'static [&'static Metric];

/// Title, introduction and metrics of each section of `docs/reference/metrics.md`.
fn sections() -> [(&'static str, &'static str, Vec<Table>); 5] {
    [
        ("Every process", "Exported by all processes.", vec![SERVICE, PROCESS]),
        ("Processes with a data directory", "Exported by the catalog and the replicas.", vec![DATA]),
        ("Frontend", "Exported by `bazaar-frontend` on its admin listener.", vec![bazaar_frontend::metrics::METRICS]),
        ("Catalog", "Exported by `bazaar-catalog` on its only listener.", vec![bazaar_catalog::metrics::METRICS]),
        (
            "Order replica",
            "Exported by `bazaar-order-raft` on its admin listener.",
            vec![bazaar_order_raft::metrics::METRICS],
        ),
    ]
}

fn listed() -> BTreeMap<&'static str, &'static Metric> {
    sections().into_iter().flat_map(|(_, _, tables)| tables).flatten().map(|metric| (metric.name, *metric)).collect()
}

fn document() -> String {
    let mut text = String::from(
        "# Metrics\n\n\
         Every process exports these metrics at `GET /metrics` in the Prometheus format. Counters and gauges without labels exist from the start, with the value 0.\n\n\
         This file is generated from the code. Update it with `UPDATE_DOCS=1 scripts/test --all --test e2e metrics::`. [Operations](../guides/operations.md#monitoring) explains which metrics to watch first.\n",
    );
    for (title, introduction, tables) in sections() {
        let _ = write!(text, "\n## {title}\n\n{introduction}\n\n");
        for Metric { name, kind, labels, help, .. } in tables.iter().copied().flatten() {
            let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
            let _ = writeln!(text, "* `{name}{labels}` ({}): {help}", kind.as_str());
        }
    }
    text
}

#[test]
fn the_documentation_lists_all_metrics() -> Result<()> {
    let path = project().join("docs/reference/metrics.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, document())?;
    }
    ensure!(
        fs::read_to_string(&path)? == document(),
        "docs/reference/metrics.md is outdated; update it with the command in its second paragraph"
    );
    Ok(())
}

#[test]
fn metric_names_follow_prometheus_conventions() {
    let mut seen = BTreeSet::new();
    for metric in sections().iter().flat_map(|(_, _, tables)| tables.iter().copied().flatten()) {
        let name = metric.name;
        assert!(seen.insert(name), "{name} is declared twice");
        assert!(
            name.starts_with("bazaar_") || name.starts_with("process_"),
            "{name} has no prefix 'bazaar_' or 'process_'"
        );
        assert!(name.chars().all(|c| c.is_ascii_lowercase() || c == '_'), "{name}");
        assert_eq!(
            metric.kind == MetricKind::Counter,
            name.ends_with("_total"),
            "{name} is a {}",
            metric.kind.as_str()
        );
        for reserved in ["_count", "_sum", "_bucket", "_ms", "_millis", "_micros", "_kb", "_mb", "_percent"] {
            assert!(!name.ends_with(reserved), "{name} has a reserved suffix or a unit that is not a base unit");
        }
        assert!(metric.help.ends_with('.') && !metric.help.contains(['\n', '|']), "{name}: {}", metric.help);
    }
}

/// All files under a directory, excluding hidden files, `target` and `data`.
fn files(directory: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || name == "target" || name == "data" {
            continue;
        }
        if path.is_dir() { files(&path, found)? } else { found.push(path) }
    }
    Ok(())
}

#[test]
fn all_metrics_are_declared_in_a_table() -> Result<()> {
    let mut sources = Vec::new();
    files(project(), &mut sources)?;
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    ensure!(sources.len() > 100, "found only {} source files", sources.len());
    for path in sources {
        let text = fs::read_to_string(&path)?;
        for kind in ["counter", "gauge", "histogram"] {
            let is_used = text.contains(&format!("{kind}!("));
            ensure!(!is_used, "{} uses an undeclared metric; declare it with metric_table!", path.display());
        }
    }
    Ok(())
}

/// The metrics used in alerts or panels.
fn names_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("bazaar_") || word.starts_with("process_")).collect()
}

fn require_listed(what: &str, names: &BTreeSet<&str>) -> Result<()> {
    let listed = listed();
    for name in names {
        let of_histogram = ["_bucket", "_sum", "_count"].into_iter().find_map(|end| name.strip_suffix(end));
        let is_listed = listed.contains_key(name)
            || of_histogram
                .and_then(|stem| listed.get(stem))
                .is_some_and(|metric| metric.kind == MetricKind::Histogram);
        ensure!(is_listed, "{what} uses {name}, which no process exports");
    }
    Ok(())
}

#[test]
fn alerts_use_existing_metrics() -> Result<()> {
    let operations = fs::read_to_string(project().join("docs/guides/operations.md"))?;
    let sections: BTreeSet<String> = operations
        .lines()
        .filter_map(|line| line.strip_prefix("## ").or_else(|| line.strip_prefix("### ")))
        .map(|title| title.to_lowercase().replace(' ', "-"))
        .collect();
    for file in ["deploy/monitoring/alerts.yml", "deploy/monitoring/alerts_test.yml"] {
        require_listed(file, &names_in(&fs::read_to_string(project().join(file))?))?;
    }
    let alerts = fs::read_to_string(project().join("deploy/monitoring/alerts.yml"))?;
    let count = |what: &str| alerts.lines().filter(|line| line.trim_start().starts_with(what)).count();
    ensure!(count("- alert:") >= 12, "there are {} alerts", count("- alert:"));
    for part in ["expr:", "summary:", "description:", "runbook_url:"] {
        ensure!(count(part) == count("- alert:"), "an alert has no {part}");
    }
    for line in alerts.lines().filter(|line| line.contains("runbook_url:")) {
        let (_, section) =
            line.split_once("docs/guides/operations.md#").with_context(|| format!("no link to a section in {line}"))?;
        ensure!(sections.contains(section), "docs/guides/operations.md has no section {section}");
    }
    Ok(())
}

#[test]
fn the_dashboard_uses_existing_metrics() -> Result<()> {
    let text = fs::read_to_string(project().join("deploy/monitoring/grafana.json"))?;
    let dashboard: serde_json::Value = serde_json::from_str(&text)?;
    let panels = dashboard["panels"].as_array().context("the dashboard has no panels")?;
    let rows: Vec<_> = panels.iter().filter(|panel| panel["type"] == "row").map(|row| row["title"].as_str()).collect();
    assert_eq!(
        rows,
        ["Overview", "Trades", "Raft", "Catalog and caches", "Storage", "Processes"].map(Some),
        "the rows of the dashboard"
    );
    assert_eq!(dashboard["templating"]["list"][0]["type"], "datasource");
    let mut ids = BTreeSet::new();
    for panel in panels {
        ensure!(ids.insert(panel["id"].as_u64().context("a panel has no id")?), "two panels have the same id");
        for target in panel["targets"].as_array().into_iter().flatten() {
            let expression = target["expr"].as_str().context("a target has no expression")?;
            let names = names_in(expression);
            ensure!(!names.is_empty(), "{expression} uses no metric");
            require_listed("deploy/monitoring/grafana.json", &names)?;
        }
    }
    Ok(())
}

/// Name, type and help text of each exported metric.
fn shown(text: &str) -> BTreeMap<&str, (&str, &str)> {
    let mut helps = BTreeMap::new();
    let mut shown = BTreeMap::new();
    for line in text.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
            helps.insert(name, help);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            shown.insert(name, (kind, helps.get(name).copied().unwrap_or("")));
        }
    }
    shown
}

/// These metrics appear only after a rejected request, or with TLS.
const SHOWN_WITH_SECURITY: [&str; 2] = ["bazaar_auth_refusals_total", "bazaar_tls_certificate_not_after_seconds"];

/// Checks that a process exports exactly the metrics of these tables.
async fn require_tables(cluster: &Cluster, name: Name, tables: &[Table]) -> Result<()> {
    let response = cluster.client().get(cluster.metrics_url(name)).send().await?.error_for_status()?;
    let text = response.text().await?;
    let mut shown = shown(&text);
    let expected = tables.iter().copied().flatten().filter(|metric| !SHOWN_WITH_SECURITY.contains(&metric.name));
    for metric in expected {
        let found = shown.remove(metric.name).with_context(|| format!("{name} does not export {}", metric.name))?;
        assert_eq!(found, (metric.kind.as_str(), metric.help), "{name}: {}", metric.name);
        for label in metric.labels {
            let has = text.lines().any(|line| line.starts_with(metric.name) && line.contains(&format!("{label}=\"")));
            ensure!(has, "{name} exports {} without the label {label}", metric.name);
        }
    }
    ensure!(shown.is_empty(), "{name} exports undocumented metrics: {:?}", shown.keys());
    Ok(())
}

#[tokio::test]
async fn processes_export_exactly_the_documented_metrics() -> Result<()> {
    let cluster = Cluster::start().await?;
    // The error metric appears with the first error.
    let client = cluster.client();
    let missing = client.get(format!("{}/stocks/NotListed", cluster.url())).send().await?;
    assert_eq!(missing.status(), 404);
    require_tables(&cluster, Name::Frontend(1), &[SERVICE, PROCESS, bazaar_frontend::metrics::METRICS]).await?;
    require_tables(&cluster, Name::Catalog, &[SERVICE, PROCESS, DATA, bazaar_catalog::metrics::METRICS]).await?;
    for id in bazaar_harness::cluster::REPLICAS {
        let tables = [SERVICE, PROCESS, DATA, bazaar_order_raft::metrics::METRICS];
        require_tables(&cluster, Name::Replica(id), &tables).await?;
    }
    Ok(())
}

/// A follower that reported a lag of 0 would hide the leader's figure in a dashboard that averages them.
#[tokio::test]
async fn only_the_leader_reports_the_lag_of_a_member() -> Result<()> {
    let cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    for id in bazaar_harness::cluster::REPLICAS {
        for other in bazaar_harness::cluster::REPLICAS.into_iter().filter(|other| *other != id) {
            let metric = format!("bazaar_order_follower_lag_seconds{{replica=\"{other}\"}}");
            let lag = cluster.metric(Name::Replica(id), &metric).await?;
            ensure!(lag.is_nan() == (id != leader), "replica {id} has {metric} {lag}, and replica {leader} leads");
        }
    }
    Ok(())
}

#[tokio::test]
async fn each_trade_of_a_batch_counts_as_sent() -> Result<()> {
    let cluster = Cluster::start().await?;
    let orders = ["a", "b", "c"].map(|key| json!({"key": key, "name": "S1", "type": "buy", "quantity": 1}));
    let batch = cluster.client().post(format!("{}/orders/batch", cluster.url())).json(&json!({ "orders": orders }));
    batch.send().await?.error_for_status()?;
    let trades = cluster.metric(Name::Frontend(1), "bazaar_frontend_gateway_sent_trades_total").await?;
    let requests = cluster.metric(Name::Frontend(1), "bazaar_frontend_gateway_sent_trade_requests_total").await?;
    // Both counters include retries.
    ensure!(requests > 0.0 && trades as u64 == 3 * requests as u64, "{trades} trades in {requests} requests");
    Ok(())
}
