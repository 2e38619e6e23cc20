//! Serves the connection of one frontend: renewals, acknowledgements, cache misses and prefetches.

use std::{sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, ErrorKind, Stock,
    internal::{
        CatalogToFrontend, FETCHES_MAX, Fetch, FrontendLease, FrontendToCatalog, PREFETCHES_MAX, Reading, Serving,
        SubscribeReply, SubscribeRequest,
    },
};
use bazaar_service::{link::Link, server::fair::Client};

use super::{Catalog, frontends::Location};
use crate::{ledger::FRONTENDS_MAX, metrics::REFUSED_LOOKUPS};

type FrontendLink = Link<CatalogToFrontend, FrontendToCatalog>;

impl Catalog {
    /// Serves a connection in a task of its own.
    ///
    /// # Errors
    /// `overloaded` if there are too many.
    pub(crate) fn serve_frontend(self: &Arc<Self>, link: FrontendLink) -> Result<(), ApiError> {
        let permit = Arc::clone(&self.links).try_acquire_owned().map_err(|_| {
            ApiError::new(ErrorKind::Overloaded, format!("{FRONTENDS_MAX} frontends are connected already; stop one"))
        })?;
        let (catalog, host) = (Arc::clone(self), Client::current());
        self.tasks.spawn(self.shutdown.clone().run_until_cancelled_owned(async move {
            catalog.handle_messages(link, host).await;
            drop(permit);
        }));
        Ok(())
    }

    async fn handle_messages(&self, mut link: FrontendLink, host: Client) {
        let Some((FrontendToCatalog::Hello { frontend, public }, _)) = link.receive().await else { return };
        let location = Location { public, host };
        self.frontends.lock().connect(frontend, location.clone(), link.sender(), self.clock.now());
        let mut exposed = self.exposed.subscribe();
        // Other messages pass a waiting prefetch, because another frontend can delay the exposure for a whole lease.
        let mut prefetch: Option<(u64, Vec<Fetch>)> = None;
        loop {
            if let Some((index, fetches)) = prefetch.take_if(|(index, _)| *index <= *exposed.borrow_and_update()) {
                let (cluster_id, readings) = self.fetch(frontend, &location, &fetches);
                link.send(&CatalogToFrontend::Prefetched { index, cluster_id, readings }, None);
            }
            let received = tokio::select! {
                received = link.receive() => received,
                _ = exposed.changed(), if prefetch.is_some() => continue,
            };
            let Some((message, cause)) = received else { return };
            match message {
                FrontendToCatalog::Renew { asked_at, request, lists_stall } => {
                    self.frontends.lock().set_lists_stall(frontend, lists_stall);
                    link.offer(&self.renew(frontend, asked_at, request));
                }
                FrontendToCatalog::Acknowledge(ack) => {
                    // It does not count if the frontend is in another session (R7). Its next renewal ends the wait then.
                    self.update(|ledger, _| ledger.acknowledge(ack));
                    self.acks_changed.notify_one();
                }
                FrontendToCatalog::Fetch(fetches) if fetches.len() > FETCHES_MAX => return,
                FrontendToCatalog::Fetch(fetches) => {
                    let (cluster_id, readings) = cause.scope(async { self.fetch(frontend, &location, &fetches) }).await;
                    link.send(&CatalogToFrontend::Fetched { cluster_id, readings }, None);
                }
                FrontendToCatalog::Prefetch { names, .. } if names.len() > PREFETCHES_MAX => return,
                FrontendToCatalog::Prefetch { index, names } => {
                    prefetch = Some((index, names.into_iter().map(|name| Fetch { name, for_cache: true }).collect()));
                }
                FrontendToCatalog::Leave(request) => {
                    self.update(|ledger, _| ledger.unsubscribe(request));
                    self.frontends.lock().leave(frontend);
                    return self.acks_changed.notify_one();
                }
                FrontendToCatalog::Hello { .. } => return,
            }
        }
    }

    fn renew(&self, frontend: u128, asked_at: Duration, request: Option<SubscribeRequest>) -> CatalogToFrontend {
        let is_admitted = self.frontends.lock().admits(frontend, self.clock.now());
        let renewed = self.update(|ledger, now| {
            let reply = request.map(|request| {
                if is_admitted {
                    return ledger.subscribe(&request, now);
                }
                SubscribeReply {
                    incarnation: ledger.incarnation(),
                    session: request.session,
                    lease: FrontendLease::Refused,
                }
            });
            CatalogToFrontend::Renewed { asked_at, reply, serving: ledger.serving(now) }
        });
        // A new session replaces the one for which a change may be waiting.
        self.acks_changed.notify_one();
        renewed
    }

    /// Returns the cluster of the copy, and a reading for each lookup.
    fn fetch(
        &self,
        frontend: u128,
        location: &Location,
        fetches: &[Fetch],
    ) -> (Option<String>, Vec<Reading<Option<Stock>>>) {
        // If a suspended frontend caches nothing more, it stops delaying trades even before its lease has ended.
        let may_cache = !self.frontends.lock().is_suspended(location);
        self.update(|ledger, now| {
            if ledger.serving(now) != Serving::Yes {
                REFUSED_LOOKUPS.counter().increment(fetches.len() as u64);
            }
            let read = |&Fetch { name, for_cache }| {
                if for_cache && may_cache { ledger.lookup(frontend, name, now) } else { ledger.peek(name, now) }
            };
            let readings = fetches.iter().map(read).collect();
            (ledger.cluster_id().map(ToOwned::to_owned), readings)
        })
    }
}
