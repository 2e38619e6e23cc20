//! The catalog without its listener and its timer, so that nothing happens unless a test causes it.

mod frontends;
mod links;

use axum::{Router, extract::Request, response::Response, routing::get};
use bazaar_protocol::internal::{CacheHello, CatalogToFrontend, FrontendToCatalog, Protocol};
use bazaar_runtime::{
    HttpLimits,
    link::{Dialer, Hello, Link},
    security::tls::{Connector, Identity},
};
use bazaar_shop::{Cents, Stock};
use bazaar_test_support::wait::{POLL_INTERVAL, WAIT_MAX};
use tokio::{net::TcpListener, time::timeout};

use super::*;
use crate::mirror::InventoryCopy;

fn cluster() -> ClusterId {
    "c1".parse().unwrap()
}

/// The only stock.
fn stock(version: u64) -> Stock {
    Stock { version, ..Stock::new("A".parse().unwrap(), Cents::new(100).unwrap(), 9) }
}

/// A mirror at log index 10 that serves lookups for longer than any test runs.
fn serving_mirror(leases: LeaseConfig) -> Mirror {
    let copy = InventoryCopy { applied: 10, stocks: [(stock(1).name, stock(1))].into() };
    let mut mirror = Mirror::new(leases, copy, MonotonicTime::ZERO).without_silence();
    let grant = LeaseGrant { duration: leases.ttl() * 100, floor: 10 };
    mirror.lease_granted(MonotonicTime::ZERO, grant, MonotonicTime::ZERO);
    mirror
}

fn hello(incarnation: u64, port: u16) -> CacheHello {
    CacheHello { incarnation, public: ([10, 0, 0, 1], port).into() }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let polling = async {
        while !holds() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    timeout(WAIT_MAX, polling).await.expect(what);
}

/// The accepting and the dialing end of a link. The first has measured its round trip.
async fn link<P: Protocol + Copy + Send + Sync + 'static>(hello: P) -> (Link<P::Down, P::Up>, Link<P::Up, P::Down>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (accepted, mut links) = mpsc::unbounded_channel();
    let accept = move |request: Request| async move {
        let (response, link) = Hello::<P>::of(&request, Identity::Catalog, &cluster()).unwrap().accept(&cluster());
        assert!(accepted.send(link).is_ok());
        response
    };
    let routes = Router::new().route(P::PATH, get(accept));
    tokio::spawn(bazaar_runtime::serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
    let mut dialer = Dialer::new(Connector::default(), Identity::Frontend, Identity::Catalog, address);
    let dialed = dialer.dial(hello, None).await.unwrap();
    let accepted = links.recv().await.unwrap();
    until("a ping returns", || accepted.round_trip().is_some()).await;
    (accepted, dialed)
}

/// The catalog's end of a link that has no socket. It is open until the response is dropped.
fn idle_link(details: CacheHello) -> (Response, Link<CatalogToFrontend, FrontendToCatalog>) {
    Hello { from: Identity::Frontend, to: Identity::Catalog, cluster: None, binary_version: 1, details }
        .accept(&cluster())
}

struct FullDisk;

impl Store for FullDisk {
    fn write(&self, _cluster: &ClusterId, _change: &Change) -> anyhow::Result<()> {
        Err(crate::store::failed("write", "copy".as_ref(), "the disk is full"))
    }

    fn flush(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

struct NoDisk;

impl Store for NoDisk {
    fn write(&self, _cluster: &ClusterId, _change: &Change) -> anyhow::Result<()> {
        Ok(())
    }

    fn flush(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn waiting_changes_are_applied_in_order_and_one_too_many_is_refused() {
    let clock = Clock::start();
    let leases = LeaseConfig { ttl_ms: 3, renew_ms: 1, ..LeaseConfig::default() };
    let mirror = Mirror::new(leases, InventoryCopy::default(), clock.now());
    let (fatal, _failure) = mpsc::channel(1);
    let catalog = Arc::new(Catalog::new(mirror, clock, leases, Arc::new(NoDisk), CancellationToken::new(), fatal));
    let publish = |through: u64| {
        catalog.publish(
            "c1".parse().unwrap(),
            PublishBatch { previous: through - 1, through, changes: Vec::new() },
            Duration::ZERO,
        )
    };
    let last = PUBLISHES_MAX as u64 + 1;
    // This runtime is single-threaded, so all requests arrive before the first change starts.
    let mut results = futures::future::join_all((1..=last).map(publish)).await;
    let refusal = results.pop().unwrap().unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::Overloaded);
    assert!(refusal.message.starts_with("too many publish requests are waiting"), "{refusal}");
    results.push(publish(last).await);
    assert_eq!(Vec::from_iter(results.into_iter().map(|result| result.unwrap().0.exposed)), Vec::from_iter(1..=last));
}

#[tokio::test]
async fn no_change_begins_after_the_shutdown() {
    let clock = Clock::start();
    let mirror = Mirror::new(LeaseConfig::default(), InventoryCopy::default(), clock.now());
    let shutdown = CancellationToken::new();
    shutdown.cancel();
    let (fatal, _failure) = mpsc::channel(1);
    let catalog = Arc::new(Catalog::new(mirror, clock, LeaseConfig::default(), Arc::new(FullDisk), shutdown, fatal));
    // Repeated, because `select!` picks a random branch unless it is biased.
    for _ in 0..50 {
        let batch = PublishBatch { previous: 0, through: 1, changes: Vec::new() };
        assert_eq!(catalog.publish("c1".parse().unwrap(), batch, Duration::ZERO).await.unwrap_err(), stopping());
    }
}

#[tokio::test]
async fn a_failed_write_applies_nothing_and_stops_the_catalog() {
    let clock = Clock::start();
    let mirror = Mirror::new(LeaseConfig::default(), InventoryCopy::default(), clock.now());
    let (fatal, mut failure) = mpsc::channel(1);
    let catalog = Arc::new(Catalog::new(
        mirror,
        clock,
        LeaseConfig::default(),
        Arc::new(FullDisk),
        CancellationToken::new(),
        fatal,
    ));
    let batch = PublishBatch { previous: 0, through: 1, changes: Vec::new() };
    let error = catalog.publish("c1".parse().unwrap(), batch, Duration::ZERO).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Internal);
    assert!(error.message.contains("is stopping: cannot write the catalog's data"), "{error}");
    assert_eq!(catalog.read().applied(), 0);
    assert!(failure.recv().await.unwrap().to_string().contains("remove the catalog's data directory"));
}
