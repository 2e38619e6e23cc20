//! Prometheus scrapes a cluster with TLS and tokens, using the settings from the operations guide.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    ports::Ports,
    process::{Process, program},
    project, wait_until,
};
use serde_json::Value;

use super::{adapt, block};

#[tokio::test]
#[cfg_attr(not(feature = "prometheus"), ignore = "needs Prometheus")]
async fn prometheus_reads_every_process_with_the_certificate_of_the_monitor() -> Result<()> {
    let prometheus = program("prometheus").context("prometheus not found (Debian: prometheus)")?;
    let mut cluster = Cluster::prepare("")?;
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;

    let directory = cluster.directory().join("prometheus");
    fs::create_dir_all(directory.join("bazaar"))?;
    for file in ["ca.pem", "monitor.pem", "monitor.key"] {
        fs::copy(cluster.certificate(file), directory.join("bazaar").join(file))?;
    }
    fs::copy(project().join("deploy/monitoring/alerts.yml"), directory.join("alerts.yml"))?;
    let mut guide = block("operations.md", "scrape_configs:")?;
    let replicas = [1, 2, 3].map(|id| (Name::Replica(id), 16_025 + id));
    for (name, port) in [(Name::Frontend(1), 8_082), (Name::Catalog, 8_087)].into_iter().chain(replicas) {
        let address = cluster.metrics_url(name).replace("https://", "").replace("/metrics", "");
        // Quoted differently, so that a later step cannot replace it again.
        guide = adapt(guide, &[(&format!("\"127.0.0.1:{port}\""), &format!("'{address}'"))])?;
    }
    // Grafana's rates cover a minute by default, and need several samples in it.
    ensure!(guide.matches("scrape_interval: 15s").count() == 3, "a job has Prometheus's default interval of a minute");
    fs::write(directory.join("prometheus.yml"), guide.replace("scrape_interval: 15s", "scrape_interval: 1s"))?;

    let ports = Ports::take()?;
    let address = format!("127.0.0.1:{}", ports.get(0));
    let arguments = [
        format!("--config.file={}/prometheus.yml", directory.display()),
        format!("--storage.tsdb.path={}/data", directory.display()),
        format!("--web.listen-address={address}"),
    ];
    let prometheus = Process::start(&prometheus.to_string_lossy(), arguments, &directory.join("log"))?;
    let get = async |path: &str| -> Option<Value> {
        cluster.client().get(format!("http://{address}/api/v1/{path}")).send().await.ok()?.json().await.ok()
    };
    let has_all = || async {
        get("query?query=count(bazaar_build_info)").await.filter(|found| found["data"]["result"][0]["value"][1] == "5")
    };
    let waited = wait_until("Prometheus has the metrics of five processes", has_all).await;
    let targets = get("targets").await.unwrap_or_default();
    waited.map(drop).with_context(|| format!("{targets:#}\n{}", prometheus.output()))
}
