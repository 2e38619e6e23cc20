//! The shared state of the catalog, and the path of every change: store, invalidate, expose.

mod push;

use std::{
    collections::HashMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::anyhow;
use bazaar_domain::{
    ApiError, ErrorKind,
    internal::{InventorySnapshot, PublishBatch, PublishReply},
    limits::STOCKS_MAX,
};
use bazaar_service::{Caller, Clock, RequestContext, RequestId, offload, telemetry::request_log};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Mutex, Notify, Semaphore, mpsc};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use uuid::Uuid;

use self::push::push;
use crate::{
    demand::Demand,
    incoming::{TakenBatch, replaced_by},
    ledger::{Advance, Change, Ledger, Serving, StockUpdate},
    metrics,
    store::Store,
};

/// Most publish requests at a time: one in progress, and waiting ones such as a leader's retry.
const PUBLISHES_MAX: usize = 8;

/// Shared by the listener and the background tasks.
pub(crate) struct Catalog {
    /// Locked only briefly, and never across an await.
    ledger: RwLock<Ledger>,
    pub(crate) clock: Clock,
    pub(crate) caller: Caller,
    /// Locked by the change in progress, so that there is only one. `None` once the catalog stops.
    store: Mutex<Option<Arc<dyn Store>>>,
    publishes: Arc<Semaphore>,
    /// The stocks of the first start are listed, so trades can succeed.
    pub(crate) has_first_stocks: AtomicBool,
    /// Whether the catalog needs a lease.
    pub(crate) demand: Demand,
    /// The copy has new values.
    pub(crate) was_exposed: Notify,
    /// An acknowledgement may no longer be needed, for example because a frontend unsubscribed.
    ack_waived: Notify,
    /// The copy was cleared for another cluster.
    pub(crate) was_reset: Notify,
    tasks: TaskTracker,
    shutdown: CancellationToken,
    /// Errors that stop the process.
    fatal: mpsc::Sender<anyhow::Error>,
}

impl Catalog {
    pub(crate) fn new(
        ledger: Ledger,
        clock: Clock,
        caller: Caller,
        store: Arc<dyn Store>,
        shutdown: CancellationToken,
        fatal: mpsc::Sender<anyhow::Error>,
    ) -> Self {
        Self {
            ledger: RwLock::new(ledger),
            clock,
            caller,
            store: Mutex::new(Some(store)),
            publishes: Arc::new(Semaphore::new(PUBLISHES_MAX)),
            has_first_stocks: AtomicBool::new(false),
            demand: Demand::new(),
            was_exposed: Notify::new(),
            ack_waived: Notify::new(),
            was_reset: Notify::new(),
            tasks: TaskTracker::new(),
            shutdown,
            fatal,
        }
    }

