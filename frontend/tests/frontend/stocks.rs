//! Lookups

use std::sync::Arc;

use bazaar_protocol::internal::{CatalogToFrontend, InvalidatedStocks};
use bazaar_runtime::Caller;
use tokio::sync::Notify;

use crate::fakes::{Bazaar, bazaar, bazaar_of, bazaar_with, bind, send, start};

const GAME_START: &str = "{\"data\":{\"name\":\"GameStart\",\"price\":15.99,\"quantity\":100,\"on_hand\":100,\"open\":true,\"trade_volume\":0,\
     \"version\":1,\"held\":0,\"sellers\":\"anyone\"}}\n";

#[tokio::test]
async fn the_second_lookup_is_a_hit_with_the_same_response() {
    let bazaar = bazaar().await;
    let first = bazaar.get("/stocks/GameStart").await;
    let second = bazaar.get("/stocks/GameStart").await;
    assert_eq!((first.status, first.header("x-cache"), first.text.as_str()), (200, "miss", GAME_START));
    assert_eq!((second.status, second.header("x-cache"), second.text.as_str()), (200, "hit", GAME_START));
    assert_eq!((first.header("etag"), second.header("etag")), ("\"1@bazaar-1\"", "\"1@bazaar-1\""));
    assert_eq!(second.header("content-type"), "application/json");
    assert_eq!(bazaar.shared.fetches(), 1);
}

#[tokio::test]
async fn a_known_version_gets_304() {
    let bazaar = bazaar().await;
    let url = format!("http://{}/stocks/GameStart", bazaar.public);
    for tags in ["\"1@bazaar-1\"", "W/\"1@bazaar-1\"", "\"7\", \"1@bazaar-1\"", "*"] {
        let response = send(bazaar.client.get(&url).header("if-none-match", tags)).await;
        assert_eq!(
            (response.status, response.text.as_str(), response.header("etag")),
            (304, "", "\"1@bazaar-1\""),
            "{tags}"
        );
    }
    assert_eq!(send(bazaar.client.get(&url).header("if-none-match", "\"2\"")).await.status, 200);
}

#[tokio::test]
async fn after_a_restore_a_known_version_does_not_get_304() {
    let bazaar = bazaar().await;
    let bazaar = bazaar.restore(0).await;
    let url = format!("http://{}/stocks/GameStart", bazaar.public);
    let response = send(bazaar.client.get(&url).header("if-none-match", "\"1@bazaar-1\"")).await;
    assert_eq!((response.status, response.text.as_str()), (200, GAME_START));
}

#[tokio::test]
async fn an_unknown_stock_is_404_and_not_cached() {
    let bazaar = bazaar().await;
    for fetches in 1..=2 {
        let response = bazaar.get("/stocks/Nobody").await;
        assert_eq!((response.status, response.kind().as_str()), (404, "stock_not_found"));
        assert_eq!(response.json()["error"]["message"], "stock not found");
        assert_eq!(bazaar.shared.fetches(), fetches);
    }
}

#[tokio::test]
async fn a_cache_of_size_0_is_bypassed_and_requests_no_lease() {
    let bazaar = bazaar_with("cache_size = 0").await;
    // Without a cache, the faster source responds. On a busy machine, that could be the leader.
    bazaar.shared.world().is_overloaded = true;
    for _ in 0..2 {
        assert_eq!(bazaar.get("/stocks/GameStart").await.header("x-cache"), "bypass");
    }
    assert_eq!(bazaar.shared.fetches(), 2);
    assert_eq!(bazaar.shared.world().renewals, 0);
}

#[tokio::test]
async fn once_ready_a_frontend_needs_no_catalog_for_lookups() {
    let bazaar = start("", 0).await;
    bazaar.until("a lease request", |world| world.renewals > 0).await;
    for _ in 0..2 {
        assert_eq!(bazaar.get("/stocks/GameStart").await.header("x-cache"), "bypass");
    }
    bazaar.until_ready().await;
    bazaar.shared.world().catalog_is_current = false;
    assert_eq!(bazaar.get("/readyz").await.status, 200);
    let stock = bazaar.get("/stocks/GameStart").await;
    assert_eq!((stock.status, stock.header("x-cache")), (200, "bypass"), "{}", stock.text);
    assert_eq!(stock.json()["data"]["quantity"], 100);
    // The first name sorts before the listed ones, and the second after them.
    for path in ["/stocks/Absent", "/stocks/none"] {
        bazaar.get(path).await.assert_error(404, "stock_not_found", "stock not found");
    }
    assert_eq!(bazaar.get("/stocks").await.json()["data"].as_array().unwrap().len(), 3);
}

