//! The dashboard at `/ui`, for trading and watching the cluster.
//!
//! It has two views. *Market* is a script that uses the public API like any other client (`assets/market.js`).
//! *Cluster* shows the processes, their logs, and a replay of each failover and catch-up. The frontend renders
//! that view as HTML, and browsers update it from a stream of server-sent events.
//!
//! # How the Cluster view is updated
//!
//! 1. While a dashboard is open, one task asks all processes for their state ([`collect`]) and stores the responses in
//!    a [`model::View`].
//! 2. [`lanes`] aligns the logs, [`history`] adds this frontend's steps to the failovers, [`past_logs`] reconstructs
//!    the logs at each step, and [`traffic`] calculates the rates.
//! 3. [`render`] turns the view into named pieces of HTML, and [`parts`] notes which of them have changed.
//! 4. [`stream`] sends the changed pieces to each browser.
//!
//! For example, when the leader is killed, the next update finds it unreachable. The banner and the diagram change, so
//! browsers receive these pieces again. Until the cluster is healthy, updates come every 300 ms instead of every
//! second. In a local cluster, buttons can cause such faults ([`control`]).
//!
//! # Invariants
//!
//! - All clients that may read get the same stream, so it must not contain operations, accounts, idempotency keys or
//!   internal addresses. The operations of a log entry are fetched separately, and filtered for each client
//!   ([`log_entry`]). Only a local cluster shows the text of warnings.
//! - The page shows only what a process has reported. What is unknown or outdated is marked as such.
//! - The load on the cluster is independent of the number of browsers. Updates stop soon after the last dashboard is
//!   closed.
//!
//! Start with `Ui::update` in this file.

mod collect;
pub(crate) mod control;
#[cfg(test)]
mod fixtures;
mod history;
mod lanes;
mod log_entry;
mod model;
mod parts;
mod past_logs;
mod render;
mod routes;
pub(crate) mod stream;
#[cfg(test)]
mod tests;
mod traffic;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bazaar_protocol::{ReplicaId, status::health::ClusterState};
use bazaar_runtime::{Auth, Caller, http::fair::Pool};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

pub(crate) use self::{
    collect::Collector,
    routes::{disabled_routes, routes},
};
use self::{
    control::{Control, Playground},
    parts::Parts,
};
use crate::memory::BodyMemory;

/// Interval between updates.
const UPDATE_EVERY: Duration = Duration::from_secs(1);
/// Interval between updates while the cluster is not healthy.
const UPDATE_EVERY_UNHEALTHY: Duration = Duration::from_millis(300);
/// Updates continue for this time after the last dashboard was closed.
const STOP_AFTER: Duration = Duration::from_secs(5);
/// A new visitor does not get data older than this.
const STALE_AFTER: Duration = Duration::from_secs(2);
/// How long a new visitor waits for current data. A paused replica can use up part of it.
const FIRST_UPDATE_TIMEOUT: Duration = Duration::from_secs(3);

/// State of the dashboard's routes.
pub(crate) struct Ui {
    auth: Auth,
    parts: watch::Sender<Parts>,
    /// One permit per open event stream.
    watchers: Pool,
    /// Limits the memory for the log entries that clients request.
    entries: BodyMemory,
    /// Wakes the collecting task.
    wakeup: Notify,
    /// When a client last requested the page or opened a stream.
    last_visit: Mutex<Option<Instant>>,
    caller: Caller,
    /// Admin addresses of all replicas, including those that are missing from the configuration.
    admins: Mutex<BTreeMap<ReplicaId, String>>,
    control: Option<Control>,
    shutdown: CancellationToken,
}

impl Ui {
    /// Starts the task that collects the cluster's state until `shutdown`.
    pub(crate) fn start(
        collector: Collector,
        auth: Auth,
        caller: Caller,
        watchers_max: usize,
        playground: Option<Playground>,
        shutdown: CancellationToken,
    ) -> (Arc<Self>, JoinHandle<()>) {
        let ui = Arc::new(Self {
            auth,
            parts: watch::Sender::default(),
            watchers: Pool::new(watchers_max),
            entries: BodyMemory::default(),
            wakeup: Notify::new(),
            last_visit: Mutex::default(),
            caller,
            admins: Mutex::new(collector.admins()),
            control: playground.map(Control::new),
            shutdown: shutdown.clone(),
        });
        let updating = Arc::clone(&ui);
        let task = tokio::spawn(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = updating.update(collector) => {}
            }
        });
        (ui, task)
    }

    /// Collects the cluster's state while a dashboard is open.
    async fn update(&self, mut collector: Collector) {
        loop {
            while !self.is_watched() {
                self.wakeup.notified().await;
            }
            collector.reset_rates();
            while self.is_watched() {
                let started = Instant::now();
                let view = collector.collect(self.control.as_ref()).await;
                // `verbs` returns the buttons for a process. There are none unless the dashboard controls a local
                // cluster.
                let verbs =
                    |process: &str| self.control.as_ref().map_or(&[][..], |control| control.state(process).verbs());
                let parts = render::parts(&view, &verbs);
                self.parts.send_modify(|known| known.update(parts));
                *self.admins.lock() = collector.admins();
                let pause =
                    if view.condition.state != ClusterState::Healthy { UPDATE_EVERY_UNHEALTHY } else { UPDATE_EVERY };
                tokio::time::sleep_until(started + pause).await;
            }
        }
    }

    /// Whether a dashboard is open, or was requested a moment ago.
    fn is_watched(&self) -> bool {
        let visit = *self.last_visit.lock();
        self.watchers.used() > 0 || visit.is_some_and(|visit| visit.elapsed() < STOP_AFTER)
    }

    /// Records that a client wants to see the dashboard, and wakes the task that collects the data.
    fn register_visit(&self) {
        *self.last_visit.lock() = Some(Instant::now());
        self.wakeup.notify_one();
    }

    /// Ensures that the collecting task runs, and waits until it has a recent update, or until a timeout.
    async fn wait_until_current(&self) {
        self.register_visit();
        let is_current = |parts: &Parts| parts.updated_at.is_some_and(|at| at.elapsed() < STALE_AFTER);
        let _ = timeout(FIRST_UPDATE_TIMEOUT, self.parts.subscribe().wait_for(is_current)).await;
    }
}
