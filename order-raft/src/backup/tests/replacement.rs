//! Fetches a replacement for a corrupt state from fake replicas.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use axum::{
    Router,
    http::StatusCode,
    routing::{get, post},
};
use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::Tls;
use bazaar_shop::apply::Totals;
use tokio::net::TcpListener;

use super::*;
use crate::{
    backup::replacement::{STATE_PATH, StateRequest, install, obtain},
    state_machine::{families::META, snapshot::Generations, store::TOTALS_KEY},
};

const LAST_INDEX: u64 = ORDERS + 1;

/// The admin listener of a replica, which responds to each request for its state with the same archive.
struct Source {
    address: std::net::SocketAddr,
    requests: Arc<AtomicUsize>,
}

impl Source {
    async fn start(health: StatusCode, archive: Vec<u8>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let source = Self { address: listener.local_addr().unwrap(), requests: Arc::default() };
        let requests = Arc::clone(&source.requests);
        let send = move || {
            requests.fetch_add(1, Ordering::SeqCst);
            std::future::ready(archive.clone())
        };
        let check = move || std::future::ready((health, "{}"));
        let routes = Router::new().route("/health", get(check)).route(STATE_PATH, post(send));
        tokio::spawn(axum::serve(listener, routes).into_future());
        source
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// Replica 1 asks for a state that includes the index `through`. `replicas` are numbered from 1.
async fn fetch(data: &Path, replicas: &[&Source], through: u64) -> Result<(), String> {
    let section = |(id, Source { address, .. }): (u64, &Source)| {
        format!("[[replica]]\nid = {id}\nservice = 'unused:1{id}'\npeers = 'unused:2{id}'\nadmin = '{address}'\n")
    };
    let config = ClusterConfig::parse(&String::from_iter((1..).zip(replicas.iter().copied()).map(section))).unwrap();
    let request = StateRequest { cluster_id: "old".parse().unwrap(), through, bytes_max: u64::MAX };
    obtain(data, 1, &config, &Tls::default().caller(), &request).await.map_err(|error| error.to_string())
}

#[tokio::test]
async fn a_state_is_fetched_from_a_healthy_replica_and_kept_while_it_is_new_enough() {
    let backup = Backup::take();
    let data = backup.data();
    let start = |health| Source::start(health, backup.bytes(&backup.manifest));
    let [own, sick, healthy] =
        [start(StatusCode::OK).await, start(StatusCode::SERVICE_UNAVAILABLE).await, start(StatusCode::OK).await];
    let replicas = [&own, &sick, &healthy];
    fs::create_dir(data.join("replacement.partial")).unwrap();
    for through in [LAST_INDEX, LAST_INDEX, 0] {
        assert_eq!(fetch(&data, &replicas, through).await, Ok(()));
        assert_eq!((names_in(&data), replicas.map(Source::requests)), (vec!["replacement".into()], [0, 0, 1]));
    }
    let error = fetch(&data, &[&own, &sick], LAST_INDEX + 1).await.unwrap_err();
    assert!(error.contains("(replica 2: ") && names_in(&data).is_empty(), "{error}");

    fs::write(data.join("replacement"), "").unwrap();
    let expected = format!("cannot delete {}", data.join("replacement").display());
    assert_eq!(fetch(&data, &[&own, &sick], 0).await, Err(expected));
    fs::remove_file(data.join("replacement")).unwrap();

    fetch(&data, &replicas, 0).await.unwrap();
    install(&data).unwrap();
    assert_eq!(without_position(&ReplicatedState::open(&data).unwrap().flush_db().unwrap()), backup.rows);
}

#[tokio::test]
async fn a_foreign_old_or_corrupt_state_is_refused_and_leaves_nothing_behind() {
    let backup = Backup::take();
    let intact = || backup.manifest.clone();
    let own = Source::start(StatusCode::OK, Vec::new()).await;
    for (manifest, through, reason) in [
        (Manifest { cluster_id: "other".parse().unwrap(), ..intact() }, 0, "it belongs to cluster other"),
        (intact(), LAST_INDEX + 1, "its state ends at log index 31"),
        (Manifest { orders: 1, ..intact() }, 0, "corrupt: it has 30 orders"),
        (Manifest { data_format: 1, ..intact() }, 0, "its data format is 1"),
    ] {
        let other = Source::start(StatusCode::OK, backup.bytes(&manifest)).await;
        let error = fetch(&backup.data(), &[&own, &other], through).await.unwrap_err();
        let expected = format!("the repair is waiting for an intact state from another replica (replica 2: {reason}");
        assert!(error.starts_with(&expected) && names_in(&backup.data()).is_empty(), "{error}");
    }
}

/// The corrupt state may be the only copy of these orders.
#[tokio::test]
async fn a_state_is_refused_if_it_contradicts_the_orders_of_the_corrupt_one() {
    let backup = Backup::take();
    let data = backup.data();
    let own = Source::start(StatusCode::OK, Vec::new()).await;
    let other = Source::start(StatusCode::OK, backup.bytes(&backup.manifest)).await;
    let digest = StateDb::open_read_only(&backup.checkpoint.path).unwrap().digest_at(9).unwrap().unwrap();
    let corrupt = StateDb::open(&Generations::open(&data).unwrap().current().unwrap(), Faults::new(None)).unwrap();
    for (orders, is_refused) in [(9, false), (10, true), (ORDERS + 1, false)] {
        put(&corrupt, META, TOTALS_KEY, &Totals { orders, digest });
        let result = fetch(&data, &[&own, &other], 0).await;
        let has_reason = result.map_err(|error| error.ends_with("(replica 2: it has different orders)"));
        assert_eq!(has_reason.err(), is_refused.then_some(true), "{orders} orders");
        assert_eq!(fs::remove_dir_all(data.join("replacement")).is_err(), is_refused);
    }
}
