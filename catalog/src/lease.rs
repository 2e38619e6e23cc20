//! Renews the catalog's lease, and thereby keeps track of the leader.

use std::{sync::Arc, time::Duration};

use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::{
    catalog::Catalog,
    leader::{Granted, Leader},
    ledger::Serving,
    metrics::LEASE_FAILURES,
};

/// Pause after a failed request. An election takes a fraction of a second, and lookups wait for its end.
const RETRY_PAUSE: Duration = Duration::from_millis(30);
/// After so many failures in a row, which take longer than an election, the next attempt waits for the renewal
/// interval.
const QUICK_RETRIES_MAX: u32 = 50;

/// Renews the lease until `shutdown`, and logs when lookups become available or unavailable.
pub(crate) async fn run(catalog: Arc<Catalog>, leader: Arc<Leader>, every: Duration, shutdown: CancellationToken) {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before = Serving::Silent;
    let mut suspended_before = 0;
    let mut failures = 0;
    loop {
        let renewal = async {
            ticks.tick().await;
            renew(&catalog, &leader, &mut ticks, &mut failures).await;
        };
        if shutdown.run_until_cancelled(renewal).await.is_none() {
            return;
        }
        let (serving, suspended) = {
            let ledger = catalog.read();
            (ledger.serving(catalog.clock.now()), ledger.suspended())
        };
        if suspended > suspended_before {
            tracing::warn!(
                suspended,
                "a frontend acknowledges invalidations too slowly or not at all; it temporarily gets no lease"
            );
        }
        suspended_before = suspended;
        if serving != before {
            log_change(serving, leader.known());
            before = serving;
        }
    }
}

/// Requests one lease. After a failure, it moves the next tick forward.
async fn renew(catalog: &Catalog, leader: &Leader, ticks: &mut tokio::time::Interval, failures: &mut u32) {
    let (incarnation, own) = {
        let ledger = catalog.read();
        (ledger.incarnation(), ledger.cluster_id().map(ToOwned::to_owned))
    };
    match leader.ask_lease(incarnation, own.as_deref()).await {
        // Only a leader of another cluster responded. Either the replicas were restored from a backup, or a foreign
        // process has taken one address. Only the first is a reason to give up the copy.
        Some(granted) if own.as_ref().is_some_and(|own| *own != granted.grant.cluster_id) => {
            let cluster_id = &granted.grant.cluster_id;
            if leader.replicas_belong_to(cluster_id, own.as_deref()).await {
                catalog.reset(cluster_id).await;
            }
        }
        Some(Granted { asked_at, grant }) => {
            *failures = 0;
            let (asked_at, duration) = (catalog.clock.at(asked_at), Duration::from_micros(grant.duration_micros));
            catalog.update(|ledger, now| ledger.lease_granted(&grant.cluster_id, asked_at, duration, grant.floor, now));
        }
        // Probably an election is under way. The current lease stays valid, so lookups do not notice the election if
        // the catalog finds the new leader before that lease expires.
        None => {
            LEASE_FAILURES.counter().increment(1);
            *failures = failures.saturating_add(1);
            if *failures <= QUICK_RETRIES_MAX {
                ticks.reset_after(RETRY_PAUSE);
            }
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
