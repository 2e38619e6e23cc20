//! Keeps the connection to the catalog. It carries the cache's lease, its invalidations and its misses (R14).

use std::{collections::VecDeque, net::SocketAddr, sync::Arc, time::Duration};

use bazaar_domain::{
    MonotonicTime,
    api::position::is_cluster_id,
    internal::{CatalogToFrontend, FETCHES_MAX, FrontendToCatalog, LINK_PATH, SubscribeRequest, UnsubscribeRequest},
    version::ClusterVersion,
};
use bazaar_service::{
    RequestContext,
    link::{Dialer, Link, ticks},
    telemetry::traces::Span,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::{
    leader_client::Gateway,
    lookup::{Lookups, catalog_client::QueuedFetch},
};

/// If the catalog does not confirm in this time, the lease expires on its own.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// Messages with lookups that wait for a response. Further lookups are combined into the next one.
const FETCH_MESSAGES_MAX: usize = 128;
/// Before this cluster version, the catalog may be a program that closes the connection after a prefetch.
const PREFETCH_VERSION: ClusterVersion = 5;

type CatalogLink = Link<FrontendToCatalog, CatalogToFrontend>;

pub(crate) struct LinkTask {
    pub(crate) lookups: Arc<Lookups>,
    pub(crate) gateway: Gateway,
    pub(crate) dialer: Dialer,
    pub(crate) queue: mpsc::Receiver<QueuedFetch>,
    /// The address of the public listener.
    pub(crate) public: SocketAddr,
    pub(crate) renew_every: Duration,
    /// Called for each invalidation.
    pub(crate) on_change: Box<dyn Fn() + Send + Sync>,
}

impl LinkTask {
    /// Stays connected until `shutdown`, then returns the lease. A closed connection does not end the lease: the catalog
    /// waits for it all the same, and repeats a lost invalidation on the next connection.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        while let Some(dialed) = shutdown.run_until_cancelled(self.dialer.dial(LINK_PATH, None)).await {
            if let Some(mut link) = dialed
                && shutdown.run_until_cancelled(self.serve(&mut link)).await.is_none()
            {
                return self.leave(link).await;
            }
            self.lookups.catalog.routing().disconnected();
            self.lookups.no_lease_expected();
            // Dropping the lookups sends them to the leader.
            while self.queue.try_recv().is_ok() {}
        }
    }

    /// Returns when the connection has closed.
    async fn serve(&mut self, link: &mut CatalogLink) {
        let lookups = &self.lookups;
        let (frontend, mut public) = (lookups.frontend, self.public);
        if public.ip().is_unspecified() {
            public.set_ip(self.dialer.local_ip().unwrap_or(public.ip()));
        }
        link.send(&FrontendToCatalog::Hello { frontend, public }, None);
        let mut renewals = ticks(self.renew_every);
        let mut in_flight = VecDeque::new();
        let mut queued = Vec::new();
        // The log index, the ticket and the names of the newest prefetch.
        let mut prefetch = None;
        let mut was_leased = false;
        loop {
            tokio::select! {
                _ = renewals.tick() => {
                    let session = lookups.session();
                    if lookups.leased_until().is_some() != was_leased {
                        was_leased = !was_leased;
                        tracing::info!(session, "the cache's lease {}", if was_leased { "began" } else { "ended" });
                    }
                    let request = lookups.is_on().then_some(SubscribeRequest { frontend, session });
                    // The lease counts from before the request is sent, so it ends here before it ends for the catalog.
                    let now = lookups.clock.now();
                    lookups.catalog.routing().asked(now);
                    let lists_stall = lookups.catalog.routing().lists_stall(now);
                    link.offer(&FrontendToCatalog::Renew { asked_at: now.since_origin(), request, lists_stall });
                }
                // A lookup never joins a message that has been sent, so the catalog reads after it has begun (R11).
                1.. = self.queue.recv_many(&mut queued, FETCHES_MAX), if in_flight.len() < FETCH_MESSAGES_MAX => {
                    let span = send_fetches(link, &queued);
                    in_flight.push_back((std::mem::take(&mut queued), span));
                }
                received = link.receive() => match received {
                    None => return,
                    Some((CatalogToFrontend::Renewed { asked_at, reply, serving }, _)) => {
                        let asked_at = MonotonicTime::from_origin(asked_at);
                        lookups.catalog.routing().responded(asked_at, serving, lookups.clock.now());
                        if let Some(reply) = reply {
                            lookups.lease_reply(&reply, asked_at);
                        }
                    }
                    Some((CatalogToFrontend::Invalidate(batch), cause)) => {
                        let ack = cause.scope(async { lookups.invalidate(&batch) }).await;
                        // Before the acknowledgement, so that the catalog responds as soon as it exposes the change.
                        if let Some((ticket, names)) = lookups.to_prefetch(&batch)
                            && self.gateway.has_reached(PREFETCH_VERSION)
                        {
                            prefetch = Some((batch.index, ticket, names.clone()));
                            link.send(&FrontendToCatalog::Prefetch { index: batch.index, names }, None);
                        }
                        link.send(&FrontendToCatalog::Acknowledge(ack), None);
                        (self.on_change)();
                    }
                    Some((CatalogToFrontend::Fetched { cluster_id, readings }, _)) => {
                        let Some((fetches, _span)) = in_flight.pop_front() else { return };
                        let cluster = valid_cluster(cluster_id);
                        for (fetch, reading) in fetches.into_iter().zip(readings) {
                            // The client may have disconnected, or the leader was quicker.
                            let _ = fetch.reply.send((reading, cluster.clone()));
                        }
                    }
                    Some((CatalogToFrontend::Prefetched { index, cluster_id, readings }, _)) => {
                        // The response to an earlier prefetch is older than the ticket, and must not be judged by it (R9).
                        if let Some((_, ticket, names)) = prefetch.take_if(|(newest, ..)| *newest == index) {
                            lookups.refill(ticket, names.into_iter().zip(readings), valid_cluster(cluster_id).as_ref());
                        }
                    }
                },
            }
        }
    }

    /// Stops using the cache first: after this message the catalog no longer waits for this frontend's acknowledgements.
    async fn leave(self, mut link: CatalogLink) {
        drop(self.queue);
        let request = UnsubscribeRequest { frontend: self.lookups.frontend, session: self.lookups.end_session() };
        link.send(&FrontendToCatalog::Leave(request), None);
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, async { while link.receive().await.is_some() {} }).await;
    }
}

fn valid_cluster(id: Option<String>) -> Option<Arc<str>> {
    id.filter(|id| is_cluster_id(id)).map(Arc::from)
}

/// Sends lookups in one message, and returns the span that their traces share.
fn send_fetches(link: &CatalogLink, queued: &[QueuedFetch]) -> Option<Span> {
    let mut contexts = queued.iter().filter_map(|queued| queued.context.as_ref());
    let span = Span::call("call the catalog", contexts.clone().filter_map(|context| context.trace.clone()));
    let shared = contexts.next().map(|first| RequestContext::shared(first, queued.len() - 1, span.as_ref()));
    link.send(&FrontendToCatalog::Fetch(queued.iter().map(|queued| queued.fetch).collect()), shared.as_ref());
    span
}
