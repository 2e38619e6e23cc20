//! Tests of the collector and its task, with fake processes that have real listeners.

mod collecting;
mod entries;
mod updating;

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use axum::{
    Json, Router,
    extract::Request,
    http::StatusCode,
    middleware::map_response,
    response::{IntoResponse, Response},
    routing::get,
};
use bazaar_protocol::{
    ErrorKind, ReplicaId,
    api::{Health, MemberView, Role, ServiceAddress, leases::FrontendStatus},
    config::{ClusterConfig, ReadConsistency},
    internal::{ClientHello, Protocol, StatusReport, ToReplica},
};
use bazaar_runtime::{
    ApiFailure, Caller, Clock, HttpLimits,
    link::{Hello, replicas::Replicas},
    security::tls::{Connector, Identity},
};
use bazaar_shop::codec::Extensible;
use bazaar_test_support::wait::WAIT_MAX;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{
    collect::{Collector, HEALTH_TIMEOUT},
    control::Control,
    fixtures,
    model::{ReplicaState, View},
};
use crate::{gateway::Gateway, lookup::catalog_client::CatalogClient};

/// The configured replicas. The leader, replica 3, is neither the first nor the last.
const VOTERS: [ReplicaId; 3] = [1, 3, 5];
/// This replica runs, but only a membership can name it.
const NEWCOMER: ReplicaId = 4;

#[derive(Default)]
struct World {
    /// What each replica reports. It responds with an error in place of a missing health or Raft state.
    replicas: BTreeMap<ReplicaId, ReplicaState>,
    /// The replicas whose admin listener got a request, in order.
    asked: Vec<ReplicaId>,
    /// The frontends that the catalog reports. `None` makes that request fail.
    at_catalog: Option<Vec<FrontendStatus>>,
    /// The error with which the catalog responds to all requests.
    catalog_error: Option<ErrorKind>,
    /// The next health check of this replica gets a broken response.
    breaks_once: Option<ReplicaId>,
    /// The replica that has replaced replica 3 as the leader, according to the reports over links.
    successor: Option<ReplicaId>,
}

struct Cluster {
    world: Arc<Mutex<World>>,
    members: BTreeMap<ReplicaId, MemberView>,
    /// Whether the frontend has links to the replicas.
    is_linked: bool,
}

impl Cluster {
    /// Starts a healthy cluster, and returns it with the collector of a frontend.
    async fn start(is_linked: bool) -> (Self, Collector) {
        let world = Arc::<Mutex<World>>::default();
        let shared = Arc::clone(&world);
        let frontends = move || {
            let known = shared.lock().at_catalog.clone();
            std::future::ready(known.map(|data| Json(json!({ "data": data }))).ok_or(StatusCode::NOT_FOUND))
        };
        let routes = Router::new().route("/readyz", get(async || "ready\n")).route("/frontends", get(frontends));
        let shared = Arc::clone(&world);
        let fail = move |response: Response| {
            let failure = shared.lock().catalog_error.map(|kind| ApiFailure::new(kind, "for a test"));
            std::future::ready(failure.map_or(response, IntoResponse::into_response))
        };
        let catalog = serve(routes.layer(map_response(fail))).await;
        let mut text = format!("[catalog]\nservice = '{catalog}'\n");
        let mut members = BTreeMap::new();
        for id in VOTERS.into_iter().chain([NEWCOMER]) {
            let world = Arc::clone(&world);
            let routes = Router::new()
                .route("/{*path}", get(move |request: Request| std::future::ready(respond(id, &world, &request))));
            let service = serve(routes.clone()).await;
            let admin = serve(routes).await;
            let voter = id != NEWCOMER;
            if voter {
                text += &format!("[[replica]]\nid = {id}\nservice = '{service}'\nadmin = '{admin}'\n");
                text += "peers = '127.0.0.1:0'\n";
            }
            let peers = String::new();
            members.insert(
                id,
                MemberView { id, incarnation: 1, voter, service, peers, admin, lag: None, lag_ms: None, problem: None },
            );
        }
        for &id in members.keys() {
            world.lock().replicas.insert(id, fixtures::replica(id));
        }
        let cluster = Self { world, members, is_linked };
        let voters = VOTERS.map(|id| ServiceAddress { id, service: cluster.members[&id].service.clone() });
        for &id in cluster.members.keys() {
            cluster.health(id).voters = voters.to_vec();
            cluster.health(id).cluster_id = "bazaar-1".parse().ok();
        }
        cluster.health(NEWCOMER).role = Role::Learner;

        let config = ClusterConfig::parse(&text).unwrap();
        let replicas = Replicas::new(&config, Connector::default(), None, None);
        let clock = Clock::start();
        let (gateway, _task) = Gateway::start(&config, Arc::clone(&replicas), clock);
        if is_linked {
            tokio::spawn(async move { replicas.run().await });
        }
        let (catalog, _) =
            CatalogClient::new(Caller::new(), config.catalog.service.clone(), ReadConsistency::Strong, WAIT_MAX);
        (cluster, Collector::new(gateway, catalog, clock, Caller::new(), &config))
    }

