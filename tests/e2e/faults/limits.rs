//! The service keeps running when logs cannot be written, when file descriptors or threads run out, and under slow
//! clients.

use std::{
    fs::{self, File},
    net::{TcpListener, TcpStream},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name};
use reqwest::StatusCode;
use tokio::{io::AsyncWriteExt, net::TcpSocket};

/// Runs a command as a user who has no other processes and is subject to limits, but can read and write all files.
const AS_LIMITED_USER: [&str; 4] =
    ["setpriv", "--ruid=54321", "--bounding-set=-sys_resource,-sys_admin", "--inh-caps=-all"];
const OPEN_FILES: usize = 256;

#[tokio::test]
async fn unwritable_logs_and_traces_do_not_block_processes() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    let pipe = cluster.directory().join("pipe");
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success(), "cannot create a pipe");
    // Open at both ends and full. Nothing reads it.
    let _reader = File::options().read(true).write(true).open(&pipe)?;
    let into = format!("of={}", pipe.display());
    Command::new("dd").args(["if=/dev/zero", &into, "oflag=nonblock", "bs=4096"]).stderr(Stdio::null()).status()?;
    // Accepts connections, but never responds.
    let collector = TcpListener::bind("127.0.0.1:0")?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT=http://{}", collector.local_addr()?);
    for name in cluster.names() {
        let log = if matches!(name, Name::Replica(_)) {
            "/dev/full"
        } else {
            pipe.to_str().context("the path is not UTF-8")?
        };
        let command = format!("exec \"$@\" 2>'{log}'");
        let prefix = ["env", &endpoint, "sh", "-c", &command, "sh"];
        cluster.launch_wrapped(&prefix, name)?;
    }
    cluster.init().await?;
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
        cluster.launch_wrapped(&["prlimit", &format!("--nofile={OPEN_FILES}:{OPEN_FILES}")], name)?;
    }
    cluster.init().await?;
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

/// With 3,000 connections, this is 384 MiB. Our Kubernetes manifest gives a frontend 512 MiB.
const CONNECTION_BYTES_MAX: f64 = 128.0 * 1024.0;

#[tokio::test]
async fn a_slow_client_takes_a_bounded_amount_of_memory_for_each_connection() -> Result<()> {
    const CONNECTIONS: usize = 300;
    let mut cluster = Cluster::start().await?;
    let frontend = Name::Frontend(1);
    let address = cluster.url().trim_start_matches("http://").parse()?;
    let post = "POST /orders HTTP/1.1\r\nhost: localhost\r\n";
    let padding = |bytes: usize| format!("x-padding: {}", "x".repeat(bytes));
    for (kind, start, single_bytes) in [
        ("a long header", format!("{post}{}", padding(15_000)), 0),
        ("a header above the limit", format!("{post}{}", padding(64_000)), 0),
        ("a body in single bytes", format!("{post}content-length: 16000\r\n\r\n"), 100),
        ("responses that nobody reads", "GET /openapi.json HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(20), 0),
    ] {
        cluster.restart(frontend).await?;
        let before = cluster.metric(frontend, "process_resident_memory_bytes").await?;
        let mut streams = Vec::new();
        for _ in 0..CONNECTIONS {
            let socket = TcpSocket::new_v4()?;
            socket.set_recv_buffer_size(4_096)?;
            let mut stream = socket.connect(address).await?;
            stream.set_nodelay(true)?;
            // The frontend may reject the request before reading all of it.
            let _ = stream.write_all(start.as_bytes()).await;
            streams.push(stream);
        }
        for _ in 0..single_bytes {
            for stream in &mut streams {
                stream.write_all(b" ").await?;
            }
            // Lets the frontend read these bytes before the next ones.
            cluster.stock("S1").await?;
        }
        ensure!(cluster.trade(kind, "S1", "buy", 1).await?.0 == StatusCode::OK, "{kind}: another client cannot trade");
        let each = (cluster.metric(frontend, "process_resident_memory_bytes").await? - before) / CONNECTIONS as f64;
        println!("{kind}: {each:.0} bytes for each connection");
        ensure!(each < CONNECTION_BYTES_MAX, "{kind}: {each:.0} bytes for each connection");
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_process_works_without_additional_threads() -> Result<()> {
    let tried = Command::new(AS_LIMITED_USER[0]).args(&AS_LIMITED_USER[1..]).arg("true").status()?;
    ensure!(tried.success(), "cannot run a process as another user; this needs root");
    let mut cluster = Cluster::prepare("")?;
    // The first run measures the thread count. The second is limited to that count.
    cluster.launch_wrapped(&AS_LIMITED_USER, Name::Catalog)?;
    cluster.wait_alive(Name::Catalog).await?;
    let threads = fs::read_dir(format!("/proc/{}/task", cluster.process(Name::Catalog)?.id()))?.count();
    cluster.kill(Name::Catalog);
    fs::remove_dir_all(cluster.data(Name::Catalog))?;
    let limit = format!("--nproc={threads}:{threads}");
    cluster.launch_wrapped(&[&["prlimit", &limit][..], &AS_LIMITED_USER].concat(), Name::Catalog)?;
    cluster.wait_alive(Name::Catalog).await?;
    // Metrics are read on the blocking thread pool.
    cluster.metric(Name::Catalog, "process_open_fds").await?;
    Ok(())
}
