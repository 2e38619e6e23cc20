//! Cuts a replica of a local cluster off from the other replicas, to demonstrate a network partition.
//!
//! The cut behaves like an unplugged cable. The links between this replica and the others neither read nor write, and new
//! ones time out. Nobody gets an error, so both sides find out only by the silence. If the cut ends before a link has
//! closed, its messages arrive late, as they would after TCP's retransmissions. Links to frontends and to the catalog, and
//! all HTTP requests, still work.
//!
//! Only a signal starts or ends the cut, and only in a process that has called [`enable`]. `bazaar cluster` starts its
//! replicas that way. So no request can cause a cut, and a process restart ends it.

use std::{io, pin::pin, sync::OnceLock};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
};

use crate::security::tls::Identity;

/// Whether this process is isolated. Unset unless [`enable`] was called.
static IS_ISOLATED: OnceLock<watch::Sender<bool>> = OnceLock::new();

/// From now on, SIGUSR1 isolates this process, and SIGUSR2 reconnects it.
///
/// # Errors
/// If the signal handlers cannot be installed.
pub fn enable() -> io::Result<()> {
    let mut isolate = signal(SignalKind::user_defined1())?;
    let mut heal = signal(SignalKind::user_defined2())?;
    let state = IS_ISOLATED.get_or_init(watch::Sender::default);
    tokio::spawn(async move {
        loop {
            let wanted = tokio::select! {
                // If both signals are pending, handle `heal` last, so that it wins. That happens only if the process
                // was paused, and `heal` is the only command that signals a paused process.
                biased;
                _ = isolate.recv() => true,
                _ = heal.recv() => false,
            };
            // Store the new state, and wake the links only if it changed.
            state.send_if_modified(|is_isolated| std::mem::replace(is_isolated, wanted) != wanted);
        }
    });
    Ok(())
}

/// Whether this process is currently isolated.
pub fn is_isolated() -> bool {
    IS_ISOLATED.get().is_some_and(|state| *state.borrow())
}

/// Returns a receiver that is notified when this process is isolated or reconnected. `None` unless [`enable`] was
/// called.
pub fn watch() -> Option<watch::Receiver<bool>> {
    IS_ISOLATED.get().map(watch::Sender::subscribe)
}

/// Yields whenever this process resumes after a pause (SIGCONT).
///
/// # Errors
/// If the signal handler cannot be installed.
pub fn resumptions() -> io::Result<Signal> {
    signal(SignalKind::from_raw(rustix::process::Signal::CONT.as_raw()))
}

/// Tells one link whether it must stall because this replica is isolated.
pub(super) struct Cut(Option<watch::Receiver<bool>>);

impl Cut {
    /// The value for a link that keeps working while this process is isolated.
    pub(super) const NEVER: Self = Self(None);

    /// Returns the cut for a link between two processes. Isolation affects only links between two replicas.
    pub(super) fn between(from: Identity, to: Identity) -> Self {
        match (from, to) {
            (Identity::Replica(_), Identity::Replica(_)) => Self(watch()),
            _ => Self::NEVER,
        }
    }

    /// Waits until this link is not cut. Returns immediately if it is not cut now.
    pub(super) async fn healed(&mut self) {
        if let Some(state) = &mut self.0 {
            // Waiting cannot fail, because the channel's sender is a static and is never dropped.
            let _ = state.wait_for(|is_isolated| !is_isolated).await;
        }
    }

    /// Runs `transfer`, the future that reads and writes a link. While this replica is isolated, the future is not
    /// polled, so no bytes move. It resumes when the isolation ends.
    pub(super) async fn suspending<T>(mut self, transfer: impl Future<Output = T>) -> T {
        let mut transfer = pin!(transfer);
        loop {
            self.healed().await;
            let Some(state) = &mut self.0 else { return transfer.await };
            tokio::select! {
                biased;
                _ = state.wait_for(|is_isolated| *is_isolated) => {}
                result = &mut transfer => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bazaar_protocol::internal::ClientHello;
    use futures::{FutureExt, poll};
    use signal_hook::{
        consts::{SIGUSR1, SIGUSR2},
        low_level::raise,
    };
    use tokio::sync::oneshot;

    use super::*;
    use crate::{
        link::{Dialer, tests::replica},
        security::tls::Connector,
        testing::{alone, wait_until},
    };

    #[test]
    fn between_the_two_signals_only_the_links_between_replicas_stall() {
        alone(async || {
            enable().unwrap();
            let cut = |from| Cut::between(from, Identity::Replica(1));
            let (arrive, message) = oneshot::channel();
            let mut transfer = pin!(cut(Identity::Replica(2)).suspending(message));
            assert!(!is_isolated() && poll!(&mut transfer).is_pending());

            raise(SIGUSR1).unwrap();
            wait_until("the process is isolated", is_isolated).await;
            arrive.send("late").unwrap();
            assert_eq!(cut(Identity::Replica(2)).healed().now_or_never(), None);
            assert!(poll!(&mut transfer).is_pending());
            assert_eq!(cut(Identity::Frontend).suspending(async { 7 }).now_or_never(), Some(7));
            let (address, accepted) = replica(1, "a").await;
            let mut dialer = Dialer::new(Connector::default(), Identity::Replica(2), Identity::Replica(1), address);
            let dialing = dialer.dial(ClientHello { wants_status: false }, None);
            assert!(tokio::time::timeout(Duration::from_millis(20), dialing).await.is_err() && accepted.is_empty());

            raise(SIGUSR2).unwrap();
            assert_eq!(transfer.await, Ok("late"));
            assert!(!is_isolated());
        });
    }
}
