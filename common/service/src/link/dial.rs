//! Opens links.

use std::{io, time::Duration};

use bazaar_domain::internal::Protocol;
use tokio::{
    io::{AsyncWriteExt, BufReader},
    time::{Instant, sleep_until, timeout},
};

use super::{FRAME_BYTES_MAX, Hello, Link, handshake};
use crate::{
    client::{CONNECT_TIMEOUT, CallError},
    dns,
    security::tls::{Connector, Identity},
    server::serve::Transport,
};

/// The time between the starts of two attempts doubles from this value. A killed process closes its connections a moment
/// before its port, and a failover waits until that port has refused an attempt.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// A process that is back is found within this time.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Failures are logged from this many in a row. Fewer are normal while a process starts.
const QUIET_FAILURES_MAX: u64 = 25;

/// Connects to one process, again and again.
pub struct Dialer {
    connector: Connector,
    from: Identity,
    to: Identity,
    address: String,
    /// The earliest time for the next attempt.
    next_attempt: Instant,
    pause: Duration,
    /// When the last attempt ended, if it succeeded.
    opened_at: Option<Instant>,
    failures: u64,
}

impl Dialer {
    /// `address` is `host:port`.
    pub fn new(connector: Connector, from: Identity, to: Identity, address: String) -> Self {
        Self {
            connector,
            from,
            to,
            address,
            next_attempt: Instant::now(),
            pause: PAUSE_MIN,
            opened_at: None,
            failures: 0,
        }
    }

    /// Makes one attempt, after a pause if the last one was just now. Logs the reason once if attempts keep failing.
    ///
    /// # Errors
    /// [`CallError::Refused`] only if the host is up and nothing listens on the port. [`CallError::Api`] if the other
    /// side has rejected the hello.
    pub async fn dial<P: Protocol>(
        &mut self,
        details: P,
        cluster: Option<&str>,
    ) -> Result<Link<P::Up, P::Down>, CallError> {
        self.wait_for_turn().await;
        let hello = Hello { from: self.from, to: self.to, cluster: cluster.map(str::to_owned), details };
        let result = self.open(hello).await;
        self.opened_at = result.is_ok().then(Instant::now);
        match &result {
            Ok(_) => {
                if self.failures >= QUIET_FAILURES_MAX {
                    tracing::info!(address = self.address, "connected to {}", self.to);
                }
                self.failures = 0;
            }
            Err(error) => {
                self.failures += 1;
                if self.failures == QUIET_FAILURES_MAX {
                    tracing::warn!(address = self.address, %error, "cannot connect to {}; retrying", self.to);
                }
            }
        }
        result
    }

    async fn wait_for_turn(&mut self) {
        // A link that closes at once must not reset the pause, or the dialer would spin.
        if self.opened_at.is_some_and(|at| at.elapsed() >= PAUSE_MAX) {
            self.pause = PAUSE_MIN;
        }
        if Instant::now() < self.next_attempt {
            sleep_until(self.next_attempt).await;
        }
        self.next_attempt = Instant::now() + self.pause;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
    }

    async fn open<P: Protocol>(&self, hello: Hello<P>) -> Result<Link<P::Up, P::Down>, CallError> {
        let stream = step(dns::connect(&self.address)).await?;
        // Otherwise Nagle's algorithm and delayed acknowledgements together delay small messages by 40 ms.
        stream.set_nodelay(true).map_err(failure)?;
        let local_ip = stream.local_addr().map_err(failure)?.ip();
        // The address does not prove that this is the right process. Its certificate must name it.
        let mut stream = BufReader::new(step(self.connector.to_process(stream, self.to)).await?);
        step(stream.write_all(hello.request(&self.address).as_bytes())).await?;
        step(stream.flush()).await?;
        let response = timeout(CONNECT_TIMEOUT, handshake::read_response(&mut stream)).await;
        let cluster = response.map_err(|_| CallError::Timeout)??;
        let stream: Box<dyn Transport> = Box::new(stream);
        Ok(Link::start(async { Some(stream) }, FRAME_BYTES_MAX, cluster, Some(local_ip)))
    }
}

/// Each step of the handshake takes at most one round trip.
async fn step<T>(work: impl Future<Output = io::Result<T>>) -> Result<T, CallError> {
    timeout(CONNECT_TIMEOUT, work).await.map_err(|_| CallError::Timeout)?.map_err(failure)
}

fn failure(error: io::Error) -> CallError {
    if error.kind() == io::ErrorKind::ConnectionRefused {
        return CallError::Refused;
    }
    match CallError::of(&error, false, true) {
        // An unknown name or an unreachable host says nothing about the process.
        CallError::Refused => CallError::Broken(error.to_string()),
        other => other,
    }
}
