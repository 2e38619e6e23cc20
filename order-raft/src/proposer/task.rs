//! Runs the [`Proposer`]: proposes its entries to Raft, watches the gate and sends the responses.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Instant};

use bazaar_protocol::{ApiError, CommitStatus, ErrorKind, internal::Submitted};
use bazaar_runtime::{RequestContext, telemetry::traces};
use bazaar_shop::{Command, Operation};
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use openraft::errors::{ClientWriteError, RaftError};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::Span;

use crate::{
    adapters::OrderRaft,
    catalog_sync::{
        gate::{Gate, sleep_until},
        holder::CatalogHolder,
    },
    metrics,
    proposer::{ProposalKey, Proposer, ProposerEffect, ProposerEvent, RequestKey, clock::ClusterClock},
    raft::types::{AppliedCommand, LogCommand, TypeConfig},
    state_machine::ReplicatedState,
};

/// A request for the proposer: operations that go into one log entry, and the response channel.
#[derive(Debug)]
pub struct Submission {
    pub operations: Vec<Operation>,
    /// The id and trace of the HTTP request, for logs and traces; `None` if there is no such context.
    pub context: Option<RequestContext>,
    pub reply: oneshot::Sender<Result<Submitted, ApiError>>,
}

/// Raft's response to a proposal: the log index of the entry and the decisions about its operations, or an error.
type ProposalResult = Result<(u64, AppliedCommand), RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;
type Proposal = BoxFuture<'static, (ProposalKey, ProposalResult)>;

/// The I/O around a [`Proposer`]. It keeps the operations and reply channels of the requests, and calls Raft.
struct ProposerTask {
    raft: OrderRaft,
    state: Arc<ReplicatedState>,
    catalog: Arc<CatalogHolder>,
    clock: Arc<ClusterClock>,
    proposer: Proposer,
    /// Requests waiting to be proposed.
    queued: BTreeMap<RequestKey, (Vec<Operation>, Option<RequestContext>)>,
    replies: BTreeMap<RequestKey, oneshot::Sender<Result<Submitted, ApiError>>>,
    proposals: FuturesUnordered<Proposal>,
    /// When each entry was applied, by log index. Used to measure how long responses wait for their release.
    applied_at: BTreeMap<u64, Instant>,
    next_request: RequestKey,
}

/// Takes requests from `submissions`, proposes them to Raft in batches, and responds to each one when its log entry is
/// applied and `gate` has released it. Runs until `shutdown`.
pub async fn run(
    raft: OrderRaft,
    state: Arc<ReplicatedState>,
    gate: Arc<Gate>,
    catalog: Arc<CatalogHolder>,
    clock: Arc<ClusterClock>,
    mut submissions: mpsc::Receiver<Submission>,
    shutdown: CancellationToken,
) {
    let mut task = ProposerTask {
        raft,
        state,
        catalog,
        clock,
        proposer: Proposer::default(),
        queued: BTreeMap::new(),
        replies: BTreeMap::new(),
        proposals: FuturesUnordered::new(),
        applied_at: BTreeMap::new(),
        next_request: 0,
    };
    let waiting = metrics::WAITING_REQUESTS.gauge();
    let mut changed = gate.watch();
    let mut term = gate.term();
    task.step(ProposerEvent::Leading(term.is_some()));
    let mut stopping = pin!(shutdown.cancelled());
    loop {
        // If an applied entry is awaiting release, wake up when the next lease expires, because that may release it.
        let wake = match task.proposer.waits_for() {
            Some(_) => gate.next_change().map(|time| gate.instant(time)),
            None => None,
        };
        tokio::select! {
            () = &mut stopping => return,
            Some(submission) = submissions.recv() => task.submit(submission),
            Some((proposal, result)) = task.proposals.next() => task.proposed(proposal, result),
            _ = changed.changed() => {
                let now = gate.term();
                if now != term {
                    term = now;
                    task.step(ProposerEvent::Leading(term.is_some()));
                }
            }
            () = sleep_until(wake) => {}
        }
        waiting.set(task.replies.len() as f64);
        // After each event, tell the proposer how far the log is released, so that it responds to the waiting requests.
        match task.proposer.waits_for() {
            Some(_) => task.step(ProposerEvent::Released(gate.released())),
            None => task.applied_at.clear(),
        }
    }
}

