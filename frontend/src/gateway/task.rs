//! Runs the gateway's state machine: passes it the time, calls the replicas, and responds to clients.

use std::{
    collections::{BTreeMap, HashMap},
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{
    ApiError, ReplicaId,
    internal::{ClientHello, Refusal, ReplyTo, Submitted, ToReplica},
    query::{Query, QueryResult},
};
use bazaar_runtime::{
    CallError, Clock, RequestContext,
    http::fair::Share,
    link::{Dialer, LinkSender, directory::Directory, replicas::Replicas},
    telemetry::{request_log, traces},
};
use bazaar_shop::Operation;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};
use tracing::Span;

use super::{
    SharedOutages,
    batcher::{GatewayEffect, Input, Item, Output, Route, WorkId},
    outages::Signal,
    state::{GatewayEvent, GatewayState},
};
use crate::metrics;

/// Maximum number of requests that one step of the state machine accepts.
pub(super) const ARRIVALS_PER_STEP_MAX: usize = 1_024;
/// Longest sleep when the state machine needs no tick.
const IDLE_SLEEP: Duration = Duration::from_secs(1);

type QueryLinks = Arc<Mutex<BTreeMap<ReplicaId, LinkSender<ToReplica>>>>;
type Reply<T> = oneshot::Sender<Result<T, ApiError>>;
/// A client's request on its way to the task: its items, and where the response goes.
pub(super) type Submission<I> = (Vec<I>, PendingResponse<I>);

/// The channels through which requests reach the task. They can be unbounded, because each request holds
/// slots in the gateway's bounded pool.
#[derive(Clone)]
pub(super) struct Inboxes {
    pub(super) operations: mpsc::UnboundedSender<Submission<Operation>>,
    pub(super) queries: mpsc::UnboundedSender<Submission<Query>>,
}

/// What the task needs to know to send one kind of item.
trait SentItem: Item<Response: Send> + Send + 'static {
    /// Wraps an input in the variant of `GatewayEvent` for this kind of item.
    const EVENT: fn(Input<Self>) -> GatewayEvent;
    type Reply: DeserializeOwned + Send;

    /// Builds the message that carries `items` to the leader. The reply goes to `to`.
    fn message(items: Vec<Self>, to: ReplyTo<Result<Self::Reply, Refusal>>) -> ToReplica;

    /// Extracts one response for each item from the leader's reply.
    fn responses(reply: Self::Reply) -> Vec<Self::Response>;

    /// Returns the link over which this kind of item goes to `replica`, or `None` if that link is not open.
    fn link(driver: &GatewayTask, replica: ReplicaId) -> Option<LinkSender<ToReplica>>;

    /// Returns the task's table of pending requests with this kind of item.
    fn pending(driver: &mut GatewayTask) -> &mut HashMap<WorkId, PendingResponse<Self>>;
}

impl SentItem for Operation {
    const EVENT: fn(Input<Self>) -> GatewayEvent = GatewayEvent::Operations;
    type Reply = Submitted;

    fn message(items: Vec<Self>, to: ReplyTo<Result<Submitted, Refusal>>) -> ToReplica {
        ToReplica::Submit(items, to)
    }

    fn responses(reply: Submitted) -> Vec<Self::Response> {
        reply.decisions
    }

    fn link(driver: &GatewayTask, replica: ReplicaId) -> Option<LinkSender<ToReplica>> {
        driver.replicas.link(replica)
    }

    fn pending(driver: &mut GatewayTask) -> &mut HashMap<WorkId, PendingResponse<Self>> {
        &mut driver.pending_operations
    }
}

impl SentItem for Query {
    const EVENT: fn(Input<Self>) -> GatewayEvent = GatewayEvent::Queries;
    type Reply = Vec<QueryResult>;

    fn message(items: Vec<Self>, to: ReplyTo<Result<Vec<QueryResult>, Refusal>>) -> ToReplica {
        ToReplica::Read(items, to)
    }

    fn responses(reply: Vec<QueryResult>) -> Vec<QueryResult> {
        reply
    }

    /// Returns the separate link that carries only queries to `replica`, or `None` if that link is not open.
    fn link(driver: &GatewayTask, replica: ReplicaId) -> Option<LinkSender<ToReplica>> {
        driver.query_links.lock().get(&replica).filter(|link| link.is_open()).cloned()
    }

    fn pending(driver: &mut GatewayTask) -> &mut HashMap<WorkId, PendingResponse<Self>> {
        &mut driver.pending_queries
    }
}