#[tokio::test]
async fn lookups_skip_a_silent_catalog_until_it_responds_again() {
    let bazaar = bazaar_of(bazaar_frontend::Options::default(), "").await;
    bazaar.shared.world().catalog_is_silent = true;
    for path in ["/stocks/GameStart", "/stocks/GameStart?consistency=stale"].repeat(5) {
        assert_eq!(bazaar.get(path).await.text, GAME_START);
    }
    assert!(bazaar.shared.fetches() < 5, "{} lookups waited for the catalog", bazaar.shared.fetches());
    bazaar.shared.world().link.take().unwrap().0.close();
    bazaar.shared.world().catalog_is_silent = false;
    let is_hit = || async { (bazaar.get("/stocks/GameStart").await.header("x-cache") == "hit").then_some(()) };
    bazaar_test_support::wait_until("the cache is filled again", is_hit).await.unwrap();
}

#[tokio::test]
async fn a_response_marked_not_cacheable_is_fetched_again() {
    let bazaar = bazaar().await;
    bazaar.shared.world().cacheable = false;
    for _ in 0..2 {
        assert_eq!(bazaar.get("/stocks/GameStart").await.header("x-cache"), "miss");
    }
    assert_eq!(bazaar.shared.fetches(), 2);
}

#[tokio::test]
async fn stale_lookups_bypass_the_cache_and_are_marked() {
    let bazaar = bazaar().await;
    bazaar.shared.world().catalog_is_current = false;
    let current = bazaar.get("/stocks/GameStart").await;
    assert_eq!((current.status, current.header("x-cache"), current.header("x-consistency")), (200, "bypass", ""));
    let stale = bazaar.get("/stocks/GameStart?consistency=stale").await;
    assert_eq!((stale.status, stale.header("x-consistency"), stale.text.as_str()), (200, "stale", GAME_START));
    let missing = bazaar.get("/stocks/Nobody?consistency=stale").await;
    missing.assert_error(404, "stock_not_found", "stock not found");
    assert_eq!(missing.header("x-consistency"), "stale");
    let other = bazaar.get("/stocks/GameStart?consistency=strong").await;
    other.assert_invalid("consistency: expected 'stale', got 'strong'");
}

#[tokio::test]
async fn a_catalog_that_is_known_to_have_no_lease_is_asked_only_for_stale_values() {
    for (settings, query, is_stale) in
        [("", "", false), ("", "consistency=stale", true), ("read_consistency = 'stale-ok'", "", true)]
    {
        let bazaar = bazaar_with(settings).await;
        bazaar.outdate_catalog().await;
        for path in ["/stocks/GameStart?", "/stocks?", "/stocks?limit=2&"] {
            let response = bazaar.get(&format!("{path}{query}")).await;
            let marked = (response.status, response.header("x-consistency") == "stale");
            assert_eq!(marked, (200, is_stale), "{path}{query} with {settings:?}");
        }
        assert_eq!((bazaar.shared.fetches() > 0, bazaar.shared.world().lists > 0), (is_stale, is_stale));
    }
}