    /// Read the clock after this call, because waiting for the lock takes time.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Ledger> {
        self.ledger.read()
    }

    /// Read the clock after this call, because waiting for the lock takes time.
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Ledger> {
        self.ledger.write()
    }

    /// Checks again which acknowledgements are needed. Called after a frontend subscribed or unsubscribed.
    pub(crate) fn recheck_acks(&self) {
        self.ack_waived.notify_one();
    }

    /// Updates the gauges; called for each scrape.
    pub(crate) fn update_gauges(&self) {
        metrics::PUBLISHES_UNDER_WAY.gauge().set((PUBLISHES_MAX - self.publishes.available_permits()) as f64);
        let ledger = self.read();
        metrics::APPLIED_INDEX.gauge().set(ledger.applied() as f64);
        metrics::EXPOSED_INDEX.gauge().set(ledger.exposed() as f64);
        metrics::STOCKS.gauge().set(ledger.stock_count() as f64);
        metrics::FRONTENDS.gauge().set(ledger.frontends() as f64);
        metrics::SUSPENDED_FRONTENDS.gauge().set(ledger.suspended() as f64);
        let serves = self.demand.pauses() || ledger.serving(self.clock.now()) == Serving::Yes;
        metrics::SERVING.gauge().set(f64::from(u8::from(serves)));
    }

    /// Applies a published batch, and returns once it is exposed.
    pub(crate) async fn publish(self: &Arc<Self>, batch: PublishBatch) -> Result<PublishReply, ApiError> {
        let catalog = Arc::clone(self);
        self.detached(async move { catalog.take_batch(batch).await }).await
    }

    /// Replaces the whole inventory, and returns once the new one is exposed.
    pub(crate) async fn replace(self: &Arc<Self>, snapshot: InventorySnapshot) -> Result<PublishReply, ApiError> {
        let catalog = Arc::clone(self);
        self.detached(async move { catalog.take_snapshot(snapshot).await }).await
    }

    /// Runs a change in its own task, so that it completes even if the leader disconnects.
    async fn detached(
        &self,
        change: impl Future<Output = Result<PublishReply, ApiError>> + Send + 'static,
    ) -> Result<PublishReply, ApiError> {
        let permit = Arc::clone(&self.publishes).try_acquire_owned().map_err(|_| {
            ApiError::new(ErrorKind::Overloaded, "too many publish requests are waiting; try again later")
        })?;
        let shutdown = self.shutdown.clone();
        let work = async move {
            let _permit = permit;
            tokio::select! {
                reply = change => reply,
                () = shutdown.cancelled() => Err(stopping()),
            }
        };
        let task = match RequestContext::current() {
            Some(context) => self.tasks.spawn(context.scope(work)),
            None => self.tasks.spawn(work),
        };
        let reply = task.await.unwrap_or_else(|error| Err(self.fail(anyhow!("a publish task failed: {error}"))));
        if reply.as_ref().is_err_and(|error| error.kind == ErrorKind::WrongCluster) {
            // The answer to the next lease request shows whether the replicas belong to another cluster now.
            self.demand.wake();
        }
        reply
    }

    async fn take_batch(&self, batch: PublishBatch) -> Result<PublishReply, ApiError> {
        let store = self.store.lock().await;
        let store = store.as_ref().ok_or_else(stopping)?;
        let taken = {
            let ledger = self.read();
            let Some(taken) = TakenBatch::of(&ledger, &batch)? else {
                metrics::PUBLISH_GAPS.counter().increment(1);
                return Ok(ledger.reply(Vec::new(), self.clock.now()));
            };
            taken
        };
        let applied = taken.applied();
        let (change, statuses) = taken.decide();
        let items: usize = statuses.iter().map(|(_, items)| items.len()).sum();
        if change.through > applied {
            // The write is small and not synced, so it does not need a blocking thread.
            let started = std::time::Instant::now();
            store.write(&change).map_err(|error| self.fail(error.into()))?;
            metrics::WRITE_SECONDS.histogram().record(started.elapsed());
        }
        metrics::APPLIED_ITEMS.counter().increment(items as u64);
        self.expose(change).await;
        Ok(self.read().reply(statuses, self.clock.now()))
    }

    async fn take_snapshot(self: Arc<Self>, snapshot: InventorySnapshot) -> Result<PublishReply, ApiError> {
        if snapshot.stocks.len() > STOCKS_MAX {
            let text =
                format!("the inventory has {} stocks, but at most {STOCKS_MAX} are allowed", snapshot.stocks.len());
            return Err(ApiError::invalid(text));
        }
        let store = self.store.lock().await;
        let store = Arc::clone(store.as_ref().ok_or_else(stopping)?);
        let catalog = Arc::clone(&self);
        if let Some(change) = offload(move || catalog.store_snapshot(&*store, snapshot)).await? {
            self.expose(change).await;
        }
        Ok(self.read().reply(Vec::new(), self.clock.now()))
    }

    /// Clears the copy, because the replicas now belong to another cluster, which was restored from a backup or newly
    /// created. Its log has other indexes, and its leader sends the inventory.
    pub(crate) async fn reset(&self, cluster_id: &str) {
        // Waits for the change in progress.
        let store = self.store.lock().await;
        let Some(store) = store.as_ref() else { return };
        tracing::warn!(cluster_id, "the replicas now belong to another cluster; replacing the catalog's copy");
        let empty = Change { cluster_id: cluster_id.to_owned(), through: 0, update: StockUpdate::All(HashMap::new()) };
        if let Err(error) = store.write(&empty) {
            self.fail(error.into());
            return;
        }
        self.has_first_stocks.store(false, Ordering::Release);
        let mut ledger = self.write();
        let now = self.clock.now();
        ledger.reset(new_incarnation(), cluster_id.to_owned(), now);
        self.was_reset.notify_one();
    }

    /// Stores an inventory, unless the copy is newer.
    fn store_snapshot(&self, store: &dyn Store, snapshot: InventorySnapshot) -> Result<Option<Change>, ApiError> {
        if !self.read().takes_snapshot(&snapshot)? {
            return Ok(None);
        }
        let (index, stocks, heals) = (snapshot.index, snapshot.stocks.len(), snapshot.heals);
        tracing::info!(index, stocks, heals, "inventory replaced");
        let change = replaced_by(snapshot);
        store.write(&change).map_err(|error| self.fail(error.into()))?;
        Ok(Some(change))
    }

    /// Invalidates the changed stocks that may be cached, waits until every frontend with a lease has acknowledged or its
    /// lease has expired, and exposes the change.
    async fn expose(&self, change: Change) {
        let started = std::time::Instant::now();
        let sends = {
            let mut ledger = self.write();
            let now = self.clock.now();
            ledger.begin(change, now)
        };
        let waits_for_acks = !sends.is_empty();
        let mut pushes: FuturesUnordered<_> = sends.into_iter().map(|send| push(self, send)).collect();
        loop {
            let advance = {
                let mut ledger = self.write();
                let now = self.clock.now();
                ledger.advance(now)
            };
            let wake_at = match advance {
                Advance::Exposed(_) => break,
                Advance::Waits(wake_at) => self.clock.instant(wake_at),
            };
            tokio::select! {
                Some(()) = pushes.next() => {}
                () = self.ack_waived.notified() => {}
                () = tokio::time::sleep_until(wake_at.into()) => {}
            }
        }
        self.was_exposed.notify_one();
        metrics::EXPOSURE_SECONDS.histogram().record(started.elapsed());
        if waits_for_acks {
            metrics::ACK_WAIT_SECONDS.histogram().record(started.elapsed());
        }
        let index = self.read().exposed();
        let (id, took) = (RequestId::current(), started.elapsed());
        let request = id.as_ref().map(RequestId::as_str);
        if request_log::is_slow(took) && request_log::may_log() {
            tracing::warn!(
                request,
                index,
                took_ms = took.as_millis() as u64,
                "trades waited long for frontends to drop their cached stocks"
            );
        } else {
            tracing::debug!(request, index, "exposed a batch");
        }
    }

    /// Stops the catalog: [`crate::run`] returns the error.
    fn fail(&self, error: anyhow::Error) -> ApiError {
        let answer = ApiError::new(ErrorKind::Internal, format!("the catalog failed and is stopping: {error:#}"));
        // The channel is full if an earlier error already stops the catalog.
        let _ = self.fatal.try_send(error);
        answer
    }

    /// Waits for the changes in progress, and closes the store so that the data directory can be opened again.
    pub(crate) async fn close(&self) {
        self.tasks.close();
        self.tasks.wait().await;
        self.store.lock().await.take();
    }
}

