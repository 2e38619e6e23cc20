//! The internal and admin listeners, the cache's lease, and the cache log.

use bazaar_protocol::config::TlsConfig;
use bazaar_runtime::{
    Tls,
    security::tls::Identity::{Catalog, Frontend, Monitor, Operator, Replica},
};
use bazaar_test_support::{certificates, wait::WAIT_MAX, wait_until};
use serde_json::{Value, json};

use crate::fakes::{BAD_NAME, NO_PATH, bazaar, bazaar_with, send, start};

#[tokio::test]
async fn an_operator_can_drop_a_stock() {
    let bazaar = bazaar().await;
    bazaar.get("/stocks/GameStart").await;
    let drop = |name: &str| send(bazaar.client.post(format!("http://{}/invalidation/{name}", bazaar.internal)));
    assert_eq!(drop("GameStart").await.json(), json!({"data": {"name": "GameStart", "dropped": true}}));
    assert_eq!(drop("GameStart").await.json(), json!({"data": {"name": "GameStart", "dropped": false}}));
    drop("no%23name").await.assert_invalid(BAD_NAME);
}

#[tokio::test]
async fn internal_and_admin_paths_are_not_public() {
    let bazaar = bazaar().await;
    for path in ["/metrics", "/rm?stock_name=GameStart", "/invalidation", "/health", "/link"] {
        bazaar.get(path).await.assert_error(404, "not_found", NO_PATH);
    }
    let elsewhere = "path not found here; each replica that runs Raft serves /admin/raft on its admin port, by default \
                     16026 to 16028";
    bazaar.get("/admin/raft").await.assert_error(404, "not_found", elsewhere);
    bazaar.post("/invalidation/GameStart", "").await.assert_error(404, "not_found", NO_PATH);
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
    assert_eq!(bazaar.shared.world().link.as_ref().unwrap().1, bazaar.public);
    let shared = bazaar.stop().await;
    // The frontend waits only briefly for the catalog to read its last message.
    wait_until("the lease is returned", || async { shared.world().has_left.then_some(()) }).await.unwrap();
    let is_announced = async || shared.world().left_replicas.contains(&2).then_some(());
    wait_until("the leader knows that the frontend has stopped on purpose", is_announced).await.unwrap();
}

#[tokio::test]
async fn without_a_renewal_lookups_bypass_the_cache() {
    let bazaar = start("", 300).await;
    bazaar.until_ready().await;
    bazaar.shared.world().lease_millis = 0;
    let is_bypassed = || async { (bazaar.get("/stocks/GameStart").await.header("x-cache") == "bypass").then_some(()) };
    wait_until("the lease has ended", is_bypassed).await.unwrap();
}

#[tokio::test]
async fn the_cache_log_lists_the_names_after_each_change() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cache.log");
    let bazaar = bazaar_with(&format!("cache_size = 2\ncache_log = {:?}", path.to_str().unwrap())).await;
    for name in ["GameStart", "BoarCo", "GameStart", "MenhirCo"] {
        bazaar.get(&format!("/stocks/{name}")).await;
    }
    let expected = "GameStart\nBoarCo GameStart\nMenhirCo GameStart\n";
    let written = || async { std::fs::read_to_string(&path).ok().filter(|text| text == expected) };
    wait_until("the three lines are written", written).await.unwrap();
}

#[tokio::test]
async fn with_tls_only_the_catalog_and_operators_drop_stocks_and_a_monitor_gets_only_metrics() {
    let directory = tempfile::tempdir().unwrap();
    let processes = [Frontend, Catalog, Replica(1), Operator, Monitor];
    certificates::write(directory.path(), processes).unwrap();
    let [ca, certificate, key] =
        ["ca.pem", "{process}.pem", "{process}.key"].map(|name| directory.path().join(name).display().to_string());
    // The fakes have no TLS, so this frontend never becomes ready. These routes work regardless.
    let bazaar = start(&format!("[tls]\nca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}"), 0).await;
    let config = TlsConfig { ca, certificate, key, public_certificate: None, public_key: None };
    for process in processes {
        let client = Tls::load(Some(&config), process).unwrap().caller();
        let may_drop = matches!(process, Catalog | Operator);
        for (method, address, path, is_permitted) in [
            ("POST", bazaar.internal, "/invalidation/GameStart", may_drop),
            ("GET", bazaar.internal, "/rm?stock_name=GameStart", may_drop),
            ("GET", bazaar.admin, "/openapi.json", process != Monitor),
            ("GET", bazaar.admin, "/metrics", true),
        ] {
            let request = client.http().request(method.parse().unwrap(), format!("https://{address}{path}"));
            let response = request.timeout(WAIT_MAX).send().await.unwrap();
            assert_eq!(response.status(), if is_permitted { 200 } else { 403 }, "{path} from {process}");
            if !is_permitted {
                let why = if process == Monitor { "permits only GET /metrics" } else { "does not permit this request" };
                let body: Value = response.json().await.unwrap();
                assert_eq!(body["error"]["message"], format!("the {process} certificate {why}"), "{path}");
            }
        }
    }
}
