//! Opens connections to peers with a backoff, and remembers why a peer cannot be reached or rejects snapshots.
//!
//! Each peer has at most one connection attempt at a time, and after a failure the next attempt waits. So a peer that
//! is down costs only a few attempts per second, however many tasks want a connection.

use std::{collections::HashMap, future::Future, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::connection::CallError;
use crate::raft::{problems::Problems, types::RaftId};

/// Time between the first failed attempt and the next one. It doubles with each failure, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// A peer that is back is found within this time.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Older failures are not reported, because no attempt may have been made since.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(5);

/// All tasks of a process that connect to peers share it.
#[derive(Debug, Default)]
pub struct Reachability {
    /// One entry per Raft id that was ever called. It stays small: replicas are rarely replaced.
    dialers: Mutex<HashMap<RaftId, Arc<Dialer>>>,
    /// Why peers reject this replica's snapshots.
    pub(super) refusals: Problems<RaftId>,
}

impl Reachability {
    pub(super) fn dialer(&self, peer: RaftId) -> Arc<Dialer> {
        Arc::clone(self.dialers.lock().entry(peer).or_default())
    }

    /// Why the last connection attempt to this peer failed, with its address.
    pub fn failure(&self, peer: RaftId) -> Option<String> {
        let dialer = self.dialers.lock().get(&peer).map(Arc::clone)?;
        let failure = dialer.failure.lock();
        failure.as_ref().filter(|failure| failure.began.elapsed() < FAILURE_AGE_MAX).map(|failure| failure.why.clone())
    }

    /// Why this peer rejected the last snapshot.
    pub fn refusal(&self, peer: RaftId) -> Option<String> {
        self.refusals.get(&peer)
    }
}

/// Opens the connections to one peer.
#[derive(Debug, Default)]
pub(super) struct Dialer {
    /// Held during an attempt and the pause before it.
    turn: tokio::sync::Mutex<()>,
    /// The last attempt, if it failed.
    failure: Mutex<Option<Failure>>,
}

#[derive(Debug)]
struct Failure {
    why: String,
    /// The pause counts from the start of the attempt, so there is none after a long attempt.
    began: Instant,
    pause: Duration,
}

impl Dialer {
    /// Runs a connection attempt, after the attempts before it and the pause.
    pub(super) async fn open<T>(&self, attempt: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
        let _turn = self.turn.lock().await;
        let last = self.failure.lock().as_ref().map(|failure| (failure.began, failure.pause));
        if let Some((began, pause)) = last {
            sleep_until(began + pause).await;
        }
        let began = Instant::now();
        let opened = attempt.await;
        let pause = last.map_or(PAUSE_MIN, |(_, pause)| (pause * 2).min(PAUSE_MAX));
        *self.failure.lock() = opened.as_ref().err().map(|error| Failure { why: error.to_string(), began, pause });
        opened
    }
}
