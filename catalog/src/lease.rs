//! Keeps a connection to every replica. Over it, the leader pushes changes and renews the catalog's lease (R14).
//!
//! The connections to followers are idle. They save a new leader the handshakes, for which its first trades would wait.

use std::{collections::HashMap, convert::Infallible, sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, MonotonicTime,
    internal::{CatalogToReplica, LINK_PATH, ReplicaToCatalog},
};
use bazaar_service::{
    link::{Dialer, Link, ticks},
    security::tls::Connector,
};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    catalog::{Catalog, Published},
    leader::Leader,
    ledger::Serving,
    metrics::LEASE_FAILURES,
};

/// Renews the lease until `shutdown`.
pub(crate) async fn run(catalog: Arc<Catalog>, leader: Arc<Leader>, connector: Connector, shutdown: CancellationToken) {
    tokio::select! {
        () = shutdown.cancelled() => {}
        never = connect_to_replicas(&catalog, &leader, &connector) => match never {},
        never = search_leader(&catalog, &leader) => match never {},
    }
}

/// Follows the list of replicas, and logs when lookups become available or unavailable.
async fn connect_to_replicas(catalog: &Arc<Catalog>, leader: &Leader, connector: &Connector) -> Infallible {
    let mut ticks = ticks(catalog.leases.renew_every());
    let mut wanted: HashMap<String, DropGuard> = HashMap::new();
    let mut connections = FuturesUnordered::new();
    let mut before = Serving::Silent;
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            Some(_) = connections.next() => {}
        }
        let replicas = leader.replicas();
        wanted.retain(|address, _| replicas.iter().any(|replica| replica.service == *address));
        for replica in replicas {
            wanted.entry(replica.service).or_insert_with_key(|address| {
                let removed = CancellationToken::new();
                let dialer = Dialer::new(connector.clone(), format!("replica {}", replica.id), address.clone());
                connections.push(removed.clone().run_until_cancelled_owned(stay_connected(catalog, leader, dialer)));
                removed.drop_guard()
            });
        }
        catalog.tick();
        let serving = catalog.read().serving(catalog.clock.now());
        if serving != before {
            log_change(serving, leader.known());
            before = serving;
        }
    }
}

async fn stay_connected(catalog: &Arc<Catalog>, leader: &Leader, mut dialer: Dialer) -> Infallible {
    loop {
        let (incarnation, cluster_id) = {
            let ledger = catalog.read();
            (ledger.incarnation(), ledger.cluster_id().map(ToOwned::to_owned))
        };
        let target = format!("{LINK_PATH}?incarnation={incarnation}");
        if let Some(link) = dialer.dial(&target, cluster_id.as_deref()).await
            && let Err(error) = serve_replica(catalog, leader, link, incarnation).await
        {
            // On the next connection, the leader starts over by asking for the catalog's position.
            tracing::warn!(%error, "rejected a change from the leader; reconnecting");
            tokio::time::sleep(catalog.leases.ttl() / 4).await;
        }
    }
}

/// Serves a connection until it closes, a change is rejected, or the copy is reset.
async fn serve_replica(
    catalog: &Arc<Catalog>,
    leader: &Leader,
    mut link: Link<CatalogToReplica, ReplicaToCatalog>,
    incarnation: u64,
) -> Result<(), ApiError> {
    let mut renewals = ticks(catalog.leases.renew_every());
    // A change can wait for frontends for a whole lease, and renewals must go on meanwhile.
    let mut changes: FuturesUnordered<BoxFuture<'_, Result<Published, ApiError>>> = FuturesUnordered::new();
    while catalog.read().incarnation() == incarnation {
        tokio::select! {
            // Waiting for the previous response would use up a distant catalog's lease.
            _ = renewals.tick() => link.offer(&CatalogToReplica::Renew { asked_at: catalog.clock.now().since_origin() }),
            Some(published) = changes.next() => {
                let (reply, waited_for_frontends) = published?;
                link.send(&CatalogToReplica::Published { reply, waited_for_frontends }, None);
                if catalog.read().serving(catalog.clock.now()) == Serving::NoLease && !waited_for_frontends.is_zero() {
                    // The leader has not renewed the lease during the wait (R14), but will now.
                    renewals.reset_immediately();
                }
            }
            received = link.receive() => match received {
                None => break,
                Some((ReplicaToCatalog::Granted { asked_at, grant }, _)) => {
                    if catalog.read().cluster_id().is_some_and(|own| own != grant.cluster_id) {
                        // The connection is from before the copy belonged to a cluster.
                        break;
                    }
                    leader.granted(&grant);
                    let asked_at = MonotonicTime::from_origin(asked_at);
                    let duration = Duration::from_micros(grant.duration_micros);
                    catalog.update(|ledger, now| {
                        ledger.lease_granted(&grant.cluster_id, asked_at, duration, grant.floor, now);
                    });
                }
                Some((ReplicaToCatalog::Batch { batch, commit_time }, cause)) => {
                    changes.push(cause.scope(catalog.publish(batch, commit_time)).boxed());
                }
                Some((ReplicaToCatalog::Inventory(snapshot), _)) => changes.push(catalog.replace(snapshot).boxed()),
            },
        }
    }
    Ok(())
}

/// While no grants arrive, asks the replicas who leads. Listing changes need the leader even without a lease.
async fn search_leader(catalog: &Catalog, leader: &Leader) -> Infallible {
    loop {
        tokio::time::sleep(catalog.leases.renew_every() * 3).await;
        if leader.take_granted() {
            continue;
        }
        LEASE_FAILURES.counter().increment(1);
        let own = catalog.read().cluster_id().map(ToOwned::to_owned);
        // Either the replicas were restored from a backup, or a foreign process has taken one address. Only the first
        // is a reason to give up the copy.
        if let Some(other) = leader.discover(own.as_deref()).await
            && leader.replicas_belong_to(&other, own.as_deref()).await
        {
            catalog.reset(&other).await;
        }
    }
}

fn log_change(serving: Serving, leader: Option<u64>) {
    match serving {
        Serving::Yes => tracing::info!(leader, "lookups are available"),
        Serving::Silent => {}
        Serving::Behind => {
            tracing::info!(leader, "lookups are unavailable until the catalog has caught up with the leader");
        }
        Serving::NoLease => tracing::warn!(leader, "lookups are unavailable: no order leader grants a lease"),
    }
}
