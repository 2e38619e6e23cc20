//! The catalog's HTTP interface.

mod changes;
mod links;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bazaar_protocol::{
    ApiError, CommitStatus, ErrorKind,
    config::{AuthConfig, TlsConfig},
    internal::{CatalogToFrontend, Fetch, FrontendToCatalog, InvalidatedStocks, PublishBatch, Serving, Submitted},
    limits::PAGE_STOCKS_MAX,
};
use bazaar_runtime::{
    Caller, Tls,
    process::start::Replaced,
    security::{auth::tokens::hash, tls::Identity},
};
use bazaar_shop::{Cents, Stock, StockChange, StockName, order::Decision};
use bazaar_test_support::{
    certificates,
    wait::{POLL_INTERVAL, WAIT_MAX},
};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::support::{Cluster, LONG_LEASE_MS, RunningCatalog, TTL_MS, eventually};

fn header<'a>(response: &'a reqwest::Response, name: &str) -> &'a str {
    response.headers().get(name).unwrap_or_else(|| panic!("no {name}")).to_str().unwrap()
}

async fn body(response: reqwest::Response) -> Value {
    serde_json::from_slice(&response.bytes().await.unwrap()).unwrap()
}

/// Checks that a response is an error with this status and kind, whose message contains `reason`. Returns the error.
async fn expect_error(response: reqwest::Response, status: u16, kind: &str, reason: &str) -> Value {
    let found = response.status();
    let error = body(response).await["error"].take();
    let has_reason = error["message"].as_str().is_some_and(|message| message.contains(reason));
    assert!(found == status && error["kind"] == kind && has_reason, "expected {kind} with \"{reason}\", got {error}");
    error
}

async fn quantity(catalog: &RunningCatalog, path: &str) -> Value {
    body(catalog.get(path).await).await["data"]["quantity"].clone()
}

#[tokio::test]
async fn the_first_start_lists_the_stocks_and_lookups_show_published_trades() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;

    let reply = cluster.leader.buy("GameStart", 30).await;
    assert_eq!((reply.applied, reply.exposed), (2, 2));

    let response = catalog.get("/stocks/GameStart").await;
    assert_eq!((header(&response, "etag"), header(&response, "x-log-index")), ("\"2@c1\"", "2"));
    let stock = json!({
        "name": "GameStart", "price": 15.99, "quantity": 70, "trade_volume": 30, "version": 2, "held": 0, "sellers": "anyone",
        "on_hand": 70, "open": true,
    });
    assert_eq!(body(response).await, json!({ "data": stock }));

    let all = body(catalog.get("/stocks").await).await;
    let names: Vec<_> = all["data"].as_array().unwrap().iter().map(|stock| stock["name"].clone()).collect();
    assert_eq!(names, ["BoarCo", "GameStart"]);

    let legacy = body(catalog.get("/query?stock_name=BoarCo").await).await;
    let flat = json!({"stock_name": "BoarCo", "price": 8.5, "trade_volume": 0, "quantity": 10});
    assert_eq!(legacy, json!({ "data": flat }));
    catalog.stop().await;
}

#[tokio::test]
async fn invalid_requests_get_an_error() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    for path in ["/stocks/nope", "/query?stock_name=nope"] {
        let error = json!({"code": 404, "message": "stock not found", "kind": "stock_not_found"});
        assert_eq!(body(catalog.get(path).await).await, json!({ "error": error }));
    }
    let too_many = format!("/stocks?limit={}", PAGE_STOCKS_MAX + 1);
    let bad_limit = format!("limit: expected 1 to {PAGE_STOCKS_MAX}");
    for (path, reason) in [
        ("/stocks/%00", "stock name must be 1 to 64 letters"),
        ("/stocks/..%2Fx", "stock name must not contain '../'"),
        ("/stocks/%ff", "Invalid UTF-8"),
        ("/stocks/GameStart?consistency=maybe", "consistency: "),
        ("/stocks?limit=0", &bad_limit),
        (&too_many, &bad_limit),
        ("/stocks?after=%23", "after: stock name must be"),
        ("/query", "missing field `stock_name`"),
    ] {
        expect_error(catalog.get(path).await, 400, "invalid_request", reason).await;
    }
    assert_eq!(body(catalog.get("/stocks?after=&prefix=%23").await).await, json!({"data": [], "next_after": null}));
    expect_error(catalog.get("/nothing").await, 404, "not_found", "path not found").await;
    // The frontend route has no API description to validate its responses against.
    let caller = Caller::new();
    let url = format!("{}/link", catalog.url);
    expect_error(caller.http().get(&url).send().await.unwrap(), 400, "invalid_request", "expected an upgrade").await;
    let posted = caller.http().post(&url).json(&()).send().await.unwrap();
    expect_error(posted, 405, "method_not_allowed", "method not allowed").await;

    let gap = PublishBatch { previous: 50, through: 51, changes: Vec::new() };
    let gaps = catalog.metric("bazaar_catalog_publish_gaps_total").await;
    let reply = cluster.leader.send(&gap).await.unwrap();
    assert!(catalog.metric("bazaar_catalog_publish_gaps_total").await > gaps);
    assert_eq!((reply.applied, reply.needs_inventory), (1, false));
    let backwards = PublishBatch { through: 49, ..gap };
    assert_eq!(cluster.leader.send(&backwards).await, None);
    catalog.stop().await;
}

