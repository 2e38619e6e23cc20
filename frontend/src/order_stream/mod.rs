//! Streams new events to clients: either all events of the shop, or only the orders among them.
//!
//! A thousand clients may follow the same events, and must not cause a thousand reads at the leader. So one [`poller`]
//! reads new events from the leader into a [`ring`] buffer, and every [`subscription`] sends them from there. A
//! subscription that falls behind the buffer reads pages from the leader until it catches up. Without subscriptions,
//! nothing is read.
//!
//! A client's position is its *cursor*: the number of the last order or event that it has received, and the cluster
//! that issued this number.
//!
//! # Invariants
//!
//! - A stream has no gaps or duplicates, even across a failover. If the cluster was restored or rolled back, the
//!   `reset` event says so, and the stream starts from the beginning.
//! - All reads go through the gateway, so an event is sent only after it is released: no lookup can return the stock
//!   from before it any more.
//! - A keep-alive comment means that the leader has confirmed that nothing has happened. A stream that gets no such
//!   confirmation for ten seconds ends, so that its client can try another frontend.
//!
//! # Example
//!
//! The buffer holds the orders 5,001 to 13,192, and a client reconnects with the cursor 4,900. Its subscription finds
//! that it is behind, and reads the orders 4,901 to 5,156 from the leader. Order 5,157 is in the buffer, so from there
//! on the client costs the leader nothing.
//!
//! Start with `Subscription::next` in [`subscription`].

mod poller;
mod ring;
mod subscription;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bazaar_protocol::{
    ApiError, ClusterNumber, ErrorKind,
    limits::PAGE_ORDERS_MAX,
    query::ReadOrder,
    query::{FindEvents, FoundEvents, OrdersAfter, Page},
};
use bazaar_runtime::http::fair::{Client, Pool};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::ring::Ring;
pub(crate) use self::{
    ring::{Filter, View},
    subscription::{KEEP_ALIVE_EVERY, Subscription},
};
use crate::gateway::Gateway;

/// The default limit for concurrent streams.
pub(crate) const STREAMS_MAX: usize = 1_024;
/// Concurrent page reads for subscriptions that are behind the buffer.
const PAGE_READS_MAX: usize = 4;

/// What all streams of a frontend share: the buffer of new events, and the limits on streams and on reads.
pub(crate) struct StreamHub {
    gateway: Gateway,
    /// The newest orders, or `None` until the poller knows the last order. Each subscription has a receiver.
    ring: watch::Sender<Option<Ring>>,
    /// Wakes the poller before its next regular read.
    wakeup: Notify,
    slots: Pool,
    page_reads: Pool,
    keep_alive_every: Duration,
    shutdown: CancellationToken,
}

impl StreamHub {
    /// Creates the shared state for at most `streams_max` open streams. An idle stream sends a comment every
    /// `keep_alive_every`, and all streams end at `shutdown`. The caller must also run `run_poller`.
    pub(crate) fn new(
        gateway: Gateway,
        streams_max: usize,
        keep_alive_every: Duration,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            gateway,
            ring: watch::Sender::new(None),
            wakeup: Notify::new(),
            slots: Pool::new(streams_max),
            page_reads: Pool::new(PAGE_READS_MAX),
            keep_alive_every,
            shutdown,
        }
    }

    /// Streams the orders after a cursor, or only new orders if there is no cursor. The stream ends when `may_read`
    /// returns false.
    ///
    /// # Errors
    /// `overloaded`, or the error of the request to the leader.
    pub(crate) async fn subscribe(
        self: &Arc<Self>,
        after: Option<ClusterNumber>,
        filter: Filter,
        may_read: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Subscription, ApiError> {
        let Some(slot) = self.slots.try_take_one(&Client::current()) else {
            return Err(ApiError::new(ErrorKind::Overloaded, "too many open order streams; try again later"));
        };
        // Ask the leader for its newest event even if the client has a cursor. A frontend without a leader then fails
        // here, so that the client tries another frontend.
        let end = filter.view.cursor(self.end().await?.end);
        let first = subscription::first_chunk(after, end, filter.view, self.gateway.cluster());
        Ok(Subscription::new(Arc::clone(self), first, filter, Box::new(may_read), slot))
    }

    /// Makes the poller read now, because there are probably new orders.
    pub(crate) fn wake(&self) {
        // Each subscription holds a receiver of the buffer. Without any, the poller has nothing to do.
        if self.ring.receiver_count() > 0 {
            self.wakeup.notify_one();
        }
    }

    /// Asks the leader for the numbers of its newest event and order. The result is an empty page at the end of all
    /// events.
    async fn end(&self) -> Result<FoundEvents, ApiError> {
        self.gateway.query(FindEvents { after: u64::MAX, ..FindEvents::default() }).await
    }

    /// Reads one page of the events after number `after` from the leader. Fails if their numbers have a gap.
    async fn events(&self, after: u64) -> Result<FoundEvents, ApiError> {
        let found = self.gateway.query(FindEvents { after, limit: PAGE_ORDERS_MAX, ..FindEvents::default() }).await?;
        // The numbers must be `after + 1`, `after + 2`, and so on.
        if found.events.iter().zip(after..).any(|(event, previous)| event.number() - 1 != previous) {
            return Err(ApiError::new(ErrorKind::Internal, "the leader's events have a gap; run: bazaar check"));
        }
        Ok(found)
    }

    /// Reads up to `limit` orders after number `after` from the leader. Fails if their numbers have a gap.
    async fn page(&self, after: u64, limit: usize) -> Result<Page<ReadOrder>, ApiError> {
        let page = self.gateway.query(OrdersAfter { after, limit }).await?;
        // The numbers must be `after + 1`, `after + 2`, and so on.
        if page.items.iter().zip(after..).any(|(order, previous)| order.number - 1 != previous) {
            return Err(ApiError::new(ErrorKind::Internal, "the leader's orders have a gap; run: bazaar check"));
        }
        Ok(page)
    }
}
