//! Runs the gateway's state machine: passes it the time, calls the replicas, and answers clients.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use ::metrics::{Counter, Histogram};
use bazaar_domain::{
    ApiError, MonotonicTime, Operation, ReplicaId,
    api::{Data, Health, LeaderView, Role},
    config::ClusterConfig,
    internal::{FROM_FRONTEND, OPERATIONS_PATH, QUERIES_PATH, Submitted},
    query::{Query, QueryResult},
};
use bazaar_service::{
    CallError, Caller, Clock, RequestContext,
    server::fair::Share,
    telemetry::{request_log, traces::Span},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::{JoinHandle, JoinSet},
};

use super::{
    SharedStatus,
    contact::Contact,
    outages::{Outages, Signal},
};
use crate::{
    leader_client::{
        batcher::{Input, Item, Output, WorkId, cluster_changed},
        state::{Effect, Event, Machine, Settings},
    },
    metrics,
};

/// Maximum number of requests that one step of the state machine accepts.
const ARRIVALS_PER_STEP_MAX: usize = 1_024;
/// Timeout of a request to a follower to take over.
const ASK_TO_LEAD_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest sleep when the state machine needs no tick.
const IDLE_SLEEP: Duration = Duration::from_secs(1);

type Reply<T> = oneshot::Sender<Result<T, ApiError>>;
pub(super) type Submission<I> = (Vec<I>, PendingResponse<I>);

/// The queues of the driver. They are bounded by the gateway's places, and `leader` by the number of connections.
#[derive(Clone)]
pub(super) struct Inboxes {
    pub(super) operations: mpsc::UnboundedSender<Submission<Operation>>,
    pub(super) queries: mpsc::UnboundedSender<Submission<Query>>,
    pub(super) leader: mpsc::UnboundedSender<Reply<LeaderView>>,
}

/// What the driver needs to know to send one kind of item.
trait Lane: Item<Response: Send> + Serialize + Send + Sync + 'static {
    const PATH: &str;
    const EVENT: fn(Input<Self>) -> Event;
    /// The body of the leader's response.
    type Body: DeserializeOwned + Send + Into<Vec<Self::Response>>;

    fn pending(driver: &mut Driver) -> &mut HashMap<WorkId, PendingResponse<Self>>;
}

impl Lane for Operation {
    const PATH: &str = OPERATIONS_PATH;
    const EVENT: fn(Input<Self>) -> Event = Event::Operations;
    type Body = Submitted;

    fn pending(driver: &mut Driver) -> &mut HashMap<WorkId, PendingResponse<Self>> {
        &mut driver.pending_operations
    }
}

impl Lane for Query {
    const PATH: &str = QUERIES_PATH;
    const EVENT: fn(Input<Self>) -> Event = Event::Queries;
    type Body = Vec<QueryResult>;

    fn pending(driver: &mut Driver) -> &mut HashMap<WorkId, PendingResponse<Self>> {
        &mut driver.pending_queries
    }
}

/// A client's request that has no response yet.
pub(super) struct PendingResponse<I: Item> {
    arrived: Instant,
    /// The cluster to which the versions and order numbers in the request belong.
    cluster: Option<Arc<str>>,
    /// For logs and traces.
    context: Option<RequestContext>,
    /// The context of the last call that contained this request.
    shared: Option<Arc<RequestContext>>,
    /// The number of calls that have contained this request.
    attempts: u32,
    reply: Reply<Vec<I::Response>>,
    /// Held until there is a response, even if the client has disconnected.
    _places: Share,
}

impl<I: Item> PendingResponse<I> {
    /// For the current request.
    pub(super) fn new(reply: Reply<Vec<I::Response>>, places: Share, cluster: Option<Arc<str>>) -> Self {
        let context = RequestContext::current();
        Self { arrived: Instant::now(), cluster, context, shared: None, attempts: 0, reply, _places: places }
    }

