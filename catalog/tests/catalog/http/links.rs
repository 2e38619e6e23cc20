//! Which frontends get a link, how they are listed, and the lease on the link to the leader.

use super::*;

/// Waits until the catalog lists exactly the frontends with these addresses.
async fn until_frontends_are(catalog: &RunningCatalog, expected: &[&str]) {
    let are_listed = || async {
        let listed = body(catalog.get("/frontends").await).await;
        let addresses = listed["data"].as_array().unwrap().iter().map(|frontend| frontend["public"].as_str().unwrap());
        addresses.eq(expected.iter().copied()).then_some(())
    };
    eventually(&format!("the frontends are {expected:?}"), are_listed).await;
}

#[tokio::test]
async fn a_frontend_that_has_learned_its_address_is_listed_once() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_ready().await;
    drop(catalog.connect_as(1, "0.0.0.0:8080").await);
    drop(catalog.connect_as(2, "10.0.0.2:8080").await);
    let _link = catalog.connect_as(1, "10.0.0.1:8080").await;
    until_frontends_are(&catalog, &["10.0.0.1:8080", "10.0.0.2:8080"]).await;
    catalog.stop().await;
}

/// A connection attempt that the frontend has given up can reach the catalog after the one that succeeded.
#[tokio::test]
async fn a_late_link_from_the_same_frontend_does_not_displace_the_one_in_use() {
    let cluster = Cluster::with_leases(3_000, LONG_LEASE_MS).await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    // This lost frontend must still be listed at the end, so the late link cannot disappear merely by its age.
    drop(catalog.connect_as(2, "10.0.0.2:8080").await);
    let mut link = catalog.connect_as(1, "10.0.0.1:8080").await;
    let mut late = catalog.connect_as(1, "10.0.0.3:8080").await;
    // The catalog cannot tell which of the two is in use.
    for link in [&mut link, &mut late] {
        let renewing = async {
            // A link whose first ping has met a stall of the machine looks too far away for a while.
            loop {
                link.send(&FrontendToCatalog::Renew { asked_at: Duration::ZERO, wants_lease: true }, None);
                if let (CatalogToFrontend::Renewed { lease: Some(_), .. }, _) = link.receive().await.unwrap() {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(WAIT_MAX, renewing).await.expect("each link gets a lease");
    }
    drop(late);
    until_frontends_are(&catalog, &["10.0.0.1:8080", "10.0.0.2:8080"]).await;

    // A clean shutdown leaves no link behind that would look like a lost frontend.
    let mut late = catalog.connect_as(1, "10.0.0.3:8080").await;
    link.send(&FrontendToCatalog::Leave, None);
    assert!(timeout(WAIT_MAX, late.receive()).await.expect("the other link is closed").is_none());
    until_frontends_are(&catalog, &["10.0.0.2:8080"]).await;
    catalog.stop().await;
}

#[tokio::test]
async fn a_frontend_that_is_too_old_for_the_cluster_version_gets_no_link() {
    let cluster = Cluster::start().await;
    *cluster.leader.cluster_version.lock() = bazaar_shop::version::NEWEST + 1;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let refusal = catalog.dial(9, "127.0.0.1:8080").await.err().expect("no link");
    assert!(refusal.contains(bazaar_protocol::api::RELEASE_TOO_OLD), "{refusal}");
    catalog.stop().await;
}

#[tokio::test]
async fn the_lease_from_the_leader_counts_from_its_request_and_not_from_its_arrival() {
    let cluster = Cluster::start().await;
    cluster.leader.grants.store(false, Ordering::SeqCst);
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    // The catalog handles messages in order, and exposes an entry only after its silence.
    let publish_entry = || cluster.leader.buy_each(&[], 0);
    publish_entry().await;
    let [silence, long] = [TTL_MS, LONG_LEASE_MS].map(Duration::from_millis);
    // The first lease has ended during the silence, and the second belongs to no request.
    for (asked_at, duration) in [(Duration::ZERO, silence), (long, long)] {
        cluster.leader.grant_at(asked_at, duration).await;
        publish_entry().await;
        expect_error(catalog.get("/readyz").await, 503, "no_leader", "the catalog has no lease").await;
    }
    cluster.leader.grant_at(Duration::ZERO, long).await;
    catalog.until_listed().await;
    catalog.stop().await;
}
