//! Reads new events from the leader for all subscriptions.

use std::{
    convert::Infallible,
    time::{Duration, Instant},
};

use bazaar_protocol::query::FoundEvents;
use tokio::time::{sleep, timeout};

use super::{StreamHub, ring::Ring};

/// Minimum delay between two reads, unless the first one returned a full page.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The longest pause between two reads. A trade through this frontend ends the pause early ([`StreamHub::wake`]). A trade
/// through another frontend does so only if it invalidates this frontend's cache, and is otherwise found after the
/// pause.
const PAUSE_MAX: Duration = Duration::from_millis(100);

impl StreamHub {
    /// Polls the leader while there are subscriptions. Runs forever.
    pub(crate) async fn run_poller(&self) -> Infallible {
        loop {
            self.wakeup.notified().await;
            if self.ring.receiver_count() > 0 {
                // Poll until the last subscription has dropped its receiver, which closes the channel of the buffer.
                tokio::select! {
                    () = self.ring.closed() => {}
                    never = self.poll() => match never {},
                }
                // The next subscription starts with a new buffer.
                self.ring.send_replace(None);
            }
        }
    }

    /// Starts a buffer at the leader's newest event, and keeps it filled. If the leader turns out to have lost events,
    /// starts over with a new buffer, which makes the subscriptions send `reset`.
    async fn poll(&self) -> Infallible {
        let mut rollbacks = 0;
        loop {
            let start = self.wait_for_end().await;
            let mut ring = Ring::starting_after(start.end, self.gateway.cluster());
            ring.rollbacks = rollbacks;
            self.ring.send_replace(Some(ring));
            self.follow(start).await;
            tracing::error!(
                "the leader is missing events that it sent earlier; the replicas were rolled back to old disks"
            );
            rollbacks += 1;
        }
    }

    /// Keeps reading the events after `start` into the buffer. Returns only if the leader no longer has the last event
    /// that was read, which means that the replicas were rolled back to old disks.
    async fn follow(&self, start: FoundEvents) {
        let mut last = start.end.events;
        let mut last_time = start.previous_time;
        let mut pause = PAUSE_MIN;
        loop {
            let asked_at = Instant::now();
            match self.events(last).await {
                // The leader has fewer events than we have read, or its event `last` has a different timestamp from
                // ours.
                Ok(found) if found.end.events < last || found.previous_time != last_time => return,
                Ok(FoundEvents { events, next, .. }) => {
                    let has_news = !events.is_empty();
                    pause = if has_news { PAUSE_MIN } else { (pause * 2).min(PAUSE_MAX) };
                    if let Some(newest) = events.last() {
                        last = newest.number();
                        last_time = Some(newest.time());
                    }
                    self.ring.send_if_modified(|ring| {
                        let ring = ring.as_mut().expect("poll has set it");
                        ring.extend(events);
                        // There is no further page, so the buffer has everything that the leader had at `asked_at`.
                        if next.is_none() {
                            ring.current_at = Some(asked_at);
                        }
                        has_news
                    });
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
            // Always sleep briefly, ignoring wakeups. Every trade wakes the poller, and each one would
            // otherwise cost a read that the leader must confirm with a quorum.
            sleep(PAUSE_MIN).await;
            let _ = timeout(pause, self.wakeup.notified()).await;
        }
    }

    /// Asks the leader for the position of its newest event, and retries until it responds.
    async fn wait_for_end(&self) -> FoundEvents {
        loop {
            match self.end().await {
                Ok(found) => return found,
                Err(error) => tracing::debug!(%error, "cannot read the newest order"),
            }
            sleep(PAUSE_MAX).await;
        }
    }
}
