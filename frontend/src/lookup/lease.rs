//! Requests the cache's lease from the catalog, renews it, and returns it at shutdown.

use std::{sync::Arc, time::Duration};

use axum::http::header;
use bazaar_domain::{
    codec,
    config::ClusterConfig,
    internal::{SubscribeReply, SubscribeRequest, UnsubscribeRequest},
};
use bazaar_service::Caller;
use tokio_util::sync::CancellationToken;

use crate::lookup::Lookups;

const UNSUBSCRIBE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct LeaseRenewer {
    lookups: Arc<Lookups>,
    caller: Caller,
    config: Arc<ClusterConfig>,
    /// The `host:port` to which the catalog sends invalidations.
    internal_address: String,
}

impl LeaseRenewer {
    pub(crate) fn new(
        lookups: Arc<Lookups>,
        caller: Caller,
        config: Arc<ClusterConfig>,
        internal_address: String,
    ) -> Self {
        Self { lookups, caller, config, internal_address }
    }

    /// Renews the lease until `shutdown`, then returns it. Does nothing if the cache is off.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        if !self.lookups.is_on() {
            return;
        }
        let _ = shutdown.run_until_cancelled(self.renew()).await;
        self.unsubscribe().await;
    }

    async fn renew(&self) {
        let clock = self.lookups.clock();
        let url = self.caller.url(&self.config.catalog.service, "/subscribe");
        let mut was_leased = false;
        loop {
            let session = self.lookups.session();
            let request = SubscribeRequest {
                frontend: self.lookups.frontend(),
                session,
                internal_address: self.internal_address.clone(),
            };
            // The lease counts from before the request is sent, so it ends here before it ends for the catalog.
            let asked_at = clock.now();
            let timeout = self.config.leases.ttl() / 2;
            match self.caller.post::<_, SubscribeReply>(&url, &request, timeout, None).await {
                Ok(reply) => self.lookups.lease_reply(&reply, asked_at),
                Err(error) => tracing::debug!(%error, "cannot renew the cache's lease"),
            }
            let lease_end = self.lookups.leased_until();
            if lease_end.is_some() != was_leased {
                was_leased = lease_end.is_some();
                tracing::info!(
                    session,
                    "{}",
                    if was_leased { "the cache's lease began" } else { "the cache's lease ended" }
                );
            }
            if self.lookups.session() != session {
                // The lease lapsed meanwhile. Request one for the new session immediately.
                continue;
            }
            let renew_at = asked_at.plus(self.config.leases.renew_every());
            // A lease is shorter than the interval if the catalog's own lease is about to end (R2).
            let wake = lease_end.map_or(renew_at, |end| end.min(renew_at));
            tokio::time::sleep_until(clock.instant(wake).into()).await;
        }
    }

    /// Stops using the cache first: after this request the catalog no longer waits for this frontend's
    /// acknowledgements.
    async fn unsubscribe(&self) {
        let session = self.lookups.end_session();
        let url = self.caller.url(&self.config.catalog.service, "/unsubscribe");
        let body = codec::encode(&UnsubscribeRequest { frontend: self.lookups.frontend(), session });
        let request = self.caller.http().post(url).timeout(UNSUBSCRIBE_TIMEOUT);
        let sent = request.header(header::CONTENT_TYPE, codec::RECORD_MEDIA_TYPE).body(body).send().await;
        if let Err(error) = sent {
            tracing::debug!(%error, "cannot return the cache's lease; it expires on its own");
        }
    }
}