fn stopping() -> ApiError {
    ApiError::new(ErrorKind::CatalogUnavailable, "the catalog is stopping; try again")
}

/// A unique number for each start of the catalog.
pub(crate) fn new_incarnation() -> u64 {
    Uuid::now_v7().as_u64_pair().1
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use bazaar_domain::{codec::DecodeError, config::LeaseConfig};

    use super::*;
    use crate::{ledger::InventoryCopy, store::StoreError};

    struct FullDisk;

    impl Store for FullDisk {
        fn write(&self, _change: &Change) -> Result<(), StoreError> {
            Err(StoreError::Record { path: PathBuf::from("copy"), key: "A".into(), cause: DecodeError::Empty })
        }
    }

    #[tokio::test]
    async fn a_failed_write_applies_nothing_and_stops_the_catalog() {
        let clock = Clock::start();
        let ledger = Ledger::new(1, LeaseConfig::default(), InventoryCopy::default(), clock.now());
        let (fatal, mut failure) = mpsc::channel(1);
        let catalog =
            Arc::new(Catalog::new(ledger, clock, Caller::new(), Arc::new(FullDisk), CancellationToken::new(), fatal));
        let batch = PublishBatch { cluster_id: "c1".into(), previous: 0, through: 1, entries: Vec::new() };
        assert_eq!(catalog.publish(batch).await.unwrap_err().kind, ErrorKind::Internal);
        assert_eq!(catalog.read().applied(), 0);
        assert!(failure.recv().await.unwrap().to_string().contains("remove the catalog's data directory"));
    }
}
