//! Reads new events from the leader for all subscriptions.

use std::{convert::Infallible, time::Duration};

use bazaar_domain::query::FoundEvents;
use tokio::time::{sleep, timeout};

use super::{Streams, ring::Ring};

/// Shortest pause between two reads, unless the first one returned a full page.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Longest pause between two reads. [`Streams::wake`] ends a pause early, but another frontend's trade causes that only
/// if it invalidates this frontend's cache.
const PAUSE_MAX: Duration = Duration::from_millis(100);

impl Streams {
    /// Polls the leader while there are subscriptions. Never ends.
    pub(crate) async fn run_poller(&self) -> Infallible {
        loop {
            self.wakeup.notified().await;
            if self.ring.receiver_count() > 0 {
                tokio::select! {
                    () = self.ring.closed() => {}
                    never = self.poll() => match never {},
                }
                // The next subscription starts with a new buffer.
                self.ring.send_replace(None);
            }
        }
    }

    async fn poll(&self) -> Infallible {
        let mut last = self.start_ring().await;
        let mut pause = PAUSE_MIN;
        loop {
            match self.events(last).await {
                Ok(FoundEvents { events, next, .. }) => {
                    pause = if events.is_empty() { (pause * 2).min(PAUSE_MAX) } else { PAUSE_MIN };
                    if let Some(newest) = events.last() {
                        last = newest.number();
                        self.ring.send_modify(|ring| ring.as_mut().expect("start_ring has set it").extend(events));
                    }
                    if next.is_some() {
                        continue;
                    }
                }
                Err(error) => {
                    // Usually a failover. The next read starts at the same event, so the streams only see a pause.
                    tracing::debug!(%error, "cannot read new events");
                    pause = PAUSE_MAX;
                }
            }
            // Every trade wakes the poller. Without a pause that cannot be cut short, each would cost a quorum read.
            sleep(PAUSE_MIN).await;
            let _ = timeout(pause, self.wakeup.notified()).await;
        }
    }

    /// Creates an empty buffer for the events after the newest one, and returns its number.
    async fn start_ring(&self) -> u64 {
        loop {
            match self.end().await {
                Ok(end) => {
                    self.ring.send_replace(Some(Ring::starting_after(end, self.gateway.cluster())));
                    return end.events;
                }
                Err(error) => tracing::debug!(%error, "cannot read the newest order"),
            }
            sleep(PAUSE_MAX).await;
        }
    }
}
