//! Opens links.

use std::{collections::BTreeSet, time::Duration};

use bazaar_protocol::{ClusterId, internal::Protocol};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::{FRAME_BYTES_MAX, Hello, Link, handshake, isolation::Cut};
use crate::{
    client::{CONNECT_TIMEOUT, CallError},
    connection::Connection,
    security::tls::{Connector, Identity},
};

/// The initial reconnect backoff, which doubles after each attempt. It is short because a failover waits until the old
/// leader's port refuses a connection, and a killed process closes that port a moment after its connections.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// The usual maximum backoff. A restarted process is detected within this time.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The maximum backoff after a rejected handshake. Such an attempt costs both sides a TLS handshake, and will keep
/// failing until an operator acts.
const REJECTED_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Failures are logged once they persist this long. Shorter ones are normal during startup.
const QUIET_FAILURES_MAX: Duration = Duration::from_secs(2);

/// Opens links to one other process. It remembers earlier attempts, so that a caller can retry in a loop without its
/// own backoff.
pub struct Dialer {
    connector: Connector,
    from: Identity,
    to: Identity,
    address: String,
    /// The earliest time for the next attempt.
    next_attempt: Instant,
    /// The backoff after the next attempt, before capping.
    pause: Duration,
    /// When the last attempt ended, if it succeeded.
    opened_at: Option<Instant>,
    /// When the current run of failures started, or `None` if the last attempt did not fail.
    failing_since: Option<Instant>,
}

/// The addresses whose failure is in the log. All dialers share them, because a process has several links to one peer.
static UNREACHABLE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

impl Dialer {
    /// Creates a dialer that connects process `from` to process `to` at `address` (`host:port`).
    pub fn new(connector: Connector, from: Identity, to: Identity, address: String) -> Self {
        Self {
            connector,
            from,
            to,
            address,
            next_attempt: Instant::now(),
            pause: PAUSE_MIN,
            opened_at: None,
            failing_since: None,
        }
    }

    /// Makes one attempt to open a link, after a backoff if the previous attempt was recent. `cluster` is this
    /// process's cluster, if known. If attempts keep failing, the reason is logged once.
    ///
    /// # Errors
    /// [`CallError::Refused`] only if the host is up and nothing listens on the port. [`CallError::Api`] if the peer
    /// rejected the hello.
    pub async fn dial<P: Protocol>(
        &mut self,
        details: P,
        cluster: Option<&ClusterId>,
    ) -> Result<Link<P::Up, P::Down>, CallError> {
        self.wait_for_turn().await;
        let hello = Hello {
            from: self.from,
            to: self.to,
            cluster: cluster.cloned(),
            binary_version: bazaar_shop::version::NEWEST,
            details,
        };
        let result = self.open(hello).await;
        self.back_off(result.as_ref().err());
        self.opened_at = result.is_ok().then(Instant::now);
        match &result {
            Ok(_) => {
                if UNREACHABLE.lock().remove(&self.address) {
                    tracing::info!(address = self.address, "connected to {}", self.to);
                }
                self.failing_since = None;
            }
            Err(error) => {
                let since = *self.failing_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= QUIET_FAILURES_MAX && UNREACHABLE.lock().insert(self.address.clone()) {
                    tracing::warn!(address = self.address, %error, "cannot connect to {}; retrying", self.to);
                }
            }
        }
        result
    }

    /// Sleeps until the next attempt is allowed. If the last link was opened long enough ago, the backoff resets.
    async fn wait_for_turn(&mut self) {
        // A link that closes immediately must not reset the backoff, or the dialer would spin.
        if self.opened_at.is_some_and(|at| at.elapsed() >= PAUSE_MAX) {
            self.pause = PAUSE_MIN;
        }
        if Instant::now() < self.next_attempt {
            sleep_until(self.next_attempt).await;
        }
    }

    /// Schedules the next attempt and doubles the backoff. The backoff runs from the end of an attempt, so it also
    /// applies after a slow failure.
    fn back_off(&mut self, error: Option<&CallError>) {
        let pause_max = if error.is_some_and(CallError::needs_operator) { REJECTED_PAUSE_MAX } else { PAUSE_MAX };
        let pause = self.pause.min(pause_max);
        self.next_attempt = Instant::now() + pause;
        self.pause = pause * 2;
    }

