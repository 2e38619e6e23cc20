//! Serves the catalog's connection: runs the [`Publisher`] and the [`Announcer`], renews the lease, and tells the gate
//! which entries no cache can contradict any more.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{
    MonotonicTime,
    internal::{Announcement, CatalogToReplica, LeaseGrant, PublishBatch, PublishReply, ReplicaToCatalog},
};
use bazaar_runtime::{
    Clock, RequestContext, offload,
    telemetry::{request_log, traces},
    ticks,
};
use futures::future::OptionFuture;
use openraft::EntryPayload;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use crate::{
    catalog_sync::{
        announcer::{self, Announcer},
        gate::Gate,
        holder::{CatalogHolder, CatalogLink},
        publisher::{Publisher, PublisherEffect, PublisherEvent},
    },
    metrics,
    raft::{
        log_store::{LogStore, view::position},
        types::Entry,
    },
    state_machine::{ReplicatedState, index_of, recent::RecentRange},
};

/// The maximum number of stock changes that the leader sends to the catalog in one batch. The limit is approximate,
/// because the changes of one log entry are never split between batches.
const PUBLISH_CHANGES_MAX: usize = 16_384;

/// The task that serves the catalog's link: it sends changed stocks and handles lease requests.
pub struct PublishTask {
    pub log: LogStore,
    pub state: Arc<ReplicatedState>,
    pub gate: Arc<Gate>,
    pub holder: Arc<CatalogHolder>,
    /// Grants a lease that ends at most one TTL after the given time. Returns `None` unless this replica leads and a
    /// quorum has recently acknowledged its messages (lease rule R1).
    pub grant: Box<dyn Fn(MonotonicTime) -> Option<LeaseGrant> + Send + Sync>,
    /// Returns when this leader sent the newest message that a quorum has acknowledged; `None` if this replica does not
    /// accept trades.
    pub quorum_acked_at: Box<dyn Fn() -> Option<Instant> + Send + Sync>,
    pub clock: Clock,
}

/// A batch with changes in flight, for logs and traces.
struct SentBatch {
    /// The batch has the changes after this log index.
    previous: u64,
    /// The last log index that the batch covers.
    through: u64,
    sent_at: Instant,
    context: Option<RequestContext>,
    span: Span,
}

/// The state of a running [`PublishTask`].
struct Publishing {
    task: PublishTask,
    publisher: Publisher,
    /// `None` while announcements cannot release entries; see [`Self::follow_announcements`].
    announcer: Option<Announcer>,
    /// The last log index that the current announcer has seen.
    examined: u64,
    /// The moving average of batch latency, excluding the wait for frontends. Unlike the link's pings, it is measured
    /// under the same load as the commits with which it is compared.
    round_trip: Duration,
    /// The link to the catalog; `None` while the catalog is not connected.
    link: Option<CatalogLink>,
    /// The batch awaiting the catalog's reply; `None` if there is none, or it has no changes.
    sent: Option<SentBatch>,
    /// The term in which this replica leads; `None` if it is not the leader.
    leads: Option<u64>,
    /// When applied entries started waiting for the catalog's next reply; `None` if no entry is waiting. A new link
    /// does not reset this time.
    waiting_since: Option<MonotonicTime>,
}

