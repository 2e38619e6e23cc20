//! `GET /readyz` and `GET /leader`

use bazaar_protocol::api::leases::{FrontendStatus, HolderStatus};
use bazaar_test_support::wait_until;
use serde_json::json;

use crate::fakes::{Bazaar, TestResponse, bazaar_with, start};

const FREQUENT_CHECKS: &str = "health_check_interval_ms = 20";
const TRADING: &str = "/readyz?trading=true";

/// Waits until the response to `path` contains `text`.
async fn until_text(bazaar: &Bazaar, path: &str, text: &str) -> TestResponse {
    let poll = async || Some(bazaar.get(path).await).filter(|response| response.text.contains(text));
    wait_until(format!("{path} responds with {text}"), poll).await.unwrap()
}

#[tokio::test]
async fn a_leader_that_cannot_store_trades_fails_only_the_probe_for_trading() {
    for is_stalled in [true, false] {
        let bazaar = start(FREQUENT_CHECKS, 60_000).await;
        bazaar.shared.world().is_stalled = is_stalled;
        bazaar.shared.world().no_space = !is_stalled;
        let is_ready = async || {
            let response = bazaar.get("/readyz").await;
            assert!(!response.text.contains("replica 2 leads"), "{}", response.text);
            (response.status == 200).then_some(())
        };
        wait_until("the frontend is ready", is_ready).await.unwrap();
        assert_eq!(bazaar.get(TRADING).await.status, 503);
        until_text(&bazaar, TRADING, "replica 2 leads").await.assert_error(
            503,
            "no_quorum",
            "no quorum stores new trades",
        );

        let mut leader = until_text(&bazaar, "/leader", "data").await.json()["data"].take();
        assert!(leader["address"].take().as_str().unwrap().starts_with("127.0.0.1:"));
        let expected = json!({
            "leader": 2, "address": null, "term": 5, "ready": false, "quorum_ack_age_ms": 12, "cluster_id": "bazaar-1",
        });
        assert_eq!(leader, expected);
    }
}

#[tokio::test]
async fn a_new_frontend_waits_for_a_leader_its_lease_and_the_catalog_but_not_for_the_end_of_a_failover() {
    // A frontend waits for only a few seconds, so a busy machine can need another attempt.
    let attempt = async || {
        let bazaar = start(FREQUENT_CHECKS, 60_000).await;
        let says = async |text| bazaar.get("/readyz").await.text.contains::<&str>(text).then_some(());
        bazaar.shared.world().leader = None;
        says("no leader yet").await?;
        until_text(&bazaar, "/stocks/GameStart?consistency=stale", "GameStart").await;
        assert_eq!(bazaar.shared.world().renewals, 0, "it cannot know yet whether this is the catalog of its cluster");
        let (first, _) = bazaar.shared.world().link.clone().unwrap();
        bazaar.shared.world().catalog_is_silent = true;
        bazaar.shared.world().leader = Some(2);
        bazaar.until("a link for the cache", |world| !world.link.as_ref().unwrap().0.is(&first)).await;
        says("the cache has no lease from the catalog yet").await?;

        bazaar.shared.world().catalog_is_silent = false;
        bazaar.outdate_catalog().await;
        says("no lease from an order leader").await?;
        bazaar.shared.world().catalog_says_ready = true;
        says("the catalog has only just become ready").await?;

        bazaar.lose_leader().await;
        says("ready\n").await
    };
    wait_until("a new frontend gives each reason in turn", attempt).await.unwrap();
}

#[tokio::test]
async fn a_frontend_that_was_ready_can_trade_without_lookups() {
    let bazaar = bazaar_with("").await;
    bazaar.shared.world().catalog_is_current = false;
    bazaar.shared.world().stocks.clear();
    bazaar.until_ready().await;
}

#[tokio::test]
async fn a_frontend_without_a_leader_is_ready_only_while_no_other_one_can_have_a_leader() {
    let bazaar = bazaar_with(FREQUENT_CHECKS).await;
    bazaar.shared.world().leader = None;
    // The catalog has a lease, so there must be a leader somewhere.
    until_text(&bazaar, "/readyz", "no leader yet").await.assert_error(503, "no_leader", "3 of 3 replicas reachable");
    bazaar.shared.world().catalog_is_current = false;
    until_text(&bazaar, "/readyz", "ready\n").await;

    let connected = |round_trip_micros| FrontendStatus {
        public: String::new(),
        link: HolderStatus { round_trip_micros, ..HolderStatus::default() },
    };
    bazaar.shared.world().frontends = vec![connected(Some(1)); 2];
    bazaar.shared.world().hidden = vec![2];
    bazaar.shared.world().leader = Some(2);
    until_text(&bazaar, "/readyz", "replica 2 leads, but this process cannot reach it").await;

    bazaar.shared.world().frontends[1] = connected(None);
    bazaar.shared.world().hidden = vec![1, 2, 3];
    let refusals = "(replica 1: hidden, replica 2: hidden, replica 3: hidden)";
    until_text(&bazaar, "/readyz", refusals).await.assert_error(503, "no_quorum", "0 of 3 replicas reachable");
    // The catalog hears another frontend, but no leader either.
    bazaar.shared.world().frontends[1] = connected(Some(1));
    until_text(&bazaar, "/readyz", "ready\n").await;
}