impl ProposerTask {
    /// Assigns a key to a new request, stores its operations and reply channel, and notifies the proposer.
    fn submit(&mut self, submission: Submission) {
        let request = self.next_request;
        self.next_request += 1;
        let operations = submission.operations.len();
        let items = submission.operations.iter().map(Operation::weight).sum();
        self.queued.insert(request, (submission.operations, submission.context));
        self.replies.insert(request, submission.reply);
        self.step(ProposerEvent::Submit { request, operations, items });
    }

    /// Reports a proposal's result to the proposer: its entry was applied, or Raft returned an error.
    fn proposed(&mut self, proposal: ProposalKey, result: ProposalResult) {
        let event = match result {
            Ok((index, applied)) => {
                self.applied_at.insert(index, Instant::now());
                ProposerEvent::Applied { proposal, index, decisions: applied }
            }
            Err(error) => {
                tracing::debug!(proposal, %error, "proposal failed");
                ProposerEvent::ProposalFailed { proposal }
            }
        };
        self.step(event);
    }

    /// Passes an event to the proposer and executes the effects that it returns.
    fn step(&mut self, event: ProposerEvent) {
        for effect in self.proposer.step(event) {
            match effect {
                ProposerEffect::Propose { proposal, requests } => self.propose(proposal, &requests),
                ProposerEffect::Respond { request, index, decisions } => {
                    if let Some(applied) = self.applied_at.remove(&index) {
                        metrics::RELEASE_SECONDS.histogram().record(applied.elapsed());
                    }
                    self.reply(request, Ok(Submitted { log_index: index, decisions }));
                }
                ProposerEffect::Unknown { request } => {
                    let text = "outcome unknown: the leader changed; retry with the same idempotency key";
                    let error = ApiError::new(ErrorKind::OutcomeUnknown, text).with_outcome(CommitStatus::Unknown);
                    self.reply(request, Err(error));
                }
                ProposerEffect::Overloaded { request } => {
                    self.queued.remove(&request);
                    self.reply(request, Err(overloaded()));
                }
            }
        }
    }

    /// Combines the operations of `requests` into one log entry with the current time, and submits it to Raft. The
    /// result arrives later, through `self.proposals`.
    fn propose(&mut self, proposal: ProposalKey, requests: &[RequestKey]) {
        let mut operations = Vec::new();
        let mut contexts = Vec::with_capacity(requests.len());
        for request in requests {
            let (submitted, context) = self.queued.remove(request).expect("a waiting request has its operations");
            contexts.extend(context);
            operations.extend(submitted);
        }
        // The leader writes the time into the entry, so that all replicas store the same time for these operations.
        let time = self.clock.now();
        let command = LogCommand::encode(&Command { version: self.state.cluster_version(), time, operations });
        let (span, shared) = begin_propose(&contexts);
        let command = command.with_context(shared);
        let raft = self.raft.clone();
        let catalog = Arc::clone(&self.catalog);
        self.proposals.push(Box::pin(async move {
            let started = Instant::now();
            let result = raft.client_write(command).await;
            metrics::PROPOSE_SECONDS.histogram().record(started.elapsed());
            catalog.commit_took(started.elapsed());
            let result = result.map(|written| (written.log_id.index, written.data));
            end_propose(span, &result);
            (proposal, result)
        }));
    }

    /// Sends `result` to the caller waiting for `request`, and forgets the request. Panics if it was already completed.
    fn reply(&mut self, request: RequestKey, result: Result<Submitted, ApiError>) {
        // Sending fails if the caller has disconnected. That does not affect the log entry.
        let _ = self.replies.remove(&request).expect("each request is answered once").send(result);
    }
}

