//! What the catalog does at once when a frontend or the leader sends a message.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use ::metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use bazaar_protocol::internal::{CatalogHello, FETCHES_MAX, Fetch, InvalidatedStocks, REFILLS_MAX};
use bazaar_shop::StockChange;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;

use super::*;
use crate::mirror::StockUpdate;

/// No lease ends and no timer fires during a test.
const LEASES: LeaseConfig =
    LeaseConfig { ttl_ms: 3_600_000, grant_ms_max: 3_600_000, renew_ms: 3_600_000, margin_percent: 10 };

/// A catalog that judges its frontends by `leases`.
fn catalog(leases: LeaseConfig) -> Arc<Catalog> {
    let (fatal, _) = mpsc::channel(1);
    let mirror = serving_mirror(LEASES);
    Arc::new(Catalog::new(mirror, Clock::start(), leases, Arc::new(NoDisk), CancellationToken::new(), fatal))
}

async fn receive<Out, In>(link: &mut Link<Out, In>) -> Option<In> {
    timeout(WAIT_MAX, link.receive()).await.expect("a message or the end in time").map(|(message, _)| message)
}

struct Frontend(Link<FrontendToCatalog, CatalogToFrontend>);

impl Frontend {
    async fn of(catalog: &Arc<Catalog>) -> Self {
        let (accepted, dialed) = link(hello(1, 1)).await;
        catalog.serve_frontend(hello(1, 1), accepted).unwrap();
        Self(dialed)
    }

    async fn renew(&mut self, wants_lease: bool) -> Option<Duration> {
        let asked_at = Duration::from_secs(7);
        self.0.send(&FrontendToCatalog::Renew { asked_at, wants_lease }, None);
        match receive(&mut self.0).await {
            Some(CatalogToFrontend::Renewed { asked_at: echo, lease, serving: Serving::Yes }) if echo == asked_at => {
                lease
            }
            other => panic!("{other:?}"),
        }
    }

    /// Fetches the stock, and returns whether it may be cached.
    async fn caches(&mut self) -> bool {
        self.0.send(&FrontendToCatalog::Fetch(vec![Fetch { name: stock(1).name, for_cache: true }]), None);
        let Some(CatalogToFrontend::Fetched(readings)) = receive(&mut self.0).await else { panic!("no stocks") };
        readings[0].cacheable
    }

    async fn expect_invalidation(&mut self) {
        let invalidation = CatalogToFrontend::Invalidate(InvalidatedStocks::Named(vec![stock(1).name]));
        assert_eq!(receive(&mut self.0).await, Some(invalidation));
    }
}

/// Publishes the stock's second version as entry 11.
fn publish(catalog: &Arc<Catalog>, commit_time: Duration) -> JoinHandle<Published> {
    let changes = vec![StockChange { previous_version: Some(1), stock: stock(2) }];
    let catalog = Arc::clone(catalog);
    tokio::spawn(async move {
        let published = catalog.publish(cluster(), PublishBatch { previous: 10, through: 11, changes }, commit_time);
        timeout(WAIT_MAX, published).await.expect("the change is exposed").unwrap()
    })
}

/// Keeps the gauges and counters of one thread apart from those of the process.
#[derive(Default)]
struct Metrics(parking_lot::Mutex<BTreeMap<String, Arc<AtomicU64>>>);

impl Metrics {
    fn value(&self, name: &str) -> Arc<AtomicU64> {
        Arc::clone(self.0.lock().entry(name.replace("bazaar_catalog_", "")).or_default())
    }
}

impl Recorder for Metrics {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.value(key.name()))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.value(key.name()))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Runs the calling test in a child process, and panics if it fails. Returns false in that child.
fn passes_in_own_process() -> bool {
    const CHILD_VARIABLE: &str = "CATALOG_TEST_CHILD";
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return false;
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    // The test runner names each thread after its test.
    child.args(["--exact", std::thread::current().name().unwrap()]).env(CHILD_VARIABLE, "1");
    let output = child.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains(" 1 passed"), "{stdout}");
    true
}

