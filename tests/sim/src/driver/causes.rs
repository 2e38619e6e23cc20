//! Every failure must be explained by an injected fault.
//!
//! The service hides many of its own bugs: a replica that destroys its files repairs itself, and a client that gets an
//! error retries. All responses are then still correct, so the oracle sees nothing. This module checks repairs and
//! errors; `Cluster::supervise` does the same for processes that exit.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use bazaar_oracle::Exchange;
use tokio::time::sleep;

use super::{
    cluster::Node,
    faults::{Fault, Faults},
};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long a process may keep reacting to a fault after it ends.
const AFTERMATH: Duration = Duration::from_secs(5);
/// Clients must not notice these.
const HARMLESS: [Fault; 4] = [Fault::Backup, Fault::Restore, Fault::ClockDrift, Fault::ClockJump];
/// A client that gives up sooner cannot expect a response.
const PATIENCE_MIN: Duration = Duration::from_secs(2);

/// Returns only if a replica gives up a part of its files that no fault has damaged.
pub(super) async fn watch_repairs(faults: &Faults<'_>) -> Result<()> {
    loop {
        for node in faults.cluster.replicas.iter().chain([&faults.cluster.spare]) {
            check_repairs(faults, *node)?;
        }
        sleep(LOOK_EVERY).await;
    }
}

fn check_repairs(faults: &Faults<'_>, node: Node) -> Result<()> {
    let mut harm = faults.harm.borrow_mut();
    // A replica cannot tell so long an outage from a bad block. Its clock can be 4 % fast.
    let unreadable_for = faults.unreadable.borrow().total(node, faults.context.now());
    if unreadable_for >= faults.cluster.repair_delay.mul_f64(0.9) && !harm.logs.contains(&node) {
        harm.logs.push(node);
    }
    for entry in fs::read_dir(node.data()).into_iter().flatten() {
        // A repair moves the corrupt part into a subdirectory, and the file with the reason last.
        let directory = entry?.path();
        let Ok(reason) = fs::read_to_string(directory.join("CORRUPT")) else { continue };
        let is_of_log = directory.join("raft").exists();
        // Without its log or its identity, a replica may be unable to use its state too.
        let is_explained = harm.logs.contains(&node) || (!is_of_log && harm.states.contains(&node));
        ensure!(is_explained, "{node} repaired corruption that no fault explains: {}", reason.trim_end());
    }
    Ok(())
}

/// Checks the failed requests. The cluster was ready at `started`, and healthy again at `healed`.
pub(super) fn check_errors(faults: &Faults<'_>, started: Duration, healed: Option<Duration>) -> Result<()> {
    let periods = faults.periods.borrow();
    let first_fault = periods.iter().find(|period| !HARMLESS.contains(&period.fault));
    for exchange in faults.clients.history().iter().filter(|exchange| exchange.began > started) {
        let Exchange { began, ended, .. } = *exchange;
        let is_during = |kinds: &[Fault]| {
            let mut persistent =
                periods.iter().filter(|it| it.began <= ended && began.saturating_sub(AFTERMATH) <= it.ended);
            persistent.any(|period| kinds.contains(&period.fault))
        };
        // Faults overlap, and the cluster needs time after each, so they count as one outage until it is healthy.
        let is_in_outage =
            first_fault.is_some_and(|first| first.began <= ended) && healed.is_none_or(|healed| began < healed);
        match exchange.response.as_ref().map(|(status, _)| *status) {
            Some(507) => {
                ensure!(is_during(&[Fault::LowDisk, Fault::FullDisk]), "no full disk explains the error at {exchange}");
                faults.context.count("errors 507", 1);
            }
            Some(503 | 504) => {
                // A packet that is still on its way when the cluster is healthy can cost the catalog its lease.
                let is_suspended = is_to_catalog(exchange) && is_during(&[Fault::Loss, Fault::Delay]);
                ensure!(is_in_outage || is_suspended, "no fault explains the error at {exchange}");
                // The frontend's clock can be 4 % fast.
                let has_waited = ended - began >= faults.cluster.deadline.mul_f64(0.95);
                let is_allowed = has_waited || !is_retried(exchange) || is_during(&[Fault::Stop]);
                ensure!(is_allowed, "the frontend gave up before its deadline at {exchange}");
                faults.context.count("errors 503 and 504", 1);
            }
            None => {
                ensure!(
                    is_in_outage || ended - began < PATIENCE_MIN,
                    "no fault explains the missing response at {exchange}"
                )
            }
            // The oracle checks all others.
            Some(_) => {}
        }
    }
    Ok(())
}

/// Whether a frontend must hold this request until there is a leader. Lookups have a shorter timeout.
fn is_retried(exchange: &Exchange) -> bool {
    !is_to_catalog(exchange) && !exchange.url.path().starts_with("/stocks")
}

fn is_to_catalog(exchange: &Exchange) -> bool {
    exchange.url.as_str().starts_with(&Node::Catalog.url())
}