    /// Logs slow and failed requests, and ends their spans. The log line connects the ID of the client's request with
    /// that of the call, which the leader and the catalog log.
    fn log_result(&self, error: Option<&ApiError>) {
        let (Some(context), took) = (&self.context, self.arrived.elapsed()) else { return };
        if let Some(trace) = &context.trace {
            let shared = self.shared.as_ref().and_then(|shared| shared.trace.as_ref());
            Span::note("gateway", trace, took, shared);
        }
        if self.attempts == 0 {
            // The HTTP server's log line for the request is enough.
            return;
        }
        let failed = error.filter(|error| error.code >= 500);
        if (failed.is_none() && !request_log::is_slow(took)) || !request_log::may_log() {
            return;
        }
        tracing::warn!(
            request = context.id.as_str(),
            sent_as = self.shared.as_ref().map(|shared| shared.id.as_str()),
            attempts = self.attempts,
            kind = failed.map(|error| error.kind.as_str()),
            took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            "a request to the leader took long or failed"
        );
    }
}

/// Ends the span of a call, and logs a failure.
fn end_call(span: Option<Span>, leader: ReplicaId, shared: Option<&RequestContext>, error: Option<&CallError>) {
    let failure = error.map(ToString::to_string);
    if let Some(error) = &failure
        && request_log::may_log()
    {
        let request = shared.map(|context| context.id.as_str());
        tracing::info!(request, error, leader, "a call to the leader failed; retrying");
    }
    let Some(mut span) = span else { return };
    span.set("bazaar.leader", leader.to_string());
    span.set("request.id", shared.map_or("", |context| context.id.as_str()).to_owned());
    if let Some(error) = failure {
        span.fail(error);
    }
}

struct GatewayMetrics {
    /// Divide by `sent_requests` for the average number of trades in a call.
    sent_trades: Counter,
    sent_requests: Counter,
    queue: Histogram,
    call: Histogram,
    failed_calls: Counter,
    new_leaders: Counter,
}

pub(super) struct Driver {
    machine: Machine,
    caller: Caller,
    clock: Clock,
    /// The service address of each replica.
    addresses: BTreeMap<ReplicaId, String>,
    /// The addresses of the replicas that can become the leader, for [`Contact`].
    candidates: watch::Sender<BTreeMap<ReplicaId, String>>,
    /// Bounded by the places that they hold.
    pending_operations: HashMap<WorkId, PendingResponse<Operation>>,
    pending_queries: HashMap<WorkId, PendingResponse<Query>>,
    pending_leader: Vec<Reply<LeaderView>>,
    next_work: WorkId,
    /// Running health checks and calls. Bounded by the state machine.
    tasks: JoinSet<Event>,
    leader: Option<ReplicaId>,
    /// The unreachable leader that was already logged.
    unreachable_leader: Option<ReplicaId>,
    cluster: Option<Arc<str>>,
    outages: Outages,
    status: SharedStatus,
    metrics: Arc<GatewayMetrics>,
}

impl Driver {
    pub(super) fn new(config: &ClusterConfig, caller: Caller, clock: Clock, status: SharedStatus) -> Self {
        let settings = Settings {
            replicas: config.replicas.iter().map(|replica| replica.id).collect(),
            trade_deadline: Duration::from_millis(config.frontend.trade_deadline_ms),
            health_check_interval: Duration::from_millis(config.frontend.health_check_interval_ms.max(1)),
        };
        let addresses: BTreeMap<_, _> =
            config.replicas.iter().map(|replica| (replica.id, replica.service.to_string())).collect();
        let metrics = GatewayMetrics {
            sent_trades: metrics::GATEWAY_SENT_TRADES.counter(),
            sent_requests: metrics::GATEWAY_SENT_REQUESTS.counter(),
            queue: metrics::GATEWAY_QUEUE_SECONDS.histogram().clone(),
            call: metrics::GATEWAY_CALL_SECONDS.histogram().clone(),
            failed_calls: metrics::GATEWAY_FAILED_CALLS.counter(),
            new_leaders: metrics::GATEWAY_NEW_LEADERS.counter(),
        };
        Self {
            machine: Machine::new(settings),
            caller,
            clock,
            candidates: watch::Sender::new(addresses.clone()),
            addresses,
            pending_operations: HashMap::new(),
            pending_queries: HashMap::new(),
            pending_leader: Vec::new(),
            next_work: 0,
            tasks: JoinSet::new(),
            leader: None,
            unreachable_leader: None,
            cluster: None,
            outages: Outages::default(),
            status,
            metrics: Arc::new(metrics),
        }
    }

