//! Runs the [`Publisher`]: sends committed entries to the catalog, and tells the gate what the catalog has exposed.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_domain::{
    Address, ErrorKind, codec,
    internal::{ItemStatus, PublishBatch, PublishReply},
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
        publisher::{Effect, Event, Publisher, first_divergence},
    },
    metrics,
    state_machine::{State, apply::StoreFault, index_of, recent::RecentEntry},
};

/// Most items in one call, approximately.
const PUBLISH_ITEMS_MAX: usize = 16_384;

pub struct PublishTask {
    pub state: Arc<State>,
    pub gate: Arc<Gate>,
    /// The incarnation of the catalog that last requested a lease.
    pub catalog_incarnation: watch::Receiver<u64>,
    pub cluster_id: String,
    pub caller: Caller,
    pub catalog: Address,
    /// Time for one call. The catalog answers after it has exposed the batch, which may take two leases.
    pub timeout: Duration,
    pub clock: Clock,
}

/// A call in flight: the entries that were sent, for the comparison of the results, and the answer.
type Call = BoxFuture<'static, (Vec<Arc<RecentEntry>>, Result<PublishReply, CallError>)>;

enum Started {
    Call(Call),
    Missing,
    Nothing,
}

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
                        vec![Event::Tick]
                    } else {
                        leads = now;
                        // The applied index comes first: the publisher needs it for the catalog's first answer.
                        vec![Event::Applied(self.state.applied_index()), Event::Leading(now.is_some())]
                    }
                }
                _ = applied.changed() => vec![Event::Applied(index_of(*applied.borrow_and_update()))],
                Ok(()) = self.catalog_incarnation.changed() => {
                    vec![Event::CatalogSeen { incarnation: *self.catalog_incarnation.borrow_and_update() }]
                }
                Some((sent, result)) = &mut call => {
                    call = None.into();
                    vec![handle_answer(&sent, result)]
                }
                () = sleep_until(wake) => vec![Event::Tick],
            };
            publisher.set_urgent(self.gate.needs_catalog());
            for event in events {
                let mut effects = publisher.step(event, self.clock.now());
                while !effects.is_empty() {
                    let mut follow_up = Vec::new();
                    for effect in effects {
                        match self.start(effect) {
                            Started::Call(started) => call = Some(started).into(),
                            Started::Missing => follow_up = publisher.step(Event::Missing, self.clock.now()),
                            Started::Nothing => {}
                        }
                    }
                    effects = follow_up;
                }
            }
        }
    }

    fn start(&self, effect: Effect) -> Started {
        let (caller, timeout) = (self.caller.clone(), self.timeout);
        match effect {
            Effect::Exposed(index) => {
                self.gate.exposed(index);
                Started::Nothing
            }
            Effect::SendInventory { heals } => {
                let (state, cluster_id) = (Arc::clone(&self.state), self.cluster_id.clone());
                let url = caller.url(&self.catalog, "/inventory");
                let encoded = offload(move || -> Result<_, StoreFault> {
                    let inventory = state.inventory_snapshot(&cluster_id, heals)?;
                    let (index, stocks) = (inventory.index, inventory.stocks.len());
                    tracing::info!(index, stocks, heals, "sending the inventory to the catalog");
                    Ok(codec::encode(&inventory))
                });
                Started::Call(Box::pin(async move {
                    let result = match encoded.await {
                        Ok(body) => caller.post_encoded(&url, body, timeout, None).await,
                        // A storage failure also stops the replica.
                        Err(StoreFault(fault)) => Err(CallError::Broken(fault)),
                    };
                    (Vec::new(), result)
                }))
            }
            Effect::SendAfter { previous } => {
                let (through, sent) = match previous {
                    None => (0, Vec::new()),
                    Some(previous) => match self.state.recent_after(previous, PUBLISH_ITEMS_MAX) {
                        None => return Started::Missing,
                        Some(range) => (range.through, range.entries),
                    },
                };
                let batch = PublishBatch {
                    cluster_id: self.cluster_id.clone(),
                    previous: previous.unwrap_or(0),
                    through,
                    entries: sent.iter().map(|entry| entry.published.clone()).collect(),
                };
                let url = caller.url(&self.catalog, "/orders");
                let contexts: Vec<&RequestContext> = sent.iter().filter_map(|entry| entry.context.as_deref()).collect();
                let span = Span::call("publish", contexts.iter().filter_map(|context| context.trace.clone()));
                let shared =
                    contexts.first().map(|first| RequestContext::shared(first, contexts.len() - 1, span.as_ref()));
                Started::Call(Box::pin(async move {
                    let started = Instant::now();
                    let posted = caller.post(&url, &batch, timeout, shared.as_ref().map(|context| &context.id));
                    let result = match &shared {
                        Some(context) => context.scope(posted).await,
                        None => posted.await,
                    };
                    metrics::PUBLISH_SECONDS.histogram().record(started.elapsed());
                    log_slow_or_failed(shared.as_ref(), &batch, &result, started.elapsed());
                    end_publish(span, &result);
                    (sent, result)
                }))
            }
        }
    }
}

/// Logs a slow or failed call with the log indexes that it carried.
fn log_slow_or_failed(
    shared: Option<&RequestContext>,
    batch: &PublishBatch,
    result: &Result<PublishReply, CallError>,
    took: Duration,
) {
    if batch.entries.is_empty() || (result.is_ok() && !request_log::is_slow(took)) || !request_log::may_log() {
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

fn end_publish(span: Option<Span>, result: &Result<PublishReply, CallError>) {
    if let Some(mut span) = span
        && let Err(error) = result
    {
        span.fail(error.to_string());
    }
}

fn handle_answer(sent: &[Arc<RecentEntry>], result: Result<PublishReply, CallError>) -> Event {
    let reply = match result {
        Ok(reply) => reply,
        Err(error) => {
            metrics::PUBLISH_FAILURES.counter().increment(1);
            tracing::debug!(%error, "cannot publish to the catalog");
            return match error {
                CallError::Answered(refusal) if refusal.kind == ErrorKind::WrongCluster => Event::Foreign,
                _ => Event::Failed,
            };
        }
    };
    let ours: Vec<(u64, &[ItemStatus])> =
        sent.iter().map(|entry| (entry.published.index, &entry.statuses[..])).collect();
    let diverged = first_divergence(&ours, &reply.statuses);
    if let Some((index, ours, theirs)) = diverged {
        metrics::DIVERGENCES.counter().increment(1);
        tracing::error!(index, ?ours, ?theirs, "the catalog's result differs; replacing its copy of the inventory");
    }
    Event::Replied { reply, diverged: diverged.is_some() }
}