#[tokio::test]
async fn a_trade_is_exposed_only_after_the_frontend_has_acknowledged() {
    // Lease expiry would also expose the trade. This lease survives any stall that the frontend's link survives.
    let cluster = Cluster::with_leases(3_000, LONG_LEASE_MS).await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let name = StockName::new("GameStart").unwrap();
    let mut link = catalog.connect().await;
    link.send(&FrontendToCatalog::Renew { asked_at: Duration::ZERO, wants_lease: true }, None);
    // Only stocks that a frontend may have cached are invalidated.
    link.send(&FrontendToCatalog::Fetch([false, true].map(|for_cache| Fetch { name, for_cache }).into()), None);
    link.receive().await.unwrap();
    let Some((CatalogToFrontend::Fetched(readings), _)) = link.receive().await else { panic!("no stocks") };
    assert_eq!((readings[0].cacheable, readings[1].cacheable), (false, true));

    let leader = Arc::clone(&cluster.leader);
    let publish = tokio::spawn(async move { leader.buy("GameStart", 30).await });
    let Some((CatalogToFrontend::Invalidate(pushed), _)) = link.receive().await else { panic!("no invalidation") };
    assert_eq!(pushed, InvalidatedStocks::Named(vec![name]));
    let before = catalog.get("/stocks/GameStart?consistency=stale").await;
    assert_eq!(header(&before, "x-log-index"), "1");
    assert_eq!(body(before).await["data"]["quantity"], 100);
    assert!(!publish.is_finished());

    link.send(
        &FrontendToCatalog::Fetch(vec![Fetch { name: StockName::new("BoarCo").unwrap(), for_cache: true }]),
        None,
    );
    let Some((CatalogToFrontend::Fetched(readings), _)) = link.receive().await else { panic!("no stocks") };
    assert!(readings[0].cacheable, "the invalidation does not keep another stock out of the cache");

    link.send(&FrontendToCatalog::Acknowledge { refill: vec![name] }, None);
    assert_eq!(publish.await.unwrap().exposed, 2);
    let Some((CatalogToFrontend::Refill(stocks), _)) = link.receive().await else { panic!("no refill") };
    assert_eq!(stocks[0].on_hand, 70);
    assert_eq!(quantity(&catalog, "/stocks/GameStart?consistency=stale").await, 70);
    for name in ["ack_wait_seconds_sum", "exposure_seconds_sum", "applied_items_total"] {
        assert!(catalog.metric(&format!("bazaar_catalog_{name}")).await > 0.0, "{name}");
    }
    // A scrape shows the gauges of whichever catalog in this process was scraped last.
    let shows_stocks = || async { (catalog.metric("bazaar_catalog_stocks").await > 0.0).then_some(()) };
    eventually("a scrape updates the gauges", shows_stocks).await;
    // No trade and no shutdown is needed for the copy to reach the disk.
    let is_written = || async { (catalog.metric("bazaar_catalog_write_seconds_sum").await > 0.0).then_some(()) };
    eventually("the changes are flushed", is_written).await;
    catalog.stop().await;
}

#[tokio::test]
async fn the_time_of_an_exposure_is_recorded_although_no_frontend_is_awaited() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let before = catalog.metric("bazaar_catalog_exposure_seconds_sum").await;
    assert_eq!(cluster.leader.buy("GameStart", 1).await.exposed, 2);
    assert!(catalog.metric("bazaar_catalog_exposure_seconds_sum").await > before);
    catalog.stop().await;
}