    /// Runs in a new task until the inboxes are dropped.
    pub(super) fn spawn(mut self) -> (Inboxes, Contact, JoinHandle<()>) {
        let (events, mut contact_events) = mpsc::channel(1);
        let contact = Contact { caller: self.caller.clone(), replicas: self.candidates.subscribe(), events };
        let (operations, mut new_operations) = mpsc::unbounded_channel();
        let (queries, mut new_queries) = mpsc::unbounded_channel();
        let (leader, mut leader_requests) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            let (mut operations, mut queries) = (Vec::new(), Vec::new());
            loop {
                let wake = self.machine.next_wake().unwrap_or_else(|| self.clock.now().plus(IDLE_SLEEP));
                let event = tokio::select! {
                    1.. = new_operations.recv_many(&mut operations, ARRIVALS_PER_STEP_MAX) => {
                        self.fail_outdated(&mut operations);
                        self.accept(&mut operations)
                    }
                    1.. = new_queries.recv_many(&mut queries, ARRIVALS_PER_STEP_MAX) => self.accept(&mut queries),
                    reply = leader_requests.recv() => {
                        let Some(reply) = reply else { return };
                        self.pending_leader.push(reply);
                        Event::LeaderRequested
                    }
                    Some(event) = contact_events.recv() => event,
                    Some(done) = self.tasks.join_next() => match done {
                        Ok(event) => event,
                        // The runtime is shutting down.
                        Err(error) if error.is_cancelled() => return,
                        Err(error) => std::panic::resume_unwind(error.into_panic()),
                    },
                    () = tokio::time::sleep_until(self.clock.instant(wake).into()) => Event::Tick,
                };
                self.step(event);
            }
        });
        (Inboxes { operations, queries, leader }, contact, task)
    }

    fn step(&mut self, event: Event) {
        self.learn_from_health(&event);
        let signal = self.signal(&event);
        let now = self.clock.now();
        let is_about_replicas = matches!(event, Event::ProbeDone { .. } | Event::Elected(_) | Event::RoundTrip { .. });
        let effects = self.machine.step(event, now);
        if is_about_replicas {
            self.update_replicas();
        }
        // Before clients get responses of another cluster.
        self.update_cluster();
        self.update_status(now, signal);
        for effect in effects {
            self.perform(effect);
        }
        self.update_leader();
    }

    /// Fails requests whose cluster has changed while they were in the inbox, where the state machine could not.
    fn fail_outdated(&self, arrivals: &mut Vec<Submission<Operation>>) {
        let outdated = arrivals.extract_if(.., |(operations, pending)| {
            operations.iter().any(Operation::is_bound_to_cluster) && pending.cluster != self.cluster
        });
        for (_, pending) in outdated {
            let _ = pending.reply.send(Err(cluster_changed()));
        }
    }

    fn accept<I: Lane>(&mut self, arrivals: &mut Vec<Submission<I>>) -> Event {
        let mut works = Vec::with_capacity(arrivals.len());
        for (items, pending) in arrivals.drain(..) {
            self.next_work += 1;
            let id = self.next_work;
            I::pending(self).insert(id, pending);
            works.push((id, items));
        }
        I::EVENT(Input::Arrived(works))
    }

    fn url(&self, replica: ReplicaId, path: &str) -> String {
        self.caller.url(&self.addresses[&replica], path)
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Operations(output) => self.perform_output(output),
            Effect::Queries(output) => self.perform_output(output),
            Effect::Leader(mut result) => {
                if let Ok(view) = &mut result {
                    view.address.clone_from(&self.addresses[&view.leader]);
                    view.cluster_id = self.machine.cluster().map(ToString::to_string);
                }
                for reply in self.pending_leader.drain(..) {
                    let _ = reply.send(result.clone());
                }
            }
            Effect::AskToLead { replica, leader } => self.ask_to_lead(replica, leader),
            Effect::Probe { probe, replica, timeout } => {
                let (caller, url) = (self.caller.clone(), self.url(replica, &format!("/health?{FROM_FRONTEND}")));
                self.tasks.spawn(async move {
                    let result = caller.get_json::<Data<Health>>(&url, timeout).await;
                    Event::ProbeDone { probe, result: result.map(|health| health.data) }
                });
            }
        }
    }

    fn perform_output<I: Lane>(&mut self, output: Output<I>) {
        match output {
            Output::Respond { id, result } => {
                let pending = I::pending(self).remove(&id).expect("each request gets one response");
                pending.log_result(result.as_ref().err());
                // This fails if the client has disconnected.
                let _ = pending.reply.send(result);
            }
            Output::Call { call, replica, items, timeout, works } => {
                let metrics = Arc::clone(&self.metrics);
                if I::IS_WRITE {
                    metrics.queue.record(I::pending(self)[&works[0]].arrived.elapsed());
                    metrics.sent_trades.increment(items.len() as u64);
                    metrics.sent_requests.increment(1);
                }
                let (shared, span) = self.share::<I>(&works);
                let (caller, url, cluster) = (self.caller.clone(), self.url(replica, I::PATH), self.cluster.clone());
                self.tasks.spawn(async move {
                    let (started, id) = (Instant::now(), shared.as_ref().map(|context| &context.id));
                    let post = caller.post_to(cluster.as_deref(), &url, &items, timeout, id);
                    let result: Result<I::Body, CallError> = match &shared {
                        Some(context) => context.scope(post).await,
                        None => post.await,
                    };
                    if result.is_err() {
                        metrics.failed_calls.increment(1);
                    } else if I::IS_WRITE {
                        metrics.call.record(started.elapsed());
                    }
                    end_call(span, replica, shared.as_deref(), result.as_ref().err());
                    I::EVENT(Input::CallDone { call, result: result.map(Into::into) })
                });
            }
        }
    }

    fn ask_to_lead(&mut self, replica: ReplicaId, leader: ReplicaId) {
        if self.unreachable_leader.replace(leader) != Some(leader) {
            let address = &self.addresses[&leader];
            tracing::warn!(
                leader,
                address,
                "cannot reach the leader, but replica {replica} can; asking replica {replica} to take over"
            );
        }
        let (caller, url) = (self.caller.clone(), self.url(replica, "/lead"));
        let timeout = ASK_TO_LEAD_TIMEOUT + self.machine.travel_time();
        self.tasks.spawn(async move {
            if let Err(error) = caller.post::<(), ()>(&url, &(), timeout, None).await {
                tracing::debug!(%error, replica, "the replica did not accept the request to take over");
            }
            Event::Tick
        });
    }

    /// Creates the context of a call with these requests, and a span if one of them is traced.
    fn share<I: Lane>(&mut self, works: &[WorkId]) -> (Option<Arc<RequestContext>>, Option<Span>) {
        let pending = I::pending(self);
        let context_of = |work: &WorkId| pending.get(work).and_then(|pending| pending.context.as_ref());
        let traces = works.iter().filter_map(context_of).filter_map(|context| context.trace.clone());
        let span = Span::call("call the order leader", traces);
        let first = works.first().and_then(context_of);
        let shared = first.map(|first| Arc::new(RequestContext::shared(first, works.len() - 1, span.as_ref())));
        if let Some(shared) = &shared
            && tracing::enabled!(tracing::Level::DEBUG)
        {
            for id in works.iter().filter_map(context_of).map(|context| &context.id) {
                tracing::debug!(
                    request = id.as_str(),
                    sent_as = shared.id.as_str(),
                    "sending the request to the leader"
                );
            }
        }
        for work in works {
            if let Some(pending) = pending.get_mut(work) {
                pending.shared.clone_from(&shared);
                pending.attempts += 1;
            }
        }
        (shared, span)
    }

    /// Notes what a replica says about the cluster, before the state machine uses it.
    fn learn_from_health(&mut self, event: &Event) {
        let (Event::ProbeDone { result: Ok(health), .. } | Event::Elected(health)) = event else { return };
        // A stray replica of another cluster keeps reporting that it leads. Its addresses must not replace ours.
        if matches!(event, Event::Elected(_)) && health.cluster_id.as_deref() != self.cluster.as_deref() {
            return;
        }
        if health.role == Role::Leader && health.ready {
            self.status.lock().cluster_version = Some(health.cluster_version);
        }
        for voter in &health.voters {
            // A follower's data can be outdated, so only the leader can change a known address.
            let is_new = match self.addresses.get(&voter.id) {
                Some(known) => *known != voter.service && health.role == Role::Leader && health.ready,
                None => true,
            };
            if is_new {
                tracing::info!(replica = voter.id, address = voter.service, "new address of a replica");
                self.addresses.insert(voter.id, voter.service.clone());
            }
        }
    }

    fn signal(&self, event: &Event) -> Signal {
        match event {
            // A late response of an old leader says nothing about the current one.
            Event::Operations(Input::CallDone { call, result: Ok(_) }) if self.machine.waits_for(*call) => {
                Signal::Answer
            }
            Event::Queries(Input::CallDone { call, result: Ok(_) }) if self.machine.waits_for(*call) => Signal::Contact,
            Event::ProbeDone { result: Ok(health), .. } if Some(health.id) == self.leader => Signal::Contact,
            _ => Signal::None,
        }
    }

    /// Updates the state for other tasks.
    fn update_status(&mut self, now: MonotonicTime, signal: Signal) {
        let (leader, counts) = (self.machine.leader(), self.machine.counts());
        if self.outages.observe(now, signal, leader, || self.machine.waiting_since(), counts) {
            let mut status = self.status.lock();
            status.leader = leader;
            status.outages = self.outages.all().copied().collect();
        }
    }

    fn update_replicas(&mut self) {
        self.status.lock().travel_time = self.machine.travel_time();
        let current: BTreeMap<_, _> =
            self.machine.replicas().iter().map(|id| (*id, self.addresses[id].clone())).collect();
        if *self.candidates.borrow() != current {
            self.candidates.send_replace(current);
        }
    }

    /// Handles a change of the cluster: it was restored from a backup or replaced.
    fn update_cluster(&mut self) {
        if self.machine.cluster() == self.cluster.as_ref() {
            return;
        }
        let before = std::mem::replace(&mut self.cluster, self.machine.cluster().cloned());
        let mut status = self.status.lock();
        status.cluster.clone_from(&self.cluster);
        if let Some(before) = before {
            let now = self.cluster.as_deref();
            tracing::warn!(%before, now, "the cluster was restored or replaced; restarting order streams");
            self.outages.clear();
        }
    }

    fn update_leader(&mut self) {
        let leader = self.machine.leader();
        if leader == self.leader {
            return;
        }
        match leader {
            Some(replica) => {
                self.unreachable_leader = None;
                self.metrics.new_leaders.increment(1);
                tracing::info!(replica, "found the leader");
            }
            None => tracing::info!(replica = self.leader, "lost the leader; searching for the new one"),
        }
        metrics::GATEWAY_LEADER_ID.gauge().set(leader.unwrap_or(0) as f64);
        self.leader = leader;
    }
}