/// Keeps a second link to the replica `id` open, for queries only. On a shared link, a large page of orders would delay
/// trades, and a large batch of trades would delay reads.
async fn keep_query_link(replicas: Arc<Replicas>, links: QueryLinks, id: ReplicaId, mut dialer: Dialer) -> Infallible {
    let cluster = replicas.joined().await;
    loop {
        if let Ok(mut link) = dialer.dial(ClientHello { wants_status: false }, Some(&cluster)).await {
            links.lock().insert(id, link.sender());
            // Wait until the link closes. Replies go straight to their callers, and this link asks for no status
            // reports.
            while link.receive().await.is_some() {}
        }
    }
}

/// A pending client request.
pub(super) struct PendingResponse<I: Item> {
    arrived: Instant,
    /// For logs and traces.
    context: Option<RequestContext>,
    /// Lasts until the response.
    span: Span,
    /// The context of the last call that contained this request.
    shared: Option<Arc<RequestContext>>,
    /// The number of calls that have contained this request.
    attempts: u32,
    reply: Reply<Vec<I::Response>>,
    /// Held until there is a response, even if the client has disconnected.
    _places: Share,
}

impl<I: Item> PendingResponse<I> {
    /// Creates the record for the request that the current task serves. The response will be sent to `reply`.
    pub(super) fn new(reply: Reply<Vec<I::Response>>, places: Share) -> Self {
        let context = RequestContext::current();
        let span = traces::continued(context.iter().flat_map(|it| &it.trace), || tracing::debug_span!("gateway"));
        Self { arrived: Instant::now(), context, span, shared: None, attempts: 0, reply, _places: places }
    }

    /// Logs slow and failed requests, and links their spans to that of the call. The log line correlates the client's
    /// request ID with the call ID, which the leader and the catalog log.
    fn log_result(&self, error: Option<&ApiError>) {
        let Some(context) = &self.context else { return };
        let took = self.arrived.elapsed();
        if let Some(call) = self.shared.as_ref().and_then(|shared| shared.trace.as_ref()) {
            traces::link(&self.span, call);
        }
        if self.attempts == 0 {
            // The request was never sent to a leader, so the HTTP server's own log line is sufficient.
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
            "a request to the leader was slow or failed"
        );
    }
}

/// Ends the span of a finished call to `leader`, and logs the `error` if the call has failed. `shared` is the context
/// that the requests in the call have in common.
fn end_call(span: Span, leader: ReplicaId, shared: Option<&RequestContext>, error: Option<&CallError>) {
    let failure = error.map(ToString::to_string);
    if let Some(error) = &failure
        && request_log::may_log()
    {
        let request = shared.map(|context| context.id.as_str());
        tracing::info!(request, error, leader, "a call to the leader failed; retrying");
    }
    span.record("bazaar.leader", leader.cast_signed());
    if let Some(error) = failure {
        traces::fail(&span, error);
    }
}

/// The task that does the I/O for the gateway's state machine.
pub(super) struct GatewayTask {
    machine: GatewayState,
    replicas: Arc<Replicas>,
    query_links: QueryLinks,
    clock: Clock,
    /// The requests that wait for a response. Each holds slots in the gateway's pool, which bounds their number.
    pending_operations: HashMap<WorkId, PendingResponse<Operation>>,
    pending_queries: HashMap<WorkId, PendingResponse<Query>>,
    next_work: WorkId,
    calls: FuturesUnordered<BoxFuture<'static, GatewayEvent>>,
    outages: SharedOutages,
}

impl GatewayTask {
    /// Creates the task, which does nothing until `start` is called. `trade_deadline` is how long a trade is retried.
    /// The task publishes the leader changes in `outages`.
    pub(super) fn new(trade_deadline: Duration, replicas: Arc<Replicas>, clock: Clock, outages: SharedOutages) -> Self {
        Self {
            machine: GatewayState::new(trade_deadline),
            replicas,
            query_links: QueryLinks::default(),
            clock,
            pending_operations: HashMap::new(),
            pending_queries: HashMap::new(),
            next_work: 0,
            calls: FuturesUnordered::new(),
            outages,
        }
    }

    /// Returns the channels for new requests, and the future that runs the gateway. The caller must spawn that future,
    /// which runs forever.
    pub(super) fn start(mut self) -> (Inboxes, impl Future<Output = ()>) {
        let (operations, mut new_operations) = mpsc::unbounded_channel();
        let (queries, mut new_queries) = mpsc::unbounded_channel();
        let replicas = Arc::clone(&self.replicas);
        let query_links = Arc::clone(&self.query_links);
        let driving = async move {
            let mut directory = self.replicas.watch();
            let mut operations = Vec::new();
            let mut queries = Vec::new();
            loop {
                let wake = self.machine.next_wake().unwrap_or_else(|| self.clock.now().plus(IDLE_SLEEP));
                // `recv_many` returns the number of new requests. The pattern `1..` ignores a closed channel, which
                // returns 0.
                let event = tokio::select! {
                    1.. = new_operations.recv_many(&mut operations, ARRIVALS_PER_STEP_MAX) => self.accept(&mut operations),
                    1.. = new_queries.recv_many(&mut queries, ARRIVALS_PER_STEP_MAX) => self.accept(&mut queries),
                    Some(event) = self.calls.next() => event,
                    _ = directory.changed() => GatewayEvent::Leader(route(&directory.borrow_and_update())),
                    () = tokio::time::sleep_until(self.clock.instant(wake).into()) => GatewayEvent::Tick,
                };
                self.step(event);
            }
        };
        let work = async move {
            let keep = |id, dialer| keep_query_link(Arc::clone(&replicas), Arc::clone(&query_links), id, dialer);
            tokio::join!(driving, replicas.for_each(keep));
        };
        (Inboxes { operations, queries }, work)
    }

