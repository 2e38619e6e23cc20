//! One client of the order stream.
//!
//! The HTTP server requests the next chunk after it has sent the previous one, so slow clients do not use up memory.
//! `HttpLimits::write_stall_max` disconnects clients that stop reading.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bazaar_domain::{Position, api::position::is_own, query::FindOrders};
use bazaar_service::server::fair::Share;
use bytes::Bytes;
use futures::{Stream, stream};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Page, Streams,
    ring::{CHUNK_ORDERS_MAX, Chunk, Filter, Ring, RingRead, chunk_of, reset, start},
};

/// Interval between comments on an idle stream.
pub(crate) const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);
const KEEP_ALIVE: Bytes = Bytes::from_static(b": keep-alive\n\n");
/// Pause after a failed read.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Invariant: the client was sent all requested orders up to `after`.
pub(crate) struct Subscription {
    streams: Arc<Streams>,
    ring: watch::Receiver<Option<Ring>>,
    after: u64,
    /// The cluster that `after` belongs to. At first this is what the client has sent.
    cluster: Option<Arc<str>>,
    /// Whether the position was checked against the current cluster.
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
        Self { streams, ring, after, cluster, is_started: is_new, first, may_read, filter, slot }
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
            let next = match &*self.ring.borrow_and_update() {
                None => RingRead::UpToDate,
                Some(ring) if self.is_started && ring.cluster() == self.cluster.as_ref() => {
                    ring.after(self.after, &self.filter)
                }
                Some(ring) => RingRead::NewCluster(Position { number: ring.last(), cluster: ring.cluster().cloned() }),
            };
            let chunk = match next {
                RingRead::Chunk(chunk) => Some(chunk),
                RingRead::UpToDate => {
                    self.ring.changed().await.ok()?;
                    continue;
                }
                RingRead::Behind => self.catch_up().await,
                RingRead::NewCluster(newest) => self.start(newest).await,
            };
            match chunk {
                // The filter has left nothing. Waiting on lets `next` send its comments in time.
                Some(chunk) if chunk.bytes.is_empty() => self.after = chunk.last,
                Some(chunk) => return Some(chunk),
                None => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// The first chunk of a cluster. If the client's position is not in this cluster, the client gets all orders from
    /// the start. `None` if the leader cannot be reached now.
    async fn start(&mut self, newest: Position) -> Option<Chunk> {
        let Position { number: mut last, cluster } = newest;
        let is_other_cluster = self.cluster.is_some() && self.cluster != cluster;
        if is_other_cluster || self.after > last {
            // The client can be ahead of the buffer, even by a restore, but not of the leader.
            let newest = self.streams.newest().await.ok()?;
            if newest.cluster != cluster {
                // The buffer is outdated. A reset now would send the client back to the old cluster's orders.
                return None;
            }
            last = newest.number;
        }
        let after = self.after;
        let message = if is_other_cluster {
            Some("the cluster was restored from a backup or replaced; all of its orders follow".into())
        } else if after > last {
            // Waiting for this number would silently skip all orders up to it.
            Some(format!(
                "order {after} does not exist in this cluster, whose last order is {last}; all of its orders follow"
            ))
        } else if after > 0 && !is_own(self.cluster.as_deref(), cluster.as_deref()) {
            // The client can hold orders that the restore has lost, and whose numbers were issued again (ADR 0016).
            Some(format!(
                "position {after} names no cluster, and this one was restored from a backup; all of its orders follow"
            ))
        } else {
            None
        };
        // The timeout in `next` can cancel this function at any await. The state changes only after the last one,
        // or the client could miss the reset.
        self.is_started = true;
        self.cluster.clone_from(&cluster);
        Some(match message {
            Some(message) => reset(cluster, &message),
            None => start(&Position { number: after, cluster }),
        })
    }

    /// Reads orders from the leader that are no longer in the buffer. `None` if that fails.
    async fn catch_up(&self) -> Option<Chunk> {
        let (after, newest) = (self.after, self.ring.borrow().as_ref()?.last());
        let _turn = self.streams.page_reads.take(1).await?;
        // A client resumes at its account's last order, which can be millions of orders ago. The index skips them.
        if let Filter::Account(account @ Some(_)) = &self.filter {
            let (account, limit) = (account.clone(), CHUNK_ORDERS_MAX);
            let query = FindOrders { name: None, account, after, before: newest + 1, newest_first: false, limit };
            if let Ok((cluster, Some(found))) = self.streams.gateway.query_with_cluster(query).await
                && cluster == self.cluster
            {
                return Some(chunk_of(found.next.unwrap_or(newest), cluster, &found.orders, &self.filter));
            }
        }
        match self.streams.page(after, CHUNK_ORDERS_MAX).await {
            // After a restore, the page does not continue what the client has. The poller notices the new cluster too,
            // and then `start` sends a reset.
            Ok(page) if page.cluster != self.cluster => None,
            Ok(Page { cluster, orders, .. }) => Some(chunk_of(orders.last()?.number, cluster, &orders, &self.filter)),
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
