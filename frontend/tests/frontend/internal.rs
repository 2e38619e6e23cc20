//! The internal and admin listeners, the cache's lease, and the cache log.

use serde_json::json;

use crate::fakes::{bazaar, bazaar_with, send, start};

#[tokio::test]
async fn an_operator_can_drop_a_stock() {
    let bazaar = bazaar().await;
    bazaar.get("/stocks/GameStart").await;
    let drop = |name: &str| send(bazaar.client.post(format!("http://{}/invalidation/{name}", bazaar.internal)));
    assert_eq!(drop("GameStart").await.json(), json!({"data": {"name": "GameStart", "dropped": true}}));
    assert_eq!(drop("GameStart").await.json(), json!({"data": {"name": "GameStart", "dropped": false}}));
    assert_eq!(drop("no%23name").await.status, 400);
}

#[tokio::test]
async fn internal_and_admin_paths_are_not_public() {
    let bazaar = bazaar().await;
    for path in ["/metrics", "/rm?stock_name=GameStart", "/invalidation", "/admin/raft", "/health", "/link"] {
        assert_eq!(bazaar.get(path).await.status, 404, "{path}");
    }
    assert_eq!(bazaar.post("/invalidation/GameStart", "").await.status, 404);
}

#[tokio::test]
async fn the_admin_listener_returns_metrics() {
    let bazaar = bazaar().await;
    bazaar.get("/stocks/GameStart").await;
    bazaar.get("/stocks/GameStart").await;
    let admin = |path: &str| send(bazaar.client.get(format!("http://{}{path}", bazaar.admin)));
    let metrics = admin("/metrics").await.text;
    for name in ["bazaar_frontend_cache_hits_total", "bazaar_frontend_request_seconds_bucket{type=\"lookup\""] {
        assert!(metrics.contains(name), "{name} is missing in\n{metrics}");
    }
    assert_eq!((admin("/livez").await.status, admin("/readyz").await.status), (200, 200));
    assert_eq!((bazaar.get("/livez").await.status, bazaar.get("/readyz").await.status), (200, 200));
}

#[tokio::test]
async fn the_lease_is_requested_with_the_public_address_and_returned_at_shutdown() {
    let bazaar = bazaar().await;
    let asked = bazaar.shared.world().subscribed.unwrap();
    assert_eq!((asked.session, bazaar.shared.world().link.as_ref().unwrap().1), (1, bazaar.public));
    let shared = bazaar.stop().await;
    let world = shared.world();
    let back = world.unsubscribed.expect("the lease is returned");
    assert_eq!((back.frontend, back.session), (asked.frontend, 1));
}

#[tokio::test]
async fn after_a_lapse_a_lease_for_the_next_session_is_requested() {
    let bazaar = start("", 300).await;
    bazaar.until_ready().await;
    bazaar.shared.world().lease_millis = 0;
    bazaar.until("session 2", |world| world.subscribed.as_ref().is_some_and(|asked| asked.session == 2)).await;
    assert_eq!(bazaar.get("/stocks/GameStart").await.header("x-cache"), "bypass");
}

#[tokio::test]
async fn the_cache_log_lists_the_names_after_each_change() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("cache.log");
    let bazaar = bazaar_with(&format!("cache_size = 2\ncache_log = {:?}", path.to_str().unwrap())).await;
    for name in ["GameStart", "BoarCo", "GameStart", "MenhirCo"] {
        bazaar.get(&format!("/stocks/{name}")).await;
    }
    let expected = "GameStart\nBoarCo GameStart\nMenhirCo GameStart\n";
    let written = async {
        while std::fs::read_to_string(&path).unwrap_or_default() != expected {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(10), written).await.expect("the three lines");
}