    fn replica(&self, id: ReplicaId) -> MappedMutexGuard<'_, ReplicaState> {
        MutexGuard::map(self.world.lock(), |world| world.replicas.get_mut(&id).unwrap())
    }

    fn health(&self, id: ReplicaId) -> MappedMutexGuard<'_, Health> {
        MappedMutexGuard::map(self.replica(id), |replica| replica.health.as_mut().unwrap())
    }

    /// Sets the membership that replica `id` reports.
    fn set_members(&self, id: ReplicaId, members: &[MemberView]) {
        self.replica(id).raft.as_mut().unwrap().membership.members = members.to_vec();
    }

    /// Collects a view. Repeats that if a busy machine may have made a process miss its timeout.
    async fn view(&self, collector: &mut Collector, control: Option<&Control>) -> View {
        let attempts = async {
            loop {
                self.world.lock().asked.clear();
                let started = Instant::now();
                let view = collector.collect(control).await;
                if started.elapsed() < HEALTH_TIMEOUT && view.knows_leader == self.is_linked {
                    return view;
                }
            }
        };
        tokio::time::timeout(WAIT_MAX, attempts).await.expect("a view in time")
    }
}

async fn serve(routes: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(bazaar_runtime::serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
    address
}

fn respond(id: ReplicaId, shared: &Arc<Mutex<World>>, request: &Request) -> Response {
    let mut world = shared.lock();
    let path = request.uri().path();
    world.asked.extend(path.starts_with("/admin/").then_some(id));
    if path == "/health" && world.breaks_once.take_if(|broken| *broken == id).is_some() {
        return StatusCode::BAD_GATEWAY.into_response();
    }
    let data = match (path, &world.replicas[&id]) {
        (ClientHello::PATH, _) => return accept_link(id, Arc::clone(shared), request),
        ("/health", ReplicaState { health: Ok(health), .. }) => json!(health),
        ("/admin/raft", ReplicaState { raft: Some(raft), .. }) => json!(raft),
        ("/admin/events", ReplicaState { events, .. }) => json!(events),
        ("/admin/log", _) => log_page(id, request.uri().query().unwrap_or_default()),
        _ => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
    };
    Json(json!({ "data": data })).into_response()
}

/// Each entry has a listing that names the replica, and a trade.
fn log_page(id: ReplicaId, query: &str) -> Value {
    let after = query.split('&').find_map(|pair| pair.strip_prefix("after="));
    let index = after.map_or(0, |after| after.parse::<u64>().unwrap() + 1);
    let items = json!([{"text": format!("a listing at {id}"), "change": {}}, {"text": "a private buy", "side": "buy"}]);
    json!([{"index": index, "term": 7, "committed": true, "kind": "mixed", "items": items}])
}

/// Over its links, replica 3 reports that it leads term 7, until it has a successor.
fn accept_link(id: ReplicaId, world: Arc<Mutex<World>>, request: &Request) -> Response {
    let cluster = "bazaar-1".parse().unwrap();
    let (response, mut link) =
        Hello::<ClientHello>::of(request, Identity::Replica(id), &cluster).unwrap().accept(&cluster);
    let report = move |leader| StatusReport {
        role: if id == leader { Role::Leader } else { Role::Follower },
        leader: Some(leader),
        term: if leader == 3 { 7 } else { 8 },
        ready: true,
        is_stalled: false,
        no_space: false,
        quorum_ack_age_ms: None,
        cluster_version: bazaar_shop::version::NEWEST,
        voters: Vec::new(),
    };
    tokio::spawn(async move {
        while let Some((message, _)) = link.receive().await {
            if matches!(message, ToReplica::CheckHealth { .. }) {
                link.send(&Extensible(report(world.lock().successor.unwrap_or(3))), None);
            }
        }
    });
    response
}