#[tokio::test]
async fn a_lookup_that_neither_source_can_serve_is_not_taken_for_an_unknown_stock() {
    let bazaar = bazaar_with("health_check_interval_ms = 10").await;
    // The frontend cannot send queries to this leader, and the catalog has not received any stocks.
    bazaar.shared.world().cluster_version = 0;
    bazaar.until_status("/orders", r#"{"name":"MenhirCo","type":"buy","quantity":1}"#, 503).await;
    bazaar.shared.world().catalog_is_current = false;
    bazaar.shared.world().log_index = 0;
    // Without its trailing slash, the last name would be invalid.
    for path in ["/stocks?stock_name=Nobody", "/stocks/Nobody?consistency=stale", "/stocks/Nobody%20/"] {
        let response = bazaar.get(path).await;
        assert_eq!((response.status, response.header("x-consistency")), (503, ""), "{path}: {}", response.text);
    }
}

#[tokio::test]
async fn with_stale_ok_lookups_return_old_values_while_the_catalog_has_no_lease() {
    let bazaar = bazaar_with("read_consistency = \"stale-ok\"").await;
    let current = bazaar.get("/stocks/GameStart").await;
    assert_eq!((current.status, current.header("x-consistency")), (200, ""));
    bazaar.shared.world().catalog_is_current = false;
    bazaar.shared.world().cacheable = false;
    let cached = bazaar.get("/stocks/GameStart").await;
    assert_eq!((cached.header("x-cache"), cached.header("x-consistency")), ("hit", ""));
    let stale = bazaar.get("/stocks/BoarCo").await;
    assert_eq!((stale.status, stale.header("x-consistency")), (200, "stale"));
    let legacy = bazaar.get("/stocks?stock_name=BoarCo").await;
    assert_eq!((legacy.status, legacy.header("x-consistency")), (200, "stale"));
    // A stale copy may be missing a listed stock, so this is the leader's response.
    bazaar.shared.world().queries.clear();
    let unknown = bazaar.get("/stocks/NotInAnOldCopy").await;
    assert_ne!(bazaar.shared.world().queries.len(), 0);
    assert_eq!(
        (unknown.status, unknown.kind().as_str(), unknown.header("x-consistency")),
        (404, "stock_not_found", "")
    );
    bazaar.shared.world().catalog_is_current = true;
    let current = bazaar.get("/stocks/BoarCo").await;
    assert_eq!(
        (current.header("x-cache"), current.header("x-consistency")),
        ("miss", ""),
        "stale responses are not cached"
    );
}

#[tokio::test]
async fn without_a_catalog_lookups_fail_as_catalog_unavailable() {
    // Nothing listens on port 9.
    let text = "[catalog]\nservice = \"127.0.0.1:9\"\n[[replica]]\nid = 1\nservice = \"127.0.0.1:10\"\n\
                peers = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n";
    let config = Arc::new(bazaar_protocol::config::ClusterConfig::parse(text).unwrap());
    let listeners = bazaar_frontend::Listeners { public: bind().await, internal: bind().await, admin: bind().await };
    let public = listeners.public.local_addr().unwrap();
    tokio::spawn(bazaar_frontend::run(
        bazaar_frontend::Options::default(),
        listeners,
        config,
        tokio_util::sync::CancellationToken::new(),
    ));
    let response = send(Caller::new().http().get(format!("http://{public}/stocks/GameStart"))).await;
    response.assert_error(503, "catalog_unavailable", "the request to the catalog failed (not connected)");
    assert_eq!(response.header("retry-after"), "1");
    let leader = send(Caller::new().http().get(format!("http://{public}/leader"))).await;
    leader.assert_error(503, "no_quorum", "0 of 1 replicas reachable");
}

#[tokio::test]
async fn the_list_of_stocks_comes_from_the_catalog() {
    let bazaar = bazaar().await;
    bazaar.shared.world().is_overloaded = true;
    let response = bazaar.get("/stocks").await;
    assert_eq!((response.status, response.header("x-consistency")), (200, ""));
    assert_eq!(response.json()["data"][0]["name"], "BoarCo");
    assert_eq!(response.header("x-log-index"), "5", "the list has the log index at which it was current");
}

#[tokio::test]
async fn the_list_of_a_catalog_of_another_cluster_is_not_returned() {
    let bazaar = bazaar().await;
    bazaar.shared.world().catalog_is_foreign = true;
    assert_eq!(bazaar.get("/stocks").await.header("x-cluster-id"), "bazaar-1");
    // The leader cannot list the removed stocks.
    let removed = bazaar.get("/stocks?removed=true").await;
    removed.assert_error(503, "catalog_unavailable", "the catalog belongs to another cluster");
}

#[tokio::test]
async fn a_catalog_of_another_cluster_gets_no_link_and_so_no_lookups() {
    let bazaar = bazaar().await;
    let links = {
        let mut world = bazaar.shared.world();
        world.catalog_is_foreign = true;
        world.close_links();
        world.incarnations.len()
    };
    bazaar.until("a request for a link", |world| world.foreign_hellos > 0).await;
    assert_eq!(bazaar.shared.world().incarnations.len(), links);
    bazaar.until_status("/orders", r#"{"name":"GameStart","type":"buy","quantity":1}"#, 200).await;
    let response = bazaar.get("/stocks/GameStart").await;
    assert_eq!((response.status, response.header("x-cluster-id"), bazaar.shared.fetches()), (200, "bazaar-1", 0));
}

#[tokio::test]
async fn an_error_page_in_place_of_the_catalogs_list_is_not_passed_on() {
    let bazaar = bazaar().await;
    bazaar.shared.world().has_broken_proxy = true;
    assert_eq!(bazaar.get("/stocks").await.json()["data"][0]["name"], "BoarCo");
    // The leader cannot list the removed stocks.
    let removed = bazaar.get("/stocks?removed=true").await;
    removed.assert_error(503, "catalog_unavailable", "unexpected response with status 502");
}

/// The leader's list would look complete.
#[tokio::test]
async fn the_leader_does_not_stand_in_for_the_catalog_with_a_list_that_lacks_stocks() {
    let bazaar = bazaar().await;
    bazaar.shared.world().catalog_is_current = false;
    assert_eq!(bazaar.get("/stocks?limit=5").await.status, 200);
    bazaar.get("/stocks?limit=5&removed=true").await.assert_error(503, "no_leader", "the catalog has no lease");
    // In a new cluster, the catalog has yet to list the initial stocks.
    bazaar.shared.world().stocks.clear();
    bazaar.get("/stocks").await.assert_error(503, "no_leader", "the catalog has no lease");
}

#[tokio::test]
async fn the_request_id_is_sent_to_the_catalog_and_returned() {
    let bazaar = bazaar().await;
    let request = bazaar.client.get(format!("http://{}/stocks/GameStart", bazaar.public));
    let response = send(request.header("x-request-id", "id-7")).await;
    assert_eq!(response.header("x-request-id"), "id-7");
    assert_eq!(bazaar.shared.world().ids, ["id-7"]);
}

/// Starts `count` lookups of the same stock and waits for the first to reach the catalog.
async fn lookups(bazaar: &Bazaar, count: usize) -> Vec<tokio::task::JoinHandle<String>> {
    let url = format!("http://{}/stocks/GameStart", bazaar.public);
    let tasks = (0..count).map(|_| {
        let request = bazaar.client.get(&url);
        tokio::spawn(async move { send(request).await.text })
    });
    let tasks = tasks.collect();
    while bazaar.shared.fetches() == 0 {
        tokio::task::yield_now().await;
    }
    tasks
}

#[tokio::test]
async fn a_lookup_that_waits_for_the_catalog_is_served_by_the_leader_when_the_link_closes() {
    let bazaar = bazaar().await;
    *bazaar.shared.gate.lock() = Some(Arc::new(Notify::new()));
    let tasks = lookups(&bazaar, 3).await;
    bazaar.shared.world().link.as_ref().unwrap().0.close();
    for task in tasks {
        assert_eq!(task.await.unwrap(), GAME_START);
    }
}

#[tokio::test]
async fn the_cache_is_empty_after_its_link_has_closed() {
    let bazaar = bazaar().await;
    cache(&bazaar, "GameStart").await;
    let (old, _) = bazaar.shared.world().link.clone().unwrap();
    old.close();
    bazaar.until("the next link", |world| !world.link.as_ref().unwrap().0.is(&old)).await;
    cache(&bazaar, "BoarCo").await;
    assert_ne!(bazaar.get("/stocks/GameStart").await.header("x-cache"), "hit");
}

#[tokio::test]
async fn an_unrequested_reading_closes_the_link_and_only_another_frontend_has_another_incarnation() {
    let bazaar = bazaar().await;
    let (old, _) = bazaar.shared.world().link.clone().unwrap();
    old.send(&CatalogToFrontend::Fetched(Vec::new()), None);
    bazaar.until("the next link", |world| !world.link.as_ref().unwrap().0.is(&old)).await;
    let incarnations = bazaar.shared.world().incarnations.clone();
    let first = incarnations[0];
    assert!(incarnations.iter().all(|it| *it == first), "{incarnations:?}");
    let _second = bazaar.impatient_frontend().await;
    bazaar.until("another incarnation", |world| world.incarnations.iter().any(|it| *it != first)).await;
}

#[tokio::test]
async fn an_invalidated_stock_is_refilled() {
    let bazaar = bazaar().await;
    cache(&bazaar, "GameStart").await;
    invalidate(&bazaar, "GameStart").await;
    assert_eq!(bazaar.shared.world().ack, Some(vec!["GameStart".parse().unwrap()]));
}

#[tokio::test]
async fn a_removed_stock_frees_its_place_in_the_cache() {
    let bazaar = bazaar_with("cache_size = 2").await;
    cache(&bazaar, "BoarCo").await;
    cache(&bazaar, "GameStart").await;
    invalidate(&bazaar, "GameStart").await;
    let stock = bazaar.shared.world().stocks[&"GameStart".parse().unwrap()];
    let refilled = CatalogToFrontend::Refill(vec![bazaar_shop::Stock { is_removed: true, ..stock }]);
    bazaar.shared.world().link.as_ref().unwrap().0.send(&refilled, None);
    bazaar.shared.world().log_index = 6;
    cache(&bazaar, "MenhirCo").await;
    assert_eq!(bazaar.get("/stocks/BoarCo").await.header("x-cache"), "hit");
}

async fn cache(bazaar: &Bazaar, name: &str) {
    let path = format!("/stocks/{name}");
    let is_hit = || async { (bazaar.get(&path).await.header("x-cache") == "hit").then_some(()) };
    bazaar_test_support::wait_until("the stock is cached", is_hit).await.unwrap();
}

async fn invalidate(bazaar: &Bazaar, name: &str) {
    let stocks = InvalidatedStocks::Named(vec![name.parse().unwrap()]);
    bazaar.shared.world().link.as_ref().unwrap().0.send(&CatalogToFrontend::Invalidate(stocks), None);
    bazaar.until("the acknowledgement", |world| world.ack.is_some()).await;
}