    /// Connects, performs the handshake, and starts the link.
    async fn open<P: Protocol>(&self, hello: Hello<P>) -> Result<Link<P::Up, P::Down>, CallError> {
        // If an operator has isolated this replica, the attempt waits for the isolation to end, or times out.
        let mut cut = Cut::between(self.from, self.to);
        timeout(CONNECT_TIMEOUT, cut.healed()).await.map_err(|_| CallError::Timeout)?;
        // Another process may have taken over the address. So with TLS, we require the target process's name in the
        // server's certificate.
        let mut connection = Connection::open(&self.connector, &self.address, &self.to.dns_name()).await?;
        let upgraded =
            timeout(CONNECT_TIMEOUT, handshake::upgrade(&mut connection, hello.request(&self.address))).await;
        let (stream, cluster) = upgraded.map_err(|_| CallError::Timeout)??;
        Ok(Link::start(async { Some(stream) }, FRAME_BYTES_MAX, cluster, Some(connection.local_ip), cut))
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::internal::ClientHello;

    use super::*;
    use crate::{
        link::tests::replica,
        testing::{alone, logged},
    };

    fn dialer(address: &str) -> Dialer {
        Dialer::new(Connector::default(), Identity::Frontend, Identity::Replica(1), address.into())
    }

    /// Whether an attempt as a member of `cluster` succeeds.
    async fn dial(dialer: &mut Dialer, cluster: &str) -> bool {
        dialer.dial(ClientHello { wants_status: true }, Some(&cluster.parse().unwrap())).await.is_ok()
    }

    #[test]
    fn the_backoff_doubles_up_to_a_limit_that_is_higher_if_an_operator_must_act() {
        for (error, expected_ms) in [
            (CallError::Refused, [2, 4, 8, 16, 32, 64, 100, 100, 100, 100, 100]),
            (CallError::Untrusted(rustls::Error::DecryptError), [2, 4, 8, 16, 32, 64, 128, 256, 512, 1_000, 1_000]),
        ] {
            let mut dialer = dialer("unused:1");
            for pause in expected_ms.map(Duration::from_millis) {
                let before = Instant::now();
                dialer.back_off(Some(&error));
                assert!((before..=Instant::now()).contains(&(dialer.next_attempt - pause)), "{error}: {pause:?}");
            }
        }
    }

    #[tokio::test]
    async fn each_attempt_waits_for_the_backoff_and_only_a_link_that_has_lasted_resets_it() {
        let (address, _links) = replica(1, "ours").await;
        let mut dialer = dialer(&address);
        let turn = Instant::now() + PAUSE_MAX / 4;
        dialer.next_attempt = turn;
        assert!(!dial(&mut dialer, "theirs").await);
        assert!(Instant::now() >= turn && dialer.opened_at.is_none());
        assert!(dial(&mut dialer, "ours").await && dialer.opened_at.is_some());
        assert_eq!(dialer.pause, PAUSE_MIN * 4);

        // A time in the future keeps the link new, however slow the machine is.
        let now = Instant::now();
        for (opened_at, pause) in [(now + Duration::from_hours(1), PAUSE_MIN * 4), (now - PAUSE_MAX, PAUSE_MIN)] {
            dialer.opened_at = Some(opened_at);
            dialer.wait_for_turn().await;
            assert_eq!(dialer.pause, pause);
        }
    }

    #[test]
    fn a_persistent_failure_and_its_end_are_logged_once_for_all_dialers_of_an_address() {
        alone(async || {
            let (address, _links) = replica(1, "ours").await;
            let mut dialers = [dialer(&address), dialer(&address)];
            assert!(dial(&mut dialers[0], "ours").await && !dial(&mut dialers[0], "theirs").await);
            assert_eq!(logged(), [""; 0]);
            for dialer in &mut dialers {
                dialer.failing_since = Some(Instant::now() - QUIET_FAILURES_MAX);
                assert!(!dial(dialer, "theirs").await);
            }
            for dialer in &mut dialers {
                assert!(dial(dialer, "ours").await);
            }
            // This begins a new run of failures.
            assert!(!dial(&mut dialers[0], "theirs").await);
            let [failure, end] = &logged()[..] else { panic!("expected two lines") };
            assert!(failure.starts_with("WARN cannot connect to replica-1; retrying"), "{failure}");
            assert!(failure.contains("replica-1 belongs to cluster ours, not to theirs"), "{failure}");
            assert_eq!(*end, format!("INFO connected to replica-1 address={address:?}"));
        });
    }
}