/// The gauges that are not zero.
fn gauges(catalog: &Catalog) -> String {
    let recorder = Metrics::default();
    ::metrics::with_local_recorder(&recorder, || catalog.update_gauges());
    let values = recorder.0.into_inner().into_iter().map(|(name, bits)| (name, bits.load(Ordering::Relaxed)));
    let shown = values.filter(|(_, bits)| *bits != 0).map(|(name, bits)| format!("{name} {}", f64::from_bits(bits)));
    Vec::from_iter(shown).join(", ")
}

#[tokio::test]
async fn an_acknowledgement_or_a_clean_exit_ends_the_wait_of_a_change() {
    for message in [FrontendToCatalog::Acknowledge { refill: Vec::new() }, FrontendToCatalog::Leave] {
        let catalog = catalog(LEASES);
        let mut frontend = Frontend::of(&catalog).await;
        assert_eq!(frontend.renew(false).await, None);
        assert_eq!(gauges(&catalog), "applied_index 10, exposed_index 10, serving 1, stocks 1");
        assert_eq!(frontend.renew(true).await, Some(LEASES.ttl()));
        assert!(frontend.caches().await);
        let published = publish(&catalog, LEASES.ttl() * 2);
        frontend.expect_invalidation().await;
        let waiting = "applied_index 11, exposed_index 10, frontends 1, publishes_in_flight 1, serving 1, stocks 1";
        assert_eq!(gauges(&catalog), waiting);
        frontend.0.send(&message, None);
        let (reply, waited) = published.await.unwrap();
        assert!(reply.exposed == 11 && !waited.is_zero(), "{reply:?} after {waited:?}");
        assert_eq!(catalog.frontends.lock().commit_time, LEASES.ttl(), "no frontend may take longer than a lease");
    }
}

/// The frontend does not know that its link is closed, and may still serve its cache.
#[tokio::test]
async fn a_frontend_whose_message_is_too_long_keeps_its_lease_and_is_listed_as_lost() {
    let name = stock(1).name;
    for message in [
        FrontendToCatalog::Fetch(vec![Fetch { name, for_cache: false }; FETCHES_MAX + 1]),
        FrontendToCatalog::Acknowledge { refill: vec![name; REFILLS_MAX + 1] },
    ] {
        let catalog = catalog(LEASES);
        let mut frontend = Frontend::of(&catalog).await;
        assert!(frontend.renew(true).await.is_some() && frontend.caches().await);
        frontend.0.send(&message, None);
        assert_eq!(receive(&mut frontend.0).await, None);
        assert_eq!(gauges(&catalog), "applied_index 10, exposed_index 10, frontends 1, serving 1, stocks 1");
        let problems = Vec::from_iter(catalog.frontends().into_iter().map(|frontend| frontend.link.problem));
        assert_eq!(problems, [Some("not connected to the catalog".into())]);
    }
}

#[tokio::test]
async fn a_stored_change_is_counted_once_and_a_lookup_that_waits_for_it_is_no_refusal() {
    // A counter stays with the first recorder that it meets in its process.
    if passes_in_own_process() {
        return;
    }
    // This runtime runs all of its tasks on this thread.
    let recorder = Metrics::default();
    let _recording = ::metrics::set_default_local_recorder(&recorder);
    let catalog = catalog(LEASES);
    let (_leader, to_leader) = link(CatalogHello { incarnation: 1 }).await;
    let mut frontend = Frontend::of(&catalog).await;
    let entry = LogPosition { term: 1, index: 11 };
    let serving = async |frontend: &mut Frontend| {
        frontend.0.send(&FrontendToCatalog::Fetch(vec![Fetch { name: stock(1).name, for_cache: false }]), None);
        let Some(CatalogToFrontend::Fetched(readings)) = receive(&mut frontend.0).await else { panic!("no stocks") };
        readings[0].serving
    };
    catalog.announce(Announcement { entry, stocks: vec![stock(1).name] }, to_leader.sender());
    assert_eq!(serving(&mut frontend).await, Serving::Awaits(entry));
    for _ in 0..2 {
        publish(&catalog, Duration::ZERO).await.unwrap();
    }
    assert!(matches!(receive(&mut frontend.0).await, Some(CatalogToFrontend::Awaited(_))));
    assert_eq!(serving(&mut frontend).await, Serving::Yes);
    let counts =
        ["applied_items_total", "refused_lookups_total"].map(|name| recorder.value(name).load(Ordering::Relaxed));
    assert_eq!(counts, [1, 0]);
}