    /// Passes one event to the state machine, updates the metrics and the outages, and performs the resulting effects.
    fn step(&mut self, event: GatewayEvent) {
        let signal = self.signal(&event);
        let before = self.machine.leader();
        let now = self.clock.now();
        let effects = self.machine.step(event, now);
        let leader = self.machine.leader();
        if leader != before {
            if leader.is_some() {
                metrics::GATEWAY_NEW_LEADERS.counter().increment(1);
            }
            metrics::GATEWAY_LEADER_ID.gauge().set(leader.unwrap_or(0) as f64);
        }
        self.outages.lock().observe(now, signal, leader, || self.machine.waiting_since());
        for effect in effects {
            match effect {
                GatewayEffect::Operations(output) => self.perform(output),
                GatewayEffect::Queries(output) => self.perform(output),
            }
        }
    }

    /// Gives each new request an ID and remembers where its response goes. Returns the event that tells the state
    /// machine of these requests.
    fn accept<I: SentItem>(&mut self, arrivals: &mut Vec<Submission<I>>) -> GatewayEvent {
        let mut works = Vec::with_capacity(arrivals.len());
        for (items, pending) in arrivals.drain(..) {
            self.next_work += 1;
            let id = self.next_work;
            I::pending(self).insert(id, pending);
            works.push((id, items));
        }
        I::EVENT(Input::Arrived(works))
    }

    /// Performs a state machine effect: responds to a client, or starts a call to the leader.
    fn perform<I: SentItem>(&mut self, output: Output<I>) {
        match output {
            Output::Respond { id, result } => {
                let pending = I::pending(self).remove(&id).expect("each request gets one response");
                pending.log_result(result.as_ref().err());
                // Sending fails if the client has disconnected. Nobody needs the response then.
                let _ = pending.reply.send(result);
            }
            Output::Call { call, replica, items, works } => {
                if I::IS_WRITE {
                    // The first request of a call is its oldest, so this records the longest wait in the queue.
                    metrics::GATEWAY_QUEUE_SECONDS.histogram().record(I::pending(self)[&works[0]].arrived.elapsed());
                    metrics::GATEWAY_SENT_TRADES.counter().increment(items.len() as u64);
                    metrics::GATEWAY_SENT_REQUESTS.counter().increment(1);
                }
                let (shared, span) = self.share::<I>(&works);
                let started = Instant::now();
                let sent = I::link(self, replica).map(|link| link.call(|to| I::message(items, to), shared.as_deref()));
                let waiting = async move {
                    let result = match sent {
                        Some(reply) => {
                            reply.await.and_then(|reply| reply.map_err(|error| CallError::Api(error.into())))
                        }
                        // There is no open link. `Refused` tells the state machine that nothing was sent.
                        None => Err(CallError::Refused),
                    };
                    if result.is_err() {
                        metrics::GATEWAY_FAILED_CALLS.counter().increment(1);
                    } else if I::IS_WRITE {
                        metrics::GATEWAY_CALL_SECONDS.histogram().record(started.elapsed());
                    }
                    end_call(span, replica, shared.as_deref(), result.as_ref().err());
                    I::EVENT(Input::CallDone { call, result: result.map(I::responses) })
                };
                self.calls.push(waiting.boxed());
            }
        }
    }