#[tokio::test]
async fn without_a_lease_only_lookups_that_accept_stale_responses_succeed() {
    let cluster = Cluster::with_leases(800, 800).await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    cluster.leader.grants.store(false, Ordering::SeqCst);
    let refused = || async { Some(catalog.get("/stocks/GameStart").await).filter(|response| response.status() == 503) };
    let response = eventually("the lease has expired", refused).await;
    assert_eq!(header(&response, "retry-after"), "1");
    let no_lease = "the catalog has no lease from an order leader";
    expect_error(response, 503, "no_leader", no_lease).await;
    for path in ["/stocks", "/stocks?limit=1", "/stocks/nope", "/query?stock_name=GameStart", "/readyz"] {
        expect_error(catalog.get(path).await, 503, "no_leader", no_lease).await;
    }
    let refusals = catalog.metric("bazaar_catalog_refused_lookups_total").await;
    let mut link = catalog.connect().await;
    link.send(&FrontendToCatalog::Fetch(vec![Fetch { name: "BoarCo".parse().unwrap(), for_cache: false }]), None);
    let Some((CatalogToFrontend::Fetched(readings), _)) = link.receive().await else { panic!("no stocks") };
    assert_eq!(readings[0].serving, Serving::NoLease);
    assert!(catalog.metric("bazaar_catalog_refused_lookups_total").await > refusals);
    let stale = catalog.get("/stocks/GameStart?consistency=stale").await;
    assert_eq!(header(&stale, "x-consistency"), "stale");
    expect_error(catalog.get("/stocks/nope?consistency=stale").await, 404, "stock_not_found", "stock not found").await;
    assert_eq!(catalog.get("/livez").await.status(), 200);
    catalog.stop().await;
}

#[tokio::test]
async fn after_a_restart_the_copy_is_served_as_current_only_after_the_silence() {
    let cluster = Cluster::with_leases(800, LONG_LEASE_MS).await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    cluster.leader.buy("GameStart", 1).await;
    catalog.stop().await;

    let catalog = cluster.catalog(directory.path()).await;
    assert_eq!(quantity(&catalog, "/stocks/GameStart?consistency=stale").await, 99);
    // A retried batch also gets a response, but only after the silence.
    let repeat = PublishBatch { previous: 0, through: 2, changes: Vec::new() };
    let reply = cluster.leader.send(&repeat).await.unwrap();
    assert_eq!((reply.applied, reply.exposed), (2, 2));
    catalog.until_ready().await;
    assert_eq!(quantity(&catalog, "/stocks/GameStart").await, 99);
    assert_eq!(cluster.leader.committed.load(Ordering::SeqCst), 2, "nothing is listed a second time");
    catalog.stop().await;
}

#[tokio::test]
async fn the_catalog_starts_afresh_when_its_replicas_belong_to_a_restored_cluster() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    cluster.leader.buy("GameStart", 30).await;
    assert_eq!(quantity(&catalog, "/stocks/GameStart").await, 70);
    cluster.leader.switch_cluster("restored-2");
    assert!(catalog.failure().await.is::<Replaced>());
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    assert_eq!(quantity(&catalog, "/stocks/GameStart").await, 100);
    assert_eq!(cluster.leader.committed.load(Ordering::SeqCst), 1, "they were listed in the new log");
    catalog.stop().await;
    let catalog = cluster.catalog(directory.path()).await;
    assert_eq!(quantity(&catalog, "/stocks/GameStart?consistency=stale").await, 100);
    catalog.stop().await;
}

#[tokio::test]
async fn with_tls_only_frontends_get_a_link_and_only_operators_change_stocks() {
    use Identity::{Catalog, Frontend, Operator, Replica};
    let processes = [Frontend, Catalog, Replica(3), Operator];
    let directory = tempfile::tempdir().unwrap();
    certificates::write(directory.path(), processes).unwrap();
    let file = |name: &str| directory.path().join(name).display().to_string();
    let mut cluster = Cluster::start().await;
    cluster.config.tls = Some(TlsConfig {
        ca: file("ca.pem"),
        certificate: file("{process}.pem"),
        key: file("{process}.key"),
        public_certificate: None,
        public_key: None,
    });
    let data = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(data.path()).await;
    let url = catalog.url.replace("http:", "https:");
    for process in processes {
        let caller = Tls::load(cluster.config.tls.as_ref(), process).unwrap().caller();
        let link = caller.http().get(format!("{url}/link"));
        let change = caller.http().post(format!("{url}/admin/stocks")).json(&json!({}));
        // The handlers also reject these: the fake leader has no TLS, and the change is empty.
        for (request, permitted, status) in [(link, Frontend, 503), (change, Operator, 400)] {
            let response = request.send().await.unwrap();
            if process == permitted {
                assert_eq!(response.status(), status, "{process}");
            } else {
                expect_error(response, 403, "forbidden", &format!("{process} certificate does not permit")).await;
            }
        }
    }
    catalog.stop().await;
}