#[tokio::test]
async fn a_frontend_that_has_delayed_a_change_may_cache_nothing_and_gets_no_lease() {
    // Every real delay is too long for this lease.
    let catalog = catalog(LeaseConfig { ttl_ms: 0, ..LEASES });
    let mut frontend = Frontend::of(&catalog).await;
    assert!(frontend.caches().await);
    assert_eq!(frontend.renew(true).await, None);
    catalog.update(|mirror, _, now| mirror.renew(1, now)).unwrap();
    let published = publish(&catalog, Duration::ZERO);
    frontend.expect_invalidation().await;
    // This exceeds the allowance for a busy machine.
    tokio::time::sleep(Duration::from_millis(20)).await;
    frontend.0.send(&FrontendToCatalog::Acknowledge { refill: Vec::new() }, None);
    published.await.unwrap();
    assert!(!frontend.caches().await);
    assert!(gauges(&catalog).ends_with(", suspended_frontends 1"));
}

#[tokio::test]
async fn a_lease_from_the_leader_lasts_as_long_as_it_was_granted_but_no_longer_than_the_configured_maximum() {
    for (granted_minutes, minutes) in [(20, 20), (600, 60)] {
        let catalog = catalog(LEASES);
        let mirror = Mirror::new(LEASES, InventoryCopy::default(), MonotonicTime::ZERO).without_silence();
        *catalog.mirror.write() = mirror;
        let duration = Duration::from_secs(granted_minutes * 60);
        catalog.lease_granted(MonotonicTime::ZERO, LeaseGrant { duration, floor: 0 });
        let serving = |percent: u64| catalog.read().serving(MonotonicTime::from_millis(minutes * 600 * percent));
        assert_eq!([80, 101].map(serving), [Serving::Yes, Serving::NoLease], "{granted_minutes} minutes");
    }
}

#[tokio::test]
async fn an_announcement_is_confirmed_as_soon_as_no_cache_has_its_stocks() {
    let catalog = catalog(LEASES);
    let (mut leader, to_leader) = link(CatalogHello { incarnation: 1 }).await;
    let mut frontend = Frontend::of(&catalog).await;
    assert!(frontend.renew(true).await.is_some() && frontend.caches().await);
    for (index, stocks) in [(11, Vec::new()), (12, vec![stock(1).name])] {
        let announcement = Announcement { entry: LogPosition { term: 1, index }, stocks };
        catalog.announce(announcement.clone(), to_leader.sender());
        if !announcement.stocks.is_empty() {
            frontend.expect_invalidation().await;
            frontend.0.send(&FrontendToCatalog::Acknowledge { refill: Vec::new() }, None);
        }
        assert_eq!(receive(&mut leader).await, Some(CatalogToReplica::Confirmed(announcement)));
    }

    // A list needs entry 12, so the first change wakes it in vain.
    let mut list = std::pin::pin!(catalog.await_announced(None));
    assert!(futures::poll!(&mut list).is_pending());
    publish(&catalog, Duration::ZERO).await.unwrap();
    assert!(futures::poll!(&mut list).is_pending());
    let batch = PublishBatch { previous: 11, through: 12, changes: Vec::new() };
    catalog.publish(cluster(), batch, Duration::ZERO).await.unwrap();
    assert_eq!(futures::poll!(&mut list), Some(LogPosition { term: 1, index: 12 }).into());
}

