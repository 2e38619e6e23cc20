//! Runs the [`Publisher`]: sends changed stocks to the catalog, and tells the gate what the catalog has exposed.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_domain::{
    Address, ErrorKind, codec,
    internal::{PublishBatch, PublishReply},
};
use bazaar_service::{
    CallError, Caller, Clock, RequestContext, offload,
    telemetry::{request_log, traces::Span},
};
use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    catalog_sync::{
        gate::{Gate, sleep_until},
        publisher::{Effect, Event, Publisher},
    },
    metrics,
    state_machine::{State, apply::StoreFault, index_of, recent::RecentRange},
};

/// Most changes that are merged into one call, approximately.
const PUBLISH_CHANGES_MAX: usize = 16_384;

pub struct PublishTask {
    pub state: Arc<State>,
    pub gate: Arc<Gate>,
    /// The incarnation of the catalog that last requested a lease.
    pub catalog_incarnation: watch::Receiver<u64>,
    pub cluster_id: String,
    pub caller: Caller,
    pub catalog: Address,
    /// Time for one call. The catalog responds after it has exposed the batch, which may take two leases.
    pub timeout: Duration,
    pub clock: Clock,
}

/// A call in flight.
type Call = BoxFuture<'static, Result<PublishReply, CallError>>;

impl PublishTask {
    /// Publishes until `shutdown`.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let mut publisher = Publisher::default();
        let mut term = self.gate.watch();
        // This replica may lead already, so handle the current term first.
        term.mark_changed();
        let mut applied = self.state.watch_applied();
        let mut leads = None;
        let mut call: OptionFuture<Call> = None.into();
        loop {
            let wake = publisher.wake_at().map(|time| self.clock.instant(time).into());
            let events = tokio::select! {
                () = shutdown.cancelled() => return,
                _ = term.changed() => {
                    let now = *term.borrow_and_update();
                    if now == leads {
                        // The gate also notifies of each release.
                        continue;
                    }
                    leads = now;
                    // The applied index comes first: the publisher needs it for the catalog's first reply.
                    vec![Event::Applied(self.state.applied_index()), Event::Leading(now.is_some())]
                }
                _ = applied.changed() => vec![Event::Applied(index_of(*applied.borrow_and_update()))],
                Ok(()) = self.catalog_incarnation.changed() => {
                    vec![Event::CatalogSeen { incarnation: *self.catalog_incarnation.borrow_and_update() }]
                }
                Some(result) = &mut call => {
                    call = None.into();
                    vec![event_for(result)]
                }
                () = sleep_until(wake) => vec![Event::Tick],
            };
            let mut events = VecDeque::from(events);
            while let Some(event) = events.pop_front() {
                for effect in publisher.step(event, self.clock.now()) {
                    match effect {
                        Effect::Exposed(index) => self.gate.exposed(index),
                        Effect::AskPosition => {
                            call = Some(self.send_batch(PublishBatch::empty(&self.cluster_id), &[])).into()
                        }
                        Effect::SendAfter { previous } => match self.send_after(previous) {
                            Some(started) => call = Some(started).into(),
                            None => events.push_front(Event::Missing),
                        },
                        Effect::SendInventory => call = Some(self.send_inventory()).into(),
                    }
                }
            }
        }
    }

    /// Returns `None` if the entries after `previous` are no longer in memory.
    fn send_after(&self, previous: u64) -> Option<Call> {
        let RecentRange { through, changes, contexts } = self.state.recent_after(previous, PUBLISH_CHANGES_MAX)?;
        Some(
            self.send_batch(
                PublishBatch { cluster_id: self.cluster_id.clone(), previous, through, changes },
                &contexts,
            ),
        )
    }

    /// `contexts` are the requests that wait for the batch. The call appears in their traces.
    fn send_batch(&self, batch: PublishBatch, contexts: &[Arc<RequestContext>]) -> Call {
        let (caller, timeout) = (self.caller.clone(), self.timeout);
        let url = caller.url(&self.catalog, "/orders");
        let span = Span::call("publish", contexts.iter().filter_map(|context| context.trace.clone()));
        let shared = contexts.first().map(|first| RequestContext::shared(first, contexts.len() - 1, span.as_ref()));
        Box::pin(async move {
            let started = Instant::now();
            let posted = caller.post(&url, &batch, timeout, shared.as_ref().map(|context| &context.id));
            let result = match &shared {
                Some(context) => context.scope(posted).await,
                None => posted.await,
            };
            metrics::PUBLISH_SECONDS.histogram().record(started.elapsed());
            log_slow_or_failed(shared.as_ref(), &batch, &result, started.elapsed());
            if let (Some(mut span), Err(error)) = (span, &result) {
                span.fail(error.to_string());
            }
            result
        })
    }

    fn send_inventory(&self) -> Call {
        let (caller, timeout) = (self.caller.clone(), self.timeout);
        let (state, cluster_id) = (Arc::clone(&self.state), self.cluster_id.clone());
        let url = caller.url(&self.catalog, "/inventory");
        // On this thread, reading and encoding a large inventory would delay the leader's heartbeats.
        let encoded = offload(move || -> Result<_, StoreFault> {
            let inventory = state.inventory_snapshot(&cluster_id)?;
            let (index, stocks) = (inventory.index, inventory.stocks.len());
            tracing::info!(index, stocks, "sending the inventory to the catalog");
            Ok(codec::encode(&inventory))
        });
        Box::pin(async move {
            match encoded.await {
                Ok(body) => caller.post_encoded(&url, body, timeout, None).await,
                // A storage failure also stops the replica.
                Err(StoreFault(fault)) => Err(CallError::Broken(fault)),
            }
        })
    }
}

/// Logs a slow or failed call with the log indexes that it carried.
fn log_slow_or_failed(
    shared: Option<&RequestContext>,
    batch: &PublishBatch,
    result: &Result<PublishReply, CallError>,
    took: Duration,
) {
    if batch.changes.is_empty() || (result.is_ok() && !request_log::is_slow(took)) || !request_log::may_log() {
        return;
    }
    tracing::warn!(
        request = shared.map(|context| context.id.as_str()),
        after = batch.previous,
        through = batch.through,
        error = result.as_ref().err().map(ToString::to_string),
        took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
        "publishing to the catalog was slow or failed"
    );
}

/// Counts the result of a call, and translates it for the publisher.
fn event_for(result: Result<PublishReply, CallError>) -> Event {
    match result {
        Ok(reply) => {
            // The catalog logs which stock differs.
            metrics::DIVERGENCES.counter().increment(u64::from(reply.needs_inventory));
            Event::Replied(reply)
        }
        Err(error) => {
            metrics::PUBLISH_FAILURES.counter().increment(1);
            tracing::debug!(%error, "cannot publish to the catalog");
            match error {
                CallError::Api(refusal) if refusal.kind == ErrorKind::WrongCluster => Event::Foreign,
                _ => Event::Failed,
            }
        }
    }
}
