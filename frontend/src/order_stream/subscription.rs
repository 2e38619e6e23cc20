//! One client of a stream.
//!
//! The HTTP server requests the next chunk after it has sent the previous one, so slow clients do not use up memory.
//! `HttpLimits::write_stall_max` disconnects clients that stop reading.

use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{
    ClusterId, ClusterNumber,
    api::cluster_number::is_own,
    query::{FindEvents, FindOrders},
};
use bazaar_runtime::http::fair::Share;
use bazaar_shop::{feed::Event, filter::AccountFilter};
use bytes::Bytes;
use futures::{Stream, stream};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    StreamHub,
    ring::{CHUNK_ORDERS_MAX, Chunk, Filter, Ring, RingRead, View, chunk_of, reset, start},
};
use crate::metrics;

/// Interval between comments on an idle stream. Well below the 5 seconds after which httpx gives up by default.
pub(crate) const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(2);
const KEEP_ALIVE: Bytes = Bytes::from_static(b": keep-alive\n\n");
/// A stream ends if it could not learn for this long whether anything has happened. A failover takes far less.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(10);
/// Backoff after a failed read.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The state of one client's stream.
///
/// Invariant: the client has been sent all requested orders or events up to the cursor `after`.
pub(crate) struct Subscription {
    streams: Arc<StreamHub>,
    ring: watch::Receiver<Option<Ring>>,
    after: u64,
    /// The event `start` or `reset`, until it is sent.
    first: Option<Chunk>,
    /// The [`Ring::rollbacks`] that the client was notified of.
    rollbacks: u64,
    may_read: MayRead,
    filter: Filter,
    slot: Share,
}

/// Whether the client still has permission: its token can be revoked, expire or be bound to another account.
pub(super) type MayRead = Box<dyn Fn() -> bool + Send + Sync>;

impl Subscription {
    /// Creates a subscription that starts with the chunk `first`, and wakes the poller. `slot` is its place among the
    /// open streams.
    pub(super) fn new(streams: Arc<StreamHub>, first: Chunk, filter: Filter, may_read: MayRead, slot: Share) -> Self {
        let ring = streams.ring.subscribe();
        metrics::STREAMS_OPEN.gauge().increment(1);
        streams.wakeup.notify_one();
        let rollbacks = ring.borrow().as_ref().map_or(0, |ring| ring.rollbacks);
        Self { streams, ring, after: first.last, first: Some(first), rollbacks, may_read, filter, slot }
    }

    /// The stream's body. It ends when the frontend stops or finds no leader, or the client loses its permission.
    pub(crate) fn into_chunks(self) -> impl Stream<Item = Result<Bytes, Infallible>> {
        stream::unfold(self, async |mut subscription| Some((Ok(subscription.next().await?), subscription)))
    }

    /// The next chunk, or a comment if there are no new orders. `None` ends the stream.
    async fn next(&mut self) -> Option<Bytes> {
        let keep_alive_every = self.streams.keep_alive_every;
        let shutdown = self.streams.shutdown.clone();
        let began = Instant::now();
        let cursor = self.after;
        while began.elapsed() < UNCONFIRMED_MAX {
            // Charge the reads to the stream's client explicitly. The body is sent after the handler has returned, so
            // the task no longer has the client's context.
            let client = self.slot.client().clone();
            let chunk = shutdown.run_until_cancelled(timeout(keep_alive_every, client.scope(self.chunk()))).await?;
            if !(self.may_read)() {
                return None;
            }
            // `Err` means that no chunk arrived within the keep-alive interval.
            if let Ok(chunk) = chunk {
                let Chunk { bytes, last, count } = chunk?;
                self.after = last;
                metrics::STREAM_EVENTS.counter().increment(count);
                return Some(bytes);
            }
            // A keep-alive comment tells the client that nothing has happened, so we send it only if the leader has
            // confirmed that. Either the filter excluded all new events, or there were none.
            if self.after > cursor || self.was_current_after(began) {
                return Some(KEEP_ALIVE);
            }
        }
        None
    }

    /// Whether the leader has confirmed since `time` that it has no newer events, and this subscription has handled all
    /// that are in the buffer.
    pub(super) fn was_current_after(&self, time: Instant) -> bool {
        let ring = self.ring.borrow();
        ring.as_ref().is_some_and(|ring| ring.current_at > Some(time) && self.after >= ring.last(self.filter.view))
    }