#[tokio::test]
async fn a_tick_confirms_an_announcement_whose_frontend_is_gone() {
    let catalog = catalog(LEASES);
    let (mut leader, to_leader) = link(CatalogHello { incarnation: 1 }).await;
    let mut frontend = Frontend::of(&catalog).await;
    assert!(frontend.renew(true).await.is_some() && frontend.caches().await);
    let announcement = Announcement { entry: LogPosition { term: 1, index: 11 }, stocks: vec![stock(1).name] };
    catalog.announce(announcement.clone(), to_leader.sender());
    frontend.expect_invalidation().await;
    frontend.0.send(&FrontendToCatalog::Leave, None);
    assert_eq!(receive(&mut frontend.0).await, None);
    catalog.tick();
    assert_eq!(receive(&mut leader).await, Some(CatalogToReplica::Confirmed(announcement)));
}

#[tokio::test]
async fn a_stall_of_the_catalog_is_not_reported_as_a_wait_for_frontends() {
    // With these times, every sleep is a stall.
    let catalog = catalog(LeaseConfig { ttl_ms: 0, renew_ms: 0, ..LEASES });
    let mut frontend = Frontend::of(&catalog).await;
    assert!(frontend.caches().await);
    catalog.update(|mirror, _, now| mirror.renew(1, now)).unwrap();
    let published = publish(&catalog, Duration::ZERO);
    frontend.expect_invalidation().await;
    frontend.0.send(&FrontendToCatalog::Acknowledge { refill: Vec::new() }, None);
    assert_eq!(published.await.unwrap().1, Duration::ZERO);
}

#[tokio::test]
async fn a_tick_forgets_the_cache_of_a_closed_link_and_the_location_that_its_frontend_has_left() {
    let catalog = catalog(LEASES);
    let mut frontend = Frontend::of(&catalog).await;
    let (_open, link) = idle_link(hello(1, 2));
    catalog.serve_frontend(hello(1, 2), link).unwrap();
    assert!(frontend.caches().await);
    drop(frontend);
    until("the link ends", || catalog.links.available_permits() == FRONTENDS_MAX - 1).await;
    catalog.tick();
    assert_eq!(Vec::from_iter(catalog.frontends().into_iter().map(|frontend| frontend.public)), ["10.0.0.1:2"]);
    assert_eq!(catalog.update(|mirror, _, _| mirror.begin(Change { through: 11, ..Change::to_empty() })), []);
}

#[tokio::test]
async fn one_frontend_too_many_is_refused_until_it_can_replace_a_lost_one() {
    let catalog = catalog(LEASES);
    let connect = |number: usize| {
        // Only the frontend that will be lost needs an incarnation of its own.
        let hello = hello((number == FRONTENDS_MAX - 1).into(), number as u16);
        let (open, link) = idle_link(hello);
        catalog.serve_frontend(hello, link).map(|()| open)
    };
    let mut open = Vec::from_iter((0..FRONTENDS_MAX).map(|number| connect(number).unwrap()));
    let refusal = ApiError::new(ErrorKind::Overloaded, "1024 frontends are already connected; stop one");
    assert_eq!(connect(FRONTENDS_MAX).unwrap_err(), refusal);
    open.pop();
    until("the link ends", || catalog.links.available_permits() == 1).await;
    open.push(connect(FRONTENDS_MAX).unwrap());
    let problems = Vec::from_iter(catalog.frontends().into_iter().map(|frontend| frontend.link.problem));
    assert_eq!(problems, vec![None; FRONTENDS_MAX]);
}

/// Records the log index of each write.
#[derive(Default)]
struct Writes(parking_lot::Mutex<Vec<u64>>);

impl Store for Writes {
    fn write(&self, _cluster: &ClusterId, change: &Change) -> anyhow::Result<()> {
        self.0.lock().push(change.through);
        Ok(())
    }

