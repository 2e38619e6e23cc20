//! One client of a stream.
//!
//! The HTTP server requests the next chunk after it has sent the previous one, so slow clients do not use up memory.
//! `HttpLimits::write_stall_max` disconnects clients that stop reading.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bazaar_domain::{
    Position,
    api::position::is_own,
    feed::Event,
    query::{FindEvents, FindOrders},
};
use bazaar_service::server::fair::Share;
use bytes::Bytes;
use futures::{Stream, stream};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Streams,
    ring::{CHUNK_ORDERS_MAX, Chunk, Filter, Ring, RingRead, View, chunk_of, reset, start},
};

/// Interval between comments on an idle stream. Well below the 5 seconds after which httpx gives up by default.
pub(crate) const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(2);
const KEEP_ALIVE: Bytes = Bytes::from_static(b": keep-alive\n\n");
/// Pause after a failed read.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Invariant: the client was sent all requested orders up to `after`.
pub(crate) struct Subscription {
    streams: Arc<Streams>,
    ring: watch::Receiver<Option<Ring>>,
    after: u64,
    /// The cluster that the client has named for its first position.
    named: Option<Arc<str>>,
    /// Whether the position was checked against this cluster.
    is_started: bool,
    /// The event `start`, if it needs no check and was not sent yet.
    first: Option<Chunk>,
    may_read: MayRead,
    filter: Filter,
    slot: Share,
}

/// Whether the client still has permission: its token can be revoked, expire or be bound to another account.
pub(super) type MayRead = Box<dyn Fn() -> bool + Send + Sync>;

impl Subscription {
    /// `is_new` means that the position comes from the leader. The client has none, and must get it without delay.
    pub(super) fn new(
        streams: Arc<Streams>,
        after: Position,
        is_new: bool,
        filter: Filter,
        may_read: MayRead,
        slot: Share,
    ) -> Self {
        let ring = streams.ring.subscribe();
        streams.open.increment(1);
        streams.wakeup.notify_one();
        let first = if is_new { Some(start(&after)) } else { None };
        let Position { number: after, cluster } = after;
        Self { streams, ring, after, named: cluster, is_started: is_new, first, may_read, filter, slot }
    }

    /// The stream's body. It ends when the frontend stops or the client loses its permission.
    pub(crate) fn into_chunks(self) -> impl Stream<Item = Result<Bytes, Infallible>> {
        stream::unfold(self, async |mut subscription| Some((Ok(subscription.next().await?), subscription)))
    }

    /// The next chunk, or a comment if there are no new orders. `None` ends the stream.
    async fn next(&mut self) -> Option<Bytes> {
        let keep_alive_every = self.streams.keep_alive_every;
        let shutdown = self.streams.shutdown.clone();
        // The body is sent after the handler has returned, outside the scope of the client's token.
        let client = self.slot.client().clone();
        let chunk = tokio::select! {
            biased;
            () = shutdown.cancelled() => return None,
            chunk = timeout(keep_alive_every, client.scope(self.chunk())) => chunk,
        };
        if !(self.may_read)() {
            return None;
        }
        let Ok(chunk) = chunk else { return Some(KEEP_ALIVE) };
        let Chunk { bytes, last, count } = chunk?;
        self.after = last;
        self.streams.sent.increment(count);
        Some(bytes)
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
                .map(|ring| (ring.last(self.filter.view), ring.after(self.after, &self.filter)));
            let chunk = match next {
                Some((last, _)) if !self.is_started => self.start(last).await,
                Some((_, RingRead::Chunk(chunk))) => Some(chunk),
                Some((_, RingRead::Behind)) => self.catch_up().await,
                Some((_, RingRead::UpToDate)) | None => {
                    self.ring.changed().await.ok()?;
                    continue;
                }
            };
            match chunk {
                // The filter has left nothing. Waiting on lets `next` send its comments in time.
                Some(chunk) if chunk.bytes.is_empty() => self.after = chunk.last,
                Some(chunk) => return Some(chunk),
                None => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// The first chunk. `last` is the newest order in the buffer. If the client's position is not in this cluster, the client gets all orders from
    /// the start. `None` if the leader cannot be reached now.
    async fn start(&mut self, mut last: u64) -> Option<Chunk> {
        let cluster = self.streams.gateway.cluster();
        let is_other_cluster = self.named.is_some() && self.named != cluster;
        if self.after > last {
            // The client can be ahead of the buffer, but not of the leader.
            last = self.filter.view.position(self.streams.end().await.ok()?);
        }
        let after = self.after;
        let noun = self.filter.view.noun();
        let message = if is_other_cluster {
            Some(format!("the cluster was restored from a backup or replaced; all of its {noun}s follow"))
        } else if after > last {
            // Waiting for this number would silently skip all orders up to it.
            Some(format!(
                "{noun} {after} does not exist in this cluster, whose last {noun} is {last}; all of its {noun}s follow"
            ))
        } else if after > 0 && !is_own(self.named.as_deref(), cluster.as_deref()) {
            // The client can hold orders that the restore has lost, and whose numbers were issued again (ADR 0016).
            Some(format!(
                "position {after} names no cluster, and this one was restored from a backup; all of its {noun}s follow"
            ))
        } else {
            None
        };
        // The timeout in `next` can cancel this function at any await. The state changes only after the last one,
        // or the client could miss the reset.
        self.is_started = true;
        Some(match message {
            Some(message) => reset(cluster, &message),
            None => start(&Position { number: after, cluster }),
        })
    }

    /// Reads orders from the leader that are no longer in the buffer. `None` if that fails.
    async fn catch_up(&self) -> Option<Chunk> {
        let after = self.after;
        let newest = self.ring.borrow().as_ref()?.last(self.filter.view);
        let cluster = self.streams.gateway.cluster();
        let _turn = self.streams.page_reads.take(1).await?;
        if self.filter.view == View::Events {
            let account = self.filter.account.clone().flatten();
            let query = FindEvents { account, after, limit: CHUNK_ORDERS_MAX, ..FindEvents::default() };
            let found = self.streams.gateway.query(query).await.ok()?;
            return Some(chunk_of(found.next.unwrap_or(found.end.events), cluster, found.events, &self.filter));
        }
        // A client resumes at its account's last order, which can be millions of orders ago. The index skips them.
        if let Some(account @ Some(_)) = &self.filter.account {
            let account = account.clone();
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
                    found.orders.into_iter().map(Event::Order),
                    &self.filter,
                ));
            }
        }
        match self.streams.page(after, CHUNK_ORDERS_MAX).await {
            Ok(page) => Some(chunk_of(
                page.items.last()?.number,
                cluster,
                page.items.into_iter().map(Event::Order),
                &self.filter,
            )),
            Err(error) => {
                tracing::debug!(%error, "cannot read older orders for a stream");
                None
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.streams.open.decrement(1);
    }
}