    /// Waits for the next orders. `None` if the poller has stopped.
    async fn chunk(&mut self) -> Option<Chunk> {
        if self.first.is_some() {
            return self.first.take();
        }
        loop {
            let next = self
                .ring
                .borrow_and_update()
                .as_ref()
                .map(|ring| (ring.rollbacks, ring.after(self.after, &self.filter)));
            let chunk = match next {
                Some((rollbacks, _)) if rollbacks > self.rollbacks => {
                    self.rollbacks = rollbacks;
                    let noun = self.filter.view.noun();
                    let message = format!("the cluster was rolled back to an earlier state; all of its {noun}s follow");
                    Some(reset(self.streams.gateway.cluster(), &message))
                }
                Some((_, RingRead::Chunk(chunk))) => Some(chunk),
                Some((_, RingRead::Behind)) => self.catch_up().await,
                Some((_, RingRead::UpToDate)) | None => {
                    self.ring.changed().await.ok()?;
                    continue;
                }
            };
            match chunk {
                // The filter removed every event of this chunk. Advance the cursor and keep waiting, so that the
                // timeout in `next` can still fire and send a keep-alive comment.
                Some(chunk) if chunk.bytes.is_empty() => self.after = chunk.last,
                Some(chunk) => return Some(chunk),
                // The read from the leader failed, so back off and retry.
                None => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Reads orders from the leader that are no longer in the buffer. `None` if that fails.
    async fn catch_up(&self) -> Option<Chunk> {
        let after = self.after;
        let newest = self.ring.borrow().as_ref()?.last(self.filter.view);
        let cluster = self.streams.gateway.cluster();
        let _turn = self.streams.page_reads.take(1).await?;
        if self.filter.view == View::Events {
            let account = self.filter.account.clone();
            let query = FindEvents { account, after, limit: CHUNK_ORDERS_MAX, ..FindEvents::default() };
            let found = self.streams.gateway.query(query).await.ok()?;
            return Some(chunk_of(found.next.unwrap_or(found.end.events), cluster, found.events, &self.filter));
        }
        // For a single account, first try the leader's order index. The client's last order can be millions of orders
        // ago, and the index skips those of other accounts.
        if self.filter.account != AccountFilter::Any {
            let account = self.filter.account.clone();
            let query = FindOrders {
                name: None,
                account,
                after,
                before: newest + 1,
                newest_first: false,
                limit: CHUNK_ORDERS_MAX,
            };
            if let Ok(Some(found)) = self.streams.gateway.query(query).await {
                return Some(chunk_of(
                    found.next.unwrap_or(newest),
                    cluster,
                    found.orders.into_iter().map(|order| Event::Order(order.record)),
                    &self.filter,
                ));
            }
        }
        match self.streams.page(after, CHUNK_ORDERS_MAX).await {
            Ok(page) => Some(chunk_of(
                page.items.last()?.number,
                cluster,
                page.items.into_iter().map(|order| Event::Order(order.record)),
                &self.filter,
            )),
            Err(error) => {
                tracing::debug!(%error, "cannot read older orders for a stream");
                None
            }
        }
    }
}

/// Returns a stream's first event. `end` is the number of the leader's newest order or event. The result
/// is `start`, unless the client's cursor may come from another cluster or lies beyond `end`. Then it is `reset`, and
/// the client gets everything from the beginning.
pub(super) fn first_chunk(cursor: Option<ClusterNumber>, end: u64, view: View, cluster: Option<ClusterId>) -> Chunk {
    let Some(ClusterNumber { number: after, cluster: named }) = cursor else {
        return start(&ClusterNumber { number: end, cluster });
    };
    let noun = view.noun();
    let reason = if named.is_some() && named != cluster {
        "the cluster was restored from a backup or replaced".to_owned()
    } else if after > end {
        // The cursor lies beyond the leader's newest number. Waiting for that number would silently skip all orders up
        // to it, so we reset the stream.
        format!("{noun} {after} does not exist in this cluster, whose last {noun} is {end}")
    } else if after > 0 && !is_own(named.as_ref(), cluster.as_ref()) {
        // The client can hold orders that the restore lost, and whose numbers were reused (ADR 0016).
        format!("cursor {after} has no cluster id, and this cluster was restored from a backup")
    } else {
        return start(&ClusterNumber { number: after, cluster });
    };
    reset(cluster, &format!("{reason}; all of its {noun}s follow"))
}

impl Drop for Subscription {
    /// Decrements the gauge of open streams.
    fn drop(&mut self) {
        metrics::STREAMS_OPEN.gauge().decrement(1);
    }
}
