//! Opens links.

use std::{io, net::IpAddr, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bazaar_domain::{Address, api::ErrorBody, internal::headers::CLUSTER_ID};
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    time::{Interval, timeout},
};

use super::{Link, PROTOCOL, ticks};
use crate::{dns, security::tls::Connector, server::serve::Transport};

/// For each round trip of the handshakes. TCP repeats its first packet after one second, so a silent host is tried once
/// per second.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between two attempts.
const DIAL_EVERY: Duration = Duration::from_millis(100);
/// Failures are logged from this many in a row. Fewer are normal while a process starts.
const QUIET_FAILURES_MAX: u64 = 20;
const RESPONSE_BYTES_MAX: u64 = 16 * 1024;

/// Connects to one process, again and again.
pub struct Dialer {
    connector: Connector,
    /// The name of that process, for the log.
    peer: String,
    address: String,
    attempts: Interval,
    failures: u64,
    local_ip: Option<IpAddr>,
}

impl Dialer {
    pub fn new(connector: Connector, peer: String, address: String) -> Self {
        Self { connector, peer, address, attempts: ticks(DIAL_EVERY), failures: 0, local_ip: None }
    }

    /// Makes one attempt, after a pause if the last one was just now. `target` is a path with its query. Logs the reason
    /// once if attempts keep failing.
    pub async fn dial<Out, In: DeserializeOwned + Send + 'static>(
        &mut self,
        target: &str,
        cluster_id: Option<&str>,
    ) -> Option<Link<Out, In>> {
        self.attempts.tick().await;
        match self.upgrade(target, cluster_id).await {
            Ok(stream) => {
                if std::mem::take(&mut self.failures) >= QUIET_FAILURES_MAX {
                    tracing::info!(address = self.address, "connected to {}", self.peer);
                }
                Some(Link::over(stream))
            }
            Err(error) => {
                self.failures += 1;
                if self.failures == QUIET_FAILURES_MAX {
                    tracing::warn!(address = self.address, %error, "cannot connect to {}; retrying", self.peer);
                }
                None
            }
        }
    }

    /// This host's address on the last connection.
    pub fn local_ip(&self) -> Option<IpAddr> {
        self.local_ip
    }

    async fn upgrade(&mut self, target: &str, cluster_id: Option<&str>) -> Result<Box<dyn Transport>> {
        let address: Address = self.address.parse().map_err(io::Error::other)?;
        let stream = step(dns::connect(&self.address)).await??;
        stream.set_nodelay(true)?;
        self.local_ip = Some(stream.local_addr()?.ip());
        let mut stream = BufReader::new(step(self.connector.to_host(stream, address.host())).await??);
        let cluster = cluster_id.map(|id| format!("{CLUSTER_ID}: {id}\r\n")).unwrap_or_default();
        let request = format!(
            "GET {target} HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\nupgrade: {PROTOCOL}\r\n{cluster}\r\n"
        );
        step(async {
            stream.write_all(request.as_bytes()).await?;
            stream.flush().await?;
            read_response((&mut stream).take(RESPONSE_BYTES_MAX)).await
        })
        .await??;
        Ok(Box::new(stream))
    }
}

async fn step<F: Future>(work: F) -> Result<F::Output> {
    timeout(STEP_TIMEOUT, work).await.context("timeout")
}

async fn read_response(mut stream: impl AsyncBufRead + Unpin) -> Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "the connection closed before the end of the response");
    }
    // After an upgrade, this waits for the server's first ping. Bytes that were sent earlier could end up in the buffer
    // of its HTTP parser.
    let body = stream.fill_buf().await?;
    match head.split(' ').nth(1).unwrap_or_default() {
        "101" => Ok(()),
        "404" => bail!("it runs an older version, or has not joined a cluster yet"),
        status => match serde_json::from_slice::<ErrorBody>(body) {
            Ok(body) => Err(body.error.into()),
            Err(_) => bail!("unexpected response with status {status}"),
        },
    }
}
