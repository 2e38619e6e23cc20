//! Maintains a link to every replica, over which the leader pushes changes and renews the catalog's lease.
//!
//! The links to followers are idle. They stay open so that a new leader's first trades do not wait for handshakes.

use std::{convert::Infallible, sync::Arc};

use bazaar_protocol::{
    ApiError, ClusterId, MonotonicTime,
    internal::{CatalogHello, CatalogToReplica, ReplicaToCatalog},
};
use bazaar_runtime::{
    link::{Dialer, Link, replicas::Replicas},
    ticks,
};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use uuid::Uuid;

use crate::{
    catalog::{Catalog, Published},
    mirror::Serving,
};

/// Waits until the cluster is known, then maintains a link to every replica. Also runs the catalog's timer.
pub(crate) async fn run(catalog: Arc<Catalog>, replicas: Arc<Replicas>) -> Infallible {
    let connecting = async {
        let cluster = replicas.joined().await;
        // A random number that lets the replicas distinguish this process from other catalog incarnations.
        let hello = CatalogHello { incarnation: Uuid::new_v4().as_u64_pair().1 };
        replicas.for_each(|_, dialer| stay_connected(Arc::clone(&catalog), dialer, hello, cluster.clone())).await
    };
    tokio::select! {
        never = connecting => never,
        never = tick(&catalog) => never,
    }
}

/// Calls [`Catalog::tick`] once per renewal interval, and logs when lookups become available or unavailable.
async fn tick(catalog: &Catalog) -> Infallible {
    let mut ticks = ticks(catalog.leases.renew_every());
    let mut before = Serving::Silent;
    loop {
        ticks.tick().await;
        catalog.tick();
        let serving = catalog.read().serving(catalog.clock.now());
        match serving {
            _ if serving == before => {}
            Serving::Yes => tracing::info!("lookups are available"),
            Serving::Silent => {}
            Serving::Behind | Serving::Awaits(_) => {
                tracing::info!("lookups are unavailable until the catalog has caught up with the leader")
            }
            Serving::NoLease => tracing::warn!("lookups are unavailable: no lease from an order leader"),
        }
        before = serving;
    }
}

/// Maintains a link to one replica: dials, serves the link until it closes, then redials.
async fn stay_connected(
    catalog: Arc<Catalog>,
    mut dialer: Dialer,
    hello: CatalogHello,
    cluster: ClusterId,
) -> Infallible {
    loop {
        let Ok(link) = dialer.dial(hello, Some(&cluster)).await else { continue };
        let served = serve_replica(&catalog, link).await;
        if let Err(error) = served {
            // The link was dropped, and the loop redials after a backoff. That resolves the mismatch, because on a new
            // link the leader first asks for the catalog's log index.
            tracing::warn!(%error, "rejected a change from the leader; reconnecting");
            tokio::time::sleep(catalog.leases.ttl() / 4).await;
        }
    }
}

/// Serves the link to one replica: requests a lease at fixed intervals, and applies incoming grants and changes.
/// Returns when the link closes, or with an error when the catalog rejects a change.
async fn serve_replica(
    catalog: &Arc<Catalog>,
    mut link: Link<CatalogToReplica, ReplicaToCatalog>,
) -> Result<(), ApiError> {
    let mut renewals = ticks(catalog.leases.renew_every());
    // In-flight changes. They run concurrently with this loop, because a change can wait for frontends for a whole
    // lease, and renewals must continue meanwhile.
    let mut changes: FuturesUnordered<BoxFuture<'_, Result<Published, ApiError>>> = FuturesUnordered::new();
    loop {
        tokio::select! {
            // Renewals do not wait for the previous response, because a distant catalog's lease would expire meanwhile.
            _ = renewals.tick() => link.offer(&CatalogToReplica::Renew { asked_at: catalog.clock.now().since_origin() }),
            Some(published) = changes.next() => {
                let (reply, waited_for_frontends) = published?;
                link.send(&CatalogToReplica::Published { reply, waited_for_frontends }, None);
                if catalog.read().serving(catalog.clock.now()) == Serving::NoLease && !waited_for_frontends.is_zero() {
                    // The leader stops extending the lease while a change is unacknowledged (lease rule R10). The
                    // change is acknowledged now, so restart the timer to renew immediately.
                    renewals = ticks(catalog.leases.renew_every());
                }
            }
            received = link.receive() => match received {
                None => return Ok(()),
                Some((ReplicaToCatalog::Granted { asked_at, grant }, _)) => {
                    catalog.lease_granted(MonotonicTime::from_origin(asked_at), grant);
                }
                Some((ReplicaToCatalog::Batch { batch, commit_time }, cause)) => {
                    let cluster = link.cluster().clone();
                    changes.push(cause.scope("publish", catalog.publish(cluster, batch, commit_time)).boxed());
                }
                Some((ReplicaToCatalog::Announce(announcement), cause)) => {
                    cause.scope("announce", async { catalog.announce(announcement, link.sender()) }).await;
                }
                Some((ReplicaToCatalog::Inventory(snapshot), _)) => {
                    changes.push(catalog.replace(link.cluster().clone(), snapshot).boxed());
                }
                Some((ReplicaToCatalog::DiscardCopy, _)) => {
                    changes.push(catalog.discard(link.cluster().clone()).boxed());
                }
            },
        }
    }
}
