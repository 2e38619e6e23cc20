//! A catalog with a new data directory, in a cluster without stocks.

use bazaar_protocol::{ApiError, internal::Submitted};
use bazaar_runtime::storage::data_dir::DataDir;
use bazaar_shop::{Outcome, Rejection, StockName, order::Decision};

use crate::support::{Cluster, LONG_LEASE_MS, eventually};

#[tokio::test]
async fn the_first_start_retries_after_an_error_and_a_used_key_but_not_after_a_rejection() {
    let cluster = Cluster::start().await;
    let rejected = Decision::Fresh(Outcome::Rejected(Rejection::TooManyStocks));
    let decided = Submitted { log_index: 0, decisions: vec![rejected, Decision::KeyReused] };
    cluster.leader.responses.lock().extend([Err(ApiError::no_space()), Ok(decided)]);
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    assert_eq!(*cluster.leader.listed.lock(), [["BoarCo".parse::<StockName>().unwrap()]]);
    catalog.stop().await;
}

#[tokio::test]
async fn a_catalog_is_not_ready_before_its_initial_stocks_are_listed() {
    let cluster = Cluster::start().await;
    // The catalog cannot send its stocks to this leader.
    *cluster.leader.cluster_version.lock() = 0;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    let is_serving = || async { (catalog.get("/stocks").await.status() == 200).then_some(()) };
    eventually("the catalog has a lease", is_serving).await;
    let probe = catalog.get("/readyz").await.text().await.unwrap();
    assert!(probe.contains("catalog_unavailable") && probe.contains("initial stocks are not listed yet"), "{probe}");
    // Otherwise a replica of another cluster could publish its stocks here.
    assert_eq!(cluster.leader.expected_cluster.lock().as_deref(), Some("c1"));
    catalog.stop().await;
    DataDir::check(directory.path(), "catalog", 4).expect("earlier releases can open the data");
}

#[tokio::test]
async fn stocks_that_are_appended_to_the_file_later_are_not_listed_however_many_they_are() {
    let stock = |number| format!("[[stock]]\nname = \"s{number}\"\nprice = 1\nquantity = 9\n");
    for [first, later] in [[10, 2_500], [1_000, 1_001]] {
        let mut cluster = Cluster::with_leases(60, LONG_LEASE_MS).await;
        let directory = tempfile::tempdir().unwrap();
        for count in [first, later] {
            cluster.stocks = (0..count).map(stock).collect();
            let catalog = cluster.catalog(directory.path()).await;
            catalog.until_ready().await;
            catalog.stop().await;
        }
        assert_eq!(cluster.leader.listed.lock().concat().len(), first);
    }
}

#[tokio::test]
async fn a_later_stocks_file_is_not_listed_even_if_the_cluster_has_only_one_other_stock() {
    let mut cluster = Cluster::with_leases(60, LONG_LEASE_MS).await;
    let directory = tempfile::tempdir().unwrap();
    for name in ["First", "Later"] {
        cluster.stocks = format!("[[stock]]\nname = \"{name}\"\nprice = 1\nquantity = 9\n");
        let catalog = cluster.catalog(directory.path()).await;
        catalog.until_ready().await;
        catalog.stop().await;
    }
    assert_eq!(*cluster.leader.listed.lock(), [["First".parse::<StockName>().unwrap()]]);
}