impl PublishTask {
    /// Sends changed stocks to the catalog while this replica leads, and handles the catalog's lease requests, until
    /// `shutdown`. Each link that arrives on `links` replaces the previous one.
    pub async fn run(self, mut links: mpsc::Receiver<CatalogLink>, shutdown: CancellationToken) {
        let mut term = self.gate.watch_term();
        // This replica may lead already, so handle the current term first.
        term.mark_changed();
        let mut applied = self.state.watch_applied();
        let mut ticks = ticks(self.holder.leases.renew_every());
        let publisher = Publisher::default();
        let log = self.log.clone();
        let mut publishing = Publishing {
            task: self,
            publisher,
            announcer: None,
            examined: 0,
            round_trip: Duration::ZERO,
            link: None,
            sent: None,
            leads: None,
            waiting_since: None,
        };
        let mut stopping = pin!(shutdown.cancelled());
        loop {
            let examined = publishing.examined.max(publishing.task.state.applied_index());
            tokio::select! {
                () = &mut stopping => return,
                _ = term.changed() => {
                    let leads = *term.borrow_and_update();
                    publishing.follow_term(leads);
                }
                _ = applied.changed(), if publishing.leads.is_some() => {
                    let index = index_of(*applied.borrow_and_update());
                    publishing.step(PublisherEvent::Applied(index));
                }
                entries = log.appended_after(examined), if publishing.wants_to_announce() => {
                    entries.iter().for_each(|entry| publishing.announce(entry));
                }
                Some(link) = links.recv() => publishing.set_link(Some(link)),
                Some(received) = OptionFuture::from(publishing.link.as_mut().map(CatalogLink::receive)) => match received {
                    Some((CatalogToReplica::Renew { asked_at }, _)) => publishing.renew(asked_at),
                    Some((CatalogToReplica::Published { reply, waited_for_frontends }, _)) => {
                        publishing.replied(reply, waited_for_frontends);
                    }
                    Some((CatalogToReplica::Confirmed(announcement), _)) => publishing.confirmed(&announcement),
                    // The link has closed. The catalog's lease stays valid, because the catalog may still be running
                    // and serving lookups.
                    None => publishing.set_link(None),
                },
                _ = ticks.tick() => publishing.tick(),
            }
        }
    }
}

impl Publishing {
    /// Does the periodic work: updates the delay budget, and tells the publisher when a quorum last acknowledged this
    /// leader.
    fn tick(&mut self) {
        self.task.holder.tick();
        if self.leads.is_some()
            && let Some(at) = (self.task.quorum_acked_at)()
        {
            self.step(PublisherEvent::Applied(self.task.state.applied_index()));
            self.step(PublisherEvent::QuorumAcked(self.task.clock.at(at)));
        }
        // Entries are waiting to be published, but the catalog is not connected. Each such tick counts as a failure.
        if self.link.is_none() && self.waiting_since.is_some() {
            metrics::PUBLISH_FAILURES.counter().increment(1);
        }
    }

    /// Notifies the publisher if this replica has started or stopped leading. `leads` is the term in which it leads
    /// now.
    fn follow_term(&mut self, leads: Option<u64>) {
        if leads != self.leads {
            self.leads = leads;
            self.waiting_since = None;
            // The applied index comes first: the publisher needs it for the catalog's first reply.
            self.step(PublisherEvent::Applied(self.task.state.applied_index()));
            self.step(PublisherEvent::Leading(leads.is_some()));
        }
    }

    /// Switches to a new link to the catalog, or to none. A call in flight on the old link counts as failed.
    fn set_link(&mut self, link: Option<CatalogLink>) {
        self.end_batch(Some("the connection closed"));
        self.link = link;
        self.step(PublisherEvent::Connected(self.link.is_some()));
    }

    /// Handles a lease request from the catalog. If no lease can be granted, there is no reply. `asked_at` is a reading
    /// of the catalog's clock, which is echoed in the grant.
    fn renew(&self, asked_at: Duration) {
        let PublishTask { holder, grant, clock, .. } = &self.task;
        if !holder.admits() {
            if self.leads.is_some() {
                metrics::REFUSED_LEASES.counter().increment(1);
            }
        } else if let Some(link) = self.link.as_ref().filter(|link| link.is_open())
            && let Some(acknowledged_until) = self.publisher.acknowledged_until(clock.now())
            && let Some(grant) = grant(acknowledged_until)
        {
            holder.granted(grant.duration);
            link.offer(&ReplicaToCatalog::Granted { asked_at, grant });
        }
    }