    fn flush(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn only_what_changes_the_copy_is_stored_and_nothing_after_the_close() {
    let leases = LeaseConfig { ttl_ms: 3, ..LEASES };
    let writes = Arc::new(Writes::default());
    let (fatal, _) = mpsc::channel(1);
    let mirror = Mirror::new(leases, InventoryCopy::default(), MonotonicTime::ZERO);
    let catalog = Arc::new(Catalog::new(
        mirror,
        Clock::start(),
        leases,
        Arc::clone(&writes) as _,
        CancellationToken::new(),
        fatal,
    ));
    let replace = |index| catalog.replace(cluster(), InventorySnapshot { index, stocks: vec![stock(index)] });
    for index in [20, 20, 19] {
        let (reply, waited) = replace(index).await.unwrap();
        assert_eq!(
            (reply.applied, reply.exposed, waited),
            (20, 20, Duration::ZERO),
            "the silence is no frontend's fault"
        );
        assert_eq!(catalog.read().record(stock(1).name), Some(&stock(20)));
        assert_eq!(catalog.read().record_count(), 1);
    }
    for (previous, through) in [(19, 21), (20, 20), (20, 22), (23, 24)] {
        catalog
            .publish(cluster(), PublishBatch { previous, through, changes: Vec::new() }, Duration::ZERO)
            .await
            .unwrap();
    }
    let (reply, _) = catalog.discard(cluster()).await.unwrap();
    assert_eq!((reply.applied, catalog.read().record_count(), gauges(&catalog)), (0, 0, String::new()));
    let warned = warnings::of(Topic::Cluster).concat();
    assert!(warned.contains("its copy at log index 22 did not match the order log"), "{warned}");
    catalog.close().await;
    assert_eq!(replace(30).await.unwrap_err(), stopping());
    assert_eq!(*writes.0.lock(), [20, 22, 0]);
}

/// The write of a whole copy waits for a message.
struct SlowDisk(parking_lot::Mutex<std::sync::mpsc::Receiver<()>>);

impl Store for SlowDisk {
    fn write(&self, _cluster: &ClusterId, change: &Change) -> anyhow::Result<()> {
        if matches!(change.update, StockUpdate::All(_)) {
            self.0.lock().recv()?;
        }
        Ok(())
    }

    fn flush(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

/// A new leader does not know what its predecessor has sent.
#[tokio::test]
async fn a_batch_waits_until_an_earlier_inventory_or_discard_is_exposed() {
    let leases = LeaseConfig { ttl_ms: 3, ..LEASES };
    let (fatal, _) = mpsc::channel(1);
    let (finish_write, finished) = std::sync::mpsc::channel();
    let disk = Arc::new(SlowDisk(finished.into()));
    let mirror = Mirror::new(leases, InventoryCopy::default(), MonotonicTime::ZERO);
    let catalog = Arc::new(Catalog::new(mirror, Clock::start(), leases, disk, CancellationToken::new(), fatal));
    // Returns the exposed log index in the replies to `first` and to the batch.
    let publish_during = async |first: BoxFuture<'_, Result<Published, ApiError>>, through: u64| {
        let batch = PublishBatch { previous: through - 1, through, changes: Vec::new() };
        let write = async {
            // This runtime is single-threaded, so the tasks of both changes run meanwhile.
            tokio::task::yield_now().await;
            finish_write.send(()).unwrap();
        };
        let (first, second, ()) = tokio::join!(first, catalog.publish(cluster(), batch, Duration::ZERO), write);
        [first, second].map(|published| published.unwrap().0.exposed)
    };
    let inventory = catalog.replace(cluster(), InventorySnapshot { index: 21, stocks: vec![stock(1)] });
    assert_eq!(publish_during(Box::pin(inventory), 22).await, [21, 22]);
    // The process has only one warning about a discarded copy, so this one has the same index as in the test above.
    assert_eq!(publish_during(Box::pin(catalog.discard(cluster())), 1).await, [0, 1]);
}