    /// Creates the request context for a call that combines the requests `works`, and the span of that call.
    /// Also counts the attempt for each of these requests.
    fn share<I: SentItem>(&mut self, works: &[WorkId]) -> (Option<Arc<RequestContext>>, Span) {
        let pending = I::pending(self);
        let context_of = |work: &WorkId| pending.get(work).and_then(|pending| pending.context.as_ref());
        let parents = works.iter().filter_map(context_of).filter_map(|context| context.trace.as_ref());
        let create = || {
            tracing::debug_span!("call the order leader", otel.kind = "client", bazaar.leader = tracing::field::Empty)
        };
        let span = traces::continued(parents, create);
        let first = works.first().and_then(context_of);
        let shared = first.map(|first| Arc::new(RequestContext::shared(first, works.len() - 1, &span)));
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

    /// Returns whether an event shows that the current leader is alive, for outage tracking.
    fn signal(&self, event: &GatewayEvent) -> Signal {
        match event {
            // A late response from an old leader says nothing about the current one.
            GatewayEvent::Operations(Input::CallDone { call, result: Ok(_) }) if self.machine.waits_for(*call) => {
                Signal::Response
            }
            GatewayEvent::Queries(Input::CallDone { call, result: Ok(_) }) if self.machine.waits_for(*call) => {
                Signal::Alive
            }
            GatewayEvent::Leader(Ok(route)) if Some(route.replica) == self.machine.leader() => Signal::Alive,
            _ => Signal::None,
        }
    }
}

/// Returns the leader and its term according to the replica directory, or the error that says why there is none.
fn route(directory: &Directory) -> Result<Route, ApiError> {
    match directory.leader() {
        Some((replica, report)) => Ok(Route { replica, term: report.term }),
        None => Err(directory.why_no_leader()),
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::{CommitStatus, ErrorKind, config::ClusterConfig, query::NewestOrder};
    use bazaar_runtime::{
        http::fair::{Client, Pool},
        security::tls::Connector,
    };

    use super::*;
    use crate::gateway::tests::trade;

    fn submit<I: SentItem>(task: &mut GatewayTask, item: I) {
        let places = Pool::new(10).try_take_one(&Client::current()).unwrap();
        let event = task.accept(&mut vec![(vec![item], PendingResponse::new(oneshot::channel().0, places))]);
        task.step(event);
    }

    #[test]
    fn only_the_current_leader_shows_signs_of_life_and_its_loss_is_recorded() {
        let replica = "[[replica]]\nid = 1\nservice = '127.0.0.1:1'\npeers = '127.0.0.1:2'\nadmin = '127.0.0.1:3'";
        let replicas = Replicas::new(&ClusterConfig::parse(replica).unwrap(), Connector::default(), None, None);
        let outages = SharedOutages::default();
        let mut task = GatewayTask::new(Duration::from_secs(3_600), replicas, Clock::start(), Arc::clone(&outages));
        let leads = |replica| GatewayEvent::Leader(Ok(Route { replica, term: replica }));
        task.step(leads(2));
        submit(&mut task, trade("a"));
        submit(&mut task, Query::from(NewestOrder));
        let events = [
            GatewayEvent::Operations(Input::CallDone { call: 1, result: Ok(Vec::new()) }),
            GatewayEvent::Queries(Input::CallDone { call: 2, result: Ok(Vec::new()) }),
            GatewayEvent::Operations(Input::CallDone { call: 1, result: Err(CallError::Timeout) }),
            leads(2),
        ];
        let signals = |task: &GatewayTask| events.each_ref().map(|event| task.signal(event));
        assert_eq!(signals(&task), [Signal::Response, Signal::Alive, Signal::None, Signal::Alive]);

        task.step(GatewayEvent::Leader(Err(ApiError::new(ErrorKind::NoLeader, "no leader"))));
        task.step(leads(3));
        assert_eq!(signals(&task), [Signal::None; 4]);
        let recorded = Vec::from_iter(outages.lock().all().map(|it| (it.lost, it.successor, it.waited_from.is_some())));
        assert_eq!(recorded, [(2, Some(3), true)]);
    }

    /// Timers fire in the order of their deadlines, however slow the machine is.
    #[tokio::test]
    async fn a_deadline_cuts_the_idle_sleep_short() {
        let silent = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [service, peers, admin] = silent.each_ref().map(|listener| listener.local_addr().unwrap());
        let replica = format!("[[replica]]\nid = 1\nservice = '{service}'\npeers = '{peers}'\nadmin = '{admin}'");
        let replicas = Replicas::new(&ClusterConfig::parse(&replica).unwrap(), Connector::default(), None, None);
        let task = GatewayTask::new(Duration::from_millis(10), replicas, Clock::start(), SharedOutages::default());
        let (inboxes, work) = task.start();
        let mut work = std::pin::pin!(work);
        let (reply, response) = oneshot::channel();
        let places = Pool::new(10).try_take_one(&Client::current()).unwrap();
        assert!(inboxes.operations.send((vec![trade("a")], PendingResponse::new(reply, places))).is_ok());
        // The trade's deadline must start before the other timer.
        assert!(futures::poll!(&mut work).is_pending());
        let result = tokio::select! {
            biased;
            () = work => panic!("the task has ended"),
            result = response => result.unwrap(),
            () = tokio::time::sleep(IDLE_SLEEP / 2) => panic!("the task has slept through the deadline"),
        };
        assert_eq!(result.unwrap_err().outcome, Some(CommitStatus::NotApplied));
    }
}