    /// Handles the catalog's reply to the in-flight call. The time that the catalog has `waited_for_frontends` does not
    /// count as its own delay.
    fn replied(&mut self, reply: PublishReply, waited_for_frontends: Duration) {
        if self.publisher.sent_at().is_none() {
            tracing::warn!("unsolicited reply from the catalog; closing its connection");
            return self.set_link(None);
        }
        if let Some(sent) = &self.sent {
            let took = sent.sent_at.elapsed().saturating_sub(waited_for_frontends);
            self.round_trip = (self.round_trip * 3 + took) / 4;
        }
        // `None` means that the batch succeeded.
        self.end_batch(None);
        if let Some(since) = self.waiting_since.take() {
            self.task.holder.acknowledged(since.plus(waited_for_frontends));
        }
        // The catalog asks for the whole inventory if a change does not fit its copy. That is only counted here,
        // because the catalog itself logs which stock differs.
        if reply.needs_inventory {
            metrics::CATALOG_RESYNCS.counter().increment(1);
        }
        let expected = self.task.state.checksum_at(reply.applied);
        self.step(PublisherEvent::Replied { reply, expected });
    }

    /// Passes an event to the publisher and executes the effects that it returns.
    fn step(&mut self, event: PublisherEvent) {
        let now = self.task.clock.now();
        for effect in self.publisher.step(event, now) {
            match effect {
                // While a second catalog may be running, this one's report does not cover all caches, so ignore it.
                PublisherEffect::Exposed(_) if self.task.holder.has_rival() => {}
                PublisherEffect::Exposed(index) => self.task.gate.exposed(index),
                // The reply to an empty batch contains the catalog's position. No request waits for it, hence `&[]`.
                PublisherEffect::AskPosition => self.send_batch(PublishBatch::empty(), &[]),
                PublisherEffect::SendAfter { previous } => {
                    match self.task.state.recent_after(previous, PUBLISH_CHANGES_MAX) {
                        Some(RecentRange { through, changes, contexts }) => {
                            self.send_batch(PublishBatch { previous, through, changes }, &contexts);
                        }
                        // The changes are no longer in memory, so the publisher will send the whole inventory.
                        None => self.step(PublisherEvent::Missing),
                    }
                }
                PublisherEffect::SendInventory => self.send_inventory(),
                PublisherEffect::DiscardCopy => {
                    tracing::error!("the catalog's copy does not come from this log; replacing it");
                    metrics::CATALOG_RESYNCS.counter().increment(1);
                    self.link().send(&ReplicaToCatalog::DiscardCopy, None);
                }
            }
        }
        // If the catalog has not exposed all applied entries, start measuring how long they wait for it.
        if self.leads.is_some() && self.task.gate.catalog_exposed() < self.task.state.applied_index() {
            self.waiting_since.get_or_insert(now);
        }
        self.follow_announcements();
    }

    /// Starts or drops the announcer, and releases the applied entries that its announcements cover (lease rule R12).
    fn follow_announcements(&mut self) {
        // The last applied entry must be of this leader's term. Raft steps down before this task hears of it, and may
        // then apply a successor's entry at an index that this leader has announced.
        let applied = self.task.state.last_applied().map(position).filter(|last| Some(last.term) == self.leads);
        // A new link or term starts with a catalog that has not caught up, so no confirmed announcement outlasts
        // either.
        let is_trusted = self.publisher.is_caught_up() && !self.task.holder.has_rival();
        let Some(applied) = applied.filter(|_| is_trusted) else {
            self.announcer = None;
            return;
        };
        if self.announcer.is_none() {
            // An earlier leader may have announced entries that are lost. Lookups wait for those until an announcement
            // of this term ends them (lease rule R13), so send one even if there are no trades.
            self.link().send(&ReplicaToCatalog::Announce(Announcement { entry: applied, stocks: Vec::new() }), None);
            self.examined = applied.index;
        }
        let announcer = self.announcer.get_or_insert_default();
        let PublishTask { state, gate, .. } = &self.task;
        let is_complete = |sent: &Announcement| state.has_changed_only(sent.entry.index, |name| sent.contains(name));
        gate.covered(announcer.covered_through(gate.catalog_exposed(), applied.index, is_complete));
    }

