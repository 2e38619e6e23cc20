//! Runs the gateway's state machine: passes it the time, calls the replicas, and answers clients.

use std::{
    collections::{BTreeMap, HashMap},
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use ::metrics::{Counter, Histogram};
use bazaar_domain::{
    ApiError, MonotonicTime, ReplicaId,
    api::{Data, Health, Role},
    config::ClusterConfig,
    internal::{FROM_FRONTEND, ORDERS_PATH, READS_PATH, Submitted},
};
use bazaar_service::{
    CallError, Caller, Clock, RequestContext, RequestId,
    server::fair::Share,
    telemetry::{request_log, traces::Span},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use super::{
    SharedStatus, locked,
    outages::{Outages, Signal},
};
use crate::{
    leader_client::{
        batcher::cluster_changed,
        state::{Answer, Effect, Event, Machine, Settings, Work, WorkId},
    },
    metrics,
};

/// Maximum number of requests that one step of the state machine accepts.
const ARRIVALS_PER_STEP_MAX: usize = 1_024;
/// Timeout of a request to a follower to take over.
const ASK_TO_LEAD_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest sleep when the state machine needs no tick.
const IDLE_SLEEP: Duration = Duration::from_secs(1);

/// The service address of a replica, and the URLs there.
struct Addresses {
    service: String,
    health: String,
    lead: String,
    orders: String,
    reads: String,
}

impl Addresses {
    fn of(service: &str, caller: &Caller) -> Self {
        let url = |path: &str| caller.url(service, path);
        Self {
            service: service.to_owned(),
            health: url(&format!("/health?{FROM_FRONTEND}")),
            lead: url("/lead"),
            orders: url(ORDERS_PATH),
            reads: url(READS_PATH),
        }
    }
}

/// A client's request that is not answered yet.
pub(super) struct PendingAnswer {
    arrived: Instant,
    /// The gateway's cluster when the request was submitted.
    cluster: Option<Arc<str>>,
    /// For logs and traces.
    context: Option<RequestContext>,
    /// The context of the last call that contained this request.
    shared: Option<Arc<RequestContext>>,
    /// The number of calls that have contained this request.
    attempts: u32,
    reply: oneshot::Sender<Result<Answer, ApiError>>,
    /// Held until there is an answer, even if the client has disconnected.
    _places: Option<Share>,
}

impl PendingAnswer {
    /// For the current request.
    pub(super) fn new(
        reply: oneshot::Sender<Result<Answer, ApiError>>,
        places: Option<Share>,
        cluster: Option<Arc<str>>,
    ) -> Self {
        let context = RequestContext::current();
        Self { arrived: Instant::now(), cluster, context, shared: None, attempts: 0, reply, _places: places }
    }

    /// Logs slow and failed requests, and ends their spans. The log line connects the ID of the client's request with
    /// that of the call, which the leader and the catalog log.
    fn log_result(&self, result: &Result<Answer, ApiError>) {
        let (Some(context), took) = (&self.context, self.arrived.elapsed()) else { return };
        if let Some(trace) = &context.trace {
            let shared = self.shared.as_ref().and_then(|shared| shared.trace.as_ref());
            Span::note("gateway", trace, took, shared);
        }
        if self.attempts == 0 {
            // The HTTP server's log line for the request is enough.
            return;
        }
        let failed = result.as_ref().err().filter(|error| error.code >= 500);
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
fn end_call(
    span: Option<Span>,
    leader: ReplicaId,
    shared: Option<&RequestContext>,
    result: &Result<Answer, CallError>,
) {
    let failure = result.as_ref().err().map(ToString::to_string);
    if let Some(error) = failure.as_deref().filter(|_| request_log::may_log()) {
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
    addresses: BTreeMap<ReplicaId, Addresses>,
    /// Bounded by the places that they hold.
    pending: HashMap<WorkId, PendingAnswer>,
    next_work: WorkId,
    /// Running health checks and calls. Bounded by the state machine.
    tasks: JoinSet<Event>,
    leader: Option<ReplicaId>,
    /// The unreachable leader that was already logged.
    unreachable_leader: Option<ReplicaId>,
    cluster: Option<Arc<str>>,
    outages: Outages,
    status: SharedStatus,
    metrics: GatewayMetrics,
}

impl Driver {
    pub(super) fn new(config: &ClusterConfig, caller: Caller, clock: Clock, status: SharedStatus) -> Self {
        let settings = Settings {
            replicas: config.replicas.iter().map(|replica| replica.id).collect(),
            trade_deadline: Duration::from_millis(config.frontend.trade_deadline_ms),
            health_check_interval: Duration::from_millis(config.frontend.health_check_interval_ms.max(1)),
        };
        let addresses = config.replicas.iter();
        let addresses = addresses.map(|replica| (replica.id, Addresses::of(&replica.service.to_string(), &caller)));
        let addresses = addresses.collect();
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
            addresses,
            pending: HashMap::new(),
            next_work: 0,
            tasks: JoinSet::new(),
            leader: None,
            unreachable_leader: None,
            cluster: None,
            outages: Outages::default(),
            status,
            metrics,
        }
    }

    /// Runs until the last handle is dropped.
    pub(super) async fn run(mut self, mut submissions: mpsc::UnboundedReceiver<(Work, PendingAnswer)>) {
        let mut arrivals = Vec::with_capacity(ARRIVALS_PER_STEP_MAX);
        loop {
            let now = self.clock.now();
            let wake = self.machine.next_wake().unwrap_or_else(|| now.plus(IDLE_SLEEP));
            let event = tokio::select! {
                taken = submissions.recv_many(&mut arrivals, ARRIVALS_PER_STEP_MAX) => {
                    if taken == 0 {
                        return;
                    }
                    self.accept(&mut arrivals)
                }
                Some(done) = self.tasks.join_next() => match done {
                    Ok(event) => event,
                    Err(error) => std::panic::resume_unwind(error.into_panic()),
                },
                () = tokio::time::sleep_until(self.clock.instant(wake).into()) => Event::Tick,
            };
            self.count_failure(&event);
            self.update_addresses(&event);
            let signal = self.signal(&event);
            let now = self.clock.now();
            let effects = self.machine.step(event, now);
            // Before clients get answers of another cluster.
            self.update_cluster();
            self.update_status(now, signal);
            for effect in effects {
                self.perform(effect);
            }
            self.update_leader();
        }
    }

    fn accept(&mut self, arrivals: &mut Vec<(Work, PendingAnswer)>) -> Event {
        let mut works = Vec::with_capacity(arrivals.len());
        for (work, pending) in arrivals.drain(..) {
            // The cluster has changed while the request was in the channel, where the state machine could not fail it.
            if pending.cluster != self.cluster && work.requires_version() {
                let _ = pending.reply.send(Err(cluster_changed()));
                continue;
            }
            self.next_work += 1;
            self.pending.insert(self.next_work, pending);
            works.push((self.next_work, work));
        }
        Event::Arrived(works)
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Answer { id, result } => self.answer(id, result),
            Effect::AskToLead { replica, leader } => self.ask_to_lead(replica, leader),
            Effect::Probe { probe, replica, timeout } => {
                let (caller, url) = (self.caller.clone(), self.addresses[&replica].health.clone());
                self.tasks.spawn(async move {
                    let result = caller.get_json::<Data<Health>>(&url, timeout).await;
                    Event::ProbeDone { probe, result: result.map(|health| health.data) }
                });
            }
            Effect::Call { call, replica, request, timeout, works } => {
                if let (Work::Trades(_), Some(first)) = (&request, works.first().and_then(|id| self.pending.get(id))) {
                    self.metrics.queue.record(first.arrived.elapsed());
                }
                let (shared, span) = self.share(&works);
                let cluster = self.machine.cluster().cloned();
                let result =
                    self.call(replica, cluster, request, timeout, shared.as_ref().map(|context| context.id.clone()));
                self.tasks.spawn(async move {
                    let result = match &shared {
                        Some(context) => context.scope(result).await,
                        None => result.await,
                    };
                    end_call(span, replica, shared.as_deref(), &result);
                    Event::CallDone { call, result }
                });
            }
        }
    }

    fn ask_to_lead(&mut self, replica: ReplicaId, leader: ReplicaId) {
        if self.unreachable_leader.replace(leader) != Some(leader) {
            let address = &self.addresses[&leader].service;
            tracing::warn!(
                leader,
                address,
                "cannot reach the leader, but replica {replica} can; asking replica {replica} to take over"
            );
        }
        let (caller, url) = (self.caller.clone(), self.addresses[&replica].lead.clone());
        self.tasks.spawn(async move {
            if let Err(error) = caller.post::<(), ()>(&url, &(), ASK_TO_LEAD_TIMEOUT, None).await {
                tracing::debug!(%error, replica, "the replica did not accept the request to take over");
            }
            Event::Tick
        });
    }

    /// Creates the context of a call with these requests, and a span if one of them is traced.
    fn share(&mut self, works: &[WorkId]) -> (Option<Arc<RequestContext>>, Option<Span>) {
        let context_of = |work: &WorkId| self.pending.get(work).and_then(|pending| pending.context.as_ref());
        let traces = works.iter().filter_map(context_of).filter_map(|context| context.trace.clone());
        let span = Span::call("call the order leader", traces);
        let first = works.first().and_then(context_of);
        let shared = first.map(|first| Arc::new(RequestContext::shared(first, works.len() - 1, span.as_ref())));
        if let Some(shared) = shared.as_ref().filter(|_| tracing::enabled!(tracing::Level::DEBUG)) {
            for id in works.iter().filter_map(context_of).map(|context| &context.id) {
                tracing::debug!(
                    request = id.as_str(),
                    sent_as = shared.id.as_str(),
                    "sending the request to the leader"
                );
            }
        }
        for work in works {
            if let Some(pending) = self.pending.get_mut(work) {
                pending.shared.clone_from(&shared);
                pending.attempts += 1;
            }
        }
        (shared, span)
    }

    fn call(
        &self,
        replica: ReplicaId,
        cluster: Option<Arc<str>>,
        request: Work,
        timeout: Duration,
        id: Option<RequestId>,
    ) -> impl Future<Output = Result<Answer, CallError>> + use<> {
        let caller = self.caller.clone();
        let addresses = &self.addresses[&replica];
        let url = match &request {
            Work::Trades(trades) => {
                self.metrics.sent_trades.increment(trades.len() as u64);
                self.metrics.sent_requests.increment(1);
                addresses.orders.clone()
            }
            Work::Reads(_) | Work::Leader => addresses.reads.clone(),
        };
        let call = self.metrics.call.clone();
        async move {
            let cluster = cluster.as_deref();
            match request {
                Work::Trades(trades) => {
                    let started = Instant::now();
                    let submitted: Submitted = caller.post_to(cluster, &url, &trades, timeout, id.as_ref()).await?;
                    call.record(started.elapsed());
                    Ok(Answer::Trades(submitted.decisions))
                }
                Work::Reads(reads) => {
                    Ok(Answer::Reads(caller.post_to(cluster, &url, &reads, timeout, id.as_ref()).await?))
                }
                Work::Leader => unreachable!("the state machine answers this itself"),
            }
        }
    }

    fn answer(&mut self, id: WorkId, mut result: Result<Answer, ApiError>) {
        if let Ok(Answer::Leader(view)) = &mut result {
            view.address.clone_from(&self.addresses[&view.leader].service);
            view.cluster_id = self.machine.cluster().map(ToString::to_string);
        }
        if let Some(pending) = self.pending.remove(&id) {
            pending.log_result(&result);
            // This fails if the client has disconnected.
            let _ = pending.reply.send(result);
        }
    }

    /// Notes what a replica says about the cluster, before the state machine uses it.
    fn update_addresses(&mut self, event: &Event) {
        let Event::ProbeDone { result: Ok(health), .. } = event else { return };
        if health.role == Role::Leader && health.ready {
            locked(&self.status).rejects_terms = health.accepts_terms != Some(true);
        }
        for voter in &health.voters {
            // A follower's data can be outdated, so only the leader can change a known address.
            let is_new = match self.addresses.get(&voter.id) {
                Some(known) => known.service != voter.service && health.role == Role::Leader && health.ready,
                None => true,
            };
            if is_new {
                tracing::info!(replica = voter.id, address = voter.service, "new address of a replica");
                self.addresses.insert(voter.id, Addresses::of(&voter.service, &self.caller));
            }
        }
    }

    fn count_failure(&self, event: &Event) {
        if let Event::CallDone { result: Err(_), .. } = event {
            self.metrics.failed_calls.increment(1);
        }
    }

    fn signal(&self, event: &Event) -> Signal {
        match event {
            // A late answer of an old leader says nothing about the current one.
            Event::CallDone { call, .. } if !self.machine.waits_for(*call) => Signal::None,
            Event::CallDone { result: Ok(Answer::Trades(_)), .. } => Signal::Answer,
            Event::CallDone { result: Ok(_), .. } => Signal::Contact,
            Event::ProbeDone { result: Ok(health), .. } if Some(health.id) == self.leader => Signal::Contact,
            _ => Signal::None,
        }
    }

    /// Updates the state for other tasks.
    fn update_status(&mut self, now: MonotonicTime, signal: Signal) {
        let (leader, counts) = (self.machine.leader(), self.machine.counts());
        if self.outages.observe(now, signal, leader, || self.machine.waiting_since(), counts) {
            let mut status = locked(&self.status);
            status.leader = leader;
            status.outages = self.outages.all().copied().collect();
        }
    }

    /// Handles a change of the cluster: it was restored from a backup or replaced.
    fn update_cluster(&mut self) {
        if self.machine.cluster() == self.cluster.as_ref() {
            return;
        }
        let before = std::mem::replace(&mut self.cluster, self.machine.cluster().cloned());
        let mut status = locked(&self.status);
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