/// Starts the span of a proposal for requests with these `contexts`, and returns the context that they now share.
fn begin_propose(contexts: &[RequestContext]) -> (Span, Option<RequestContext>) {
    let parents = contexts.iter().filter_map(|context| context.trace.as_ref());
    let span = traces::continued(parents, || tracing::debug_span!("propose", bazaar.log_index = tracing::field::Empty));
    let shared = contexts.first().map(|first| RequestContext::shared(first, contexts.len() - 1, &span));
    if let Some(shared) = &shared
        && contexts.len() > 1
    {
        for context in contexts {
            tracing::debug!(request = context.id.as_str(), sent_as = shared.id.as_str(), "request shares a log entry");
        }
    }
    (span, shared)
}

/// Ends the span of a proposal, with the entry's log index or the error.
fn end_propose(span: Span, result: &ProposalResult) {
    match result {
        Ok((index, _)) => {
            span.record("bazaar.log_index", index.cast_signed());
        }
        Err(error) => traces::fail(&span, error),
    }
}

/// The error for a request that was rejected because too many are waiting. Nothing was proposed, so a retry is safe.
pub fn overloaded() -> ApiError {
    ApiError::new(ErrorKind::Overloaded, "the leader is overloaded; try again").with_outcome(CommitStatus::NotApplied)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bazaar_runtime::RequestId;
    use bazaar_shop::order::Decision;

    use super::*;
    use crate::node::{
        Node,
        tests::{Cluster, buy, in_time},
    };

    #[tokio::test]
    async fn a_response_has_the_index_and_the_time_of_its_entry() {
        let cluster = Cluster::start(0).await;
        let index = cluster.state.applied_index() + 1;
        cluster.release(index);
        let before = cluster.node.clock.now();
        let Submitted { log_index, decisions } = in_time(cluster.node.submit(vec![buy("k")])).await.unwrap();
        let [Decision::Ordered { time, .. }] = decisions[..] else { panic!("{decisions:?}") };
        assert_eq!(log_index, index);
        assert!((before..=cluster.node.clock.now()).contains(&time));
    }

    #[tokio::test]
    async fn an_entry_has_the_time_of_the_majority_if_the_leaders_clock_is_wrong() {
        let cluster = Cluster::start(0).await;
        cluster.release(u64::MAX);
        // The node's own clock would forget readings that are not from members.
        let clock = Arc::new(ClusterClock::default());
        let tomorrow = clock.now().plus(Duration::from_secs(86_400));
        (1..=2).for_each(|replica| clock.heard(replica, tomorrow, Instant::now()));
        let Node { view, state, gate, catalog, .. } = &*cluster.node;
        let (submissions, queue) = mpsc::channel(1);
        let stop = CancellationToken::new();
        tokio::spawn(run(view.raft.clone(), state.clone(), gate.clone(), catalog.clone(), clock, queue, stop.clone()));
        let (reply, response) = oneshot::channel();
        submissions.try_send(Submission { operations: vec![buy("k")], context: None, reply }).unwrap();
        let decisions = in_time(response).await.unwrap().unwrap().decisions;
        assert!(matches!(decisions[..], [Decision::Ordered { time, .. }] if time >= tomorrow), "{decisions:?}");
        stop.cancel();
    }

    #[test]
    fn an_entry_carries_the_id_of_its_first_request_and_the_number_of_the_others() {
        let contexts = [(); 3].map(|()| RequestContext::of(RequestId::fresh()));
        let first = contexts[0].id.as_str();
        let shared = |count| begin_propose(&contexts[..count]).1.map(|context| context.id.as_str().to_owned());
        assert_eq!([0, 1, 3].map(shared), [None, Some(first.to_owned()), Some(format!("{first}+2"))]);
    }

    #[test]
    fn an_overloaded_leader_says_that_nothing_was_applied() {
        let error = overloaded();
        assert_eq!(error.kind, ErrorKind::Overloaded);
        assert_eq!(error.clone().with_outcome(CommitStatus::NotApplied), error);
    }
}