    /// Whether new entries should be announced now.
    fn wants_to_announce(&self) -> bool {
        self.announcer.is_some() && announcer::is_worthwhile(self.round_trip, self.task.holder.commit_time())
    }

    /// Tells the catalog which stocks a new entry of this leader is expected to change.
    fn announce(&mut self, entry: &Entry) {
        self.examined = entry.log_id.index;
        let EntryPayload::Normal(command) = &entry.payload else { return };
        // Apply reports an entry that cannot be decoded.
        let Ok(decoded) = command.decode() else { return };
        let stocks = announcer::expected_changes(&decoded.operations, |name| self.task.state.stock(name));
        let announcement = Announcement { entry: position(entry.log_id), stocks };
        if Some(announcement.entry.term) == self.leads
            && let Some(announcer) = &mut self.announcer
            && announcer.add(&announcement, self.task.gate.catalog_exposed())
        {
            metrics::ANNOUNCEMENTS.counter().increment(1);
            self.link().send(&ReplicaToCatalog::Announce(announcement), command.context.as_deref());
        }
    }

    /// Handles the catalog's confirmation of an announcement.
    fn confirmed(&mut self, announcement: &Announcement) {
        if let Some(announcer) = &mut self.announcer {
            announcer.confirmed(announcement);
            self.follow_announcements();
        }
    }

    /// The link to the catalog. Panics if there is none, so call this only for a publisher effect, or while the catalog
    /// is caught up.
    fn link(&self) -> &CatalogLink {
        self.link.as_ref().expect("the publisher sends only while the catalog is connected")
    }

    /// Sends a batch of changes to the catalog. `contexts` are the requests that wait for it; the call appears in their
    /// traces.
    fn send_batch(&mut self, batch: PublishBatch, contexts: &[Arc<RequestContext>]) {
        let parents = contexts.iter().filter_map(|context| context.trace.as_ref());
        let span = traces::continued(parents, || tracing::debug_span!("publish", otel.kind = "client"));
        let context = contexts.first().map(|first| RequestContext::shared(first, contexts.len() - 1, &span));
        let previous = batch.previous;
        let through = batch.through;
        let has_changes = !batch.changes.is_empty();
        let commit_time = self.task.holder.commit_time();
        self.link().send(&ReplicaToCatalog::Batch { batch, commit_time }, context.as_ref());
        if has_changes {
            self.sent = Some(SentBatch { previous, through, sent_at: Instant::now(), context, span });
        }
    }

    /// Reads all stocks on another thread, and sends them to the catalog.
    fn send_inventory(&self) {
        let state = Arc::clone(&self.task.state);
        let link = self.link().sender();
        // On this thread, reading and encoding a large inventory would delay the leader's heartbeats.
        tokio::spawn(offload(move || match state.inventory_snapshot() {
            Ok(inventory) => {
                let index = inventory.index;
                let stocks = inventory.stocks.len();
                tracing::info!(index, stocks, "sending the inventory to the catalog");
                link.send(&ReplicaToCatalog::Inventory(inventory), None);
            }
            // The stocks cannot be read. Closing the link ends the call, and the storage failure stops the replica.
            Err(_) => link.close(),
        }));
    }