#[tokio::test]
async fn no_kind_of_lookup_returns_the_old_value_of_a_confirmed_announcement() {
    // A wait times out after one TTL. This TTL outlasts any stall that the link survives.
    let cluster = Cluster::with_leases(3_000, LONG_LEASE_MS).await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let name = StockName::new("GameStart").unwrap();
    let fetch = FrontendToCatalog::Fetch([false, true].map(|for_cache| Fetch { name, for_cache }).into());
    let mut link = catalog.connect().await;
    link.send(&fetch, None);
    link.receive().await.unwrap();

    let entry = cluster.leader.announce(&[name]).await;
    assert_eq!(link.receive().await.unwrap().0, CatalogToFrontend::Invalidate(InvalidatedStocks::Named(vec![name])));
    link.send(&FrontendToCatalog::Acknowledge { refill: Vec::new() }, None);
    assert_eq!(eventually("the catalog confirms", || async { *cluster.leader.confirmed.lock() }).await, entry);
    link.send(&fetch, None);
    let Some((CatalogToFrontend::Fetched(readings), _)) = link.receive().await else { panic!("no stocks") };
    assert_eq!([readings[0].serving, readings[1].serving], [Serving::Awaits(entry); 2]);

    let paths =
        ["/stocks/GameStart", "/query?stock_name=GameStart", "/stocks", "/stocks?prefix=G", "/stocks?after=BoarCo"];
    let http = bazaar_runtime::Caller::new();
    let get = async |path| http.http().get(format!("{}{path}", catalog.url)).send().await.unwrap();
    let trade = async {
        // These three do not wait. They also give the others time to arrive before the trade.
        assert_eq!(body(get("/stocks/GameStart?consistency=stale").await).await["data"]["quantity"], 100);
        assert_eq!(body(get("/stocks?consistency=stale").await).await["data"][1]["quantity"], 100);
        assert_eq!(body(get("/stocks/BoarCo").await).await["data"]["quantity"], 10);
        cluster.leader.buy("GameStart", 30).await
    };
    let (responses, _) = tokio::join!(biased; futures::future::join_all(paths.map(get)), trade);
    for (path, response) in paths.iter().zip(responses) {
        let text = response.text().await.unwrap();
        assert!(text.contains(r#""quantity":70"#), "{path}: {text}");
    }
    let Some((CatalogToFrontend::Awaited(readings), _)) = link.receive().await else { panic!("no new value") };
    let [(wait, reading)] = &readings[..] else { panic!("{readings:?}") };
    assert_eq!((wait.entry, reading.serving, reading.value.unwrap().on_hand), (entry, Serving::Yes, 70));
    catalog.stop().await;
}

#[tokio::test]
async fn a_change_that_does_not_follow_the_copy_is_not_applied_and_the_inventory_is_requested() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let stock = Stock { version: 3, ..Stock::new("BoarCo".parse().unwrap(), Cents::new(850).unwrap(), 1) };
    let changes = vec![StockChange { previous_version: Some(2), stock }];
    let reply = cluster.leader.send(&PublishBatch { previous: 1, through: 2, changes }).await.unwrap();
    assert_eq!((reply.needs_inventory, reply.applied, reply.exposed), (true, 1, 1));
    assert_eq!(quantity(&catalog, "/stocks/BoarCo").await, 10);
    catalog.stop().await;
}

#[tokio::test]
async fn an_empty_copy_does_not_report_stocks_as_missing_even_to_a_stale_lookup() {
    let cluster = Cluster::start().await;
    // Without a lease, the catalog does not list its initial stocks.
    cluster.leader.grants.store(false, Ordering::SeqCst);
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    for path in ["/stocks/BoarCo?consistency=stale", "/stocks?consistency=stale"] {
        expect_error(catalog.get(path).await, 503, "catalog_unavailable", "the catalog has no stocks yet").await;
    }
    catalog.stop().await;
}
