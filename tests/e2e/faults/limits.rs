//! The service keeps running when logs cannot be written, or open files or threads run out.

use std::{
    fs::{self, File},
    net::{TcpListener, TcpStream},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name};
use reqwest::StatusCode;

/// Runs a program as a user without other processes, to whom limits apply, but who may read and write all files.
const AS_LIMITED_USER: [&str; 4] =
    ["setpriv", "--ruid=54321", "--bounding-set=-sys_resource,-sys_admin", "--inh-caps=-all"];
const OPEN_FILES: usize = 256;

#[tokio::test]
async fn unwritable_logs_and_traces_do_not_block_processes() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    let pipe = cluster.folder().join("pipe");
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success(), "cannot create a pipe");
    // Open at both ends and full. Nothing reads it.
    let _reader = File::options().read(true).write(true).open(&pipe)?;
    let into = format!("of={}", pipe.display());
    Command::new("dd").args(["if=/dev/zero", &into, "oflag=nonblock", "bs=4096"]).stderr(Stdio::null()).status()?;
    // Accepts connections, but never answers.
    let collector = TcpListener::bind("127.0.0.1:0")?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT=http://{}", collector.local_addr()?);
    for name in cluster.names() {
        let log = if matches!(name, Name::Replica(_)) {
            "/dev/full"
        } else {
            pipe.to_str().context("the path is not UTF-8")?
        };
        let command = format!("exec \"$@\" 2>'{log}'");
        let prefix = ["env", &endpoint, "BAZAAR_TRACE_RATIO=1", "sh", "-c", &command, "sh"];
        cluster.launch_wrapped(&prefix, name, true)?;
    }
    cluster.wait_all_ready().await?;
    ensure!(cluster.trade("k", "S1", "buy", 1).await?.0 == StatusCode::OK, "the trade failed");
    cluster.wait_metric_above(Name::Replica(1), "bazaar_dropped_log_lines_total", 0.0).await?;
    for name in cluster.names() {
        cluster.stop(name).await.with_context(|| format!("stopping {name}"))?;
    }
    Ok(())
}

#[tokio::test]
async fn connections_do_not_use_up_all_open_files() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    for name in cluster.names() {
        cluster.launch_wrapped(&["prlimit", &format!("--nofile={OPEN_FILES}:{OPEN_FILES}")], name, true)?;
    }
    cluster.wait_all_ready().await?;
    let frontend = Name::Frontend(1);
    let address = cluster.url().trim_start_matches("http://").to_owned();
    let _idle = (0..OPEN_FILES).map(|_| TcpStream::connect(&address)).collect::<Result<Vec<_>, _>>()?;
    cluster.wait_metric_above(frontend, "bazaar_http_refused_connections_total", 0.0).await?;
    let files = cluster.metric(frontend, "process_open_fds").await?;
    ensure!(files < OPEN_FILES as f64, "{files} files are open");
    let log = cluster.process(frontend)?.output();
    ensure!(!log.contains("frontend.connections_max"), "a warning about a setting that is not set: {log}");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_process_works_without_additional_threads() -> Result<()> {
    let tried = Command::new(AS_LIMITED_USER[0]).args(&AS_LIMITED_USER[1..]).arg("true").status()?;
    ensure!(tried.success(), "cannot run a process as another user; this needs root");
    let mut cluster = Cluster::prepare("")?;
    // The first start shows how many threads the process has. The second one may not start more.
    cluster.launch_wrapped(&AS_LIMITED_USER, Name::Catalog, true)?;
    cluster.wait_alive(Name::Catalog).await?;
    let threads = fs::read_dir(format!("/proc/{}/task", cluster.process(Name::Catalog)?.id()))?.count();
    cluster.kill(Name::Catalog);
    fs::remove_dir_all(cluster.data(Name::Catalog))?;
    let limit = format!("--nproc={threads}:{threads}");
    cluster.launch_wrapped(&[&["prlimit", &limit][..], &AS_LIMITED_USER].concat(), Name::Catalog, true)?;
    cluster.wait_alive(Name::Catalog).await?;
    // Metrics are read on a thread for blocking work.
    cluster.metric(Name::Catalog, "process_open_fds").await?;
    Ok(())
}