    /// Records the duration of the in-flight batch (if any) and logs the batch if it was slow or failed. `error` says
    /// why the batch failed, and is `None` if the catalog replied.
    fn end_batch(&mut self, error: Option<&'static str>) {
        let Some(SentBatch { previous, through, sent_at, context, span }) = self.sent.take() else { return };
        let took = sent_at.elapsed();
        metrics::PUBLISH_SECONDS.histogram().record(took);
        if let Some(error) = error {
            traces::fail(&span, error);
        }
        if (error.is_some() || request_log::is_slow(took)) && request_log::may_log() {
            tracing::warn!(
                request = context.as_ref().map(|context| context.id.as_str()),
                after = previous,
                through,
                error,
                took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
                "publishing to the catalog was slow or failed"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::{Router, extract::Request, routing::get};
    use bazaar_protocol::{
        config::LeaseConfig,
        internal::{CatalogHello, Protocol},
    };
    use bazaar_runtime::{
        HttpLimits, RequestId,
        link::{Dialer, Hello, Link},
        security::tls::{Connector, Identity},
        serve,
    };
    use bazaar_shop::{Command, digest::StocksChecksum};
    use tokio::net::TcpListener;

    use super::*;
    use crate::{
        metrics::tests::events_of,
        node::tests::{in_time, wait_until},
        raft::{fault::Fault, log_store::test_entries::log_id, types::LogCommand},
        state_machine::tests::{apply, apply_now, list_many, listing, open_for_tasks},
    };

    const HOUR: Duration = Duration::from_secs(3_600);

    /// The catalog's end of the link to a publish task.
    struct Catalog(Link<CatalogToReplica, ReplicaToCatalog>);

    impl Catalog {
        /// Starts the publish task of a leader with this state, and connects to it.
        async fn connect(directory: &std::path::Path, state: &Arc<ReplicatedState>) -> (Self, Arc<Gate>) {
            let (catalog, gate, _) = Self::connect_with(LeaseConfig::default(), directory, state).await;
            (catalog, gate)
        }

        /// Each lease that the task grants lasts an hour. Its floor shows from when it counts, in nanoseconds.
        async fn connect_with(
            leases: LeaseConfig,
            directory: &std::path::Path,
            state: &Arc<ReplicatedState>,
        ) -> (Self, Arc<Gate>, Arc<CatalogHolder>) {
            let clock = Clock::start();
            let gate = Arc::new(Gate::new(leases, Arc::clone(state), clock));
            gate.set_term(Some(1));
            let (holder, links) = CatalogHolder::new(leases, clock);
            let task = PublishTask {
                log: LogStore::open(&directory.join("raft"), |_| {}).unwrap(),
                state: Arc::clone(state),
                gate: Arc::clone(&gate),
                holder: Arc::clone(&holder),
                grant: Box::new(|from| {
                    Some(LeaseGrant { duration: HOUR, floor: from.since_origin().as_nanos() as u64 })
                }),
                quorum_acked_at: Box::new(|| None),
                clock,
            };
            tokio::spawn(task.run(links, CancellationToken::new()));
            let acceptor = Arc::clone(&holder);
            let accept = async move |request: Request| {
                let (response, link) = Hello::<CatalogHello>::of(&request, Identity::Replica(1), &"c".parse().unwrap())
                    .unwrap()
                    .accept(&"c".parse().unwrap());
                acceptor.connect(1, link).unwrap();
                response
            };
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let routes = Router::new().route(CatalogHello::PATH, get(accept));
            tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
            let mut dialer = Dialer::new(Connector::default(), Identity::Catalog, Identity::Replica(1), address);
            let mut catalog =
                Self(dialer.dial(CatalogHello { incarnation: 1 }, Some(&"c".parse().unwrap())).await.unwrap());
            let question = catalog.receive().await;
            assert!(matches!(question, ReplicaToCatalog::Batch { batch, .. } if batch == PublishBatch::empty()));
            (catalog, gate, holder)
        }

        async fn receive(&mut self) -> ReplicaToCatalog {
            tokio::time::timeout(Duration::from_secs(60), self.0.receive()).await.unwrap().unwrap().0
        }

        async fn renew(&mut self) -> LeaseGrant {
            let asked_at = Duration::from_secs(7);
            self.0.send(&CatalogToReplica::Renew { asked_at }, None);
            let ReplicaToCatalog::Granted { asked_at: echo, grant } = self.receive().await else { panic!("no lease") };
            assert_eq!(echo, asked_at);
            grant
        }

        /// Reports that the copy is at `index`, and returns the leader's next message.
        async fn reply(&mut self, index: u64, checksum: StocksChecksum) -> ReplicaToCatalog {
            let reply = PublishReply { applied: index, exposed: index, checksum, needs_inventory: false };
            self.0.send(&CatalogToReplica::Published { reply, waited_for_frontends: Duration::ZERO }, None);
            self.receive().await
        }
    }

    #[tokio::test]
    async fn a_catalog_that_is_far_behind_gets_every_change_in_batches_or_the_whole_inventory() {
        let (directory, state) = open_for_tasks();
        list_many(&state, 2 * PUBLISH_CHANGES_MAX + 1, PUBLISH_CHANGES_MAX / 2);
        let inventory = state.inventory_snapshot().unwrap();
        let (mut catalog, gate) = Catalog::connect(&directory, &state).await;
        let mut copy = Vec::new();
        for (previous, through) in [(0, 2), (2, 4), (4, 5)] {
            let sent = catalog.reply(previous, StocksChecksum::of(&copy)).await;
            let ReplicaToCatalog::Batch { batch, .. } = sent else { panic!("no batch follows entry {previous}") };
            assert_eq!((batch.previous, batch.through, gate.catalog_exposed()), (previous, through, previous));
            copy.extend(batch.changes.iter().map(|change| change.stock));
        }
        assert!(copy == inventory.stocks);

        // A replica that has installed a snapshot does not know the changes before it.
        let (other, installed) = open_for_tasks();
        let snapshot = directory.join("sent");
        state.flush_db().unwrap().checkpoint(&snapshot).unwrap();
        installed.install(&snapshot, state.summary().position.last_applied).unwrap();
        let (mut catalog, gate) = Catalog::connect(&other, &installed).await;
        assert!(catalog.reply(4, state.checksum_at(4).unwrap()).await == ReplicaToCatalog::Inventory(inventory));
        assert_eq!(gate.catalog_exposed(), 0);
    }

    #[tokio::test]
    async fn a_catalog_gets_the_inventory_if_its_next_changes_are_forgotten_and_loses_its_link_if_that_is_unreadable() {
        let [(directory, state), (other, ahead)] = [open_for_tasks(), open_for_tasks()];
        list_many(&state, 1, 1);
        list_many(&ahead, 3, 1);
        let (mut catalog, gate) = Catalog::connect(&directory, &state).await;
        let checksum = state.checksum_at(1).unwrap();
        assert!(matches!(catalog.reply(1, checksum).await, ReplicaToCatalog::Announce(_)));
        let snapshot = other.join("sent");
        ahead.flush_db().unwrap().checkpoint(&snapshot).unwrap();
        state.install(&snapshot, ahead.last_applied()).unwrap();
        assert_eq!(catalog.receive().await, ReplicaToCatalog::Inventory(ahead.inventory_snapshot().unwrap()));

        state.fail(Fault::corrupt("a bit"));
        let reply = PublishReply { applied: 1, exposed: 1, checksum, needs_inventory: true };
        catalog.0.send(&CatalogToReplica::Published { reply, waited_for_frontends: Duration::ZERO }, None);
        assert_eq!(in_time(catalog.0.receive()).await.map(|(message, _)| message), None);
        assert_eq!(gate.catalog_exposed(), 1);
    }

    #[tokio::test]
    async fn a_batch_carries_the_id_of_its_first_request_and_the_number_of_the_others() {
        let (directory, state) = open_for_tasks();
        let ids = [(); 3].map(|()| RequestId::fresh());
        for (index, id) in (1..).zip(&ids) {
            let command = LogCommand::encode(&Command::new(vec![listing(&format!("L{index}"), 1)]));
            let payload = EntryPayload::Normal(command.with_context(Some(RequestContext::of(id.clone()))));
            apply_now(&state, &Entry { log_id: log_id(1, index), payload }).unwrap();
        }
        let (mut catalog, _) = Catalog::connect(&directory, &state).await;
        let reply =
            PublishReply { applied: 0, exposed: 0, checksum: StocksChecksum::default(), needs_inventory: false };
        catalog.0.send(&CatalogToReplica::Published { reply, waited_for_frontends: Duration::ZERO }, None);
        let (_, cause) = in_time(catalog.0.receive()).await.unwrap();
        let id = cause.scope("batch", async { RequestId::current() }).await.unwrap();
        assert_eq!(id.as_str(), format!("{}+2", ids[0].as_str()));
    }

    #[tokio::test]
    async fn a_catalog_that_delays_a_trade_is_suspended_unless_it_waited_for_frontends() {
        let leases = LeaseConfig { ttl_ms: 40, renew_ms: 3_600_000, ..LeaseConfig::default() };
        let (directory, state) = open_for_tasks();
        list_many(&state, 1, 1);
        let (mut catalog, gate, holder) = Catalog::connect_with(leases, &directory, &state).await;
        holder.commit_took(Duration::ZERO);
        catalog.reply(1, state.checksum_at(1).unwrap()).await;
        assert_eq!(catalog.renew().await.duration, HOUR);

        let mut is_suspended_after = async |index, delay, waited_for_frontends| {
            apply(&state, index, &Command::new(vec![listing(&format!("L{index}"), 1)]));
            assert!(matches!(catalog.receive().await, ReplicaToCatalog::Batch { .. }));
            tokio::time::sleep(delay).await;
            let checksum = state.checksum_at(index).unwrap();
            let reply = PublishReply { applied: index, exposed: index, checksum, needs_inventory: false };
            catalog.0.send(&CatalogToReplica::Published { reply, waited_for_frontends }, None);
            wait_until("the reply is handled", || gate.catalog_exposed() == index).await;
            holder.is_suspended()
        };
        let long = leases.ttl();
        assert!(!is_suspended_after(2, long, HOUR).await);
        // No trade waits during this time. Only a slow machine can delay the next one.
        tokio::time::sleep(long).await;
        let began = Instant::now();
        assert!(!is_suspended_after(3, Duration::ZERO, Duration::ZERO).await || began.elapsed() > leases.ttl() / 4);
        assert!(is_suspended_after(4, long, Duration::ZERO).await);
    }

    /// Lease rule R10.
    #[tokio::test]
    async fn renewals_do_not_extend_the_lease_of_a_catalog_that_has_not_acknowledged_a_batch() {
        let leases = LeaseConfig { ttl_ms: 3_600_000, renew_ms: 3_600_000, ..LeaseConfig::default() };
        let (directory, state) = open_for_tasks();
        list_many(&state, 1, 1);
        let (mut catalog, ..) = Catalog::connect_with(leases, &directory, &state).await;
        catalog.reply(1, state.checksum_at(1).unwrap()).await;
        assert!(catalog.renew().await.floor < catalog.renew().await.floor);
        apply(&state, 2, &Command::new(vec![listing("L2", 1)]));
        assert!(matches!(catalog.receive().await, ReplicaToCatalog::Batch { .. }));
        assert_eq!(catalog.renew().await, catalog.renew().await);
    }

    #[tokio::test]
    async fn a_catalog_that_has_gone_shows_in_the_failures_and_in_the_health() {
        let leases = LeaseConfig { ttl_ms: 20, renew_ms: 1, ..LeaseConfig::default() };
        let (directory, state) = open_for_tasks();
        list_many(&state, 1, 1);
        let (catalog, _, holder) = Catalog::connect_with(leases, &directory, &state).await;
        let before = events_of(&metrics::PUBLISH_FAILURES);
        drop(catalog);
        wait_until("a failure is counted", || events_of(&metrics::PUBLISH_FAILURES) > before).await;
        wait_until("the silence is noticed", || holder.status_as_follower().problem == Some("loses contact".into()))
            .await;
    }
}
